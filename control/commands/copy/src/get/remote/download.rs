//! Downloads blobs from the API of a node over several connections, and verifies them.
//!
//! The pieces of a file are hashed as they arrive, and their values must merge into its id. A resumed file has no record
//! of its state: a piece without holes counts as received, and is hashed from the disk.

use std::fs::File;
use std::io::Read as _;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use anyhow::Context as _;
use parking_lot::Mutex;
use velo_api::client::Client;
use velo_api::{MAX_CONNECTIONS, MAX_PUT_TABLE_BYTES, routes};
use velo_context::exit::Failure;
use velo_context::job::Limits;
use velo_files::cores::{Buffers, parallel_map};
use velo_files::extents::{punch, write_sparse, written_ranges};
use velo_object::{BlobId, ObjectId, OutboardBuilder, PieceHasher, Pieces, SizedBlob, Tree};

use crate::retry::Retry;

/// The number of pieces in one request.
const PIECES_PER_REQUEST: u64 = 32;
/// The unit of receiving, hashing and writing. It fits the processor's second-level cache.
const PART_BYTES: usize = 256 << 10;
/// Maximum size of a table. That of the largest tree has 4 GiB.
const MAX_TABLE_BYTES: u64 = 16 * MAX_PUT_TABLE_BYTES;

/// Progress callback. It receives a byte count, and returns false to cancel.
pub(super) type Step<'a> = &'a (dyn Fn(u64) -> bool + Sync);

/// Neighbouring pieces of one file, which are all present or all missing.
struct Run {
    file: usize,
    pieces: Range<u64>,
    is_present: bool,
}

/// The downloads of one command.
pub struct Download<'a> {
    client: &'a Client,
    limits: Limits<'a>,
    received_bytes: AtomicU64,
}

pub(super) fn mismatch(blob: BlobId) -> anyhow::Error {
    Failure::integrity(format!(
        "the server sent bytes that do not match {blob}: run `velo verify` on that node"
    ))
}

/// Divides a file into runs, and clears its incomplete pieces.
fn plan(index: usize, size_bytes: u64, file: &File) -> std::io::Result<Vec<Run>> {
    let (pieces, mut runs) = (Pieces::new(size_bytes), Vec::<Run>::new());
    let is_resumed = file.metadata()?.blocks() > 0;
    file.set_len(size_bytes)?;
    let data = if is_resumed { written_ranges(file, size_bytes).unwrap_or_default() } else { Vec::new() };
    for piece in (0..pieces.count()).filter(|_| size_bytes > 0) {
        let range = pieces.range(piece);
        let extent = data.get(data.partition_point(|extent| extent.end < range.end));
        let is_present = extent.is_some_and(|extent| extent.start <= range.start);
        if is_resumed && !is_present {
            punch(file, range.start, range.end - range.start)?;
        }
        match runs.last_mut() {
            Some(run) if run.is_present == is_present && piece - run.pieces.start < PIECES_PER_REQUEST => {
                run.pieces.end += 1
            }
            _ => runs.push(Run { file: index, pieces: piece..piece + 1, is_present }),
        }
    }
    Ok(runs)
}

/// Returns the id of a file whose pieces have these values.
fn merge(size_bytes: u64, values: &[(u64, [u8; 32])]) -> BlobId {
    match values {
        [] => BlobId::of(b""),
        [(_, root)] => BlobId::from_bytes(*root),
        _ => {
            let mut builder = OutboardBuilder::new(size_bytes);
            values.iter().for_each(|(index, value)| builder.set(*index, *value));
            builder.finish().id()
        }
    }
}

impl<'a> Download<'a> {
    /// Prepares downloads that wait for an unreachable node or missing content as long as `limits` allow.
    pub fn new(client: &'a Client, limits: Limits<'a>) -> Self {
        Self { client, limits, received_bytes: AtomicU64::new(0) }
    }

    pub(super) fn received_bytes(&self) -> u64 {
        self.received_bytes.load(Relaxed)
    }

