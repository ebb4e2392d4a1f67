//! Estimates the smoothed RTT and the minimum RTT of a path, and the response time of the sender.

use crate::packet::limits::{LONG_RTT_NS, PROBE_INITIAL_NS};

/// The minimum RTT covers between one and two of these periods.
const MIN_RTT_PERIOD_NS: u64 = 5_000_000_000;
/// The period of the base RTT. It outlasts the cycle in which a loss-based flow fills a queue.
const BASE_RTT_PERIOD_NS: u64 = 60_000_000_000;
/// Limit of the remembered late response above the minimum RTT, so that one long pause does not delay the
/// repair of real losses.
const MAX_LATE_RESPONSE_NS: u64 = 25_000_000;
/// The late response decays by 1/n in each round.
const LATE_DECAY_ROUNDS: u64 = 128;

/// The minimum of the samples of the current and the previous period.
#[derive(Debug, Clone, Copy)]
struct WindowedMin<const PERIOD_NS: u64> {
    minima: [u64; 2],
    period_start_ns: u64,
}

impl<const PERIOD_NS: u64> WindowedMin<PERIOD_NS> {
    const EMPTY: Self = Self { minima: [u64::MAX; 2], period_start_ns: 0 };

    fn add(&mut self, now: u64, sample: u64) {
        if now.saturating_sub(self.period_start_ns) > PERIOD_NS {
            *self = Self { minima: [u64::MAX, self.minima[0]], period_start_ns: now };
        }
        self.minima[0] = self.minima[0].min(sample);
    }

    /// Returns the minimum, or 0 without samples.
    fn get(&self) -> u64 {
        let min = self.minima[0].min(self.minima[1]);
        if min == u64::MAX { 0 } else { min }
    }
}

/// Estimates of one path, in nanoseconds.
#[derive(Debug, Clone, Copy)]
pub(super) struct RttEstimator {
    smoothed: u64,
    min_rtt: WindowedMin<MIN_RTT_PERIOD_NS>,
    base_rtt: WindowedMin<BASE_RTT_PERIOD_NS>,
    /// The longest time from a grant to its data in this round and the last.
    max_response_ns: [u64; 2],
    /// The longest recent response time of a segment that was wrongly declared lost.
    late_response_ns: u64,
    /// The margin of the tail loss timer.
    slack: u64,
}

impl RttEstimator {
    pub(super) fn new(slack_ns: u64) -> Self {
        Self {
            smoothed: 0,
            min_rtt: WindowedMin::EMPTY,
            base_rtt: WindowedMin::EMPTY,
            max_response_ns: [0; 2],
            late_response_ns: 0,
            slack: slack_ns,
        }
    }

    /// Adds a sample. `response` also includes the delay at the sender.
    pub(super) fn add_sample(&mut self, now: u64, rtt: u64, response: u64) {
        self.smoothed = if self.smoothed == 0 { rtt } else { self.smoothed - self.smoothed / 8 + rtt / 8 };
        self.min_rtt.add(now, rtt);
        self.base_rtt.add(now, rtt);
        self.max_response_ns[0] = self.max_response_ns[0].max(response);
    }

    /// Records the response time of a segment that was declared lost. Shapers and busy hosts deliver in
    /// bursts, with pauses that recur after more than two rounds. Each would cause another retransmission.
    pub(super) fn on_spurious_loss(&mut self, response: u64) {
        self.late_response_ns =
            self.late_response_ns.max(response.min(self.min_rtt() + MAX_LATE_RESPONSE_NS));
    }

    pub(super) fn end_round(&mut self) {
        self.late_response_ns -= self.late_response_ns.div_ceil(LATE_DECAY_ROUNDS);
        self.max_response_ns = [0, self.max_response_ns[0]];
    }

    /// Discards all samples after the peer's address has changed.
    pub(super) fn restart(&mut self) {
        *self = Self::new(self.slack);
    }

    /// Whether there was any sample.
    pub(super) fn is_known(&self) -> bool {
        self.smoothed != 0
    }

    pub(super) fn smoothed(&self) -> u64 {
        self.smoothed
    }

    /// Returns the recent minimum RTT, or 0 without samples.
    pub(super) fn min_rtt(&self) -> u64 {
        self.min_rtt.get()
    }

    /// Returns the minimum RTT of the last minutes, which excludes the standing queues of other flows.
    pub(super) fn base_rtt(&self) -> u64 {
        self.base_rtt.get()
    }

    /// Whether this is a [long path](LONG_RTT_NS).
    pub(super) fn is_long(&self) -> bool {
        self.base_rtt() >= LONG_RTT_NS
    }

    /// Returns the idle time after which granted segments count as lost.
    pub(super) fn tail_timeout(&self) -> u64 {
        if !self.is_known() {
            return PROBE_INITIAL_NS;
        }
        let response = self.max_response_ns[0].max(self.max_response_ns[1]).max(self.smoothed);
        let response = response.max(self.late_response_ns);
        response + response / 8 + self.slack
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spurious_loss_raises_the_tail_timeout_for_many_rounds() {
        let mut rtt = RttEstimator::new(1_000);
        rtt.add_sample(0, 80, 80);
        rtt.on_spurious_loss(1_000_000_000);
        (0..10).for_each(|_| rtt.end_round());
        assert!((25_000_000..30_000_000).contains(&rtt.tail_timeout()));
        (0..2_000).for_each(|_| rtt.end_round());
        assert_eq!(rtt.tail_timeout(), 1_090);
    }

    #[test]
    fn the_minimum_rtt_expires() {
        let mut rtt = RttEstimator::new(1_000);
        assert!(!rtt.is_known());
        rtt.add_sample(0, 50, 50);
        rtt.add_sample(MIN_RTT_PERIOD_NS, 90, 100);
        assert_eq!(rtt.min_rtt(), 50);
        rtt.add_sample(MIN_RTT_PERIOD_NS + 2, 90, 100);
        assert_eq!(rtt.min_rtt(), 50);
        rtt.add_sample(2 * MIN_RTT_PERIOD_NS + 4, 90, 100);
        assert_eq!(rtt.min_rtt(), 90);
    }

    #[test]
    fn the_tail_timeout_covers_the_slowest_response_of_two_rounds() {
        let mut rtt = RttEstimator::new(1_000);
        rtt.add_sample(0, 80, 8_000);
        rtt.end_round();
        rtt.add_sample(0, 80, 80);
        assert_eq!(rtt.tail_timeout(), 10_000);
        rtt.end_round();
        assert_eq!(rtt.tail_timeout(), 1_090);
    }
}
