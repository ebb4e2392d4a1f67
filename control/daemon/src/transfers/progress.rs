//! Waits for a job on velod.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;
use velo_socket::{JobId, JobState, JobStatus};

use super::pull::Pulls;
use crate::velod::{Velod, VelodError};

/// Maximum time before the caller can check its own timeouts.
const LOOK: Duration = Duration::from_millis(250);

/// Reason for which a job did not complete.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Ended {
    #[error("{0}")]
    Failed(velo_socket::Error),
    #[error("its transfer was cancelled")]
    Cancelled,
    #[error(transparent)]
    Velod(#[from] VelodError),
}

/// A subscription to the status of a job.
pub(crate) struct Progress {
    velod: Velod,
    pulls: Arc<Pulls>,
    job: JobId,
    statuses: mpsc::Receiver<JobStatus>,
    done_bytes: u64,
    /// Time of the last progress.
    came: Instant,
    /// Time at which the job last had a source.
    supplied: Instant,
}

impl Progress {
    /// Subscribes to a job's status at the given interval.
    ///
    /// # Errors
    /// [`VelodError`].
    pub(crate) async fn begin(
        velod: Velod,
        pulls: Arc<Pulls>,
        job: JobId,
        every: Duration,
    ) -> Result<Self, VelodError> {
        let every_ms = u32::try_from(every.as_millis()).unwrap_or(u32::MAX);
        let (statuses, now) = (velod.watch(job, every_ms).await?, Instant::now());
        Ok(Self { velod, pulls, job, statuses, done_bytes: 0, came: now, supplied: now })
    }

    /// Waits briefly for the next status. Returns false once the job is complete.
    ///
    /// # Errors
    /// [`Ended`].
    pub(crate) async fn goes_on(&mut self) -> Result<bool, Ended> {
        self.pulls.touch(self.job);
        let status = match tokio::time::timeout(LOOK, self.statuses.recv()).await {
            Ok(Some(status)) => status,
            Ok(None) => return Err(VelodError::Down("velod has gone".to_owned()).into()),
            Err(_) => return Ok(true),
        };
        let now = Instant::now();
        if status.done_bytes != self.done_bytes {
            (self.done_bytes, self.came, self.supplied) = (status.done_bytes, now, now);
        }
        match status.state {
            JobState::Complete => return Ok(false),
            JobState::Failed(error) => return Err(Ended::Failed(error)),
            JobState::Cancelled => return Err(Ended::Cancelled),
            JobState::Running => self.supplied = now,
            JobState::Waiting => {}
        }
        Ok(true)
    }

    pub(crate) fn done_bytes(&self) -> u64 {
        self.done_bytes
    }

    /// Returns the time since the last progress.
    pub(crate) fn idle(&self) -> Duration {
        self.came.elapsed()
    }

    /// Returns the time for which the job has had no source.
    pub(crate) fn waited(&self) -> Duration {
        self.supplied.elapsed()
    }

    pub(crate) async fn cancel(self) {
        if let Err(error) = self.velod.cancel(self.job).await {
            tracing::debug!(%error, job = self.job, "cannot cancel a job");
        }
    }
}
