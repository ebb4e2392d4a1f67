//! Detects a packet fabric that delivers too little to be of use. No I/O and no clock.
//!
//! A path closes by itself only if nothing arrives. A trickle keeps it open, and may be all that the link or
//! the peer can do. So if no read completes for a while, a *trial* sends reads over TCP, and the fabric has
//! failed only if one of those completes first, and soon.

use velo_fabric::PathId;
use velo_swarm::Tag;

/// A longer interval between two ticks means that this process did not run, which is no fault of the fabric.
const MAX_TICK_US: u64 = 500_000;
/// Even a trickle delivers a response below this size, such as an outboard between two timeouts of a piece.
const SMALL_RESPONSE_BYTES: u64 = 64 << 10;
/// The wait that a small response accounts for. It exceeds the round trip of any link.
const SMALL_RESPONSE_US: u64 = 1_000_000;
/// Trials become rarer on a link that is simply slow, by up to this power of two.
const MAX_BACKOFF: u32 = 6;

/// The progress of the packet paths to one peer.
#[derive(Debug, Default)]
pub(super) struct Watchdog {
    /// Time with outstanding reads since the last response. It continues if reads are cancelled and retried.
    waited_us: u64,
    ticked_at: u64,
    backoff: u32,
    trial_until: Option<u64>,
    /// The read that was posted last, and so loses least if it moves to TCP.
    pub(super) last_read: Option<(PathId, Tag)>,
}

impl Watchdog {
    pub(super) fn is_in_trial(&self) -> bool {
        self.trial_until.is_some()
    }

    /// Records that the fabric has completed a read, or delivered its refusal.
    pub(super) fn record_response(&mut self, bytes: u64) {
        if bytes < SMALL_RESPONSE_BYTES {
            self.waited_us = self.waited_us.saturating_sub(SMALL_RESPONSE_US);
            return;
        }
        if self.trial_until.take().is_none() && self.waited_us <= MAX_TICK_US {
            self.backoff = 0;
        }
        self.waited_us = 0;
    }

    /// Starts and ends trials. `is_waiting` means that the fabric has outstanding reads.
    pub(super) fn tick(&mut self, now: u64, is_waiting: bool, timeout_us: u64) {
        let elapsed_us = now - std::mem::replace(&mut self.ticked_at, now);
        self.trial_until.take_if(|until| now >= *until);
        if !is_waiting {
            return;
        }
        self.waited_us += elapsed_us.min(MAX_TICK_US);
        if !self.is_in_trial() && self.waited_us >= timeout_us << self.backoff {
            self.trial_until = Some(now + std::mem::take(&mut self.waited_us));
            self.backoff = (self.backoff + 1).min(MAX_BACKOFF);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK_US: u64 = 100_000;

    /// Returns the ticks of one minute at which trials start, with a timeout of 30 ticks.
    fn trials(is_waiting: impl Fn(u64) -> bool, response_interval: u64, bytes: u64) -> Vec<u64> {
        let mut watchdog = Watchdog::default();
        let starts_trial = |tick: &u64| {
            if tick.is_multiple_of(response_interval) {
                watchdog.record_response(bytes);
            }
            let was_in_trial = watchdog.is_in_trial();
            watchdog.tick(tick * TICK_US, is_waiting(*tick), 30 * TICK_US);
            watchdog.is_in_trial() && !was_in_trial
        };
        (1..=600).filter(starts_trial).collect()
    }

    #[test]
    fn only_waiting_without_responses_starts_trials() {
        assert!(trials(|_| true, 20, 1 << 20).is_empty() && trials(|_| false, u64::MAX, 1 << 20).is_empty());
        assert_eq!(trials(|_| true, u64::MAX, 1 << 20), [30, 90, 210, 450]);
        assert_eq!(
            trials(|tick| tick % 2 == 0, u64::MAX, 1 << 20)[0],
            60,
            "pauses between retries reset nothing"
        );
    }

    #[test]
    fn only_frequent_small_responses_are_progress() {
        assert!(trials(|_| true, 7, 300).is_empty());
        assert_eq!(trials(|_| true, 25, 300)[0], 40);
    }

    #[test]
    fn trials_end_on_a_slow_link() {
        assert_eq!(trials(|_| true, 50, 1 << 20), [30]);
    }

    #[test]
    fn a_pause_of_this_process_starts_no_trial() {
        let mut watchdog = Watchdog::default();
        watchdog.tick(600 * TICK_US, true, 30 * TICK_US);
        assert!(!watchdog.is_in_trial());
    }
}
