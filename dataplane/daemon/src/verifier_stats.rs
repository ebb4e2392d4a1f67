//! The time that verifiers spend on hashing, which includes decoding, and on writing.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Busy time of one verifier in nanoseconds. It includes the writes that it leaves to devices, and has its own cache line.
#[derive(Debug, Default)]
#[repr(align(64))]
pub(crate) struct BusyTime {
    pub(crate) hashing: AtomicU64,
    pub(crate) writing: AtomicU64,
}

impl BusyTime {
    pub(crate) fn add(counter: &AtomicU64, spent: Duration) {
        counter.fetch_add(spent.as_nanos() as u64, Relaxed);
    }

    /// Appends the sums over all verifiers.
    pub(crate) fn append_samples(verifiers: &[Arc<Self>], counters: &mut Vec<(String, u64)>) {
        let sum = |field: fn(&Self) -> &AtomicU64| {
            verifiers.iter().map(|times| field(times).load(Relaxed)).sum::<u64>() / 1000
        };
        counters.push(("verifier_hash_microseconds_total".to_owned(), sum(|busy| &busy.hashing)));
        counters.push(("verifier_write_microseconds_total".to_owned(), sum(|busy| &busy.writing)));
    }
}
