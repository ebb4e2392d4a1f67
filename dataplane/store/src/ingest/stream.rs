//! Divides a stream into pieces. Several threads take turns at reading, and process in parallel.

use std::io::{ErrorKind, Read};
use std::thread::Builder;

use parking_lot::Mutex;
use velo_object::{ChainingValue, PageBuffer};

use crate::StoreError;
use crate::error::At as _;
use crate::hashing::Hasher;

/// One thread reads, one writes, and two hash. More would only wait.
const MAX_THREADS: usize = 4;
/// A stream of up to this many pieces is not worth further threads.
const SERIAL_PIECES: usize = 8;

type PieceJob<'a> = dyn Fn(u64, &[u8]) -> Result<ChainingValue, StoreError> + Sync + 'a;

struct Input<'a> {
    reader: &'a mut (dyn Read + Send),
    /// The newest piece. It is held back until another one follows.
    last: PageBuffer,
    last_len: usize,
    count: u64,
    ended: bool,
}

impl Input<'_> {
    /// Puts the next piece into `buffer` and returns its index, unless it is the last one.
    fn next_piece(&mut self, buffer: &mut PageBuffer) -> Result<Option<u64>, StoreError> {
        if std::mem::replace(&mut self.ended, true) {
            return Ok(None);
        }
        let len = fill(self.reader, buffer)?;
        if len == 0 {
            return Ok(None);
        }
        std::mem::swap(&mut self.last, buffer);
        (self.last_len, self.ended) = (len, len < buffer.len());
        self.count += 1;
        Ok(Some(self.count - 1))
    }
}

/// Runs `job` for each piece but the last, which is hashed differently if it is the only one. Returns the
/// results in order, the last piece, and its length.
pub(super) fn map_pieces(
    reader: &mut (dyn Read + Send),
    hasher: &Hasher,
    job: &PieceJob<'_>,
) -> Result<(Vec<ChainingValue>, PageBuffer, usize), StoreError> {
    let mut last = hasher.buffers.take();
    let last_len = fill(reader, &mut last)?;
    let input = Mutex::new(Input { reader, ended: last_len < last.len(), last, last_len, count: 0 });
    let work = |max_pieces: usize| {
        let mut buffer = hasher.buffers.take();
        let mut values = Vec::new();
        while values.len() < max_pieces {
            let Some(index) = input.lock().next_piece(&mut buffer)? else { break };
            values.push((index, job(index, &buffer).inspect_err(|_| input.lock().ended = true)?));
        }
        hasher.buffers.put(buffer);
        Ok::<_, StoreError>(values)
    };
    let mut values = work(SERIAL_PIECES)?;
    let threads = if input.lock().ended { 1 } else { hasher.threads.min(MAX_THREADS) };
    std::thread::scope(|scope| {
        // A thread that cannot start only costs speed.
        let others: Vec<_> =
            (1..threads).flat_map(|_| Builder::new().spawn_scoped(scope, || work(usize::MAX))).collect();
        values.extend(work(usize::MAX)?);
        for other in others {
            values.extend(other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }
        Ok::<_, StoreError>(())
    })?;
    values.sort_by_key(|(index, _)| *index);
    let Input { last, last_len, .. } = input.into_inner();
    Ok((values.into_iter().map(|(_, value)| value).collect(), last, last_len))
}

/// Reads until the buffer is full or the stream ends. Returns the length.
fn fill(reader: &mut dyn Read, buffer: &mut [u8]) -> Result<usize, StoreError> {
    let mut len = 0;
    while len < buffer.len() {
        match reader.read(&mut buffer[len..]) {
            Ok(0) => break,
            Ok(read) => len += read,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error).at("the source"),
        }
    }
    Ok(len)
}
