//! The job that the readers of an incomplete blob share.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;
use velo_core::transfers::registry::is_active;
use velo_core::transfers::{Destination, Fetch, Transfers};
use velo_core::velod::{Velod, VelodError};
use velo_object::ObjectId;
use velo_runtime::boxed;
use velo_socket::{ErrorCode, JobId, JobState, JobStatus, Priority};

/// Interval between checks for the end of a build.
const BUILD_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The part of a blob that a job fetches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Extent {
    /// The pieces that readers want. The blob need not fit the store.
    Pieces,
    /// All pieces, also from deltas.
    Whole,
}

/// The jobs of velod at one time.
#[derive(Debug)]
pub struct JobList {
    pub(crate) jobs: Vec<JobStatus>,
    listed_at: Instant,
}

impl JobList {
    /// Lists the jobs.
    #[boxed]
    pub async fn of(velod: &Velod) -> Result<Self, VelodError> {
        let listed_at = Instant::now();
        Ok(Self { jobs: velod.jobs().await?, listed_at })
    }

    pub(crate) fn find(&self, job: JobId) -> Option<&JobStatus> {
        self.jobs.iter().find(|status| status.job == job)
    }

    /// Returns `None` if velod has restarted and lost the job.
    fn state_of(&self, guard: &JobGuard) -> Option<JobState> {
        let state = self.find(guard.job).map(|status| status.state.clone());
        state.or((guard.started_at >= self.listed_at).then_some(JobState::Running))
    }
}

/// An incomplete blob that is being read.
pub struct PendingBlob {
    pub(crate) velod: Velod,
    transfers: Arc<Transfers>,
    root: ObjectId,
    /// The tree of which `root` is a pack.
    tree: Option<ObjectId>,
    /// The job, if a reader started it.
    job: tokio::sync::Mutex<Option<JobGuard>>,
    _permit: OwnedSemaphorePermit,
}

/// A job that was started for readers. Dropping the guard cancels the job unless it is kept and has a source.
struct JobGuard {
    velod: Velod,
    transfers: Arc<Transfers>,
    job: JobId,
    extent: Extent,
    started_at: Instant,
    is_kept: bool,
}

impl JobGuard {
    /// Starts a job. It is cleaned up even if this future is dropped.
    async fn start(blob: &PendingBlob, size: Option<u64>, extent: Extent) -> Result<Self, VelodError> {
        let (sender, receiver) = oneshot::channel();
        let velod = blob.velod.clone();
        let transfers = Arc::clone(&blob.transfers);
        let tree = blob.tree.filter(|_| extent == Extent::Whole);
        let fetch = Fetch {
            roots: [(blob.root, size)].into_iter().chain(tree.map(|tree| (tree, None))).collect(),
            tables_only: true,
            destination: if extent == Extent::Whole { Destination::Store } else { Destination::Pieces },
            priority: Priority::Interactive,
        };
        velo_runtime::spawn(async move {
            let job = transfers.fetch(fetch).await;
            let started_at = Instant::now();
            // If the caller is gone, the guard is dropped here and cancels the job.
            let _ = sender.send(job.map(|job| Self {
                velod,
                transfers,
                job,
                extent,
                started_at,
                is_kept: false,
            }));
        });
        receiver.await.map_err(|error| VelodError::Down(error.to_string()))?
    }
}

impl Drop for JobGuard {
    fn drop(&mut self) {
        if tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let velod = self.velod.clone();
        let transfers = Arc::clone(&self.transfers);
        let job = self.job;
        let is_kept = self.is_kept;
        velo_runtime::spawn(async move {
            let keep_running =
                is_kept && transfers.job(job).await.is_ok_and(|status| status.state != JobState::Waiting);
            if !keep_running {
                let _ = velod.cancel(job).await;
            }
        });
    }
}

impl PendingBlob {
    pub(crate) fn new(
        velod: Velod,
        transfers: Arc<Transfers>,
        (root, tree): (ObjectId, Option<ObjectId>),
        permit: OwnedSemaphorePermit,
    ) -> Self {
        Self { velod, transfers, root, tree, job: tokio::sync::Mutex::default(), _permit: permit }
    }

    /// Returns the readers' own job and its state, and starts one if none covers `extent`. All readers learn that a job
    /// has failed or was cancelled. After a lack of space the next call tries again. `size` must be trusted.
    #[boxed]
    pub async fn drive(
        &self,
        jobs: &JobList,
        size: Option<u64>,
        extent: Extent,
    ) -> Result<(JobId, JobState), VelodError> {
        let mut own = self.job.lock().await;
        if let Some(guard) = &*own
            && let Some(state) = jobs.state_of(guard)
        {
            let job = guard.job;
            let is_current = match &state {
                JobState::Running | JobState::Waiting => guard.extent >= extent,
                // The blob may have been evicted, and a job on demand also ends when it is idle.
                JobState::Complete => self.velod.has(self.root.blob).await?,
                JobState::Failed(_) | JobState::Cancelled => true,
            };
            if matches!(&state, JobState::Failed(error) if error.code == ErrorCode::Full) {
                *own = None;
            }
            if is_current {
                return Ok((job, state));
            }
        }
        let guard = JobGuard::start(self, size, extent).await?;
        Ok((own.insert(guard).job, JobState::Running))
    }

    /// Starts a job that outlives the readers, unless any job is already fetching that much of the blob.
    pub(crate) async fn ensure_job(&self, size: Option<u64>, extent: Extent) -> Result<(), VelodError> {
        let mut own = self.job.lock().await;
        let fetches_blob = |job: &JobStatus| {
            is_active(job)
                && job.roots.iter().any(|other| other.blob == self.root.blob)
                && (extent == Extent::Pieces || !self.transfers.pulls.is_on_demand(job.job))
        };
        // Start no job for a complete blob that is only being copied or verified. A drained node would refuse the job.
        if !self.velod.jobs().await?.iter().any(fetches_blob) && !self.velod.has(self.root.blob).await? {
            let guard = JobGuard::start(self, size, extent).await?;
            own.insert(guard).is_kept = true;
        }
        Ok(())
    }

    /// Lets the job go on when its readers have left.
    #[boxed]
    pub async fn keep(&self) {
        self.job.lock().await.iter_mut().for_each(|guard| guard.is_kept = true);
    }

    /// Waits until the readers' job no longer builds the blob from deltas.
    pub(crate) async fn wait_for_build(&self) {
        let Some(job) = self.job.lock().await.as_ref().map(|guard| guard.job) else { return };
        while self.transfers.is_building(job) {
            tokio::time::sleep(BUILD_POLL_INTERVAL).await;
        }
    }
}
