//! Tracks recently failed reads. The kernel retries a failed read once, and the reader must not wait for the
//! timeout twice.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

/// Time after a failure within which a read counts as the kernel's retry.
const RETRY_WINDOW: Duration = Duration::from_secs(1);

/// Time, inode and range of each read that timed out, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Failures(VecDeque<(Instant, u64, Range<u64>)>);

impl Failures {
    /// Records a failed read.
    pub(crate) fn record(&mut self, now: Instant, inode: u64, range: Range<u64>) {
        self.expire(now);
        self.0.push_back((now, inode, range));
    }

    /// Whether a read at `start` may be the retry of a failed read.
    pub(crate) fn is_retry(&mut self, now: Instant, inode: u64, start: u64) -> bool {
        self.expire(now);
        self.0.iter().any(|(_, failed, range)| *failed == inode && range.contains(&start))
    }

    fn expire(&mut self, now: Instant) {
        let old = self.0.partition_point(|(failed, ..)| now.duration_since(*failed) >= RETRY_WINDOW);
        self.0.drain(..old);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_must_match_inode_range_and_time_window() {
        let mut failures = Failures::default();
        let now = Instant::now();
        failures.record(now, 5, 100..200);
        assert!(failures.is_retry(now + RETRY_WINDOW / 2, 5, 150));
        assert!(!failures.is_retry(now, 5, 200), "another part of the file");
        assert!(!failures.is_retry(now, 6, 150), "another file");
        assert!(!failures.is_retry(now + RETRY_WINDOW, 5, 150), "a retry does not extend the window");
    }
}
