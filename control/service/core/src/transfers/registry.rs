//! The registry of jobs for which this node finds sources.
//!
//! A node that searches for content also reports that it is fetching it. Nodes that fetch the same content
//! thus become sources for each other.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use velo_object::{BlobId, NodeId, ObjectId};
use velo_socket::{JobId, JobStatus};

/// Maximum number of registered jobs.
const MAX_JOBS: usize = 1024;

/// Time for which another member's fetch is remembered for jobs that start later.
const REMOTE_FETCH_TTL: Duration = Duration::from_secs(10);
/// Maximum number of remembered fetches.
const MAX_REMOTE_FETCHES: usize = 4096;

/// The active jobs of this node, and recent fetches of other members.
#[derive(Debug, Default)]
pub struct JobRegistry {
    jobs: Mutex<HashMap<JobId, ActiveJob>>,
    /// Recent fetches of other members. If two nodes start together, each may search before the other's job
    /// exists.
    remote_fetches: Mutex<VecDeque<(Instant, NodeId, BlobId)>>,
}

#[derive(Debug)]
struct ActiveJob {
    roots: HashSet<BlobId>,
    sources: BTreeSet<NodeId>,
    /// The sources that hold all of the content.
    complete: BTreeSet<NodeId>,
    /// Time of the last query by a client.
    last_query: Instant,
    /// The missing blobs, if the job was waiting for a source in its last round.
    stalled: Vec<BlobId>,
    /// Bytes that auxiliary jobs received for this job. Those jobs add them to the metrics themselves.
    auxiliary_bytes: u64,
    /// Whether it fetches only the pieces that readers want.
    is_on_demand: bool,
}

impl JobRegistry {
    /// Records that `node` fetches `ids`. Returns the local jobs for which it is a new source.
    pub(super) fn record_remote_fetch(&self, node: NodeId, ids: &[BlobId]) -> Vec<JobId> {
        // Record first: a job that starts concurrently then finds the node here, or is found below.
        {
            let now = Instant::now();
            let mut remote = self.remote_fetches.lock();
            remote.retain(|(at, other, blob)| {
                now.duration_since(*at) < REMOTE_FETCH_TTL && (*other != node || !ids.contains(blob))
            });
            remote.extend(ids.iter().take(64).map(|id| (now, node, *id)));
            let excess = remote.len().saturating_sub(MAX_REMOTE_FETCHES);
            remote.drain(..excess);
        }
        let mut jobs = self.jobs.lock();
        let same = jobs.iter_mut().filter(|(_, active)| ids.iter().any(|id| active.roots.contains(id)));
        same.filter_map(|(job, active)| active.sources.insert(node).then_some(*job)).collect()
    }

    /// Returns the members that recently fetched any of `ids`.
    pub(super) fn pullers(&self, ids: &[BlobId]) -> BTreeSet<NodeId> {
        let remote = self.remote_fetches.lock();
        let fresh =
            remote.iter().filter(|(at, _, blob)| at.elapsed() < REMOTE_FETCH_TTL && ids.contains(blob));
        fresh.map(|(_, node, _)| *node).collect()
    }

    /// Returns the sources of a job.
    pub fn sources(&self, job: JobId) -> Vec<NodeId> {
        self.jobs.lock().get(&job).map(|active| active.sources.iter().copied().collect()).unwrap_or_default()
    }

    /// Records sources, and returns the new ones.
    pub fn add_sources(&self, job: JobId, sources: &[NodeId]) -> Vec<NodeId> {
        let mut jobs = self.jobs.lock();
        let Some(active) = jobs.get_mut(&job) else { return Vec::new() };
        sources.iter().copied().filter(|node| active.sources.insert(*node)).collect()
    }

    /// Records complete holders, and returns the new ones.
    pub(super) fn add_complete(&self, job: JobId, nodes: &[NodeId]) -> Vec<NodeId> {
        let mut jobs = self.jobs.lock();
        let Some(active) = jobs.get_mut(&job) else { return Vec::new() };
        nodes.iter().copied().filter(|node| active.complete.insert(*node)).collect()
    }

    /// Records a query by a client.
    pub fn touch(&self, job: JobId) {
        if let Some(active) = self.jobs.lock().get_mut(&job) {
            active.last_query = Instant::now();
        }
    }

    /// Returns the time since the last query.
    pub(crate) fn idle_time(&self, job: JobId) -> Duration {
        self.jobs.lock().get(&job).map(|active| active.last_query.elapsed()).unwrap_or_default()
    }

