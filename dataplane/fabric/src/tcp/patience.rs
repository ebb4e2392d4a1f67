//! The stall timer of a stream. No I/O and no clock.
//!
//! A congested link loses packets, and TCP then pauses for longer each time. Closing the stream would discard the part
//! of a piece that has arrived, and add to the congestion. So the timeout grows with the time that reads take.

use std::time::{Duration, Instant};

/// A pause may be this many times as long as a read.
const READS_PER_PAUSE: u32 = 4;
/// The longest timeout, as a multiple of the configured one.
const MAX_FACTOR: u32 = 5;

#[derive(Debug, Default)]
pub(super) struct Patience {
    /// The start of the running read, and its last input. `None` without outstanding reads.
    waiting: Option<(Instant, Instant)>,
    last_read: Duration,
}

impl Patience {
    /// Records that a read has completed.
    pub(super) fn record_read(&mut self, now: Instant) {
        if let Some((started, _)) = self.waiting.replace((now, now)) {
            self.last_read = now.saturating_duration_since(started);
        }
    }

    /// Records the result of a poll.
    pub(super) fn update(&mut self, now: Instant, has_reads: bool, has_input: bool) {
        let (started, input_at) = self.waiting.unwrap_or((now, now));
        self.waiting = has_reads.then_some((started, if has_input { now } else { input_at }));
    }

    /// Returns the time at which the stream stalls without further input, and the length of that pause.
    pub(super) fn deadline(&self, configured: Duration) -> Option<(Instant, Duration)> {
        let (started, input_at) = self.waiting?;
        let read = self.last_read.max(input_at.saturating_duration_since(started));
        let timeout = (read * READS_PER_PAUSE).clamp(configured, configured * MAX_FACTOR);
        Some((input_at + timeout, timeout))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_follows_the_duration_of_reads() {
        let start = Instant::now();
        let mut patience = Patience::default();
        let at = |ms| start + Duration::from_millis(ms);
        let deadline = |patience: &Patience| patience.deadline(Duration::from_secs(2)).map(|(at, _)| at);
        patience.update(at(0), true, false);
        assert_eq!(deadline(&patience), Some(at(2000)));
        patience.update(at(1000), true, true);
        assert_eq!(deadline(&patience), Some(at(5000)));
        patience.record_read(at(4000));
        patience.update(at(4000), true, true);
        assert_eq!(deadline(&patience), Some(at(14_000)));
        patience.record_read(at(4010));
        patience.update(at(4010), true, true);
        assert_eq!(deadline(&patience), Some(at(6010)));
        patience.update(at(4020), false, true);
        assert_eq!(deadline(&patience), None);
    }
}
