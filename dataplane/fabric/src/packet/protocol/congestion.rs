//! Congestion control: a window for the bytes in flight of each path. It grows until a queue builds up, marks
//! arrive, or loss rises.
//!
//! The window is updated once per round, which is the time from a grant to its data. The queueing delay is
//! the round's minimum RTT minus the path's minimum RTT, so it detects a standing queue but ignores bursts.
//!
//! As in Swift (Kumar et al., SIGCOMM 2020), the window shrinks in proportion to the delay above a target.
//! Smaller windows get a larger target, so that flows converge to equal shares. ECN marks are handled as in
//! DCTCP (RFC 8257). Only loss above the baseline counts as congestion.
//!
//! On a long path a wrong window costs seconds. So slow start ends within a round, at the measured
//! bandwidth-delay product, and a reduction for delay removes no more than the flow's own queue.

mod background;
mod sampler;

use self::background::Background;
use self::sampler::{Sample, Sampler};
use super::rtt::RttEstimator;

/// Rounds between two drains. A drain reduces the window for one round, so that every flow can measure the
/// RTT of the empty path.
const DRAIN_ROUNDS: u32 = 64;
/// Number of measurement spans from which the baseline loss is computed.
const LOSS_SPANS: usize = 8;
/// Minimum packets in a span of loss measurement.
const LOSS_PACKETS: u64 = 256;
/// A round is extended until it has this many packets.
const ROUND_PACKETS: u64 = 8;
/// Minimum RTT at which grants are paced.
const PACED_RTT_NS: u64 = 1_000_000;
/// The fixed-point representation of 1.0.
const ONE: u64 = 1_024;

/// Measurements of the current round.
#[derive(Debug, Clone, Copy)]
struct Round {
    /// The first grant of the next round.
    end_credit: u32,
    started: u64,
    bytes: u64,
    packets: u64,
    marked: u64,
    min_rtt: u64,
    /// Whether the window delayed a grant.
    window_limited: bool,
    /// Whether the round's packets were granted before the last reduction, and so say nothing about it.
    is_stale: bool,
}

impl Round {
    fn new(started: u64, end_credit: u32) -> Self {
        Self {
            end_credit,
            started,
            bytes: 0,
            packets: 0,
            marked: 0,
            min_rtt: u64::MAX,
            window_limited: false,
            is_stale: false,
        }
    }
}

/// The window of one path.
#[derive(Debug)]
pub(super) struct Congestion {
    /// Whether congestion control is disabled.
    disabled: bool,
    window: u64,
    max_window: u64,
    /// The segment size. The window is at least two segments.
    segment_bytes: u64,
    queue_target: u64,
    slow_start: bool,
    round: Round,
    sampler: Sampler,
    /// Bytes per second of the last sample.
    sampled_rate: u64,
    /// Present while the flow yields to all others.
    background: Option<Background>,
    /// Bytes per second of the last round.
    rate: u64,
    /// Share of marked packets, smoothed.
    marked_fraction: u64,
    lost_in_span: u64,
    packets_in_span: u64,
    /// Share of lost packets of the last spans.
    losses: [u64; LOSS_SPANS],
    spans: usize,
    /// Rounds of growth since the last reduction, and rounds since the last drain.
    growth_rounds: u32,
    rounds_since_drain: u32,
    /// The window to restore after the current drain.
    window_before_drain: Option<u64>,
    reductions: u64,
}

impl Congestion {
    /// Creates a controller in slow start.
    pub(super) fn new(disabled: bool, initial_window: u64, max: u64, queue_target_ns: u64) -> Self {
        Self {
            disabled,
            window: if disabled { max } else { initial_window.min(max) },
            max_window: max,
            segment_bytes: 1,
            queue_target: queue_target_ns,
            slow_start: true,
            round: Round::new(0, 0),
            sampler: Sampler::default(),
            sampled_rate: 0,
            background: None,
            rate: 0,
            marked_fraction: 0,
            lost_in_span: 0,
            packets_in_span: 0,
            losses: [0; LOSS_SPANS],
            spans: 0,
            growth_rounds: 0,
            rounds_since_drain: 0,
            window_before_drain: None,
            reductions: 0,
        }
    }

    pub(super) fn window(&self) -> u64 {
        self.window
    }

