//! Published job statuses. The engine writes them, and any thread can read them without waiting for the
//! engine.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use velo_socket::{JobId, JobState, JobStatus};

/// The last published state of each job.
#[derive(Debug, Default)]
pub(crate) struct StatusBoard {
    jobs: Mutex<BTreeMap<JobId, Entry>>,
    changed: Condvar,
}

#[derive(Debug)]
struct Entry {
    status: JobStatus,
    version: u64,
}

impl StatusBoard {
    pub(crate) fn publish(&self, status: JobStatus) {
        let mut jobs = self.jobs.lock();
        let version = jobs.get(&status.job).map_or(1, |entry| entry.version + 1);
        jobs.insert(status.job, Entry { status, version });
        drop(jobs);
        self.changed.notify_all();
    }

    pub(crate) fn remove(&self, job: JobId) {
        self.jobs.lock().remove(&job);
        self.changed.notify_all();
    }

    pub(crate) fn get(&self, job: JobId) -> Option<JobStatus> {
        self.jobs.lock().get(&job).map(|entry| entry.status.clone())
    }

    /// Returns all jobs, oldest first.
    pub(crate) fn all(&self) -> Vec<JobStatus> {
        self.jobs.lock().values().map(|entry| entry.status.clone()).collect()
    }

    /// Waits until the status is newer than version `seen_version`, the job has ended, or the timeout
    /// expires.
    pub(crate) fn wait(&self, job: JobId, seen_version: u64, timeout: Duration) -> Option<(u64, JobStatus)> {
        let deadline = Instant::now() + timeout;
        let mut jobs = self.jobs.lock();
        loop {
            let entry = jobs.get(&job)?;
            let remaining = deadline.saturating_duration_since(Instant::now());
            let running = matches!(entry.status.state, JobState::Running | JobState::Waiting);
            if entry.version > seen_version || !running || remaining.is_zero() {
                return Some((entry.version, entry.status.clone()));
            }
            self.changed.wait_for(&mut jobs, remaining);
        }
    }
}
