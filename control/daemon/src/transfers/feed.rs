//! Finds sources for a job until it ends: members that hold its missing blobs, and the origin for the rest.
//!
//! If several nodes fetch the same content, one of them reads it from the origin for all. Rendezvous hashing
//! chooses that node, and the next one takes over if it makes no progress.
//!
//! A waiting job is cancelled if no client has queried it for an hour.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use velo_object::rendezvous::{node_key, weight};
use velo_object::{BlobId, NodeId};
use velo_proto::backoff::Backoff;
use velo_proto::directory::Key;
use velo_proto::messages::Holding;
use velo_proto::readers::TAKE_OVER;
use velo_socket::{JobId, JobState, JobStatus};

use super::Transfers;
use crate::directory::Purpose;
use crate::metrics::Tier;
use crate::peers::ASK_TIMEOUT;
use crate::transfers::origin::{Fetched, Origin, OriginError};
use crate::transfers::pull::goes_on;
use crate::velod::VelodError;

/// Time for which a job waits for listed holders before it falls back to the origin.
const MEMBERS_FIRST: Duration = Duration::from_secs(2);
/// A job that has waited longer than this searches less often.
const HASTE: Duration = Duration::from_secs(60);
/// Maximum interval between search rounds.
const SELDOM: Duration = Duration::from_secs(5);
/// Interval between search rounds after a successful read from the origin.
const SOON: Duration = Duration::from_millis(100);
/// Time after the last query at which a waiting job is cancelled.
pub(crate) const UNWANTED: Duration = Duration::from_secs(3600);

/// The responses to one search for the blobs of a job.
#[derive(Debug, Default)]
pub(crate) struct Round {
    asked: Vec<BlobId>,
    /// Whether any member failed to respond.
    silent: bool,
    holders: BTreeSet<NodeId>,
    pullers: BTreeSet<NodeId>,
    /// Members that hold all requested blobs completely.
    complete: BTreeSet<NodeId>,
    /// Blobs of which some member has at least one piece.
    held: HashSet<BlobId>,
    /// For each blob, the members that can read it from the origin, and the bytes that each has read.
    readers: HashMap<BlobId, HashMap<NodeId, u64>>,
    first_size_bytes: Option<u64>,
}

impl Round {
    pub(crate) fn of(asked: &[BlobId]) -> Self {
        Self { asked: asked.to_vec(), ..Self::default() }
    }

    /// Records a member's holdings, in the order of the request. `None` means no response.
    pub(crate) fn note(&mut self, node: NodeId, holdings: Option<&[Option<Holding>]>) {
        self.silent |= holdings.is_none();
        let holdings = holdings.unwrap_or_default();
        let has =
            |holding: &Option<Holding>| holding.as_ref().is_some_and(|had| had.complete && !had.pulling);
        if holdings.len() == self.asked.len() && holdings.iter().all(has) {
            self.complete.insert(node);
        }
        let size_bytes = holdings.first().and_then(|first| first.as_ref()?.size_bytes);
        self.first_size_bytes = self.first_size_bytes.into_iter().chain(size_bytes).min();
        for (id, holding) in self.asked.iter().zip(holdings) {
            let Some(holding) = holding else { continue };
            if holding.complete || holding.pieces > 0 {
                self.holders.insert(node);
                self.held.insert(*id);
            }
            if holding.pulling {
                self.pullers.insert(node);
                let read = holding.origin_bytes.map(|bytes| (node, bytes));
                self.readers.entry(*id).or_default().extend(read);
            }
        }
    }

    /// Returns the smallest size reported for the first blob. It is unverified.
    pub(crate) fn first_size_bytes(&self) -> Option<u64> {
        self.first_size_bytes
    }

    pub(crate) fn has_holder(&self) -> bool {
        !self.holders.is_empty()
    }

    /// Returns the members that hold or are fetching any of the blobs.
    pub(crate) fn sources(&self) -> Vec<NodeId> {
        self.holders.union(&self.pullers).copied().collect()
    }

    /// Returns the members that hold all blobs completely.
    pub(crate) fn complete(&self) -> Vec<NodeId> {
        self.complete.iter().copied().collect()
    }

    /// Returns the bytes that each member has read from the origin.
    fn read_by_others(&self) -> HashMap<NodeId, u64> {
        let mut read = HashMap::new();
        for (node, bytes) in self.readers.values().flatten() {
            *read.entry(*node).or_default() += bytes;
        }
        read
    }
}

