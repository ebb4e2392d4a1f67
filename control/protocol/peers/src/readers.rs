//! Rules for reading remote files: the ranking of nodes, the failover of a download that another node does for this
//! one, and spot checks. [`crate::drafts`] divides a file among the nodes that want it.

use std::time::{Duration, Instant};

use velo_object::NodeId;
use velo_object::rendezvous::{node_key, weight};
use velo_pacing::Backoff;

/// Identifies a version of a file, or of a part of it.
pub type Key = [u8; 32];

/// Size up to which a file is read with one request.
pub const RANGE_BYTES: u64 = 4 << 20;
/// Timeout of a request to a reader.
pub const READER_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of the liveness probe before a spot check.
pub const LIVENESS_TIMEOUT: Duration = Duration::from_secs(1);
/// Idle time after which a transfer checks whether any member has the complete content. Its reader may have
/// died.
pub const HOLDER_CHECK_DELAY: Duration = Duration::from_secs(3);
/// Time without progress after which the next reader takes over. It exceeds an origin's time to first byte.
pub const READER_STALL_TIMEOUT: Duration = Duration::from_secs(75);
/// Number of consecutive missing responses after which the next reader takes over.
const MAX_TIMEOUTS: u32 = 2;
/// Maximum number of readers to try.
const MAX_READERS: usize = 8;
/// Number of failed readers after which the read fails. Others would hardly do better.
const MAX_FAILURES: usize = 2;
/// Number of readers without access after which the read fails.
pub const MAX_REFUSALS: usize = 3;
/// Minimum and maximum polling interval. It doubles until the reader's rate gives an estimate.
const POLL_INTERVALS: [Duration; 2] = [Duration::from_millis(15), Duration::from_millis(500)];
/// A second node checks one in this many ranges.
const SPOT_CHECK_RATIO: u64 = 100;

/// Sorts nodes by their rank as readers of `key`.
pub fn rank_readers(key: &Key, mut nodes: Vec<NodeId>) -> Vec<NodeId> {
    let seed = u64::from_le_bytes(key[..8].try_into().expect("eight of 32 bytes"));
    nodes.sort_by_cached_key(|node| std::cmp::Reverse((weight(seed, node_key(node)), *node)));
    nodes
}

/// The state of a reader that has not finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReaderState {
    /// It has read this many bytes.
    Reading(u64),
    /// The read is queued. The number counts the bytes that the node's other reads have received.
    Queued(u64),
    /// It is alive, but too busy to respond.
    Busy,
    /// The read has failed.
    Failed,
    /// It lacks credentials or a route to the origin. Other nodes may succeed.
    Refused,
    /// The origin has requested a delay. That counts as progress.
    Waiting,
    /// It did not respond.
    NoResponse,
}

/// The next action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Poll [`ReaderTracker::reader`] after this delay.
    Poll(Duration),
    /// No reader is left.
    GiveUp,
}

/// Polls the reader of a file, and fails over to the next one.
#[derive(Debug)]
pub struct ReaderTracker {
    order: Vec<NodeId>,
    current: usize,
    size_bytes: u64,
    failures: usize,
    refusals: usize,
    timeouts: u32,
    backoff: Backoff,
    /// The current reader's progress: whether it has started, and its byte count. `since` is the time of its
    /// last progress.
    progress: Option<(bool, u64)>,
    since: Instant,
    /// Time and byte count of its first report of reading.
    first_report: Option<(Instant, u64)>,
}

impl ReaderTracker {
    /// Starts with the first reader, which should be polled at once. `nodes` must not be empty; `size_bytes`
    /// may be an estimate.
    pub fn new(now: Instant, key: &Key, size_bytes: u64, nodes: Vec<NodeId>) -> Self {
        Self {
            order: rank_readers(key, nodes),
            current: 0,
            size_bytes,
            failures: 0,
            refusals: 0,
            timeouts: 0,
            backoff: Backoff::new(POLL_INTERVALS[0], POLL_INTERVALS[1]),
            progress: None,
            since: now,
            first_report: None,
        }
    }

    /// Returns the current reader.
    pub fn reader(&self) -> NodeId {
        self.order[self.current]
    }

    /// Handles the result of a poll.
    pub fn handle_state(&mut self, now: Instant, state: ReaderState) -> Step {
        self.timeouts = if state == ReaderState::NoResponse { self.timeouts + 1 } else { 0 };
        let progress = match state {
            ReaderState::Reading(bytes) => Some((true, bytes)),
            ReaderState::Queued(bytes) => Some((false, bytes)),
            ReaderState::Busy | ReaderState::NoResponse => None,
            ReaderState::Waiting => {
                self.since = now;
                None
            }
            ReaderState::Refused => {
                self.refusals += 1;
                return self.fail_over(now);
            }
            ReaderState::Failed => {
                self.failures += 1;
                return self.fail_over(now);
            }
        };
        if progress > self.progress {
            (self.progress, self.since) = (progress, now);
        }
        if self.timeouts >= MAX_TIMEOUTS || now.duration_since(self.since) >= READER_STALL_TIMEOUT {
            return self.fail_over(now);
        }
        if let Some(remaining) = self.time_remaining(now, state) {
            return Step::Poll((remaining / 2).clamp(POLL_INTERVALS[0], POLL_INTERVALS[1]));
        }
        Step::Poll(self.backoff.next_delay())
    }

    /// Estimates the remaining time from the reader's rate.
    fn time_remaining(&mut self, now: Instant, state: ReaderState) -> Option<Duration> {
        let ReaderState::Reading(bytes) = state else { return None };
        let (first_time, first_bytes) = *self.first_report.get_or_insert((now, bytes));
        let rate = bytes.checked_sub(first_bytes).filter(|progress| *progress > 0)? as f64
            / now.duration_since(first_time).as_secs_f64();
        let remaining = self.size_bytes.saturating_sub(bytes) as f64 / rate;
        Some(Duration::from_secs_f64(remaining.clamp(0.0, 3600.0)))
    }

