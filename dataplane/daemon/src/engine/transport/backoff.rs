//! Exponential backoff for failed fabrics, queue pairs and ports.

use velo_pacing::Backoff;

const INITIAL_US: u64 = 2_000_000;
const MAX_US: u64 = 300_000_000;
const STABLE_US: u64 = 60_000_000;

/// Returns the time of the next attempt after this many consecutive failures.
pub(super) fn retry_at(now: u64, failures: u32) -> u64 {
    now + Backoff::from_micros(INITIAL_US, MAX_US).delay_us(failures.saturating_sub(1))
}

/// Returns whether a path or port has worked long enough to reset its failure count.
pub(super) fn is_stable(now: u64, working_since: u64) -> bool {
    now >= working_since + STABLE_US
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_a_limit() {
        assert_eq!(retry_at(0, 1), INITIAL_US);
        assert_eq!(retry_at(0, 2), 2 * INITIAL_US);
        assert_eq!(retry_at(5, u32::MAX), 5 + MAX_US);
    }
}
