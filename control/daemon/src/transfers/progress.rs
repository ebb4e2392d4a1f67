//! Waits for a job on velod.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;
use velo_socket::{JobId, JobState, JobStatus};

use super::pull::Pulls;
use crate::velod::{Velod, VelodError};

/// How often whoever waits has a say.
const LOOK: Duration = Duration::from_millis(250);

/// Why a job brought nothing.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Ended {
    /// It failed.
    #[error("{0}")]
    Failed(velo_socket::Error),
    /// Somebody cancelled it.
    #[error("its transfer was cancelled")]
    Cancelled,
    /// velod went away.
    #[error(transparent)]
    Velod(#[from] VelodError),
}

/// How a job goes on.
pub(crate) struct Progress {
    velod: Velod,
    pulls: Arc<Pulls>,
    job: JobId,
    statuses: mpsc::Receiver<JobStatus>,
    done_bytes: u64,
    /// When a byte came last.
    came: Instant,
    /// When it last had a source.
    supplied: Instant,
}

impl Progress {
    /// Follows a job, whose state velod tells so often.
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

    /// Waits for a moment. False: all has come.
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

    /// Bytes that have come.
    pub(crate) fn done_bytes(&self) -> u64 {
        self.done_bytes
    }

    /// For how long nothing has come.
    pub(crate) fn idle(&self) -> Duration {
        self.came.elapsed()
    }

    /// For how long it has waited for a source.
    pub(crate) fn waited(&self) -> Duration {
        self.supplied.elapsed()
    }

    /// Gives it up.
    pub(crate) async fn cancel(self) {
        if let Err(error) = self.velod.cancel(self.job).await {
            tracing::debug!(%error, job = self.job, "cannot cancel a job");
        }
    }
}
