//! The volumes, counters and signals that most parts of the store use.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use crate::Counters;
use crate::check_queue::CheckQueue;
use crate::notifier::Notifier;
use crate::volumes::Volumes;

/// The state that open transfers share with the store. It may outlive the store.
#[derive(Debug)]
pub(crate) struct Shared {
    pub volumes: Volumes,
    pub counts: AtomicCounters,
    /// Notified when a piece or a blob becomes available.
    pub notifier: Notifier,
    pub checks: Arc<CheckQueue>,
    pub loads: velo_files::Loads,
}

/// Monotonic counters.
#[derive(Debug, Default)]
pub(crate) struct AtomicCounters {
    pub ingested_bytes: AtomicU64,
    pub received_pieces: AtomicU64,
    pub duplicate_pieces: AtomicU64,
    pub committed: AtomicU64,
    pub evicted: AtomicU64,
    pub evicted_bytes: AtomicU64,
    pub quarantined: AtomicU64,
    pub lost: AtomicU64,
    pub rechecked_bytes: AtomicU64,
    pub scrub_bytes: AtomicU64,
    pub scrub_damaged: AtomicU64,
    pub scrub_passes: AtomicU64,
    pub scrub_completed_s: AtomicU64,
    pub reused_bytes: AtomicU64,
    pub shared_bytes: AtomicU64,
    pub copied_bytes: AtomicU64,
    pub write_lock_ns: AtomicU64,
    pub change_lock_ns: AtomicU64,
}

impl Shared {
    pub fn count_ingested(&self, bytes: u64) {
        self.counts.ingested_bytes.fetch_add(bytes, Relaxed);
    }

    /// Implements [`crate::Store::counters`].
    pub fn counters(&self) -> Counters {
        let counts = &self.counts;
        Counters {
            ingested_bytes: counts.ingested_bytes.load(Relaxed),
            received_pieces: counts.received_pieces.load(Relaxed),
            duplicate_pieces: counts.duplicate_pieces.load(Relaxed),
            committed: counts.committed.load(Relaxed),
            evicted: counts.evicted.load(Relaxed),
            evicted_bytes: counts.evicted_bytes.load(Relaxed),
            quarantined: counts.quarantined.load(Relaxed),
            lost: counts.lost.load(Relaxed),
            rechecked_bytes: counts.rechecked_bytes.load(Relaxed),
            scrub_bytes: counts.scrub_bytes.load(Relaxed),
            scrub_damaged: counts.scrub_damaged.load(Relaxed),
            scrub_passes: counts.scrub_passes.load(Relaxed),
            reused_bytes: counts.reused_bytes.load(Relaxed),
            shared_bytes: counts.shared_bytes.load(Relaxed),
            copied_bytes: counts.copied_bytes.load(Relaxed),
            write_lock_us: counts.write_lock_ns.load(Relaxed) / 1000,
            change_lock_us: counts.change_lock_ns.load(Relaxed) / 1000,
            full: self.volumes.refused.load(Relaxed),
        }
    }
}
