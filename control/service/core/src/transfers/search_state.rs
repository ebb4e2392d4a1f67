//! Decides for one job when to search again, and which blobs to read from the origin. No I/O.
//!
//! If several nodes fetch the same content, one of them reads it from the origin for all. Rendezvous hashing
//! chooses that node, and the next one takes over if it makes no progress.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use velo_object::rendezvous::{node_key, weight};
use velo_object::{BlobId, NodeId};
use velo_pacing::Backoff;
use velo_peers::directory::Key;
use velo_peers::readers::READER_STALL_TIMEOUT;
use velo_socket::{JobState, JobStatus};

use super::origin::FetchResult;
use super::round::Round;
use crate::peers::QUERY_TIMEOUT;

/// Time for which a job waits for listed holders before it falls back to the origin.
const ORIGIN_DELAY: Duration = Duration::from_secs(2);
/// A job that has waited longer than this searches less often.
const FAST_SEARCH_PERIOD: Duration = Duration::from_secs(60);
/// Maximum interval between search rounds.
const MAX_SEARCH_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between search rounds after a successful read from the origin.
const MIN_SEARCH_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum interval between search rounds, for each other node that fetches the content. They all query each other, and
/// they announce their pieces anyway.
const INTERVAL_PER_PULLER: Duration = Duration::from_millis(75);
/// A running job with this many sources asks only the index, because velod learns from their announcements what they have.
const MANY_SOURCES: usize = 8;

/// A byte count and the time of its last change.
#[derive(Debug, Clone, Copy)]
struct ReadCounter {
    count: u64,
    since: Instant,
}

/// State of a job that lasts across search rounds.
#[derive(Debug)]
pub(super) struct SearchState {
    /// The running read from the origin. Dropping it aborts the read.
    pub(super) origin_task: JoinSet<FetchResult>,
    /// The blobs of that read.
    pub(super) origin_task_blobs: Vec<BlobId>,
    pub(super) origin_bytes_read: u64,
    peer_reads: HashMap<NodeId, ReadCounter>,
    /// Blobs that the origin was found to have.
    pub(super) at_origin: HashSet<BlobId>,
    /// Whether the last read from the origin succeeded.
    last_origin_read_ok: bool,
    /// Blobs whose origin failure has been logged.
    pub(super) logged: HashSet<BlobId>,
    /// False directory entries that have been reported.
    pub(super) lacking: HashSet<(NodeId, BlobId)>,
    /// Start of the current wait without progress.
    waiting_since: Option<Instant>,
    done_bytes: u64,
    backoff: Backoff,
}

impl SearchState {
    pub(super) fn new() -> Self {
        Self {
            origin_task: JoinSet::new(),
            origin_task_blobs: Vec::new(),
            origin_bytes_read: 0,
            peer_reads: HashMap::new(),
            at_origin: HashSet::new(),
            last_origin_read_ok: false,
            logged: HashSet::new(),
            lacking: HashSet::new(),
            waiting_since: None,
            done_bytes: 0,

            backoff: Backoff::new(MAX_SEARCH_INTERVAL / 10, MAX_SEARCH_INTERVAL),
        }
    }

    pub(super) fn update(&mut self, status: &JobStatus, now: Instant) {
        let has_progress = std::mem::replace(&mut self.done_bytes, status.done_bytes) != status.done_bytes;
        if status.state != JobState::Waiting || has_progress {
            self.waiting_since = None;
        }
        if status.state == JobState::Waiting {
            self.waiting_since.get_or_insert(now);
        }
    }

    pub(super) fn waited(&self, now: Instant) -> Option<Duration> {
        self.waiting_since.map(|since| now - since)
    }

    /// Returns whether the responses of an earlier round are still good enough for a job with this many sources.
    pub(super) fn may_reuse(round: &Round, sources: usize, status: &JobStatus) -> bool {
        status.state == JobState::Running
            && sources >= MANY_SOURCES
            && status.missing.iter().all(|id| round.available.contains(id))
    }

    /// Records the end of a read from the origin. After a success, the next round follows soon.
    pub(super) fn record_origin_read(&mut self, is_ok: bool) {
        self.last_origin_read_ok = is_ok;
        if is_ok {
            self.backoff = Backoff::new(MIN_SEARCH_INTERVAL, MAX_SEARCH_INTERVAL);
        }
    }

    /// Returns the time until the next round.
    pub(super) fn next_delay(&mut self, round: &Round, now: Instant) -> Duration {
        let max = match self.waited(now) {
            Some(waited) if waited < FAST_SEARCH_PERIOD => QUERY_TIMEOUT / 2,
            _ => MAX_SEARCH_INTERVAL,
        };
        let for_pullers = INTERVAL_PER_PULLER.saturating_mul(round.puller_count() as u32);
        self.backoff.next_delay_within(max).max(for_pullers.min(MAX_SEARCH_INTERVAL))
    }

    /// Records the origin reads of other members. Returns whether any made progress.
    pub(super) fn record_peer_reads(&mut self, round: &Round, now: Instant) -> bool {
        let read = round.read_by_others();
        self.peer_reads.retain(|node, _| read.contains_key(node));
        let mut has_progress = false;
        for (node, count) in read {
            let counter = self.peer_reads.entry(node).or_insert(ReadCounter { count, since: now });
            has_progress |= count > counter.count;
            if count != counter.count {
                *counter = ReadCounter { count, since: now };
            }
        }
        has_progress
    }

