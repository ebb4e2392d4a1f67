//! The engine's monotonic clock.

use std::time::{Duration, Instant};

/// Counts microseconds since the engine started.
#[derive(Debug, Clone, Copy)]
pub(super) struct Clock(Instant);

impl Clock {
    pub(super) fn start() -> Self {
        Self(Instant::now())
    }

    pub(super) fn now(self) -> u64 {
        self.0.elapsed().as_micros() as u64
    }

    pub(super) fn to_instant(self, time_us: u64) -> Instant {
        self.0 + Duration::from_micros(time_us)
    }
}
