//! Decides when a job may use a delta again after a failure.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use tokio::time::Instant;
use velo_object::BlobId;

/// Number of failures after which retries are delayed.
const IMMEDIATE_ATTEMPTS: u32 = 3;
/// The first delay. Each later one is four times as long, because an attempt resets the timeouts of clients,
/// which must expire eventually.
const FIRST_DELAY: Duration = Duration::from_secs(10);

/// The failed deltas of one job.
#[derive(Default)]
pub(super) struct Failures {
    invalid: HashSet<BlobId>,
    /// The number of temporary failures, and the time of the last one.
    temporary: HashMap<BlobId, (u32, Instant)>,
}

impl Failures {
    pub(super) fn exclude(&mut self, delta: BlobId) {
        self.invalid.insert(delta);
    }

    pub(super) fn back_off(&mut self, delta: BlobId, now: Instant) {
        let count = self.temporary.get(&delta).map_or(0, |(count, _)| *count);
        self.temporary.insert(delta, (count + 1, now));
    }

    pub(super) fn allows(&self, delta: BlobId, now: Instant) -> bool {
        !self.invalid.contains(&delta)
            && self.temporary.get(&delta).is_none_or(|(count, last)| {
                count
                    .checked_sub(IMMEDIATE_ATTEMPTS)
                    .is_none_or(|delays| now - *last >= FIRST_DELAY * 4u32.saturating_pow(delays))
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_invalid_deltas_stay_excluded() {
        let mut failures = Failures::default();
        let delta = BlobId::of(b"delta");
        let now = Instant::now();
        for _ in 0..IMMEDIATE_ATTEMPTS {
            assert!(failures.allows(delta, now));
            failures.back_off(delta, now);
        }
        assert!(!failures.allows(delta, now));
        assert!(failures.allows(delta, now + FIRST_DELAY));
        failures.exclude(delta);
        assert!(!failures.allows(delta, now + FIRST_DELAY * 1000));
    }
}