/// A byte count and the time of its last change.
#[derive(Debug, Clone, Copy)]
struct Standing {
    count: u64,
    since: Instant,
}

/// State of a job that lasts across search rounds.
#[derive(Debug)]
struct Feeding {
    /// The running read from the origin. Dropping it aborts the read.
    reading: JoinSet<Fetched>,
    /// The blobs of that read.
    reads: Vec<BlobId>,
    own_read: u64,
    others: HashMap<NodeId, Standing>,
    /// Blobs that the origin was found to have.
    seen: HashSet<BlobId>,
    /// Whether the last read from the origin succeeded.
    gives: bool,
    /// Blobs whose origin failure has been logged.
    told: HashSet<BlobId>,
    /// False directory entries that have been reported.
    lacking: HashSet<(NodeId, BlobId)>,
    /// Start of the current wait without progress.
    waits_since: Option<Instant>,
    done_bytes: u64,
    pauses: Backoff,
}

impl Feeding {
    fn new() -> Self {
        Self {
            reading: JoinSet::new(),
            reads: Vec::new(),
            own_read: 0,
            others: HashMap::new(),
            seen: HashSet::new(),
            gives: false,
            told: HashSet::new(),
            lacking: HashSet::new(),
            waits_since: None,
            done_bytes: 0,
            pauses: Backoff::new(SELDOM / 10, SELDOM),
        }
    }

    fn look(&mut self, status: &JobStatus, now: Instant) {
        let moved = std::mem::replace(&mut self.done_bytes, status.done_bytes) != status.done_bytes;
        if status.state != JobState::Waiting || moved {
            self.waits_since = None;
        }
        if status.state == JobState::Waiting {
            self.waits_since.get_or_insert(now);
        }
    }

    fn waited(&self, now: Instant) -> Option<Duration> {
        self.waits_since.map(|since| now - since)
    }

    /// Returns the time until the next round.
    fn next_pause(&mut self, now: Instant) -> Duration {
        let most = match self.waited(now) {
            Some(waited) if waited < HASTE => ASK_TIMEOUT / 2,
            _ => SELDOM,
        };
        self.pauses.pause_within(most)
    }

    /// Records the origin reads of other members. Returns whether any made progress.
    fn note_others(&mut self, round: &Round, now: Instant) -> bool {
        let read = round.read_by_others();
        self.others.retain(|node, _| read.contains_key(node));
        let mut moved = false;
        for (node, count) in read {
            let standing = self.others.entry(node).or_insert(Standing { count, since: now });
            moved |= count > standing.count;
            if count != standing.count {
                *standing = Standing { count, since: now };
            }
        }
        moved
    }

    /// Returns the blobs that this node should read from the origin now.
    fn wanted(&self, own: NodeId, status: &JobStatus, round: &Round, now: Instant) -> Vec<BlobId> {
        // A member that did not respond may be busy sending the content.
        if round.silent && status.state == JobState::Running && !self.gives {
            return Vec::new();
        }
        let members_failed = self.waited(now).is_some_and(|waited| waited >= MEMBERS_FIRST);
        let stuck =
            |node: &NodeId| self.others.get(node).is_some_and(|standing| now - standing.since >= TAKE_OVER);
        let wanted = status.missing.iter().filter(|id| {
            let readers = round.readers.get(id).into_iter().flatten().map(|(node, _)| *node);
            round.asked.contains(id)
                && (members_failed || !round.held.contains(id))
                && elected(id, own, readers.filter(|node| !stuck(node))) == own
        });
        wanted.copied().collect()
    }
}

