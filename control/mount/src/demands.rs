//! On-demand transfers of the blobs that readers wait for.
//!
//! The background transfer may fetch a blob last, and a lazy mount has no such transfer. So each missing blob
//! that is read gets its own interactive job. The job is started directly on velod, which works even while
//! velo-control restarts. velo-control adds more sources asynchronously.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread::Builder;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use velo_object::{BlobId, Named, NodeId, ObjectId, ObjectKind};
use velo_socket::{Client, ClientError, JobId, JobState, JobStatus, Priority, Pull};

use crate::Control;

/// Minimum interval between status checks of a job.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Capacity of the queue of jobs that need sources. A dropped job is queued again at its next status check.
const FED: usize = 256;
/// Number of threads that request sources from velo-control.
const FEEDERS: usize = 2;
const SOURCES: usize = 1024;

/// The transfers that readers wait for.
#[derive(Debug)]
pub(crate) struct Demands {
    jobs: Mutex<HashMap<BlobId, Demand>>,
    sources: Arc<Mutex<BTreeSet<NodeId>>>,
    feed: SyncSender<JobId>,
}

#[derive(Debug, Clone, Copy)]
struct Demand {
    job: JobId,
    looked: Instant,
}

impl Demands {
    /// Starts the threads that request sources from `control`. They exit when the value is dropped.
    pub(crate) fn new(control: &Arc<dyn Control>) -> std::io::Result<Self> {
        let (feed, wanted) = mpsc::sync_channel(FED);
        let wanted = Arc::new(Mutex::new(wanted));
        let sources = Arc::new(Mutex::new(BTreeSet::new()));
        for _ in 0..FEEDERS {
            let (control, wanted, sources) = (Arc::clone(control), Arc::clone(&wanted), Arc::clone(&sources));
            Builder::new()
                .name("velo-mount-feed".to_owned())
                .spawn(move || feed_all(&*control, &wanted, &sources))?;
        }
        Ok(Self { jobs: Mutex::default(), sources, feed })
    }

    /// Remembers nodes that sent part of the tree, as initial sources for later jobs.
    pub(crate) fn learn(&self, sources: impl IntoIterator<Item = NodeId>) {
        remember(&self.sources, sources);
    }

    /// Queues a request to velo-control to find sources for a job.
    pub(crate) fn feed(&self, job: JobId) {
        let _ = self.feed.try_send(job);
    }

    /// Starts a job for the blob unless one is active. Does not wait for the job.
    pub(crate) fn ensure(&self, client: &mut Client, named: Named) -> Result<(), ClientError> {
        let known = self.jobs.lock().get(&named.blob).copied();
        if let Some(demand) = known {
            if demand.looked.elapsed() < LOOK_EVERY {
                return Ok(());
            }
            let status = client.jobs()?.into_iter().find(|status| status.job == demand.job);
            match status {
                Some(status) if goes_on(&status) => {
                    // Repeat the request, because velo-control may have restarted.
                    if status.state == JobState::Waiting {
                        self.feed(demand.job);
                    }
                    let looked = Instant::now();
                    self.jobs.lock().insert(named.blob, Demand { looked, ..demand });
                    return Ok(());
                }
                Some(JobStatus { state: JobState::Failed(error), .. }) => {
                    self.jobs.lock().remove(&named.blob);
                    return Err(ClientError::Velod(error));
                }
                // The blob was evicted after the job completed, the job was cancelled, or velod has
                // restarted.
                _ => {}
            }
        }
        let pull = Pull {
            roots: vec![ObjectId { kind: ObjectKind::Blob, blob: named.blob }],
            sources: self.sources.lock().iter().copied().collect(),
            priority: Priority::Interactive,
            sizes: vec![Some(named.size_bytes)],
            ..Pull::default()
        };
        let job = client.pull(pull)?;
        self.jobs.lock().insert(named.blob, Demand { job, looked: Instant::now() });
        self.feed(job);
        Ok(())
    }

    /// Stops tracking the job of a complete blob.
    pub(crate) fn done(&self, blob: &BlobId) {
        self.jobs.lock().remove(blob);
    }

    /// Cancels all jobs.
    pub(crate) fn cancel(&self, client: &mut Client) {
        let jobs: Vec<JobId> = self.jobs.lock().drain().map(|(_, demand)| demand.job).collect();
        for job in jobs {
            // The job may have ended already.
            let _ = client.cancel(job);
        }
    }
}

pub(crate) fn goes_on(status: &JobStatus) -> bool {
    matches!(status.state, JobState::Running | JobState::Waiting)
}

fn remember(known: &Mutex<BTreeSet<NodeId>>, sources: impl IntoIterator<Item = NodeId>) {
    let mut known = known.lock();
    known.extend(sources);
    while known.len() > SOURCES {
        known.pop_first();
    }
}

fn feed_all(control: &dyn Control, wanted: &Mutex<Receiver<JobId>>, sources: &Mutex<BTreeSet<NodeId>>) {
    loop {
        let Ok(job) = wanted.lock().recv() else { return };
        match control.feed(job) {
            Ok(found) => remember(sources, found),
            Err(error) => tracing::debug!(job, %error, "a transfer is not supplied with sources"),
        }
    }
}