    fn fail_over(&mut self, now: Instant) -> Step {
        let max = self.order.len().min(MAX_READERS + self.refusals);
        if self.failures >= MAX_FAILURES || self.refusals >= MAX_REFUSALS || self.current + 1 >= max {
            return Step::GiveUp;
        }
        self.current += 1;
        (self.timeouts, self.progress, self.since, self.first_report) = (0, None, now, None);
        self.backoff.reset();
        Step::Poll(Duration::ZERO)
    }
}

/// Samples ranges for spot checks: one in a hundred, at random.
#[derive(Debug, Default)]
pub struct SpotCheckSampler {
    /// Distance to the next sampled range, or 0 if it is not drawn yet.
    next_sample_in: u64,
}

impl SpotCheckSampler {
    /// Returns the sampled indexes among the next `ranges` ranges.
    pub fn choose(&mut self, ranges: u64, mut random: impl FnMut() -> u64) -> Vec<u64> {
        let mut at = 0;
        let mut chosen = Vec::new();
        loop {
            if self.next_sample_in == 0 {
                self.next_sample_in = 1 + random() % (2 * SPOT_CHECK_RATIO - 1);
            }
            if at + self.next_sample_in > ranges {
                self.next_sample_in -= ranges - at;
                return chosen;
            }
            at += std::mem::take(&mut self.next_sample_in);
            chosen.push(at - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn nodes() -> Vec<NodeId> {
        (0..6).map(|number| NodeId::from_bytes([number; 32])).collect()
    }

    #[test]
    fn nodes_agree_on_the_reader_and_files_are_spread() {
        let mut backwards = nodes();
        backwards.reverse();
        let mut first = BTreeSet::new();
        for file in 0..32u8 {
            let key = *blake3::hash(&[file]).as_bytes();
            assert_eq!(rank_readers(&key, nodes()), rank_readers(&key, backwards.clone()));
            first.insert(rank_readers(&key, nodes())[0]);
        }
        assert_eq!(first.len(), nodes().len());
    }

    #[test]
    fn dead_and_stalled_readers_are_replaced_but_queued_ones_are_not() {
        let mut now = Instant::now();
        let key = [7; 32];
        let order = rank_readers(&[7; 32], nodes());
        let mut tracker = ReaderTracker::new(now, &key, 1000, nodes());
        let mut after = |seconds, state| {
            now += Duration::from_secs(seconds);
            (tracker.handle_state(now, state), tracker.reader())
        };
        assert_eq!(after(0, ReaderState::NoResponse), (Step::Poll(POLL_INTERVALS[0]), order[0]));
        assert_eq!(after(0, ReaderState::Busy).1, order[0]);
        assert_eq!(after(0, ReaderState::NoResponse).1, order[0], "timeouts were not consecutive");
        assert_eq!(after(0, ReaderState::NoResponse), (Step::Poll(Duration::ZERO), order[1]));
        for bytes in 0..10 {
            assert_eq!(after(READER_STALL_TIMEOUT.as_secs() - 1, ReaderState::Queued(bytes)).1, order[1]);
        }
        for bytes in 0..10 {
            assert_eq!(after(READER_STALL_TIMEOUT.as_secs() - 1, ReaderState::Reading(bytes)).1, order[1]);
        }
        assert_eq!(after(READER_STALL_TIMEOUT.as_secs(), ReaderState::Reading(9)).1, order[2]);
        assert_eq!(after(0, ReaderState::Refused).1, order[3]);
        assert_eq!(after(0, ReaderState::Failed).1, order[4]);
        assert_eq!(after(0, ReaderState::Failed), (Step::GiveUp, order[4]));
    }

    #[test]
    fn a_throttled_reader_is_not_replaced() {
        let mut now = Instant::now();
        let mut tracker = ReaderTracker::new(now, &[7; 32], 1000, nodes());
        let first = tracker.reader();
        for _ in 0..10 {
            now += READER_STALL_TIMEOUT - Duration::from_secs(1);
            assert!(matches!(tracker.handle_state(now, ReaderState::Waiting), Step::Poll(_)));
            assert_eq!(tracker.reader(), first);
        }
    }

    #[test]
    fn poll_interval_follows_the_estimated_remaining_time() {
        let now = Instant::now();
        let mut tracker = ReaderTracker::new(now, &[7; 32], 1000, nodes());
        let mut after =
            |ms, bytes| tracker.handle_state(now + Duration::from_millis(ms), ReaderState::Reading(bytes));
        assert_eq!(after(0, 0), Step::Poll(POLL_INTERVALS[0]));
        assert_eq!(after(100, 200), Step::Poll(Duration::from_millis(200)), "half of the remaining 400 ms");
        assert_eq!(after(490, 980), Step::Poll(POLL_INTERVALS[0]));
    }

    #[test]
    fn one_range_in_a_hundred_is_sampled_for_any_batch_size() {
        for parts in [1, 32, 1000] {
            let mut sampler = SpotCheckSampler::default();
            let mut state = 1u64;
            let mut chosen = 0;
            for _ in 0..1_000_000 / parts {
                let sampled = sampler.choose(parts, || {
                    state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                    state >> 33
                });
                assert!(sampled.iter().all(|range| *range < parts) && sampled.is_sorted());
                chosen += sampled.len();
            }
            assert!((9_500..10_500).contains(&chosen), "{chosen}");
        }
    }
}
