//! The registry of jobs for which this node finds sources.
//!
//! A node that searches for content also reports that it is fetching it. Nodes that fetch the same content
//! thus become sources for each other.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tokio::sync::mpsc::Receiver;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use velo_object::{BlobId, NodeId, ObjectId, ObjectKind};
use velo_socket::{BlobStat, ErrorCode, JobId, JobState, JobStatus, Priority};

use super::{Parts, Transfers};
use crate::directory::{Answered, Purpose};
use crate::lock;
use crate::metrics::Tier;
use crate::transfers::feed::Round;
use crate::velod::VelodError;

/// Maximum wait for the first holder before a job starts without one.
const FIRST_HOLDER: Duration = Duration::from_millis(800);
/// Maximum number of registered jobs.
const MOST_JOBS: usize = 1024;

/// Jobs that are resumed concurrently after a restart.
const FED_AT_ONCE: usize = 16;
/// Time for which another member's fetch is remembered for jobs that start later.
const MEMORY: Duration = Duration::from_secs(10);
/// Maximum number of remembered fetches.
const MOST_REMEMBERED: usize = 4096;

/// The active jobs of this node, and recent fetches of other members.
#[derive(Debug, Default)]
pub struct Pulls {
    fed: Mutex<HashMap<JobId, Fed>>,
    /// If two nodes start together, each may search before the other's job exists.
    elsewhere: Mutex<VecDeque<(Instant, NodeId, BlobId)>>,
}

#[derive(Debug)]
struct Fed {
    roots: HashSet<BlobId>,
    sources: BTreeSet<NodeId>,
    /// The sources that hold all of the content.
    complete: BTreeSet<NodeId>,
    /// Time of the last query by a client.
    asked: Instant,
}

impl Pulls {
    /// Records that `node` fetches `ids`. Returns the local jobs for which it is a new source.
    fn meet(&self, node: NodeId, ids: &[BlobId]) -> Vec<JobId> {
        // Record first: a job that starts concurrently then finds the node here, or is found below.
        {
            let now = Instant::now();
            let mut elsewhere = lock(&self.elsewhere);
            elsewhere.retain(|(at, other, blob)| {
                now.duration_since(*at) < MEMORY && (*other != node || !ids.contains(blob))
            });
            elsewhere.extend(ids.iter().take(64).map(|id| (now, node, *id)));
            let excess = elsewhere.len().saturating_sub(MOST_REMEMBERED);
            elsewhere.drain(..excess);
        }
        let mut fed = lock(&self.fed);
        let same = fed.iter_mut().filter(|(_, fed)| ids.iter().any(|id| fed.roots.contains(id)));
        same.filter_map(|(job, fed)| fed.sources.insert(node).then_some(*job)).collect()
    }

    /// Returns the members that recently fetched any of `ids`.
    fn pullers(&self, ids: &[BlobId]) -> BTreeSet<NodeId> {
        let elsewhere = lock(&self.elsewhere);
        let fresh = elsewhere.iter().filter(|(at, _, blob)| at.elapsed() < MEMORY && ids.contains(blob));
        fresh.map(|(_, node, _)| *node).collect()
    }

    /// Returns the sources of a job.
    pub(crate) fn sources(&self, job: JobId) -> Vec<NodeId> {
        lock(&self.fed).get(&job).map(|fed| fed.sources.iter().copied().collect()).unwrap_or_default()
    }

    /// Records sources, and returns the new ones.
    pub(crate) fn add(&self, job: JobId, sources: &[NodeId]) -> Vec<NodeId> {
        let mut fed = lock(&self.fed);
        let Some(fed) = fed.get_mut(&job) else { return Vec::new() };
        sources.iter().copied().filter(|node| fed.sources.insert(*node)).collect()
    }

    /// Records complete holders, and returns the new ones.
    fn add_complete(&self, job: JobId, nodes: &[NodeId]) -> Vec<NodeId> {
        let mut fed = lock(&self.fed);
        let Some(fed) = fed.get_mut(&job) else { return Vec::new() };
        nodes.iter().copied().filter(|node| fed.complete.insert(*node)).collect()
    }