    /// Returns the blobs that this node should read from the origin now.
    pub(super) fn origin_reads(
        &self,
        local_node: NodeId,
        status: &JobStatus,
        round: &Round,
        now: Instant,
    ) -> Vec<BlobId> {
        // A member that did not respond may be busy sending the content.
        if round.has_unresponsive && status.state == JobState::Running && !self.last_origin_read_ok {
            return Vec::new();
        }
        let members_failed = self.waited(now).is_some_and(|waited| waited >= ORIGIN_DELAY);
        let stuck = |node: &NodeId| {
            self.peer_reads.get(node).is_some_and(|counter| now - counter.since >= READER_STALL_TIMEOUT)
        };
        let wanted = status.missing.iter().filter(|id| {
            let readers = round.origin_readers.get(id).into_iter().flatten().filter(|(node, _)| !stuck(node));
            round.ids.contains(id)
                && (members_failed || !round.available.contains(id))
                // A member that started before this node was known keeps its read.
                && readers.clone().all(|(_, read_bytes)| *read_bytes == 0)
                && elect_reader(id, local_node, readers.map(|(node, _)| *node)) == local_node
        });
        wanted.copied().collect()
    }
}

/// Elects the member that reads a blob from the origin. All fetching members agree, because the directory
/// reports the highest-ranked one to each of them.
fn elect_reader(blob: &BlobId, local_node: NodeId, others: impl IntoIterator<Item = NodeId>) -> NodeId {
    let key = Key::of(blob).number();
    others
        .into_iter()
        .chain([local_node])
        .max_by_key(|node| weight(key, node_key(node)))
        .unwrap_or(local_node)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use velo_peers::messages::Holding;

    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    fn holding(complete: bool, origin_bytes: Option<u64>) -> Option<Holding> {
        let pieces = u64::from(complete);
        Some(Holding { size_bytes: None, complete, pieces, pulling: !complete, origin_bytes })
    }

    fn waiting(missing: &[BlobId]) -> JobStatus {
        JobStatus::new(1, Vec::new(), JobState::Waiting, missing.to_vec())
    }

    #[test]
    fn all_pullers_elect_the_same_reader() {
        let nodes: Vec<NodeId> = (0..5).map(node).collect();
        let mut elected_ones = BTreeSet::new();
        for content in 0..20u8 {
            let blob = BlobId::of(&[content]);
            let vote = |local_node: &NodeId| {
                elect_reader(&blob, *local_node, nodes.iter().copied().filter(|node| node != local_node))
            };
            let votes: BTreeSet<NodeId> = nodes.iter().map(vote).collect();
            assert_eq!(votes.len(), 1);
            elected_ones.extend(votes);
        }
        assert!(elected_ones.len() > 2, "the reader varies by blob");
    }

    #[test]
    fn the_origin_supplies_blobs_without_a_working_holder() {
        let table = BlobId::of(b"table");
        let part = BlobId::of(b"part");
        let mut round = Round::of(&[table, part]);
        round.record(node(2), Some(&[holding(true, None), None]));
        let status = waiting(&[table, part]);
        let mut state = SearchState::new();
        let now = Instant::now();
        state.update(&status, now);
        assert_eq!(
            state.origin_reads(node(1), &status, &round, now),
            [part],
            "the holder may still send the table"
        );
        let later = now + ORIGIN_DELAY;
        state.update(&status, later);
        assert_eq!(state.origin_reads(node(1), &status, &round, later), [table, part]);
        assert!(state.origin_reads(node(1), &status, &Round::of(&[]), later).is_empty(), "ask members first");

        let mut state = SearchState::new();
        round.record(node(3), None);
        let running = JobStatus { state: JobState::Running, ..status.clone() };
        assert!(
            state.origin_reads(node(1), &running, &round, now).is_empty(),
            "unresponsive peer may be sending"
        );
        state.update(&status, now);
        assert_eq!(state.origin_reads(node(1), &status, &round, now), [part], "no peer is sending");
    }

    #[test]
    fn a_running_origin_read_is_not_repeated_by_a_higher_ranked_node() {
        let blob = BlobId::of(b"x");
        let local_node = node(1);
        let other = (2..50).map(node).find(|other| elect_reader(&blob, local_node, [*other]) == local_node);
        let reads = [0, 1].map(|origin_bytes| {
            let mut round = Round::of(&[blob]);
            round.record(other.expect("a lower-ranked node"), Some(&[holding(false, Some(origin_bytes))]));
            SearchState::new().origin_reads(local_node, &waiting(&[blob]), &round, Instant::now()).len()
        });
        assert_eq!(reads, [1, 0]);
    }

    #[test]
    fn only_origin_readers_that_make_progress_are_elected() {
        let blob = BlobId::of(b"x");
        let local_node = node(1);
        let other = (2..50).map(node).find(|other| elect_reader(&blob, local_node, [*other]) == *other);
        let other = other.expect("a higher-ranked node exists");
        let status = waiting(&[blob]);
        let mut state = SearchState::new();
        let mut now = Instant::now();
        let mut step = |origin_bytes, now| {
            let mut round = Round::of(&[blob]);
            round.record(other, Some(&[holding(false, origin_bytes)]));
            let has_progress = state.record_peer_reads(&round, now);
            (has_progress, state.origin_reads(local_node, &status, &round, now).len())
        };
        assert_eq!(step(None, now), (false, 1), "peer is not reading from the origin");
        assert_eq!(step(Some(0), now), (false, 0), "peer is reading from the origin");
        for read in 1..5 {
            now += READER_STALL_TIMEOUT - Duration::from_secs(1);
            assert_eq!(step(Some(read), now), (true, 0), "reader is making progress");
        }
        now += READER_STALL_TIMEOUT;
        assert_eq!(step(Some(4), now), (false, 1), "reader has stalled");
    }
}
