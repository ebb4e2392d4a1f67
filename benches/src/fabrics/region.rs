//! Memory-to-memory transfers over one fabric: one side serves a region, and the other reads it into buffers.
//! Nothing is hashed or stored.
//!
//! A cold region is larger than the CPU caches. A warm one fits into them, for comparison with tools that
//! send the same buffer repeatedly.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use velo_fabric::pool::{BUFFER_BYTES, Buffer, Pool, PoolOptions};
use velo_fabric::{Bytes, Completion, Fabric, PathId, Read, ReadKind, Refusal, Serve, Served, ServedContent};
use velo_object::{BlobId, NodeId};

use super::pin;

/// Size of the region on each side, and the number of reads in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) pieces: usize,
    /// Reads outstanding on a path.
    pub(super) window: usize,
}

/// Larger than the CPU caches.
pub(super) const COLD: Extent = Extent { pieces: 256, window: 16 };
/// About as much data as a TCP connection has in flight.
pub(super) const WARM: Extent = Extent { pieces: 1, window: 3 };

/// Time that an idle side spins before it sleeps.
const SPIN: Duration = Duration::from_micros(200);
const SLEEP_MAX: Duration = Duration::from_millis(50);
/// Time without progress after which the measurement fails.
const STALL: Duration = Duration::from_secs(10);

/// Blob id under which the region is served.
pub(super) const REGION: BlobId = BlobId::from_bytes([0x5e; 32]);

/// Returns the options of a prefaulted pool of `pieces` buffers, on huge pages if available. The bare loops
/// use the same.
pub(super) fn memory(pieces: usize) -> PoolOptions {
    PoolOptions { bytes: (pieces * BUFFER_BYTES) as u64, huge_pages: true, populate: true }
}

/// Memory that is handed out cyclically, so that each slice is cold.
pub(super) struct Cold {
    pieces: Vec<Buffer>,
    piece: usize,
    at: usize,
}

impl Cold {
    pub(super) fn new() -> anyhow::Result<Self> {
        let pool = Pool::with(memory(COLD.pieces))?;
        let mut pieces: Vec<_> = std::iter::from_fn(|| pool.take()).collect();
        for (number, piece) in pieces.iter_mut().enumerate() {
            piece.as_mut().fill(number as u8);
        }
        Ok(Self { pieces, piece: 0, at: 0 })
    }

    /// Returns the next `len` bytes. `len` must not exceed the size of a piece.
    pub(super) fn next(&mut self, len: usize) -> &mut [u8] {
        if self.at + len > BUFFER_BYTES {
            (self.piece, self.at) = ((self.piece + 1) % self.pieces.len(), 0);
        }
        let at = self.at;
        self.at += len.next_multiple_of(64);
        &mut self.pieces[self.piece].as_mut()[at..at + len]
    }
}

/// The served content: distinct pieces of 1 MiB that repeat cyclically.
pub(super) struct Region(Vec<Bytes>);

impl Region {
    /// Fills the region. It uses pool buffers, as velod does when it sends.
    pub(super) fn new(extent: Extent) -> Self {
        let pool = Pool::with(memory(extent.pieces)).expect("memory");
        let piece = |number: usize| {
            let mut buffer = pool.take().expect("one for each piece");
            for (at, word) in buffer.as_mut().as_chunks_mut::<8>().0.iter_mut().enumerate() {
                word.copy_from_slice(&word_at(number, at).to_le_bytes());
            }
            Bytes::from_owner(buffer)
        };
        Self((0..extent.pieces).map(piece).collect())
    }
}