    /// Records a query by a client.
    pub(crate) fn touch(&self, job: JobId) {
        if let Some(fed) = lock(&self.fed).get_mut(&job) {
            fed.asked = Instant::now();
        }
    }

    /// Returns the time since the last query.
    pub(crate) fn unasked(&self, job: JobId) -> Duration {
        lock(&self.fed).get(&job).map(|fed| fed.asked.elapsed()).unwrap_or_default()
    }

    fn begin(&self, job: JobId, roots: &[ObjectId]) -> bool {
        let mut fed = lock(&self.fed);
        if fed.contains_key(&job) || fed.len() >= MOST_JOBS {
            return false;
        }
        let roots = roots.iter().map(|root| root.blob).collect();
        let (sources, complete) = Default::default();
        fed.insert(job, Fed { roots, sources, complete, asked: Instant::now() });
        true
    }

    pub(crate) fn end(&self, job: JobId) {
        lock(&self.fed).remove(&job);
    }
}

impl Transfers {
    /// Adds a member that fetches `ids` as a source to the local jobs for the same content.
    pub(crate) async fn meet_puller(&self, node: NodeId, ids: &[BlobId]) {
        for job in self.pulls.meet(node, ids) {
            if let Err(error) = self.velod.add_sources(job, vec![node]).await {
                tracing::debug!(%error, job, "cannot add a source");
            }
        }
    }

    /// Starts a job for these and feeds it.
    ///
    /// # Errors
    /// [`VelodError`].
    pub(crate) async fn pull(
        self: &Arc<Self>,
        roots: Vec<ObjectId>,
        tables_only: bool,
        priority: Priority,
    ) -> Result<JobId, VelodError> {
        let roots = roots.into_iter().map(|root| (root, None)).collect();
        self.pull_sized(roots, tables_only, priority).await
    }

    /// The same, where a verified tree has told the sizes of some.
    ///
    /// # Errors
    /// [`VelodError`].
    pub(crate) async fn pull_sized(
        self: &Arc<Self>,
        roots: Vec<(ObjectId, Option<u64>)>,
        tables_only: bool,
        priority: Priority,
    ) -> Result<JobId, VelodError> {
        let (mut round, mut answers) =
            self.look_up(&roots, if tables_only { Parts::Tables } else { Parts::All }).await?;
        let (roots, sizes): (Vec<ObjectId>, Vec<Option<u64>>) = roots.into_iter().unzip();
        let ids: Vec<BlobId> = roots.iter().map(|root| root.blob).collect();
        // A caller that goes drops this future. What velod has begun must be fed all the same, so a task does the rest.
        let this = Arc::clone(self);
        let beginning = tokio::spawn(async move {
            let job = this.velod.pull(roots.clone(), sizes, tables_only, round.sources(), priority).await?;
            this.metrics.pulls.inc();
            if this.pulls.begin(job, &roots) {
                this.pulls.add(job, &round.sources());
                this.add_pullers(job, &ids).await;
                tokio::spawn(async move {
                    this.finish_round(job, &mut answers, &mut round).await;
                    this.feed(job, round).await;
                });
            }
            Ok(job)
        });
        beginning
            .await
            .unwrap_or_else(|error| Err(VelodError::Down(format!("cannot start the job: {error}"))))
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
    ) -> Result<(Round, Receiver<Answered>), VelodError> {
        let ids: Vec<BlobId> = roots.iter().map(|(root, _)| root.blob).collect();
        let begun = Instant::now();
        let mut here = self.velod.stat(ids.clone()).await?;
        for stat in &here {
            let found = stat.as_ref().filter(|stat| stat.complete);
            self.metrics.looked(Tier::L1, found.map(|stat| stat.size_bytes.unwrap_or(0)), begun.elapsed());
        }
        // A tree may lack packs although its table is local.
        let whole_tree =
            parts != Parts::Tables && roots.iter().any(|(root, _)| root.kind == ObjectKind::Tree);
        if self.cache.is_some() && (whole_tree || !all_complete(&here)) {
            self.from_cache(roots, parts).await;
            here = self.velod.stat(ids.clone()).await?;
        }
        let mut answers = self.directory.search(&ids, Purpose::Pull);
        let mut round = Round::of(&ids);
        // A job with local roots starts at once. Holders of a tree's files are found while it runs.
        if !all_complete(&here) {
            let begun = Instant::now();
            let first = async {
                while let Some((node, holdings)) = answers.recv().await {
                    round.note(node, holdings.as_deref());
                    if round.has_holder() {
                        return;
                    }
                }
            };
            let _ = tokio::time::timeout(FIRST_HOLDER, first).await;
            // The bytes are counted when the job ends.
            self.metrics.looked(Tier::L3, round.has_holder().then_some(0), begun.elapsed());
        }
        Ok((round, answers))
    }

