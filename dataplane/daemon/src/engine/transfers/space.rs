//! Lets jobs take turns if the store cannot hold them all at once.
//!
//! A job that finds the store full is *parked* if other jobs are using space. It releases all its blobs, because two trees
//! that are half complete could block each other. It starts again after those jobs, and fails if it lacks space on its own.

use std::collections::BTreeMap;

use velo_object::PIECE_BYTES;
use velo_socket::{JobId, JobState};

use crate::engine::job::Job;
use crate::engine::jobs::Jobs;

/// A job that never fits must fail although others keep arriving.
const MAX_PARKINGS: u32 = 8;
/// Time after a release of space in which an error may still stem from before it.
const STALE_ERROR_US: u64 = 1_000_000;

/// The parked jobs.
#[derive(Debug, Default)]
pub(super) struct Turns {
    /// The jobs for which each one waits.
    parked: BTreeMap<JobId, Vec<JobId>>,
    /// The last time at which a large job has ended or was parked.
    released_at: Option<u64>,
}

impl Turns {
    /// Records that a job has ended.
    pub(super) fn record_release(&mut self, now: u64, job: &Job) {
        self.parked.remove(&job.id);
        if takes_space(job) {
            self.released_at = Some(now);
        }
    }

    /// Queues a job that lacks space, unless waiting cannot help. `failed` are all jobs with this error.
    pub(super) fn try_park(&mut self, now: u64, jobs: &Jobs, id: JobId, failed: &[JobId]) -> bool {
        let Some(job) = jobs.get(id).filter(|job| job.is_running() && job.can_restart) else { return false };
        let rivals =
            jobs.running().filter(|job| !failed.contains(&job.id) && takes_space(job) && is_progressing(job));
        let rivals: Vec<JobId> = rivals.map(|job| job.id).collect();
        let is_stale = self.released_at.is_some_and(|at| at > job.resumed_at && now < at + STALE_ERROR_US);
        if (rivals.is_empty() && !is_stale) || job.parkings == MAX_PARKINGS {
            return false;
        }
        job.span().in_scope(|| {
            tracing::info!(job = id, ?rivals, "the store is full: this transfer waits for others")
        });
        self.record_release(now, job);
        self.parked.insert(id, rivals);
        true
    }

    /// Dequeues the oldest job whose turn has come. The others then wait for it.
    pub(super) fn next(&mut self, jobs: &Jobs) -> Option<JobId> {
        let is_due = |(id, rivals): &(&JobId, &Vec<JobId>)| {
            !jobs.get_many(rivals).any(is_progressing)
                && jobs.get(**id).is_some_and(|job| job.tables_to_read == 0)
        };
        let id = *self.parked.iter().find(is_due)?.0;
        self.parked.remove(&id);
        self.parked.values_mut().for_each(|rivals| rivals.push(id));
        Some(id)
    }
}

fn takes_space(job: &Job) -> bool {
    !job.has_sinks && job.total_bytes > PIECE_BYTES
}

fn is_progressing(job: &Job) -> bool {
    job.state == JobState::Running && !job.is_parked
}
