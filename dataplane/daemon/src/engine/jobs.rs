//! The table of running and recently ended jobs, and the publication of their statuses.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use velo_socket::{JobId, JobState};

use super::handle::Shared;
use super::job::Job;
use crate::metrics::add;

/// Limits on the number and the age of ended jobs whose status stays available.
const MAX_ENDED: usize = 256;
const RETENTION_US: u64 = 3_600_000_000;
/// Minimum interval between two updates of the status board.
const PUBLISH_INTERVAL_US: u64 = 20_000;

pub(super) struct Jobs {
    jobs: BTreeMap<JobId, Job>,
    /// Oldest first. Small reads are in the second queue, so that they do not displace other jobs.
    ended: [VecDeque<JobId>; 2],
    needs_publish: bool,
    next_publish: u64,
    shared: Arc<Shared>,
}

impl Jobs {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self {
            jobs: BTreeMap::new(),
            ended: Default::default(),
            needs_publish: false,
            next_publish: 0,
            shared,
        }
    }

    pub(super) fn insert(&mut self, job: Job) {
        self.jobs.insert(job.id, job);
        self.needs_publish = true;
        add(&self.shared.metrics.counters.jobs_started_total, 1);
    }

    pub(super) fn get(&self, id: JobId) -> Option<&Job> {
        self.jobs.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: JobId) -> Option<&mut Job> {
        self.jobs.get_mut(&id)
    }

    /// Returns the jobs with these ids, skipping unknown ones.
    pub(super) fn get_many<'a>(&'a self, ids: &'a [JobId]) -> impl Iterator<Item = &'a Job> {
        ids.iter().filter_map(|id| self.jobs.get(id))
    }

    /// Creates the span of the first of these jobs, for a line about a blob that they share.
    pub(super) fn span_of(&self, ids: &[JobId]) -> tracing::Span {
        self.get_many(ids).next().map_or_else(tracing::Span::none, Job::span)
    }

    pub(super) fn running(&self) -> impl Iterator<Item = &Job> {
        self.jobs.values().filter(|job| job.is_running())
    }

    pub(super) fn has_unread_tables(&self) -> bool {
        self.jobs.values().any(|job| job.tables_to_read > 0)
    }

    /// Modifies jobs without scheduling a publication.
    pub(super) fn modify(&mut self, ids: &[JobId], mut change: impl FnMut(&mut Job)) {
        for id in ids {
            if let Some(job) = self.jobs.get_mut(id) {
                change(job);
            }
        }
    }

    /// Modifies jobs and schedules the publication of their statuses.
    pub(super) fn update_status(&mut self, ids: &[JobId], mut change: impl FnMut(&mut Job)) {
        self.modify(ids, |job| {
            change(job);
            job.dirty = true;
        });
        self.needs_publish = true;
    }

    /// Ends a job and publishes its final status immediately. Returns `None` if it was not running.
    pub(super) fn end(&mut self, now: u64, id: JobId, state: JobState) -> Option<&Job> {
        let job = self.jobs.get_mut(&id).filter(|job| job.is_running())?;
        let metrics = &self.shared.metrics;
        let duration = Duration::from_micros(now - job.started_at);
        match &state {
            JobState::Complete => {
                add(&metrics.counters.jobs_completed_total, 1);
                metrics.job_durations.record(duration);
            }
            JobState::Failed(error) => {
                add(&metrics.counters.jobs_failed_total, 1);
                job.span().in_scope(|| tracing::warn!(job = id, "the job failed: {error}"));
            }
            _ => {}
        }
        job.state = state;
        job.ended_at = Some(now);
        if !job.is_small_read() {
            job.log_end(duration);
        }
        job.trees.clear();
        job.hold.release();
        self.shared.board.publish(job.status(now));
        job.dirty = false;
        self.shared.running_jobs.fetch_sub(1, Ordering::Relaxed);
        self.ended[usize::from(job.is_small_read())].push_back(id);
        Some(job)
    }

    pub(super) fn remove_expired(&mut self, now: u64) {
        for ended in &mut self.ended {
            while let Some(id) = ended.front().copied() {
                let expired =
                    self.jobs.get(&id).and_then(|job| job.ended_at).is_none_or(|at| at + RETENTION_US < now);
                if ended.len() <= MAX_ENDED && !expired {
                    break;
                }
                ended.pop_front();
                self.jobs.remove(&id);
                self.shared.board.remove(id);
            }
        }
    }

    /// Returns the time of the next publication, if one is scheduled.
    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.needs_publish.then_some(self.next_publish)
    }

    pub(super) fn publish_if_due(&mut self, now: u64) {
        if !self.needs_publish || now < self.next_publish {
            return;
        }
        self.needs_publish = false;
        self.next_publish = now + PUBLISH_INTERVAL_US;
        for job in self.jobs.values_mut().filter(|job| job.dirty) {
            job.dirty = false;
            self.shared.board.publish(job.status(now));
        }
    }
}
