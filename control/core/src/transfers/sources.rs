//! Finds sources for a job until it ends: members that hold its missing blobs, and the origin for the rest.
//!
//! If several nodes fetch the same content, one of them reads it from the origin for all. Rendezvous hashing
//! chooses that node, and the next one takes over if it makes no progress.
//!
//! A waiting job is cancelled if no client has queried it for an hour.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc::Receiver;
use tokio::task::JoinSet;
use tokio::time::Instant;
use velo_object::rendezvous::{node_key, weight};
use velo_object::{BlobId, NodeId, ObjectId, ObjectKind};
use velo_pacing::Backoff;
use velo_proto::directory::Key;
use velo_proto::readers::READER_STALL_TIMEOUT;
use velo_socket::{BlobStat, JobId, JobState, JobStatus};

use super::cache_tier::{CacheTier, Parts};
use super::origin::{FetchResult, Origin, OriginError};
use super::probes::Probes;
use super::registry::{JobRegistry, is_active};
use super::request::Fetch;
use super::round::{FIRST_HOLDER_TIMEOUT, Round};
use crate::cluster::Cluster;
use crate::directory::{HolderResponse, Holders, Purpose};
use crate::metrics::{Metrics, Tier};
use crate::peers::QUERY_TIMEOUT;
use crate::velod::{Velod, VelodError};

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
/// A job with this many other pullers repeats its search only rarely while it makes progress. Further pullers find it
/// by themselves. The interval is shorter than the time for which the index lists a puller.
const MANY_PULLERS: usize = 8;
const SWARM_SEARCH_INTERVAL: Duration = Duration::from_secs(20);
/// Time after the start of a job in which the pullers are still finding each other.
const SWARM_START: Duration = Duration::from_secs(4);
/// Time after the last query at which a waiting job is cancelled.
pub(crate) const ABANDON_TIMEOUT: Duration = Duration::from_secs(3600);

/// A byte count and the time of its last change.
#[derive(Debug, Clone, Copy)]
struct ReadCounter {
    count: u64,
    since: Instant,
}

/// State of a job that lasts across search rounds.
#[derive(Debug)]
struct SearchState {
    /// The running read from the origin. Dropping it aborts the read.
    origin_task: JoinSet<FetchResult>,
    /// The blobs of that read.
    origin_task_blobs: Vec<BlobId>,
    origin_bytes_read: u64,
    peer_reads: HashMap<NodeId, ReadCounter>,
    /// Blobs that the origin was found to have.
    at_origin: HashSet<BlobId>,
    /// Whether the last read from the origin succeeded.
    last_origin_read_ok: bool,
    /// Blobs whose origin failure has been logged.
    logged: HashSet<BlobId>,
    /// False directory entries that have been reported.
    lacking: HashSet<(NodeId, BlobId)>,
    /// Start of the current wait without progress.
    waiting_since: Option<Instant>,
    done_bytes: u64,
    /// Whether `done_bytes` has grown since the last update.
    has_progress: bool,
    backoff: Backoff,
}

