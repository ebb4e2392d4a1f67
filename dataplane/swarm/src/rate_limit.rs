//! Limits the requested bytes per second, in total and for each priority.
//!
//! Each limit is a token bucket. A request may overdraw it. Then nothing is requested until its level is
//! positive again.

use velo_object::PIECE_BYTES;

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

/// Tokens are fractions of a byte, because whole bytes are too coarse for frequent refills at a low rate.
const TOKENS_PER_BYTE: i128 = 1_000_000;

#[derive(Debug)]
struct TokenBucket {
    rate: u64,
    level: i128,
    filled_us: u64,
}

impl TokenBucket {
    fn new(rate: u64) -> Self {
        Self { rate, level: i128::from(PIECE_BYTES) * TOKENS_PER_BYTE, filled_us: 0 }
    }

    fn refill(&mut self, now: u64) {
        let tokens_for = |us: u64| i128::from(self.rate) * i128::from(us);
        let capacity = tokens_for(BURST_US).max(i128::from(PIECE_BYTES) * TOKENS_PER_BYTE);
        self.level = (self.level + tokens_for(now.saturating_sub(self.filled_us))).min(capacity);
        self.filled_us = self.filled_us.max(now);
    }

    fn allows(&self) -> bool {
        self.rate == 0 || self.level > 0
    }
}

#[derive(Debug)]
pub(crate) struct RateLimiter {
    total: TokenBucket,
    by_priority: [TokenBucket; 3],
}

/// Extracts the priority, which is stored inverted in the highest byte of a blob's sort key.
fn priority_index(sort_key: u64) -> usize {
    usize::from(u8::MAX - (sort_key >> 56) as u8).min(2)
}

impl RateLimiter {
    pub(crate) fn new(rates: Rates) -> Self {
        Self { total: TokenBucket::new(rates.total), by_priority: rates.by_priority.map(TokenBucket::new) }
    }

    pub(crate) fn refill(&mut self, now: u64) {
        self.by_priority.iter_mut().chain([&mut self.total]).for_each(|bucket| bucket.refill(now));
    }

    /// Returns whether a blob with this sort key may be requested now.
    pub(crate) fn allows(&self, sort_key: u64) -> bool {
        self.total.allows() && self.by_priority[priority_index(sort_key)].allows()
    }

    pub(crate) fn spend(&mut self, sort_key: u64, bytes: u64) {
        self.add_tokens(sort_key, -i128::from(bytes));
    }

    /// Refunds the tokens of a request that delivered nothing.
    pub(crate) fn refund(&mut self, sort_key: u64, bytes: u64) {
        self.add_tokens(sort_key, bytes.into());
    }

    fn add_tokens(&mut self, sort_key: u64, bytes: i128) {
        for bucket in [&mut self.total, &mut self.by_priority[priority_index(sort_key)]] {
            if bucket.rate > 0 {
                bucket.level += bytes * TOKENS_PER_BYTE;
            }
        }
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
            let (background, normal) = (255 << 56, 254 << 56);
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
