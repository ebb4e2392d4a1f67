//! Counts the answers of servers that slow downloads down, for the diagnosis of transfers.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// A reason for which a request has waited.
#[derive(Debug, Clone, Copy)]
pub enum Delay {
    /// The server was busy or has failed, so the request is repeated.
    Retry,
    /// A limit of the section `origin` was reached.
    OwnLimit,
}

static COUNTS: [AtomicU64; 2] = [const { AtomicU64::new(0) }; 2];

impl Delay {
    pub(crate) fn record(self) {
        COUNTS[self as usize].fetch_add(1, Relaxed);
    }

    /// Returns their number since the start of the process.
    pub fn count(self) -> u64 {
        COUNTS[self as usize].load(Relaxed)
    }
}
