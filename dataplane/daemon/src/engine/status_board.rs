//! Published job statuses. The engine writes them, and any thread can read them without waiting for the
//! engine.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use velo_socket::{JobId, JobStatus};

/// The last published state of each job.
#[derive(Debug, Default)]
pub(crate) struct StatusBoard {
    jobs: Mutex<BTreeMap<JobId, JobStatus>>,
    ended: Condvar,
}

impl StatusBoard {
    pub(crate) fn publish(&self, status: JobStatus) {
        let is_active = status.state.is_active();
        self.jobs.lock().insert(status.job, status);
        if !is_active {
            self.ended.notify_all();
        }
    }

    pub(crate) fn remove(&self, job: JobId) {
        self.jobs.lock().remove(&job);
        self.ended.notify_all();
    }

    pub(crate) fn get(&self, job: JobId) -> Option<JobStatus> {
        self.jobs.lock().get(&job).cloned()
    }

    /// Returns all jobs, oldest first.
    pub(crate) fn all(&self) -> Vec<JobStatus> {
        self.jobs.lock().values().cloned().collect()
    }

    /// Waits until the job has ended or the timeout expires.
    pub(crate) fn wait_for_end(&self, job: JobId, timeout: Duration) -> Option<JobStatus> {
        let mut jobs = self.jobs.lock();
        if !timeout.is_zero() {
            self.ended.wait_while_for(
                &mut jobs,
                |jobs| jobs.get(&job).is_some_and(|status| status.state.is_active()),
                timeout,
            );
        }
        jobs.get(&job).cloned()
    }
}
