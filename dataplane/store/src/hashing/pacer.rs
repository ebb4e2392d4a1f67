//! The rate limit of the background scrub.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::check_queue::CheckQueue;

/// Minimum cost of a read. It limits the number of small files and holes per second.
const MIN_COST_BYTES: u64 = 64 << 10;

/// A rate limit without bursts.
#[derive(Debug)]
pub(crate) struct Pacer {
    rate_bytes_per_s: u64,
    next: Mutex<Instant>,
    checks: Arc<CheckQueue>,
}

impl Pacer {
    pub fn new(rate_bytes_per_s: u64, checks: Arc<CheckQueue>) -> Self {
        Self { rate_bytes_per_s, next: Mutex::new(Instant::now()), checks }
    }

    /// Waits until the rate allows a read. Returns false if the scrub must end.
    pub fn admit(&self, bytes: u64) -> bool {
        self.checks.sleep(self.delay(Instant::now(), bytes))
    }

    fn delay(&self, now: Instant, bytes: u64) -> Duration {
        let mut next = self.next.lock();
        let start = now.max(*next);
        *next =
            start + Duration::from_secs_f64(bytes.max(MIN_COST_BYTES) as f64 / self.rate_bytes_per_s as f64);
        start - now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_rate_without_burst_after_idle() {
        let start = Instant::now();
        let pacer = Pacer { rate_bytes_per_s: 1 << 20, next: Mutex::new(start), checks: Arc::default() };
        for now in [start, start + Duration::from_secs(100)] {
            let delays = [1 << 20, 1, 1].map(|bytes| pacer.delay(now, bytes).as_millis());
            assert_eq!(delays, [0, 1000, 1062]);
        }
    }
}