    pub(super) fn register(&self, job: JobId, roots: &[ObjectId]) -> bool {
        let mut jobs = self.jobs.lock();
        if jobs.contains_key(&job) || jobs.len() >= MAX_JOBS {
            return false;
        }
        let roots = roots.iter().map(|root| root.blob).collect();
        let (sources, complete) = Default::default();
        jobs.insert(
            job,
            ActiveJob {
                roots,
                sources,
                complete,
                last_query: Instant::now(),
                stalled: Vec::new(),
                auxiliary_bytes: 0,
                is_on_demand: false,
            },
        );
        true
    }

    pub(super) fn set_on_demand(&self, job: JobId, is_on_demand: bool) {
        if let Some(active) = self.jobs.lock().get_mut(&job) {
            active.is_on_demand = is_on_demand;
        }
    }

    /// Returns whether this service has started a job for only the pieces that readers want.
    pub fn is_on_demand(&self, job: JobId) -> bool {
        self.jobs.lock().get(&job).is_some_and(|active| active.is_on_demand)
    }

    pub(super) fn set_stalled(&self, job: JobId, blobs: Vec<BlobId>) {
        if let Some(active) = self.jobs.lock().get_mut(&job) {
            active.stalled = blobs;
        }
    }

    /// Takes the blobs for which the last round found no source. Returns `None` once the job has ended.
    pub(super) fn take_stalled(&self, job: JobId) -> Option<Vec<BlobId>> {
        self.jobs.lock().get_mut(&job).map(|active| std::mem::take(&mut active.stalled))
    }

    pub(super) fn set_auxiliary_bytes(&self, job: JobId, bytes: u64) {
        if let Some(active) = self.jobs.lock().get_mut(&job) {
            active.auxiliary_bytes = bytes;
        }
    }

    /// Unregisters a job, and returns its auxiliary bytes.
    pub(super) fn unregister(&self, job: JobId) -> u64 {
        self.jobs.lock().remove(&job).map_or(0, |active| active.auxiliary_bytes)
    }
}

/// Returns whether a job is running or waiting.
pub fn is_active(status: &JobStatus) -> bool {
    status.state.is_active()
}

#[cfg(test)]
mod tests {
    use std::task::Poll;

    use velo_object::ObjectKind;
    use velo_socket::Priority;

    use super::*;
    use crate::testing::{cluster, until};

    #[tokio::test]
    async fn a_job_gets_sources_after_its_request_is_dropped() {
        let (nodes, _net) = cluster::<crate::Core>(2, None).await;
        let root = ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(b"late") };
        let services = &nodes[1].services;
        let job = services.velod.pull(vec![root], vec![None], false, vec![], Priority::Normal).await;
        let job = job.expect("a job");
        // Drop the request at its first await after the job was registered.
        let mut request = Box::pin(services.transfers.adopt_job(job));
        while !services.transfers.pulls.jobs.lock().contains_key(&job) {
            std::future::poll_fn(|context| Poll::Ready(request.as_mut().poll(context).is_ready())).await;
            tokio::task::yield_now().await;
        }
        drop(request);
        nodes[0].velod.state.lock().store(b"late");
        until("the holder is found", || {
            nodes[1].velod.state.lock().sources.get(&job).is_some_and(|found| found.contains(&nodes[0].id()))
        })
        .await;
    }

    #[test]
    fn a_puller_becomes_a_source_once() {
        let pulls = JobRegistry::default();
        let root = ObjectId { kind: velo_object::ObjectKind::Blob, blob: BlobId::of(b"x") };
        let node = NodeId::from_bytes([1; 32]);
        assert!(pulls.register(7, &[root]) && !pulls.register(7, &[root]));
        assert_eq!(pulls.record_remote_fetch(node, &[BlobId::of(b"y")]), [0; 0]);
        assert_eq!(pulls.record_remote_fetch(node, &[root.blob]), [7]);
        assert_eq!(
            pulls.pullers(&[root.blob]),
            BTreeSet::from([node]),
            "remembered for a job that begins later"
        );
        assert!(pulls.pullers(&[BlobId::of(b"z")]).is_empty());
        assert_eq!(pulls.record_remote_fetch(node, &[root.blob]), [0; 0]);
        assert_eq!((pulls.add_sources(7, &[node]), pulls.sources(7)), (vec![], vec![node]));
        pulls.unregister(7);
        assert!(pulls.sources(7).is_empty() && pulls.add_sources(7, &[node]).is_empty());
    }
}