    /// Feeds a job that somebody else began on velod. The sources that it has so far.
    ///
    /// # Errors
    /// [`VelodError`], with [`ErrorCode::NotFound`] where there is no such job.
    pub(crate) async fn feed_job(self: &Arc<Self>, job: JobId) -> Result<Vec<NodeId>, VelodError> {
        let status = self.job(job).await?;
        self.pulls.touch(job);
        if goes_on(&status)
            && self.pulls.begin(job, &status.roots)
            && let Err(error) = self.begin_feeding(status).await
        {
            tracing::warn!(%error, job, "cannot find sources for a job");
        }
        Ok(self.pulls.sources(job))
    }

    /// Feeds a job that somebody has just begun on velod, and waits for no member. One that has ended already is counted and fills the cache.
    ///
    /// # Errors
    /// As [`Self::feed_job`].
    pub(crate) async fn feed_new_job(self: &Arc<Self>, job: JobId) -> Result<(), VelodError> {
        let status = self.job(job).await?;
        if self.pulls.begin(job, &status.roots) {
            drop(self.begin_feeding(status));
        }
        Ok(())
    }

    /// The task ends after the first round of questions. Whoever asked may go, and the job is fed all the same.
    fn begin_feeding(self: &Arc<Self>, status: JobStatus) -> JoinHandle<()> {
        let this = Arc::clone(self);
        tokio::spawn(async move {
            let (job, ids): (_, Vec<BlobId>) =
                (status.job, status.roots.iter().map(|root| root.blob).collect());
            let mut answers = this.directory.search(&ids, Purpose::Pull);
            let mut round = Round::of(&ids);
            this.add_pullers(job, &ids).await;
            this.finish_round(job, &mut answers, &mut round).await;
            tokio::spawn(async move { this.feed(job, round).await });
        })
    }

    /// Feeds all jobs that go on, also those that a control plane before this one began.
    pub(crate) async fn feed_all(self: Arc<Self>) {
        let jobs = self.velod.jobs().await.unwrap_or_default();
        let feeding = jobs.into_iter().filter(goes_on).map(|status| {
            let this = &self;
            async move {
                if let Err(error) = this.feed_job(status.job).await {
                    tracing::debug!(%error, job = status.job, "cannot find sources for a job");
                }
            }
        });
        stream::iter(feeding).buffer_unordered(FED_AT_ONCE).collect::<()>().await;
    }

    /// Returns the status of a job, or [`ErrorCode::NotFound`].
    ///
    /// # Errors
    /// [`VelodError`], with [`ErrorCode::NotFound`] where there is no such job.
    pub(crate) async fn job(&self, job: JobId) -> Result<JobStatus, VelodError> {
        let jobs = self.velod.jobs().await?;
        jobs.into_iter().find(|status| status.job == job).ok_or_else(|| {
            velo_socket::Error { code: ErrorCode::NotFound, message: format!("there is no job {job}") }.into()
        })
    }

