//! Limits the requested bytes per second, in total and for each priority.
//!
//! Each limit is a token bucket. A request may overdraw it. Then nothing is requested until its level is
//! positive again.

use std::time::Duration;

use velo_object::PIECE_BYTES;
use velo_pacing::{Rate, TokenBucket};

/// Burst duration at the full rate. A bucket holds at least one piece.
const BURST_US: u64 = 100_000;

/// Download limits in bytes per second. 0 means unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Rates {
    /// Total limit.
    pub total: u64,
    /// Limits for priority 0, priority 1, and all higher priorities.
    pub by_priority: [u64; 3],
}

#[derive(Debug)]
struct Limit {
    rate: Rate,
    bucket: TokenBucket<Duration>,
}

impl Limit {
    /// Returns `None` for an unlimited rate.
    fn new(bytes_per_s: u64) -> Option<Self> {
        (bytes_per_s > 0).then(|| Self {
            rate: Rate::with_burst(bytes_per_s as f64, Duration::from_micros(BURST_US), PIECE_BYTES as f64),
            bucket: TokenBucket::new(Duration::ZERO, PIECE_BYTES as f64),
        })
    }
}

#[derive(Debug)]
pub(crate) struct RateLimiter {
    total: Option<Limit>,
    by_priority: [Option<Limit>; 3],
}

/// Extracts the priority, which is stored inverted in the highest byte of a blob's sort key.
fn priority_index(sort_key: u64) -> usize {
    usize::from(u8::MAX - (sort_key >> 56) as u8).min(2)
}

impl RateLimiter {
    pub(crate) fn new(rates: Rates) -> Self {
        Self { total: Limit::new(rates.total), by_priority: rates.by_priority.map(Limit::new) }
    }

    pub(crate) fn refill(&mut self, now: u64) {
        for limit in self.by_priority.iter_mut().chain([&mut self.total]).flatten() {
            limit.bucket.refill(Duration::from_micros(now), limit.rate);
        }
    }

    pub(crate) fn is_limited(&self, sort_key: u64) -> bool {
        self.total.is_some() || self.by_priority[priority_index(sort_key)].is_some()
    }

    /// Returns whether a blob with this sort key may be requested now.
    pub(crate) fn allows(&self, sort_key: u64) -> bool {
        self.total
            .iter()
            .chain(&self.by_priority[priority_index(sort_key)])
            .all(|limit| limit.bucket.level() > 0.0)
    }

    pub(crate) fn spend(&mut self, sort_key: u64, bytes: u64) {
        self.limits(sort_key).for_each(|limit| limit.bucket.spend(bytes as f64));
    }

    /// Refunds the tokens of a request that delivered nothing.
    pub(crate) fn refund(&mut self, sort_key: u64, bytes: u64) {
        self.limits(sort_key).for_each(|limit| limit.bucket.refund(bytes as f64));
    }

    fn limits(&mut self, sort_key: u64) -> impl Iterator<Item = &mut Limit> {
        self.total.iter_mut().chain(&mut self.by_priority[priority_index(sort_key)])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_holds_at_any_refill_interval() {
        for step_us in [7, 1_000, 25_000, 400_000] {
            let rate = 10 * PIECE_BYTES;
            let mut limiter = RateLimiter::new(Rates { total: 0, by_priority: [rate, 0, 0] });
            let background = 255 << 56;
            let normal = 254 << 56;
            let mut requested = 0;
            for now in (0..=10_000_000).step_by(step_us) {
                limiter.refill(now);
                assert!(limiter.allows(normal));
                while limiter.allows(background) {
                    limiter.spend(background, PIECE_BYTES);
                    requested += 1;
                }
            }
            let min = if step_us > BURST_US as usize { 25 } else { 99 };
            assert!((min..=102).contains(&requested), "{requested} in steps of {step_us} us");
        }
    }
}
