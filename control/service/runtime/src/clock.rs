//! The source of wall time. Services read it through [`crate::now_ms`].

use std::time::{SystemTime, UNIX_EPOCH};

/// A wall clock. It may be wrong, and may jump in both directions.
pub trait Clock: Send + Sync {
    /// Returns the milliseconds since the Unix epoch.
    fn now_ms(&self) -> u64;
}

/// The clock of the host.
pub struct SystemClock;

impl Clock for SystemClock {
    fn now_ms(&self) -> u64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    }
}
