//! Finds sources for a job until it ends: members that hold its missing blobs, and the origin for the rest.
//!
//! A waiting job is cancelled if no client has queried it for an hour.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc::Receiver;
use tokio::time::Instant;
use tracing::Span;
use velo_config::logging::spans;
use velo_object::{BlobId, NodeId, ObjectId, ObjectKind};
use velo_peers::directory::Key;
use velo_runtime::task::scoped;
use velo_socket::{BlobStat, JobId, JobState, JobStatus};

use super::cache_tier::{CacheTier, Parts};
use super::origin::{FetchResult, Origin, OriginError};
use super::probes::Probes;
use super::registry::{JobRegistry, is_active};
use super::request::{Destination, Fetch};
use super::round::{FIRST_HOLDER_TIMEOUT, Round};
use super::search_state::SearchState;
use crate::cluster::Cluster;
use crate::directory::{HolderResponse, Holders, Purpose};
use crate::metrics::{Metrics, Tier};
use crate::peers::QUERY_TIMEOUT;
use crate::velod::{Velod, VelodError};

/// Time after the last query at which a waiting job is cancelled.
pub(crate) const ABANDON_TIMEOUT: Duration = Duration::from_hours(1);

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
        let this = Arc::clone(self);
        let tables_only = fetch.tables_only;
        let priority = fetch.priority;
        let is_on_demand = matches!(fetch.destination, Destination::Pieces);
        // A started job needs sources even if the caller drops this future, so a task does the rest.
        let task = velo_runtime::spawn(async move {
            let job = match deferred {
                Some(job) => this.velod.start(job, round.sources()).await.map(|()| job)?,
                None if is_on_demand => {
                    let blobs = roots.iter().map(|root| root.blob).zip(sizes).collect();
                    this.velod.pull_on_demand(blobs, round.sources()).await?
                }
                None => this.velod.pull(roots.clone(), sizes, tables_only, round.sources(), priority).await?,
            };
            if this.pulls.register(job, &roots) || deferred.is_some() {
                this.pulls.set_on_demand(job, is_on_demand);
                this.pulls.add_sources(job, &round.sources());
                this.add_pullers(job, &round.ids).await;
                let span = if deferred.is_some() {
                    Span::current()
                } else {
                    tracing::debug!(job, "starting a transfer");
                    spans::transfer(job, &roots)
                };
                velo_runtime::spawn_in(span, async move {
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
        let mut responses = self.directory.search(&ids, Purpose::Pull);
        let mut round = Round::of(&ids);
        self.add_pullers(job, &ids).await;
        self.finish_round(job, &mut responses, &mut round).await;
        velo_runtime::spawn(self.run(job, round));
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
        tracing::debug!(sources = first.sources().len(), "the first search for sources has ended");
        let mut state = SearchState::new();
        let mut round = first;
        let mut is_first_round = true;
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
            if !std::mem::take(&mut is_first_round) {
                self.search_again(job, &status, &mut round).await;
            }
            let stalled = if status.state == JobState::Waiting { status.missing.clone() } else { Vec::new() };
            self.pulls.set_stalled(job, stalled);
            self.read_origin(job, &status, &round, &mut state).await;
            let pause = state.next_delay(&round, Instant::now());
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                Some(fetched) = state.origin_task.join_next(), if !state.origin_task.is_empty() => {
                    self.finish_origin_read(job, fetched.unwrap_or_default(), &mut state).await;
                }
            }
        }
        self.finish(job).await;
    }

    async fn search_again(&self, job: JobId, status: &JobStatus, round: &mut Round) {
        let mut ids: Vec<BlobId> = status.roots.iter().map(|root| root.blob).collect();
        let roots: HashSet<BlobId> = ids.iter().copied().collect();
        ids.extend(status.missing.iter().filter(|id| !roots.contains(id)));
        if !SearchState::may_reuse(round, self.pulls.sources(job).len(), status) {
            *round = Round::of(&ids);
            return self
                .finish_round(job, &mut self.directory.search(&ids, Purpose::ContinuePull), round)
                .await;
        }
        let mut listed = self.directory.search(&ids, Purpose::RenewPull);
        while let Some((node, _)) = listed.recv().await {
            round.add_puller(node);
        }
        self.send_sources(job, round).await;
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
                    let this = Arc::clone(self);
                    let reads = state.origin_task_blobs.clone();
                    state.origin_task.spawn(scoped(async move {
                        match &this.origin {
                            Some(origin) => origin.fetch(&this.velod, &reads).await,
                            None => FetchResult::default(),
                        }
                    }));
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
        if let Ok(present) = tokio::time::timeout(QUERY_TIMEOUT, origin.worth_reading(&unprobed)).await {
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
        state.record_origin_read(totals.blobs > 0);
        if totals.blobs > 0 || !failed.is_empty() {
            self.metrics.record_lookup(Tier::L4, (totals.blobs > 0).then_some(totals.bytes), elapsed);
        }
        if totals.blobs > 0 {
            self.metrics.origin_needed_bytes.inc_by(totals.bytes);
            tracing::info!(job, blobs = totals.blobs, bytes = totals.bytes, "read from the origin");
            self.report_progress(job).await;
        }
        for (blob, error) in failed {
            if state.logged.insert(blob) {
                tracing::warn!(job, %error, "cannot read a missing part from the origin");
            }
        }
    }
}

fn all_complete(stats: &[Option<BlobStat>]) -> bool {
    stats.iter().all(|stat| stat.as_ref().is_some_and(|stat| stat.complete))
}
