//! The sender's side: codes requested pieces within the calling thread's budget, and caches the results.

use std::borrow::Cow;
use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use rustix::time::ClockId;
use velo_fabric::{Bytes, ReadKind, ServedContent};
use velo_simd::{Codec, Effort, PieceCoder};

use super::cache::{CodedCache, PieceKey};
use super::cpu_load::{CpuLoad, cpu_time};
use super::{budget, format};
use crate::metrics::{Metrics, add};
use crate::topology::Core;

/// After an incompressible piece, only a prefix of the next one is tried at first. So incompressible content
/// is not read twice, and the reads stay sequential.
const PREFIX_BYTES: usize = 16 << 10;

thread_local! {
    static WORKSPACE: RefCell<Workspace> = RefCell::default();
}

/// Returns the processor time of this thread. Wall time would include waits for the disk, which a plain piece
/// has too.
pub(crate) fn thread_time() -> Duration {
    cpu_time(ClockId::ThreadCPUTime)
}

pub(crate) struct Encoder {
    cache: CodedCache,
    load: CpuLoad,
    clock: fn() -> Duration,
    metrics: Arc<Metrics>,
}

impl Encoder {
    pub(crate) fn new(
        cache_bytes: u64,
        cores: &[Core],
        clock: fn() -> Duration,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self { cache: CodedCache::new(cache_bytes), load: CpuLoad::new(cores), clock, metrics }
    }

    /// Returns the coded response to a read, or `None` if the plain piece should be sent.
    pub(crate) fn encode(
        &self,
        key: PieceKey,
        read_kind: ReadKind,
        content: &ServedContent,
    ) -> Option<Bytes> {
        let counters = &self.metrics.counters;
        let effort = budget::affordable_effort(self.load.has_free_core());
        let cached = self.cache.get(&key);
        let is_cached = cached.is_some();
        add(&counters.coding_skipped_total, u64::from(!is_cached && effort.is_none()));
        // Two threads may code the same piece at once. Waiting for the other would take about as long.
        let (codec, coded) = cached.or_else(|| self.encode_and_charge(key, read_kind, effort?, content))?;
        let pieces = match codec {
            Codec::Floats => &counters.coding_float_pieces_total,
            Codec::Lz4 => &counters.coding_lz4_pieces_total,
            Codec::Zstd => &counters.coding_zstd_pieces_total,
        };
        add(pieces, 1);
        add(&counters.coding_cache_hits_total, u64::from(is_cached));
        add(&counters.packed_saved_bytes_total, u64::from(key.len) - coded.len() as u64);
        Some(coded)
    }

    /// Frees expired pieces, and publishes the size of the cache.
    pub(crate) fn expire(&self) {
        self.metrics.gauges.coding_cache_bytes.store(self.cache.expire(Instant::now()), Relaxed);
    }

    fn encode_and_charge(
        &self,
        key: PieceKey,
        read_kind: ReadKind,
        effort: Effort,
        content: &ServedContent,
    ) -> Option<(Codec, Bytes)> {
        let started = (self.clock)();
        let coded = WORKSPACE.with_borrow_mut(|workspace| {
            let (codec, coded) = workspace.encode(read_kind, effort, content, key.len as usize)?;
            Some((codec, self.cache.insert(Instant::now(), key, codec, &coded)))
        });
        let spent = (self.clock)().saturating_sub(started);
        budget::spend(spent);
        add(&self.metrics.counters.coding_encode_microseconds_total, spent.as_micros() as u64);
        coded
    }
}

/// The buffers of one serving thread.
#[derive(Default)]
struct Workspace {
    coder: PieceCoder,
    plain: Vec<u8>,
    was_compressible: bool,
}

impl Workspace {
    fn encode(
        &mut self,
        read_kind: ReadKind,
        effort: Effort,
        content: &ServedContent,
        len: usize,
    ) -> Option<(Codec, Cow<'_, [u8]>)> {
        if !self.was_compressible && len > PREFIX_BYTES {
            format::encode(
                &mut self.coder,
                read_kind,
                effort,
                read(content, PREFIX_BYTES, &mut self.plain)?,
            )?;
        }
        let coded = format::encode(&mut self.coder, read_kind, effort, read(content, len, &mut self.plain)?);
        self.was_compressible = coded.is_some();
        coded
    }
}

/// Returns the first `len` bytes. After a failure the fabric reads the file itself, and reports the error.
fn read<'a>(content: &'a ServedContent, len: usize, buffer: &'a mut Vec<u8>) -> Option<&'a [u8]> {
    if let Some(memory) = content.memory() {
        return memory.get(..len);
    }
    if buffer.len() < len {
        *buffer = vec![0; len];
    }
    content.copy_to(0, &mut buffer[..len]).ok()?;
    Some(&buffer[..len])
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;
    use std::sync::Barrier;

    use velo_object::BlobId;

    use super::*;

    #[test]
    fn threads_that_code_at_once_each_get_their_piece() {
        const THREADS: u8 = 4;
        const LEN: usize = 50_000;
        static MEETING: Barrier = Barrier::new(THREADS as usize);
        // The encoder reads its clock before and after coding. So all threads miss the cache together, and
        // none returns before all have competed for its only slot.
        let clock = || {
            MEETING.wait();
            Duration::ZERO
        };
        let encoder = Encoder::new(0, &[], clock, Arc::default());
        let file = tempfile::tempfile().expect("a file");
        let kind = ReadKind::CodedFast;
        let check = |byte: u8| {
            let plain = vec![byte; LEN];
            let key = PieceKey::new((BlobId::of(&plain), 0), LEN as u32, &file, true).expect("metadata");
            let content = ServedContent::Bytes(plain.clone().into());
            let coded = encoder.encode(key, kind, &content).expect("compressible");
            let mut coder = PieceCoder::default();
            let (_, alone) = format::encode(&mut coder, kind, Effort::Dense, &plain).expect("compressible");
            assert!(*coded == *alone, "the response has another piece");
            assert!(
                encoder.cache.get(&key).is_none_or(|(_, cached)| cached == coded),
                "the cache has another piece"
            );
        };
        std::thread::scope(|scope| {
            for thread in 0..THREADS {
                scope.spawn(move || check(thread % 2));
            }
        });
    }

    #[test]
    fn a_piece_is_cached_for_each_state_of_its_file() {
        let file = Arc::new(tempfile::tempfile().expect("a file"));
        file.write_all_at(&[1; 50_000], 0).expect("free space");
        let encoder = Encoder::new(1 << 20, &[], thread_time, Arc::default());
        let key = || PieceKey::new((BlobId::of(b""), 0), 50_000, &file, true).expect("metadata");
        let content = ServedContent::File { file: file.clone(), offset_bytes: 0 };
        let encode = |read_kind| encoder.encode(key(), read_kind, &content);
        encode(ReadKind::CodedFast).expect("compressible");
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| encode(ReadKind::CodedFast).expect("cached"));
            }
        });
        assert_eq!(encoder.metrics.counters.coding_cache_hits_total.load(Relaxed), 3);

        budget::spend(Duration::from_secs(1));
        let first = encode(ReadKind::CodedDense).expect("a cached piece needs no budget");
        let uncached = PieceKey::new((BlobId::of(b"other"), 0), 50_000, &file, true).expect("metadata");
        assert_eq!(encoder.encode(uncached, ReadKind::CodedFast, &content), None);

        budget::record_idle(Duration::from_secs(60));
        let old_key = key();
        while key() == old_key {
            file.write_all_at(&[2], 0).expect("free space");
        }
        assert_ne!(encode(ReadKind::CodedFast).expect("compressible"), first);
    }
}
