//! Waits for a job on velod.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;
use velo_runtime::boxed;
use velo_socket::{JobId, JobState, JobStatus};

use super::registry::JobRegistry;
use crate::velod::{Velod, VelodError};

/// Maximum time before the caller can check its own timeouts.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Reason for which a job did not complete.
#[derive(Debug, thiserror::Error)]
pub enum JobError {
    /// The job failed.
    #[error("{0}")]
    Failed(velo_socket::Error),
    /// The job was cancelled.
    #[error("its transfer was cancelled")]
    Cancelled,
    /// A request to velod failed.
    #[error(transparent)]
    Velod(#[from] VelodError),
}

/// A subscription to the status of a job.
pub struct Progress {
    velod: Velod,
    pulls: Arc<JobRegistry>,
    job: JobId,
    statuses: mpsc::Receiver<JobStatus>,
    done_bytes: u64,
    /// Time of the last progress.
    last_progress: Instant,
    /// Time at which the job last had a source.
    last_source: Instant,
}

impl Progress {
    /// Subscribes to a job's status at the given interval.
    ///
    /// # Errors
    /// [`VelodError`].
    #[boxed]
    pub async fn subscribe(
        velod: Velod,
        pulls: Arc<JobRegistry>,
        job: JobId,
        every: Duration,
    ) -> Result<Self, VelodError> {
        let every_ms = u32::try_from(every.as_millis()).unwrap_or(u32::MAX);
        let statuses = velod.watch(job, every_ms).await?;
        let now = Instant::now();
        Ok(Self { velod, pulls, job, statuses, done_bytes: 0, last_progress: now, last_source: now })
    }

    /// Waits briefly for the next status. Returns false once the job is complete.
    ///
    /// # Errors
    /// [`JobError`].
    #[boxed]
    pub async fn poll(&mut self) -> Result<bool, JobError> {
        self.pulls.touch(self.job);
        let status = match tokio::time::timeout(POLL_INTERVAL, self.statuses.recv()).await {
            Ok(Some(status)) => status,
            Ok(None) => return Err(VelodError::Down("it closed the connection".to_owned()).into()),
            Err(_) => return Ok(true),
        };
        let now = Instant::now();
        if status.done_bytes != self.done_bytes {
            (self.done_bytes, self.last_progress, self.last_source) = (status.done_bytes, now, now);
        }
        match status.state {
            JobState::Complete => return Ok(false),
            JobState::Failed(error) => return Err(JobError::Failed(error)),
            JobState::Cancelled => return Err(JobError::Cancelled),
            JobState::Running => self.last_source = now,
            JobState::Waiting => {}
        }
        Ok(true)
    }

    /// Returns the bytes that have arrived.
    pub fn done_bytes(&self) -> u64 {
        self.done_bytes
    }

    /// Returns the time since the last progress.
    pub fn time_without_progress(&self) -> Duration {
        self.last_progress.elapsed()
    }

    /// Returns the time for which the job has had no source.
    pub fn time_without_source(&self) -> Duration {
        self.last_source.elapsed()
    }

    /// Cancels the job.
    #[boxed]
    pub async fn cancel(self) {
        if let Err(error) = self.velod.cancel(self.job).await {
            tracing::debug!(%error, job = self.job, "cannot cancel a job");
        }
    }
}
