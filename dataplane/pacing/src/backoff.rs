//! Exponential backoff.

use std::time::Duration;

/// A delay that doubles with each attempt, up to a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    initial: Duration,
    next: Duration,
    max: Duration,
}

impl Backoff {
    /// Creates a backoff with an initial and a maximum delay.
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Self { initial, next: initial, max }
    }

    /// Like [`Backoff::new`], in microseconds.
    pub const fn from_micros(initial_us: u64, max_us: u64) -> Self {
        Self::new(Duration::from_micros(initial_us), Duration::from_micros(max_us))
    }

    /// Returns the initial delay after `doublings`, for callers that count their failures themselves.
    pub fn delay(&self, doublings: u32) -> Duration {
        self.initial.saturating_mul(2u32.saturating_pow(doublings)).min(self.max)
    }

    /// Like [`Backoff::delay`], in microseconds.
    pub fn delay_us(&self, doublings: u32) -> u64 {
        u64::try_from(self.delay(doublings).as_micros()).unwrap_or(u64::MAX)
    }

    /// Returns to the initial delay.
    pub fn reset(&mut self) {
        self.next = self.initial;
    }

    /// Returns the next delay without advancing.
    pub const fn peek(&self) -> Duration {
        self.next
    }

    /// Returns the next delay and advances.
    pub fn next_delay(&mut self) -> Duration {
        self.next_delay_within(self.max)
    }

    /// Like [`Backoff::next_delay`], but limits this delay to `limit`.
    pub fn next_delay_within(&mut self, limit: Duration) -> Duration {
        let delay = self.next.min(limit);
        self.next = delay.saturating_mul(2).min(self.max);
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_number_of_failures_stays_within_the_limit() {
        let backoff = Backoff::from_micros(3, 20);
        assert_eq!([0, 1, 2, 3, 64, u32::MAX].map(|count| backoff.delay_us(count)), [3, 6, 12, 20, 20, 20]);
    }

    #[test]
    fn delays_double_up_to_the_limit() {
        let s = Duration::from_secs;
        let mut backoff = Backoff::new(s(1), s(5));
        assert_eq!([(); 5].map(|()| backoff.next_delay()), [s(1), s(2), s(4), s(5), s(5)]);
        assert_eq!(
            [backoff.next_delay_within(s(1)), backoff.next_delay_within(s(4)), backoff.next_delay()],
            [s(1), s(2), s(4)]
        );
        assert_eq!(backoff.peek(), s(5));
        backoff.reset();
        assert_eq!([backoff.peek(), backoff.next_delay(), backoff.next_delay()], [s(1), s(1), s(2)]);
    }
}