impl Transfers {
    /// Finds sources for a job until it ends, starting with the result of the first round.
    pub(crate) async fn feed(self: Arc<Self>, job: JobId, first: Round) {
        let mut feeding = Feeding::new();
        let mut first = Some(first);
        loop {
            let status = match self.job(job).await {
                Ok(status) => status,
                Err(VelodError::Refused(_)) => break,
                // velod is restarting. The next response shows whether the job still exists.
                Err(_) => {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    continue;
                }
            };
            // Report false directory entries even if the job has ended.
            for (node, blob) in &status.lacking {
                if feeding.lacking.insert((*node, *blob)) {
                    tracing::info!(job, node = %node.short(), %blob, "a member lacks content that it announced; removing the directory entry");
                    self.directory.disprove(*node, &[Key::of(blob)]);
                }
            }
            if !goes_on(&status) {
                break;
            }
            feeding.look(&status, Instant::now());
            if self.unwanted(job, &feeding) {
                tracing::info!(job, "cancelled a waiting job that no client has queried for an hour");
                let _ = self.velod.cancel(job).await;
                break;
            }
            let round = match first.take() {
                Some(round) => round,
                None => {
                    let mut ids: Vec<BlobId> = status.roots.iter().map(|root| root.blob).collect();
                    let roots: HashSet<BlobId> = ids.iter().copied().collect();
                    ids.extend(status.missing.iter().filter(|id| !roots.contains(id)));
                    let mut round = Round::of(&ids);
                    let mut answers = self.directory.search(&ids, Purpose::PullOn);
                    self.finish_round(job, &mut answers, &mut round).await;
                    round
                }
            };
            self.supply(job, &status, &round, &mut feeding).await;
            let pause = feeding.next_pause(Instant::now());
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                Some(fetched) = feeding.reading.join_next(), if !feeding.reading.is_empty() => {
                    self.take_in(job, fetched.unwrap_or_default(), &mut feeding).await;
                }
            }
        }
        self.pulls.end(job);
        self.fill_up(job).await;
    }

    /// Counts the bytes received from members, and fills the cache after a successful job.
    async fn fill_up(&self, job: JobId) {
        let Ok(status) = self.job(job).await else { return };
        self.metrics.came_from_members(status.received_bytes);
        if status.state == JobState::Complete {
            for root in status.roots {
                self.fill_cache(root).await;
            }
        }
    }

    fn unwanted(&self, job: JobId, feeding: &Feeding) -> bool {
        let waited = feeding.waited(Instant::now()).unwrap_or_default();
        waited >= UNWANTED && self.pulls.unasked(job) >= UNWANTED
    }

    /// Starts origin reads for blobs that no member delivers, unless another member is elected for them.
    async fn supply(self: &Arc<Self>, job: JobId, status: &JobStatus, round: &Round, feeding: &mut Feeding) {
        let now = Instant::now();
        let mut comes = feeding.note_others(round, now);
        if let Some(origin) = &self.origin {
            self.look(job, origin, status, round, feeding).await;
            if feeding.reading.is_empty() {
                feeding.reads = feeding.wanted(self.node, status, round, now);
                feeding.reads.retain(|id| origin.offers(id).is_some());
                feeding.own_read = 0;
                if !feeding.reads.is_empty() {
                    let (this, reads) = (Arc::clone(self), feeding.reads.clone());
                    feeding.reading.spawn(async move {
                        match &this.origin {
                            Some(origin) => origin.fetch(&this.velod, &reads).await,
                            None => Fetched::default(),
                        }
                    });
                }
            }
            let read = origin.read_bytes(&feeding.reads);
            comes |= read > feeding.own_read;
            feeding.own_read = read;
        }
        if comes {
            self.wake(job).await;
        }
    }

    /// Probes the origin for blobs without a holder, so that this node is not elected for blobs that it
    /// cannot read.
    async fn look(
        &self,
        job: JobId,
        origin: &Origin,
        status: &JobStatus,
        round: &Round,
        feeding: &mut Feeding,
    ) {
        feeding.seen.retain(|id| status.missing.contains(id));
        let unseen = round.asked.iter().filter(|id| {
            status.missing.contains(id)
                && !round.held.contains(id)
                && !feeding.seen.contains(id)
                && origin.offers(id).is_some()
        });
        let unseen: Vec<BlobId> = unseen.copied().collect();
        if unseen.is_empty() {
            return;
        }
        if let Ok(there) = tokio::time::timeout(ASK_TIMEOUT, origin.look(&unseen)).await {
            feeding.seen.extend(there);
        }
        for id in unseen.into_iter().filter(|id| origin.offers(id).is_none()) {
            if feeding.told.insert(id) {
                tracing::warn!(job, error = %OriginError::Absent(id), "cannot read a missing part from the origin");
            }
        }
    }

    /// Tells velod that the job makes progress, so that it does not count as waiting.
    async fn wake(&self, job: JobId) {
        let _ = self.velod.add_sources(job, Vec::new()).await;
    }

    async fn take_in(&self, job: JobId, fetched: Fetched, feeding: &mut Feeding) {
        let Fetched { moved, failed, read_bytes, took } = fetched;
        self.metrics.origin_read_bytes.inc_by(read_bytes);
        feeding.gives = moved.blobs > 0;
        if moved.blobs > 0 || !failed.is_empty() {
            self.metrics.looked(Tier::L4, (moved.blobs > 0).then_some(moved.bytes), took);
        }
        if moved.blobs > 0 {
            self.metrics.origin_needed_bytes.inc_by(moved.bytes);
            tracing::info!(job, blobs = moved.blobs, bytes = moved.bytes, "read from the origin");
            feeding.pauses = Backoff::new(SOON, SELDOM);
            self.wake(job).await;
        }
        for (blob, error) in failed {
            if feeding.told.insert(blob) {
                tracing::warn!(job, %error, "cannot read a missing part from the origin");
            }
        }
    }
}