    /// Adds the members that recently fetched the same content as sources.
    async fn add_pullers(&self, job: JobId, ids: &[BlobId]) {
        let pullers: Vec<NodeId> =
            self.pulls.pullers(ids).into_iter().filter(|node| !self.cluster.revoked(node)).collect();
        let new = self.pulls.add(job, &pullers);
        if !new.is_empty()
            && let Err(error) = self.velod.add_sources(job, new).await
        {
            tracing::debug!(%error, job, "cannot add sources");
        }
    }

    /// Adds each source to the job as its response arrives.
    pub(crate) async fn finish_round(&self, job: JobId, answers: &mut Receiver<Answered>, round: &mut Round) {
        self.hand_on(job, round).await;
        while let Some((node, holdings)) = answers.recv().await {
            round.note(node, holdings.as_deref());
            self.hand_on(job, round).await;
        }
    }

    /// Sends the new sources of a round to velod.
    async fn hand_on(&self, job: JobId, round: &Round) {
        let new = self.pulls.add(job, &round.sources());
        let complete = self.pulls.add_complete(job, &round.complete());
        let mut told = Ok(());
        if !complete.is_empty() {
            told = self.velod.add_holders(job, complete.clone()).await;
        }
        let others: Vec<NodeId> = new.into_iter().filter(|node| !complete.contains(node)).collect();
        if !others.is_empty() {
            told = told.and(self.velod.add_sources(job, others).await);
        }
        if let Err(error) = told {
            tracing::debug!(%error, job, "cannot add sources");
        }
    }
}

fn all_complete(stats: &[Option<BlobStat>]) -> bool {
    stats.iter().all(|stat| stat.as_ref().is_some_and(|stat| stat.complete))
}

/// Returns whether a job is running or waiting.
pub(crate) fn goes_on(status: &JobStatus) -> bool {
    matches!(status.state, JobState::Running | JobState::Waiting)
}

#[cfg(test)]
mod tests {
    use std::task::Poll;

    use super::*;
    use crate::tests::{cluster, until};

    #[tokio::test]
    async fn a_job_is_fed_though_whoever_asked_has_gone() {
        let (nodes, _net) = cluster(2, None).await;
        let root = ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(b"late") };
        let services = &nodes[1].services;
        let job = services.velod.pull(vec![root], vec![None], false, vec![], Priority::Normal).await;
        let job = job.expect("a job");
        // Drop the request at its first await after the job was registered.
        let mut asking = Box::pin(services.transfers.feed_job(job));
        while !lock(&services.transfers.pulls.fed).contains_key(&job) {
            std::future::poll_fn(|context| Poll::Ready(asking.as_mut().poll(context).is_ready())).await;
            tokio::task::yield_now().await;
        }
        drop(asking);
        lock(&nodes[0].velod.state).store(b"late");
        until("the holder is found", || {
            lock(&nodes[1].velod.state).sources.get(&job).is_some_and(|found| found.contains(&nodes[0].id()))
        })
        .await;
    }

    #[test]
    fn a_puller_becomes_a_source_once() {
        let pulls = Pulls::default();
        let root = ObjectId { kind: velo_object::ObjectKind::Blob, blob: BlobId::of(b"x") };
        let node = NodeId::from_bytes([1; 32]);
        assert!(pulls.begin(7, &[root]) && !pulls.begin(7, &[root]));
        assert_eq!(pulls.meet(node, &[BlobId::of(b"y")]), [0; 0]);
        assert_eq!(pulls.meet(node, &[root.blob]), [7]);
        assert_eq!(
            pulls.pullers(&[root.blob]),
            BTreeSet::from([node]),
            "remembered for a job that begins later"
        );
        assert!(pulls.pullers(&[BlobId::of(b"z")]).is_empty());
        assert_eq!(pulls.meet(node, &[root.blob]), [0; 0]);
        assert_eq!((pulls.add(7, &[node]), pulls.sources(7)), (vec![], vec![node]));
        pulls.end(7);
        assert!(pulls.sources(7).is_empty() && pulls.add(7, &[node]).is_empty());
    }
}