    /// Returns the pacing rate in bytes per second, which spreads the window over the RTT with a margin for
    /// growth. Returns `None` if the RTT is too short to justify a timer.
    pub(super) fn pacing_rate(&self, rtt: &RttEstimator) -> Option<u64> {
        if self.disabled || rtt.smoothed() < PACED_RTT_NS {
            return None;
        }
        let per_second = u128::from(self.window) * 1_000_000_000 / u128::from(rtt.smoothed());
        let per_second = per_second as u64;
        let margin = match (self.slow_start, &self.background) {
            (true, _) if rtt.is_long() => per_second,
            (true, _) => per_second / 2,
            (false, None) => per_second / 4,
            // A background flow would yield to the queue of its own bursts.
            (false, Some(_)) => per_second / 32,
        };
        Some(per_second + margin)
    }

    /// Returns the bytes that a paced path may grant at once.
    pub(super) fn burst_bytes(&self) -> u64 {
        self.window / if self.background.is_some() { 32 } else { 8 }
    }

    /// Sets whether the flow yields to all others.
    pub(super) fn set_background(&mut self, is_background: bool) {
        if is_background {
            self.background.get_or_insert_default();
        } else if self.background.take().is_some() {
            // The window may be far below a fair share.
            self.slow_start = true;
        }
    }

    pub(super) fn rate(&self) -> u64 {
        self.rate
    }

    /// Returns the number of window reductions.
    pub(super) fn reductions(&self) -> u64 {
        self.reductions
    }

    pub(super) fn set_segment_bytes(&mut self, bytes: u64) {
        self.segment_bytes = bytes;
        self.window = self.window.max(2 * bytes);
    }

    /// Records that the window delayed a grant.
    pub(super) fn on_window_limited(&mut self) {
        self.round.window_limited = true;
    }

    /// Raises the initial window to `bytes`. Has no effect after the first round.
    pub(super) fn raise_initial_window(&mut self, bytes: u64) {
        if self.slow_start && !self.disabled && self.rate == 0 {
            self.window = self.window.max(bytes).min(self.max_window);
        }
    }

    /// Records a packet for the grant `credit`. `next_credit` is the number of the next grant. Returns
    /// whether the round ended.
    #[expect(clippy::too_many_arguments, reason = "they are independent properties of one packet")]
    pub(super) fn on_packet(
        &mut self,
        now: u64,
        bytes: u64,
        rtt_ns: u64,
        credit: u32,
        next_credit: u32,
        marked: bool,
        rtt: &RttEstimator,
    ) -> bool {
        if !self.disabled
            && (rtt.is_long() || self.background.is_some())
            && let Some(sample) = self.sampler.on_packet(now, bytes, rtt_ns, rtt.min_rtt())
        {
            self.on_sample(now, sample, next_credit, rtt);
        }
        let round = &mut self.round;
        if self.rate == 0 && round.bytes == 0 {
            round.started = now.saturating_sub(rtt_ns);
        }
        round.bytes += bytes;
        round.packets += 1;
        round.marked += u64::from(marked);
        round.min_rtt = round.min_rtt.min(rtt_ns);
        let Round { packets, min_rtt, window_limited: limited, .. } = *round;
        if self.slow_start && limited && !self.disabled {
            if packets >= ROUND_PACKETS && min_rtt > rtt.min_rtt() + self.target_delay(rtt.min_rtt()) {
                self.leave_slow_start(min_rtt, rtt);
            } else if self.is_window_utilised(rtt) {
                self.window = (self.window + bytes).min(self.max_window);
            }
        }
        if (credit.wrapping_sub(self.round.end_credit) as i32) < 0 {
            return false;
        }
        // A few delayed packets are no evidence of congestion.
        if self.round.packets < ROUND_PACKETS {
            self.round.end_credit = next_credit;
            return true;
        }
        self.end_round(now, next_credit, rtt);
        true
    }

    /// Makes the reductions that cannot wait for the end of the round.
    fn on_sample(&mut self, now: u64, sample: Sample, next_credit: u32, rtt: &RttEstimator) {
        self.sampled_rate = sample.rate;
        if self.round.is_stale {
            return;
        }
        let target = self.target_delay(rtt.min_rtt());
        let mut window = self.window;
        let must_yield = self.background.is_some()
            && sample.min_rtt > rtt.base_rtt() + (target / 4).max(self.queue_target);
        if self.slow_start && (must_yield || sample.min_rtt > rtt.min_rtt() + target) {
            // The queue never emptied during the sample, so its rate is this flow's share of the bottleneck.
            window = bytes_in(sample.rate, rtt.min_rtt() + target / 2).max(window / 3);
            if window >= self.window {
                return;
            }
            self.rounds_since_drain = DRAIN_ROUNDS / 2;
        }
        if let Some(background) = self.background.as_mut().filter(|_| must_yield) {
            window =
                background.reduce(window).max(bytes_in(background::MIN_RATE, sample.min_rtt)).min(window);
            self.growth_rounds = 0;
        }
        if window < self.window {
            self.window = window.max(2 * self.segment_bytes);
            (self.slow_start, self.growth_rounds, self.window_before_drain) = (false, 0, None);
            self.reductions += 1;
            self.round = Round { is_stale: true, ..Round::new(now, next_credit) };
        }
    }

