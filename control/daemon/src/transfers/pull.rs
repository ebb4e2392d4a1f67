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
const MOST_JOBS: usize = 1024;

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
    /// The missing blobs, if the job was waiting for a source in its last round.
    stalled: Vec<BlobId>,
    /// Bytes that auxiliary jobs received for this job. Their own ends count them in the metrics.
    auxiliary_bytes: u64,
}

impl Pulls {
    /// Records that `node` fetches `ids`. Returns the local jobs for which it is a new source.
    pub(super) fn meet(&self, node: NodeId, ids: &[BlobId]) -> Vec<JobId> {
        // Record first: a job that starts concurrently then finds the node here, or is found below.
        {
            let now = Instant::now();
            let mut remote = self.elsewhere.lock();
            remote.retain(|(at, other, blob)| {
                now.duration_since(*at) < MEMORY && (*other != node || !ids.contains(blob))
            });
            remote.extend(ids.iter().take(64).map(|id| (now, node, *id)));
            let excess = remote.len().saturating_sub(MOST_REMEMBERED);
            remote.drain(..excess);
        }
        let mut jobs = self.fed.lock();
        let same = jobs.iter_mut().filter(|(_, jobs)| ids.iter().any(|id| jobs.roots.contains(id)));
        same.filter_map(|(job, jobs)| jobs.sources.insert(node).then_some(*job)).collect()
    }

    /// Returns the members that recently fetched any of `ids`.
    pub(super) fn pullers(&self, ids: &[BlobId]) -> BTreeSet<NodeId> {
        let remote = self.elsewhere.lock();
        let fresh = remote.iter().filter(|(at, _, blob)| at.elapsed() < MEMORY && ids.contains(blob));
        fresh.map(|(_, node, _)| *node).collect()
    }

    /// Returns the sources of a job.
    pub(crate) fn sources(&self, job: JobId) -> Vec<NodeId> {
        self.fed.lock().get(&job).map(|jobs| jobs.sources.iter().copied().collect()).unwrap_or_default()
    }

    /// Records sources, and returns the new ones.
    pub(crate) fn add(&self, job: JobId, sources: &[NodeId]) -> Vec<NodeId> {
        let mut jobs = self.fed.lock();
        let Some(jobs) = jobs.get_mut(&job) else { return Vec::new() };
        sources.iter().copied().filter(|node| jobs.sources.insert(*node)).collect()
    }

    /// Records complete holders, and returns the new ones.
    pub(super) fn add_complete(&self, job: JobId, nodes: &[NodeId]) -> Vec<NodeId> {
        let mut jobs = self.fed.lock();
        let Some(jobs) = jobs.get_mut(&job) else { return Vec::new() };
        nodes.iter().copied().filter(|node| jobs.complete.insert(*node)).collect()
    }

    /// Records a query by a client.
    pub(crate) fn touch(&self, job: JobId) {
        if let Some(jobs) = self.fed.lock().get_mut(&job) {
            jobs.asked = Instant::now();
        }
    }

    /// Returns the time since the last query.
    pub(crate) fn unasked(&self, job: JobId) -> Duration {
        self.fed.lock().get(&job).map(|jobs| jobs.asked.elapsed()).unwrap_or_default()
    }

    pub(super) fn begin(&self, job: JobId, roots: &[ObjectId]) -> bool {
        let mut jobs = self.fed.lock();
        if jobs.contains_key(&job) || jobs.len() >= MOST_JOBS {
            return false;
        }
        let roots = roots.iter().map(|root| root.blob).collect();
        let (sources, complete) = Default::default();
        jobs.insert(
            job,
            Fed { roots, sources, complete, asked: Instant::now(), stalled: Vec::new(), auxiliary_bytes: 0 },
        );
        true
    }

    pub(super) fn set_stalled(&self, job: JobId, blobs: Vec<BlobId>) {
        if let Some(jobs) = self.fed.lock().get_mut(&job) {
            jobs.stalled = blobs;
        }
    }

    /// Takes the blobs for which the last round found no source. Returns `None` once the job has ended.
    pub(super) fn take_stalled(&self, job: JobId) -> Option<Vec<BlobId>> {
        self.fed.lock().get_mut(&job).map(|jobs| std::mem::take(&mut jobs.stalled))
    }

    pub(super) fn set_auxiliary_bytes(&self, job: JobId, bytes: u64) {
        if let Some(jobs) = self.fed.lock().get_mut(&job) {
            jobs.auxiliary_bytes = bytes;
        }
    }

    /// Unregisters a job, and returns its auxiliary bytes.
    pub(super) fn end(&self, job: JobId) -> u64 {
        self.fed.lock().remove(&job).map_or(0, |jobs| jobs.auxiliary_bytes)
    }
}

/// Returns whether a job is running or waiting.
pub(crate) fn goes_on(status: &JobStatus) -> bool {
    status.state.is_active()
}

#[cfg(test)]
mod tests {
    use std::task::Poll;

    use velo_object::ObjectKind;
    use velo_socket::Priority;

    use super::*;
    use crate::tests::{cluster, until};

    #[tokio::test]
    async fn a_job_gets_sources_after_its_request_is_dropped() {
        let (nodes, _net) = cluster(2, None).await;
        let root = ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(b"late") };
        let services = &nodes[1].services;
        let job = services.velod.pull(vec![root], vec![None], false, vec![], Priority::Normal).await;
        let job = job.expect("a job");
        // Drop the request at its first await after the job was registered.
        let mut request = Box::pin(services.transfers.feed_job(job));
        while !services.transfers.pulls.fed.lock().contains_key(&job) {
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