impl SearchState {
    fn new() -> Self {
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
            has_progress: false,
            backoff: Backoff::new(MAX_SEARCH_INTERVAL / 10, MAX_SEARCH_INTERVAL),
        }
    }

    fn update(&mut self, status: &JobStatus, now: Instant) {
        self.has_progress = std::mem::replace(&mut self.done_bytes, status.done_bytes) != status.done_bytes;
        if status.state != JobState::Waiting || self.has_progress {
            self.waiting_since = None;
        }
        if status.state == JobState::Waiting {
            self.waiting_since.get_or_insert(now);
        }
    }

    fn waited(&self, now: Instant) -> Option<Duration> {
        self.waiting_since.map(|since| now - since)
    }

    /// Returns whether the result of an earlier round, which has this age, is still good enough.
    fn may_reuse(&self, round: &Round, age: Duration, status: &JobStatus) -> bool {
        self.has_progress
            && round.puller_count() >= MANY_PULLERS
            && age < SWARM_SEARCH_INTERVAL
            && Duration::from_millis(status.elapsed_ms).saturating_sub(age) >= SWARM_START
            && status.missing.iter().all(|id| round.available.contains(id))
    }

    /// Returns the time until the next round.
    fn next_delay(&mut self, now: Instant) -> Duration {
        let max = match self.waited(now) {
            Some(waited) if waited < FAST_SEARCH_PERIOD => QUERY_TIMEOUT / 2,
            _ => MAX_SEARCH_INTERVAL,
        };
        self.backoff.next_delay_within(max)
    }

    /// Records the origin reads of other members. Returns whether any made progress.
    fn record_peer_reads(&mut self, round: &Round, now: Instant) -> bool {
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
    fn origin_reads(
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

/// Runs jobs that fetch their blobs unchanged from the tiers.
pub(super) struct SourceFinder {
    pub(super) velod: Velod,
    pub(super) metrics: Arc<Metrics>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) directory: Arc<dyn Holders>,
    pub(super) pulls: Arc<JobRegistry>,
    pub(super) origin: Option<Arc<Origin>>,
    pub(super) cache: Option<CacheTier>,
    pub(super) probes: Probes,
}

impl SourceFinder {
    /// Starts a job with the first holders, and finds further sources in the background. `deferred` is a
    /// registered job to start instead of a new one.
    pub(super) async fn start(
        self: &Arc<Self>,
        fetch: &Fetch,
        deferred: Option<JobId>,
    ) -> Result<JobId, VelodError> {
        let (mut round, mut responses) = self.look_up(&fetch.roots, fetch.parts()).await?;
        let (roots, sizes): (Vec<_>, Vec<_>) = fetch.roots.iter().copied().unzip();
        let (this, tables_only, priority) = (Arc::clone(self), fetch.tables_only, fetch.priority);
        // A started job needs sources even if the caller drops this future, so a task does the rest.
        let task = tokio::spawn(async move {
            let job = match deferred {
                Some(job) => this.velod.start(job, round.sources()).await.map(|()| job)?,
                None => this.velod.pull(roots.clone(), sizes, tables_only, round.sources(), priority).await?,
            };
            if this.pulls.register(job, &roots) || deferred.is_some() {
                this.pulls.add_sources(job, &round.sources());
                this.add_pullers(job, &round.ids).await;
                tokio::spawn(async move {
                    this.finish_round(job, &mut responses, &mut round).await;
                    this.run(job, round).await;
                });
            }
            Ok(job)
        });
        task.await.unwrap_or_else(|error| Err(VelodError::Down(format!("cannot start the job: {error}"))))
    }

    /// Finds sources for a registered job that is already running. Returns after the first round.
    pub(super) async fn adopt(self: Arc<Self>, job: JobId, roots: Vec<ObjectId>) {
        let ids: Vec<BlobId> = roots.iter().map(|root| root.blob).collect();
        let (mut responses, mut round) = (self.directory.search(&ids, Purpose::Pull), Round::of(&ids));
        self.add_pullers(job, &ids).await;
        self.finish_round(job, &mut responses, &mut round).await;
        tokio::spawn(self.run(job, round));
    }

    /// Queries the tiers before a job starts: loads small content from the cache, and waits for the first
    /// holder.
    ///
    /// # Errors
    /// [`VelodError`].
    pub(crate) async fn look_up(
        self: &Arc<Self>,
        roots: &[(ObjectId, Option<u64>)],
        parts: Parts,
    ) -> Result<(Round, Receiver<HolderResponse>), VelodError> {
        let ids: Vec<BlobId> = roots.iter().map(|(root, _)| root.blob).collect();
        let started = Instant::now();
        let mut local = self.velod.stat(ids.clone()).await?;
        for stat in &local {
            let found = stat.as_ref().filter(|stat| stat.complete);
            self.metrics.record_lookup(
                Tier::L1,
                found.map(|stat| stat.size_bytes.unwrap_or(0)),
                started.elapsed(),
            );
        }
        // A tree may lack packs although its table is local.
        let whole_tree =
            parts != Parts::Tables && roots.iter().any(|(root, _)| root.kind == ObjectKind::Tree);
        if let Some(cache) = &self.cache
            && (whole_tree || !all_complete(&local))
        {
            cache.load(roots, parts).await;
            local = self.velod.stat(ids.clone()).await?;
        }
        let mut responses = self.directory.search(&ids, Purpose::Pull);
        // After a probe, the search above only registers the fetch and finds further sources.
        let probed = self.probes.take(&ids);
        let was_probed = probed.is_some();
        let mut round = probed.unwrap_or_else(|| Round::of(&ids));
        // A job with local roots starts at once. Holders of a tree's files are found while it runs.
        if !all_complete(&local) {
            let started = Instant::now();
            let first = async {
                while !was_probed && let Some((node, holdings)) = responses.recv().await {
                    round.record(node, holdings.as_deref());
                    if round.has_holder() {
                        return;
                    }
                }
            };
            let _ = tokio::time::timeout(FIRST_HOLDER_TIMEOUT, first).await;
            // The bytes are counted when the job ends.
            self.metrics.record_lookup(Tier::L3, round.has_holder().then_some(0), started.elapsed());
        }
        Ok((round, responses))
    }

    /// Adds the members that recently fetched the same content as sources.
    async fn add_pullers(&self, job: JobId, ids: &[BlobId]) {
        let pullers: Vec<NodeId> =
            self.pulls.pullers(ids).into_iter().filter(|node| !self.cluster.is_revoked(node)).collect();
        let new = self.pulls.add_sources(job, &pullers);
        if !new.is_empty()
            && let Err(error) = self.velod.add_sources(job, new).await
        {
            tracing::debug!(%error, job, "cannot add sources");
        }
    }

    /// Adds each source to the job as its response arrives.
    pub(crate) async fn finish_round(
        &self,
        job: JobId,
        responses: &mut Receiver<HolderResponse>,
        round: &mut Round,
    ) {
        self.send_sources(job, round).await;
        while let Some((node, holdings)) = responses.recv().await {
            round.record(node, holdings.as_deref());
            self.send_sources(job, round).await;
        }
    }

    /// Sends the new sources of a round to velod.
    async fn send_sources(&self, job: JobId, round: &Round) {
        let new = self.pulls.add_sources(job, &round.sources());
        let complete = self.pulls.add_complete(job, &round.complete());
        let mut result = Ok(());
        if !complete.is_empty() {
            result = self.velod.add_holders(job, complete.clone()).await;
        }
        let others: Vec<NodeId> = new.into_iter().filter(|node| !complete.contains(node)).collect();
        if !others.is_empty() {
            result = result.and(self.velod.add_sources(job, others).await);
        }
        if let Err(error) = result {
            tracing::debug!(%error, job, "cannot add sources");
        }
    }

    /// Finds sources for a job until it ends, starting with the result of the first round.
    pub(crate) async fn run(self: Arc<Self>, job: JobId, first: Round) {
        let mut state = SearchState::new();
        let (mut round, mut searched_at) = (first, None);
        loop {
            let status = match self.velod.job(job).await {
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
                if state.lacking.insert((*node, *blob)) {
                    tracing::info!(job, node = %node.short(), %blob, "a member lacks content that it announced; removing the directory entry");
                    self.directory.invalidate(*node, &[Key::of(blob)]);
                }
            }
            if !is_active(&status) {
                // The last blob completes the job just before its read returns.
                if status.state == JobState::Complete
                    && let Ok(Some(fetched)) =
                        tokio::time::timeout(QUERY_TIMEOUT, state.origin_task.join_next()).await
                {
                    self.finish_origin_read(job, fetched.unwrap_or_default(), &mut state).await;
                }
                break;
            }
            state.update(&status, Instant::now());
            if self.is_abandoned(job, &state) {
                tracing::info!(job, "cancelled a waiting job that no client has queried for an hour");
                let _ = self.velod.cancel(job).await;
                break;
            }
            match searched_at.map(|at: Instant| at.elapsed()) {
                None => searched_at = Some(Instant::now()),
                Some(age) if state.may_reuse(&round, age, &status) => {}
                Some(_) => {
                    let mut ids: Vec<BlobId> = status.roots.iter().map(|root| root.blob).collect();
                    let roots: HashSet<BlobId> = ids.iter().copied().collect();
                    ids.extend(status.missing.iter().filter(|id| !roots.contains(id)));
                    (round, searched_at) = (Round::of(&ids), Some(Instant::now()));
                    let mut responses = self.directory.search(&ids, Purpose::ContinuePull);
                    self.finish_round(job, &mut responses, &mut round).await;
                }
            }
            let stalled = if status.state == JobState::Waiting { status.missing.clone() } else { Vec::new() };
            self.pulls.set_stalled(job, stalled);
            self.read_origin(job, &status, &round, &mut state).await;
            let for_pullers = INTERVAL_PER_PULLER.saturating_mul(round.puller_count() as u32);
            let pause = state.next_delay(Instant::now()).max(for_pullers.min(MAX_SEARCH_INTERVAL));
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                Some(fetched) = state.origin_task.join_next(), if !state.origin_task.is_empty() => {
                    self.finish_origin_read(job, fetched.unwrap_or_default(), &mut state).await;
                }
            }
        }
        self.finish(job).await;
    }

    /// Counts the bytes received from members, and fills the cache after a successful job.
    async fn finish(&self, job: JobId) {
        let auxiliary_bytes = self.pulls.unregister(job);
        let Ok(status) = self.velod.job(job).await else { return };
        self.metrics.record_peer_bytes(status.received_bytes.saturating_sub(auxiliary_bytes));
        if let Some(cache) = &self.cache
            && status.state == JobState::Complete
        {
            for root in status.roots {
                cache.fill(root).await;
            }
        }
    }

    fn is_abandoned(&self, job: JobId, state: &SearchState) -> bool {
        let waited = state.waited(Instant::now()).unwrap_or_default();
        waited >= ABANDON_TIMEOUT && self.pulls.idle_time(job) >= ABANDON_TIMEOUT
    }

    /// Starts origin reads for blobs that no member delivers, unless another member is elected for them.
    async fn read_origin(
        self: &Arc<Self>,
        job: JobId,
        status: &JobStatus,
        round: &Round,
        state: &mut SearchState,
    ) {
        let now = Instant::now();
        let mut has_progress = state.record_peer_reads(round, now);
        if let Some(origin) = &self.origin {
            self.probe_origin(job, origin, status, round, state).await;
            if state.origin_task.is_empty() {
                state.origin_task_blobs = state.origin_reads(self.cluster.node, status, round, now);
                state.origin_task_blobs.retain(|id| origin.progress_if_readable(id).is_some());
                state.origin_bytes_read = 0;
                if !state.origin_task_blobs.is_empty() {
                    let (this, reads) = (Arc::clone(self), state.origin_task_blobs.clone());
                    state.origin_task.spawn(async move {
                        match &this.origin {
                            Some(origin) => origin.fetch(&this.velod, &reads).await,
                            None => FetchResult::default(),
                        }
                    });
                }
            }
            let read = origin.read_bytes(&state.origin_task_blobs);
            has_progress |= read > state.origin_bytes_read;
            state.origin_bytes_read = read;
        }
        if has_progress {
            self.report_progress(job).await;
        }
    }

    /// Probes the origin for blobs without a holder, so that this node is not elected for blobs that it
    /// cannot read.
    async fn probe_origin(
        &self,
        job: JobId,
        origin: &Origin,
        status: &JobStatus,
        round: &Round,
        state: &mut SearchState,
    ) {
        state.at_origin.retain(|id| status.missing.contains(id));
        let unprobed = round.ids.iter().filter(|id| {
            status.missing.contains(id)
                && !round.available.contains(id)
                && !state.at_origin.contains(id)
                && origin.progress_if_readable(id).is_some()
        });
        let unprobed: Vec<BlobId> = unprobed.copied().collect();
        if unprobed.is_empty() {
            return;
        }
        if let Ok(present) = tokio::time::timeout(QUERY_TIMEOUT, origin.probe(&unprobed)).await {
            state.at_origin.extend(present);
        }
        for id in unprobed.into_iter().filter(|id| origin.progress_if_readable(id).is_none()) {
            if state.logged.insert(id) {
                tracing::warn!(job, error = %OriginError::Absent(id), "cannot read a missing part from the origin");
            }
        }
    }

    /// Tells velod that the job makes progress, so that it does not count as waiting.
    async fn report_progress(&self, job: JobId) {
        let _ = self.velod.add_sources(job, Vec::new()).await;
    }

    async fn finish_origin_read(&self, job: JobId, fetched: FetchResult, state: &mut SearchState) {
        let FetchResult { totals, failed, read_bytes, elapsed } = fetched;
        self.metrics.origin_read_bytes.inc_by(read_bytes);
        state.last_origin_read_ok = totals.blobs > 0;
        if totals.blobs > 0 || !failed.is_empty() {
            self.metrics.record_lookup(Tier::L4, (totals.blobs > 0).then_some(totals.bytes), elapsed);
        }
        if totals.blobs > 0 {
            self.metrics.origin_needed_bytes.inc_by(totals.bytes);
            tracing::info!(job, blobs = totals.blobs, bytes = totals.bytes, "read from the origin");
            state.backoff = Backoff::new(MIN_SEARCH_INTERVAL, MAX_SEARCH_INTERVAL);
            self.report_progress(job).await;
        }
        for (blob, error) in failed {
            if state.logged.insert(blob) {
                tracing::warn!(job, %error, "cannot read a missing part from the origin");
            }
        }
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

fn all_complete(stats: &[Option<BlobStat>]) -> bool {
    stats.iter().all(|stat| stat.as_ref().is_some_and(|stat| stat.complete))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use velo_proto::messages::Holding;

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
        let (table, part) = (BlobId::of(b"table"), BlobId::of(b"part"));
        let mut round = Round::of(&[table, part]);
        round.record(node(2), Some(&[holding(true, None), None]));
        let status = waiting(&[table, part]);
        let (mut state, now) = (SearchState::new(), Instant::now());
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
        let (blob, local_node) = (BlobId::of(b"x"), node(1));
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
        let (mut state, mut now) = (SearchState::new(), Instant::now());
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
