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
        self.next = (delay * 2).min(self.max);
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
