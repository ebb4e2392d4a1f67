//! A token bucket whose rate can change, and whose level can become negative.
//!
//! A caller that needs a strict limit uses [`TokenBucket::try_spend`]. A caller whose amounts can exceed the
//! burst spends while the level is positive, and later refills repay the debt.

use std::ops::Sub;
use std::time::{Duration, Instant};

/// The limit that a bucket enforces.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Rate {
    /// Tokens that are added in each second.
    pub per_s: f64,
    /// The highest level.
    pub burst: f64,
}

impl Rate {
    /// Creates a rate whose burst lasts for `duration`, and has at least `min_burst` tokens.
    pub fn with_burst(per_s: f64, duration: Duration, min_burst: f64) -> Self {
        Self { per_s, burst: (per_s * duration.as_secs_f64()).max(min_burst) }
    }

    /// Returns the time in which `tokens` are added.
    pub fn time_for(self, tokens: f64) -> Duration {
        Duration::try_from_secs_f64((tokens / self.per_s).max(0.0)).unwrap_or(Duration::MAX)
    }
}

/// A token bucket. `T` is a point in time: an instant, or the duration since any start.
#[derive(Debug, Clone, Copy)]
pub struct TokenBucket<T = Instant> {
    level: f64,
    refilled_at: T,
}

impl<T: Copy + Ord + Sub<Output = Duration>> TokenBucket<T> {
    /// Creates a bucket. The first refill limits `level` to the burst.
    pub const fn new(now: T, level: f64) -> Self {
        Self { level, refilled_at: now }
    }

    /// Returns the tokens as of the last refill. A negative level is a debt.
    pub fn level(&self) -> f64 {
        self.level
    }

    /// Returns the time of the last refill.
    pub fn refilled_at(&self) -> T {
        self.refilled_at
    }

    /// Adds the tokens for the time since the last refill. An earlier time adds none.
    pub fn refill(&mut self, now: T, rate: Rate) {
        let now = now.max(self.refilled_at);
        self.level = (self.level + rate.per_s * (now - self.refilled_at).as_secs_f64()).min(rate.burst);
        self.refilled_at = now;
    }

    /// Removes tokens, even if that leaves a debt.
    pub fn spend(&mut self, tokens: f64) {
        self.level -= tokens;
    }

    /// Returns tokens that were spent but not used.
    pub fn refund(&mut self, tokens: f64) {
        self.level += tokens;
    }

    /// Cancels the debt beyond `tokens`.
    pub fn limit_debt(&mut self, tokens: f64) {
        self.level = self.level.max(-tokens);
    }

    /// Refills the bucket, and removes `tokens` if it has them.
    ///
    /// # Errors
    /// The time in which the missing tokens are added.
    pub fn try_spend(&mut self, now: T, rate: Rate, tokens: f64) -> Result<(), Duration> {
        self.refill(now, rate);
        if tokens > self.level {
            return Err(rate.time_for(tokens - self.level));
        }
        self.spend(tokens);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: Rate = Rate { per_s: 4.0, burst: 8.0 };

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn idle_time_earns_one_burst() {
        let mut bucket = TokenBucket::new(ms(0), 0.0);
        assert_eq!(bucket.try_spend(ms(60_000), RATE, 8.0), Ok(()));
        assert_eq!(bucket.try_spend(ms(60_000), RATE, 2.0), Err(ms(500)));
        assert_eq!(bucket.try_spend(ms(60_500), RATE, 2.0), Ok(()));
    }

    #[test]
    fn frequent_refills_lose_no_fractions() {
        let mut bucket = TokenBucket::new(ms(0), 0.0);
        let granted = (0..10_100).filter(|&now| bucket.try_spend(ms(now), RATE, 1.0).is_ok());
        assert_eq!(granted.count(), 40);
    }

    #[test]
    fn time_that_goes_back_is_not_counted_twice() {
        let mut bucket = TokenBucket::new(ms(0), 0.0);
        for now in [1000, 0, 1000] {
            bucket.refill(ms(now), RATE);
            assert_eq!(bucket.level(), 4.0);
        }
    }

    #[test]
    fn a_debt_is_repaid_first() {
        let mut bucket = TokenBucket::new(ms(0), 1.0);
        bucket.spend(100.0);
        bucket.limit_debt(10.0);
        bucket.refund(3.0);
        assert_eq!(bucket.try_spend(ms(0), RATE, 1.0), Err(ms(2000)));
    }
}