/// Elects the member that reads a blob from the origin. All fetching members agree, because the directory
/// reports the highest-ranked one to each of them.
fn elected(blob: &BlobId, own: NodeId, others: impl IntoIterator<Item = NodeId>) -> NodeId {
    let what = Key::of(blob).number();
    others.into_iter().chain([own]).max_by_key(|node| weight(what, node_key(node))).unwrap_or(own)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    fn holding(complete: bool, origin_bytes: Option<u64>) -> Option<Holding> {
        let pieces = u64::from(complete);
        Some(Holding { size_bytes: None, complete, pieces, pulling: !complete, origin_bytes })
    }

    fn waiting(missing: &[BlobId]) -> JobStatus {
        JobStatus::begun(1, Vec::new(), JobState::Waiting, missing.to_vec())
    }

    #[test]
    fn all_pullers_elect_the_same_reader() {
        let nodes: Vec<NodeId> = (0..5).map(node).collect();
        let mut elected_ones = BTreeSet::new();
        for content in 0..20u8 {
            let blob = BlobId::of(&[content]);
            let vote = |own: &NodeId| elected(&blob, *own, nodes.iter().copied().filter(|node| node != own));
            let votes: BTreeSet<NodeId> = nodes.iter().map(vote).collect();
            assert_eq!(votes.len(), 1);
            elected_ones.extend(votes);
        }
        assert!(elected_ones.len() > 2, "not always the same one");
    }

    #[test]
    fn the_origin_gives_what_is_held_by_nobody_and_what_holders_do_not_give() {
        let (table, part) = (BlobId::of(b"table"), BlobId::of(b"part"));
        let mut round = Round::of(&[table, part]);
        round.note(node(2), Some(&[holding(true, None), None]));
        let status = waiting(&[table, part]);
        let (mut feeding, now) = (Feeding::new(), Instant::now());
        feeding.look(&status, now);
        assert_eq!(
            feeding.wanted(node(1), &status, &round, now),
            [part],
            "its holder may still give the table"
        );
        let later = now + MEMBERS_FIRST;
        feeding.look(&status, later);
        assert_eq!(feeding.wanted(node(1), &status, &round, later), [table, part]);
        assert!(feeding.wanted(node(1), &status, &Round::of(&[]), later).is_empty(), "ask members first");

        let mut feeding = Feeding::new();
        round.note(node(3), None);
        let running = JobStatus { state: JobState::Running, ..status.clone() };
        assert!(feeding.wanted(node(1), &running, &round, now).is_empty(), "the silent one may be giving it");
        feeding.look(&status, now);
        assert_eq!(feeding.wanted(node(1), &status, &round, now), [part], "nobody gives it");
    }

    #[test]
    fn only_those_who_can_read_the_origin_are_elected_and_only_while_they_get_on() {
        let blob = BlobId::of(b"x");
        let own = node(1);
        let other = (2..50).map(node).find(|other| elected(&blob, own, [*other]) == *other);
        let other = other.expect("one of many weighs more");
        let status = waiting(&[blob]);
        let (mut feeding, mut now) = (Feeding::new(), Instant::now());
        let mut step = |origin_bytes, now| {
            let mut round = Round::of(&[blob]);
            round.note(other, Some(&[holding(false, origin_bytes)]));
            let moved = feeding.note_others(&round, now);
            (moved, feeding.wanted(own, &status, &round, now).len())
        };
        assert_eq!(step(None, now), (false, 1), "the other one cannot, or failed");
        assert_eq!(step(Some(0), now), (false, 0), "the other one does it");
        for read in 1..5 {
            now += TAKE_OVER - Duration::from_secs(1);
            assert_eq!(step(Some(read), now), (true, 0), "it gets on, slowly");
        }
        now += TAKE_OVER;
        assert_eq!(step(Some(4), now), (false, 1), "it stands still");
    }
}