    /// Whether the window limits the throughput. If the sender is the bottleneck, arrivals do not measure the
    /// path's capacity.
    fn is_window_utilised(&self, rtt: &RttEstimator) -> bool {
        // The last round may include a pause between two reads.
        let rate = self.rate.max(if rtt.is_long() { self.sampled_rate } else { 0 });
        self.rate == 0 || self.window <= 4 * bytes_in(rate, rtt.smoothed()).max(4 * self.segment_bytes)
    }

    /// Records `count` lost segments.
    pub(super) fn on_loss(&mut self, count: u64) {
        self.lost_in_span += count;
    }

    /// Halves the window after repeated timeouts without progress.
    pub(super) fn on_timeout(&mut self) {
        if !self.disabled {
            self.window = (self.window / 2).max(16 * self.segment_bytes).min(self.window);
            self.reductions += 1;
        }
    }

    /// Restarts slow start after the peer's address has changed.
    pub(super) fn restart(&mut self, initial_window: u64) {
        let segment = self.segment_bytes;
        let end = self.round.end_credit;
        let background = self.background.take();
        *self = Self {
            background,
            ..Self::new(self.disabled, initial_window, self.max_window, self.queue_target)
        };
        self.round.end_credit = end;
        self.set_segment_bytes(segment);
    }

    /// Returns the target queueing delay for the current window.
    fn target_delay(&self, min_rtt: u64) -> u64 {
        // Scale by sqrt(10 Gbit/s / rate), clamped to 0.5..=16, with rate = window / minimum RTT.
        let rate = u128::from(self.window) * 1_000_000_000 / u128::from(min_rtt.max(1));
        let scale = (1_250_000_000u128 * u128::from(ONE * ONE) / rate.max(1)).isqrt();
        let scale = (scale as u64).clamp(ONE / 2, 16 * ONE);
        // Four segments must fit, however slow the path is.
        let four_segments_ns = (4 * self.segment_bytes * 1_000_000_000).checked_div(self.rate).unwrap_or(0);
        let target = self.queue_target * scale / ONE;
        target.max(min_rtt / 64 * scale / ONE).max(four_segments_ns)
    }

    fn leave_slow_start(&mut self, min_rtt: u64, rtt: &RttEstimator) {
        self.slow_start = false;
        self.reductions += 1;
        self.growth_rounds = 0;
        // Scale the window by the ratio of the target RTT to the measured RTT.
        let target_rtt = rtt.min_rtt() + self.target_delay(rtt.min_rtt()) / 2;
        let scaled_window =
            (u128::from(self.window) * u128::from(target_rtt) / u128::from(min_rtt.max(1))) as u64;
        self.window = scaled_window.clamp(self.window / 2, self.window).max(2 * self.segment_bytes);
        self.rounds_since_drain = DRAIN_ROUNDS / 2;
    }

    /// Returns the bytes that arrive in `ns` at the measured rate.
    fn delivered_in(&self, ns: u64) -> u64 {
        bytes_in(self.rate, ns)
    }