    fn retry(&self) -> Retry<'a> {
        Retry::new(self.limits.interrupt, self.limits.timeout)
    }

    /// Returns the size that the node states for a blob.
    pub fn size(&self, blob: BlobId) -> anyhow::Result<u64> {
        self.retry().run(|| Ok(self.client.size(routes::ReadBlob::request(blob))?))
    }

    /// Returns a range of a blob, which is not verified.
    pub(super) fn range(&self, blob: BlobId, range: Range<u64>) -> anyhow::Result<Vec<u8>> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        if !bytes.is_empty() {
            self.retry().run(|| {
                let mut body = self.client.download(routes::ReadBlob::request(blob), range.clone())?;
                body.read_exact(&mut bytes).map_err(|error| self.client.disconnected(error))?;
                // The connection is reused only after the end of its body.
                let _ = body.read(&mut [0]);
                Ok(())
            })?;
        }
        self.received_bytes.fetch_add(bytes.len() as u64, Relaxed);
        Ok(bytes)
    }

    /// Returns the verified table of a tree.
    pub fn table(&self, id: ObjectId) -> anyhow::Result<Tree<Vec<u8>>> {
        let bytes = self.range(id.blob, 0..self.size(id.blob)?.min(MAX_TABLE_BYTES))?;
        if BlobId::of(&bytes) != id.blob {
            return Err(mismatch(id.blob));
        }
        Tree::parse(bytes).with_context(|| format!("{id} cannot be used"))
    }

    /// Completes and verifies files. One that does not match its id is emptied.
    pub(super) fn files(&self, files: &[(SizedBlob, &File)], step: Step<'_>) -> anyhow::Result<()> {
        let mut runs = Vec::new();
        for (index, (content, file)) in files.iter().enumerate() {
            runs.extend(plan(index, content.size_bytes, file)?);
        }
        // The kernel serialises writes to one file, and threads that wait there spin.
        let writers = Vec::from_iter(files.iter().map(|(_, file)| Mutex::new(*file)));
        let job = |buffer: &mut [u8], index: u64| {
            let (run, mut retry, mut values) = (&runs[index as usize], self.retry(), Vec::new());
            loop {
                let before = values.len();
                match self.complete_run(files[run.file], &writers[run.file], run, (buffer, &mut values), step)
                {
                    Ok(()) => return anyhow::Ok(values),
                    Err(error) => {
                        if values.len() > before {
                            retry.reset();
                        }
                        retry.after(error)?;
                    }
                }
            }
        };
        let (mut values, mut was_resumed) = (vec![Vec::new(); files.len()], vec![false; files.len()]);
        for (index, run_values) in
            parallel_map(runs.len() as u64, MAX_CONNECTIONS, &Buffers::default(), &job)?
        {
            let run = &runs[index as usize];
            values[run.file].extend(run_values);
            was_resumed[run.file] |= run.is_present;
        }
        for (((content, file), values), was_resumed) in files.iter().zip(values).zip(was_resumed) {
            if merge(content.size_bytes, &values) != content.blob {
                file.set_len(0)?;
                if !was_resumed {
                    return Err(mismatch(content.blob));
                }
                self.files(&[(*content, file)], &|_| step(0))?;
            }
        }
        Ok(())
    }

    /// Adds the values of the pieces of a run that `values` lacks.
    fn complete_run(
        &self,
        (content, file): (SizedBlob, &File),
        writer: &Mutex<&File>,
        run: &Run,
        (buffer, values): (&mut [u8], &mut Vec<(u64, [u8; 32])>),
        step: Step<'_>,
    ) -> anyhow::Result<()> {
        let (pieces, first) = (Pieces::new(content.size_bytes), run.pieces.start + values.len() as u64);
        let range = pieces.range(first).start..pieces.range(run.pieces.end - 1).end;
        let mut body = (!run.is_present)
            .then(|| self.client.download(routes::ReadBlob::request(content.blob), range))
            .transpose()?;
        for index in first..run.pieces.end {
            let (range, mut hasher) = (pieces.range(index), PieceHasher::new(pieces, index));
            for offset in range.clone().step_by(PART_BYTES) {
                let part = &mut buffer[..PART_BYTES.min((range.end - offset) as usize)];
                if let Some(body) = &mut body {
                    body.read_exact(part).map_err(|error| self.client.disconnected(error))?;
                    self.received_bytes.fetch_add(part.len() as u64, Relaxed);
                    write_sparse(&writer.lock(), part, offset)?;
                } else {
                    file.read_exact_at(part, offset)?;
                }
                hasher.update(part);
                self.limits.interrupt.check()?;
            }
            values.push((index, hasher.value()));
            step(pieces.len(index));
        }
        let _ = body.map(|mut body| body.read(&mut [0]));
        Ok(())
    }
}
