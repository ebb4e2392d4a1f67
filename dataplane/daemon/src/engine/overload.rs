//! Detects that this node waits for processors, from the lateness of the engine's timers.

/// The smoothed lateness at which a node becomes overloaded. It recovers at a quarter of that.
const LATE_US: u64 = 2_000;
/// One pause of the process counts at most this much.
const MAX_SAMPLE_US: u64 = 10_000;
/// The time by which the timers of an overloaded engine wait for other work, to share its wake-up.
pub(super) const TIMER_SLACK_US: u64 = 75_000;

#[derive(Debug, Default)]
pub(super) struct Overload {
    lateness_us: u64,
    is_overloaded: bool,
}

impl Overload {
    /// Records a sleep that has lasted this much longer than its timeout. Returns whether the node is overloaded.
    pub(super) fn record(&mut self, late_us: u64) -> bool {
        self.lateness_us = self.lateness_us - self.lateness_us / 8 + late_us.min(MAX_SAMPLE_US) / 8;
        self.is_overloaded = self.lateness_us > if self.is_overloaded { LATE_US / 4 } else { LATE_US };
        self.is_overloaded
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_lateness_counts_and_it_ends() {
        let mut overload = Overload::default();
        assert!(!overload.record(60_000_000));
        assert!((0..10).any(|_| overload.record(5_000)));
        assert!(overload.record(0));
        assert!((0..30).any(|_| !overload.record(100)));
    }
}