/// Returns the expected word at an index of a piece.
fn word_at(piece: usize, at: usize) -> u64 {
    (piece as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ (at as u64).wrapping_mul(0xd6e8_feb8_6659_fd93)
}

impl Serve for Region {
    fn serve(&self, _: NodeId, blob: &BlobId, _: ReadKind, range: Range<u64>) -> Result<Served, Refusal> {
        let piece = usize::try_from(range.start / BUFFER_BYTES as u64).map_err(|_| Refusal::NotHere)?;
        if *blob != REGION || !range.start.is_multiple_of(BUFFER_BYTES as u64) {
            return Err(Refusal::NotHere);
        }
        let content = ServedContent::Bytes(self.0[piece % self.0.len()].clone());
        Ok(Served { content, len: (range.end - range.start) as u32, lease: Box::new(()) })
    }

    fn sent(&self, _: NodeId, _: u64) {}
}

/// A reader's prefaulted pool and its most recently filled buffers.
pub(super) struct Target {
    extent: Extent,
    pool: Pool,
    filled: VecDeque<Buffer>,
}

impl Target {
    /// Allocates memory for one region plus the reads in flight.
    pub(super) fn new(extent: Extent) -> anyhow::Result<Self> {
        let pool = Pool::with(memory(extent.pieces + 4 * extent.window))?;
        Ok(Self { extent, pool, filled: VecDeque::with_capacity(extent.pieces + 1) })
    }

    pub(super) fn pool(&self) -> &Pool {
        &self.pool
    }

    /// Returns the number of failed buffer requests and of all buffer requests.
    pub(super) fn misses(&self) -> (u64, u64) {
        let counters = self.pool.counters();
        (counters.misses, counters.takes + counters.misses)
    }
}

/// Serves until `stop`.
pub(super) fn serve_until(fabric: &mut dyn Fabric, stop: &AtomicBool) {
    let mut completions = Vec::new();
    let mut idle = Idle::default();
    while !stop.load(Ordering::Relaxed) {
        let now = Instant::now();
        let work = fabric.poll(now, &mut completions);
        idle.after(fabric, now, work);
        completions.clear();
    }
}

/// Idle strategy, like that of velod's workers: spin briefly, then sleep until the fabric has work.
#[derive(Default)]
struct Idle(Option<Instant>);

impl Idle {
    fn after(&mut self, fabric: &mut dyn Fabric, now: Instant, work: usize) {
        if work > 0 {
            self.0 = None;
            return;
        }
        if now.duration_since(*self.0.get_or_insert(now)) < SPIN {
            std::hint::spin_loop();
            return;
        }
        if !fabric.arm(now) {
            return;
        }
        // A poll-mode port has no descriptor.
        let Some(descriptor) = fabric.descriptor() else { return };
        let until = fabric.next_deadline().map_or(SLEEP_MAX, |at| at.saturating_duration_since(now));
        let until = Timespec { tv_sec: 0, tv_nsec: until.min(SLEEP_MAX).subsec_nanos().into() };
        let _ = poll(&mut [PollFd::from_borrowed_fd(descriptor, PollFlags::IN)], Some(&until));
    }
}

/// Reads `bytes` over the paths and returns the elapsed seconds. Checks the last word of every piece on
/// arrival, and every byte of the final pieces after timing has stopped.
pub(super) fn read_all(
    fabric: &mut dyn Fabric,
    paths: &[PathId],
    bytes: u64,
    target: &mut Target,
) -> anyhow::Result<f64> {
    let Extent { pieces: region_pieces, window } = target.extent;
    let pieces = bytes / BUFFER_BYTES as u64;
    let mut next = 0u64;
    let mut done = 0u64;
    let mut completions = Vec::with_capacity(64);
    let mut idle = Idle::default();
    let mut filled_tags = VecDeque::with_capacity(region_pieces + 1);
    let started = Instant::now();
    let mut last_progress = started;
    while done < pieces {
        while next < pieces && next - done < (window * paths.len()) as u64 {
            let Some(buffer) = target.pool.take() else { break };
            let read = Read {
                tag: next,
                blob: REGION,
                read_kind: ReadKind::Blob,
                offset_bytes: next * BUFFER_BYTES as u64,
                len: BUFFER_BYTES as u32,
                buffer,
            };
            let path = paths[(next % paths.len() as u64) as usize];
            if fabric.post_read(path, read).is_err() {
                break;
            }
            next += 1;
        }
        let now = Instant::now();
        let work = fabric.poll(now, &mut completions);
        idle.after(fabric, now, work);
        for completion in completions.drain(..) {
            match completion {
                Completion::Read { tag, buffer, result, .. } => {
                    ensure!(result == Ok(BUFFER_BYTES as u32), "read {tag}: {result:?}");
                    let last = BUFFER_BYTES / 8 - 1;
                    ensure!(
                        word(buffer.as_ref(), last) == word_at(tag as usize % region_pieces, last),
                        "piece {tag} is corrupt"
                    );
                    filled_tags.push_back(tag);
                    target.filled.push_back(buffer);
                    if target.filled.len() > region_pieces {
                        // Reuse the least recently filled buffer, which is cold.
                        target.filled.pop_front();
                        filled_tags.pop_front();
                    }
                    done += 1;
                    last_progress = now;
                }
                Completion::PathClosed { error, .. } => bail!("the path was closed: {error}"),
                Completion::PathValidated { .. } => {}
            }
        }
        ensure!(
            now.duration_since(last_progress) < STALL,
            "nothing arrived for {} s, {done} of {pieces}",
            STALL.as_secs()
        );
    }
    let seconds = started.elapsed().as_secs_f64();
    for (tag, buffer) in
        filled_tags.iter().zip(target.filled.iter().skip(target.filled.len() - filled_tags.len()))
    {
        let is_correct = (0..BUFFER_BYTES / 8)
            .all(|at| word(buffer.as_ref(), at) == word_at(*tag as usize % region_pieces, at));
        ensure!(is_correct, "piece {tag} is corrupt");
    }
    Ok(seconds)
}

fn word(bytes: &[u8], at: usize) -> u64 {
    let mut word = [0; 8];
    word.copy_from_slice(&bytes[8 * at..8 * at + 8]);
    u64::from_le_bytes(word)
}

/// Transfers `bytes` from `server` to `reader` and returns the elapsed seconds. Each side runs on a pinned
/// thread, like velod's workers.
pub(super) fn between_threads(
    server: &mut dyn Fabric,
    reader: &mut dyn Fabric,
    paths: &[PathId],
    bytes: u64,
    target: &mut Target,
) -> anyhow::Result<f64> {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            pin(0);
            serve_until(server, &stop);
        });
        let reading = scope.spawn(|| {
            pin(1);
            read_all(reader, paths, bytes, target)
        });
        let seconds = reading.join().expect("the thread does not panic");
        stop.store(true, Ordering::Relaxed);
        seconds
    })
}