    fn end_round(&mut self, now: u64, next_credit: u32, rtt: &RttEstimator) {
        let round = std::mem::replace(&mut self.round, Round::new(now, next_credit));
        let elapsed = now.saturating_sub(round.started).max(1);
        self.rate = (u128::from(round.bytes) * 1_000_000_000 / u128::from(elapsed)) as u64;
        let excess = self.loss_excess(round.packets);
        if round.is_stale {
            self.sampler = Sampler::default();
        }
        if self.disabled || round.is_stale {
            return;
        }
        if let Some(window) = self.window_before_drain.take() {
            self.window = window;
            return;
        }
        self.marked_fraction = self.marked_fraction - self.marked_fraction / 16
            + (round.marked * ONE / round.packets.max(1)) / 16;
        let queue_delay = round.min_rtt.saturating_sub(rtt.min_rtt());
        let target = self.target_delay(rtt.min_rtt());
        let mut reduction = if round.marked > 0 { (self.marked_fraction / 2).max(1) } else { 0 };
        if queue_delay > target {
            let mut for_delay = (queue_delay - target) * ONE / 2 / round.min_rtt.max(1);
            if rtt.is_long() {
                // The delay lags behind the window, which may be small enough already.
                let queued = self.window.saturating_sub(self.delivered_in(rtt.min_rtt()));
                for_delay = for_delay.min(queued * ONE / self.window).max(1);
            }
            reduction = reduction.max(for_delay);
        }
        // The delivery rate under loss is the path's capacity. Stay slightly below it, so that other flows
        // can catch up.
        let floor = self.delivered_in(rtt.min_rtt()) / 8 * 7;
        // Overflow implies a standing queue. Without one, only heavy loss indicates congestion, for example
        // at a policer.
        let excess = if queue_delay > target / 8 || excess > ONE / 4 { excess } else { 0 };
        let window_after_loss = self.window - self.window * excess.clamp(ONE / 4, ONE) / 2 / ONE;
        if excess > 0 && window_after_loss.max(floor) < self.window {
            reduction =
                reduction.max((self.window - window_after_loss.max(floor)) * ONE / self.window.max(1));
        }
        self.rounds_since_drain += 1;
        if reduction > 0 {
            if self.slow_start {
                self.leave_slow_start(round.min_rtt, rtt);
                return;
            }
            self.window -= self.window * reduction.min(ONE / 2) / ONE;
            self.window = self.window.max(2 * self.segment_bytes);
            self.reductions += 1;
            self.growth_rounds = 0;
        } else if round.window_limited
            && !self.slow_start
            && 2 * self.delivered_in(rtt.smoothed()) >= self.window
        {
            self.growth_rounds += 1;
            // Grow faster after more rounds without congestion.
            let step = match self.growth_rounds {
                // Sublinear growth lets the smaller of two flows catch up.
                _ if queue_delay > target / 8 => (self.window * self.segment_bytes).isqrt() / 8,
                0..3 => (self.window * self.segment_bytes).isqrt() / 8,
                3..6 => self.window / 16,
                _ => self.window / 8,
            };
            let step = self
                .background
                .as_ref()
                .map_or(step, |background| background.growth(self.window, self.growth_rounds));
            let step = step.max(self.segment_bytes);
            self.window = (self.window + step).min(self.max_window);
        }
        // A flow that starts with a standing queue overestimates the minimum RTT until the queue drains.
        if self.rounds_since_drain >= DRAIN_ROUNDS
            && !self.slow_start
            && self.window > 16 * self.segment_bytes
            && self.background.is_none()
        {
            self.rounds_since_drain = 0;
            self.window_before_drain = Some(self.window);
            // The queue is a small part of a long path's window, and a deeper drain would idle the link.
            let queue_share = if rtt.is_long() { 2 * target * ONE / rtt.min_rtt() } else { ONE };
            self.window -= self.window * queue_share.min(ONE / 4 * 3) / ONE;
        }
    }

    /// Returns the loss rate above the baseline, or 0 if it is not significant.
    fn loss_excess(&mut self, packets: u64) -> u64 {
        self.packets_in_span += packets;
        let total = self.packets_in_span + self.lost_in_span;
        if total < LOSS_PACKETS {
            return 0;
        }
        let lost = std::mem::take(&mut self.lost_in_span);
        self.packets_in_span = 0;
        let loss = lost * ONE / total;
        // The baseline is between the minimum and the mean, so persistent congestion raises it only slowly.
        let history = &self.losses[..self.spans.min(LOSS_SPANS)];
        let min = history.iter().copied().min().unwrap_or(loss);
        let mean = history.iter().sum::<u64>().checked_div(history.len() as u64).unwrap_or(loss);
        let baseline = ((min + mean) / 2).min(loss);
        self.losses[self.spans % LOSS_SPANS] = loss;
        self.spans += 1;
        // Ignore up to 2 % as in BBRv2, and random variation up to four standard deviations.
        let expected = baseline * total / ONE;
        let tolerance = 4 * (expected + 4).isqrt();
        if lost > expected + tolerance && loss > baseline + ONE / 50 { loss - baseline } else { 0 }
    }
}

/// Returns the bytes that arrive in `ns` at `rate` bytes per second.
fn bytes_in(rate: u64, ns: u64) -> u64 {
    (u128::from(rate) * u128::from(ns) / 1_000_000_000) as u64
}
