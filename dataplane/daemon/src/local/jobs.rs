//! Jobs as clients see them: those of the engine, and deferred ones.
//!
//! The engine fetches a missing blob from any connected peer at once. A deferred job gives the control
//! service time to withhold the blobs that it can produce more cheaply. It already has its id and its sinks,
//! and can be watched and cancelled. Deferring and withholding are leases: without reports from the control
//! service, the job fetches everything by itself.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use velo_object::{BlobId, NodeId};
use velo_socket::{Error, ErrorCode, JobId, JobState, JobStatus, Preparation, Withholding};

use super::error;
use crate::engine::{EngineHandle, PullRequest};

/// Time without a report after which a deferred job starts, and withheld blobs are released.
pub(super) const LEASE: Duration = Duration::from_secs(10);
/// Maximum number of deferred jobs.
const MAX_DEFERRED: usize = 1024;
/// Maximum number of sources that a deferred job collects.
const MAX_SOURCES: usize = 1024;
/// Number of jobs that stay listed after they ended without starting.
const MAX_ENDED: usize = 256;
/// Maximum length of [`JobStatus::missing`].
const MAX_MISSING: usize = 64;

/// All jobs of this node.
pub(crate) struct Jobs {
    engine: EngineHandle,
    table: Mutex<Table>,
    /// Signalled when a job leaves [`Table::deferred`].
    released: Condvar,
}

#[derive(Default)]
struct Table {
    deferred: BTreeMap<JobId, Deferred>,
    /// Jobs that ended without reaching the engine.
    ended: BTreeMap<JobId, JobStatus>,
    /// For each started job: the progress of its preparation, and how long it was deferred.
    prepared: BTreeMap<JobId, (Preparation, Duration)>,
    /// The time of the last report for each job with withheld blobs.
    withholding: BTreeMap<JobId, Instant>,
}

struct Deferred {
    request: PullRequest,
    progress: Preparation,
    created: Instant,
    renewed: Instant,
}

impl Deferred {
    fn status(&self, job: JobId) -> JobStatus {
        let roots = self.request.roots.clone();
        let missing = roots.iter().take(MAX_MISSING).map(|root| root.blob).collect();
        let mut status = JobStatus {
            total_bytes: self.progress.total_bytes,
            done_bytes: self.progress.done_bytes,
            elapsed_ms: self.created.elapsed().as_millis() as u64,
            ..JobStatus::new(job, roots, JobState::Running, missing)
        };
        self.progress.add_traffic_to(&mut status);
        status
    }

    fn add_sources(&mut self, sources: Vec<NodeId>) {
        self.request.sources.extend(sources);
        self.request.sources.truncate(MAX_SOURCES);
    }
}

impl Table {
    fn with_preparation(&self, mut status: JobStatus) -> JobStatus {
        if let Some((progress, delay)) = self.prepared.get(&status.job) {
            progress.add_traffic_to(&mut status);
            status.elapsed_ms += delay.as_millis() as u64;
            // The engine counts a withheld blob only after its release.
            if status.state.is_active() && self.withholding.contains_key(&status.job) {
                status.total_bytes = status.total_bytes.saturating_add(progress.total_bytes);
                status.done_bytes = status.done_bytes.saturating_add(progress.done_bytes);
            }
        }
        status
    }

    fn end(&mut self, status: JobStatus, state: JobState) {
        if self.ended.len() == MAX_ENDED {
            self.ended.pop_first();
        }
        self.ended.insert(status.job, JobStatus { state, ..status });
    }
}

impl Jobs {
    pub(super) fn new(engine: EngineHandle) -> Self {
        Self { engine, table: Mutex::default(), released: Condvar::new() }
    }

    /// Creates a deferred job. The engine validates the request when the job starts.
    pub(super) fn defer(&self, request: PullRequest) -> Result<JobId, Error> {
        let mut table = self.table.lock();
        if table.deferred.len() >= MAX_DEFERRED {
            let message = format!("{MAX_DEFERRED} jobs are being prepared: wait for one, or cancel one");
            return Err(error(ErrorCode::Limit, message));
        }
        let job = self.engine.reserve_job_id();
        let now = Instant::now();
        table
            .deferred
            .insert(job, Deferred { request, progress: Preparation::default(), created: now, renewed: now });
        Ok(job)
    }

    /// Records the progress of a job's preparation, and renews its lease.
    pub(super) fn record_preparation(&self, job: JobId, progress: Preparation) -> Result<(), Error> {
        let mut table = self.table.lock();
        table.withholding.entry(job).and_modify(|renewed| *renewed = Instant::now());
        if let Some(deferred) = table.deferred.get_mut(&job) {
            (deferred.progress, deferred.renewed) = (progress, Instant::now());
            return Ok(());
        }
        // Adding an empty list resets the engine's progress timer, so the job is not reported as waiting.
        self.engine.add_sources(job, Vec::new())?;
        table.prepared.entry(job).or_default().0 = progress;
        Ok(())
    }

    /// Implements [`velo_socket::Request::Withhold`].
    pub(super) fn withhold(&self, job: JobId, blobs: Vec<(BlobId, Withholding)>) -> Result<(), Error> {
        let mut table = self.table.lock();
        if blobs.is_empty() {
            table.withholding.remove(&job);
        } else {
            table.withholding.insert(job, Instant::now());
        }
        let Some(deferred) = table.deferred.get_mut(&job) else { return self.engine.withhold(job, blobs) };
        deferred.request.withheld = blobs.into_iter().collect();
        Ok(())
    }

    /// Passes a deferred job to the engine.
    pub(super) fn start(&self, job: JobId, sources: Vec<NodeId>) -> Result<(), Error> {
        let mut table = self.table.lock();
        let Some(mut deferred) = table.deferred.remove(&job) else {
            return self.engine.add_sources(job, sources);
        };
        deferred.add_sources(sources);
        let status = deferred.status(job);
        let result = self.engine.pull_with_id(job, deferred.request);
        match &result {
            Err(error) => table.end(status, JobState::Failed(error.clone())),
            Ok(_) if deferred.progress == Preparation::default() => {}
            Ok(_) => _ = table.prepared.insert(job, (deferred.progress, deferred.created.elapsed())),
        }
        self.released.notify_all();
        result.map(drop)
    }

    /// Starts the jobs whose lease has expired, and drops the records of jobs that the engine no longer
    /// lists.
    pub(super) fn expire_leases(&self, now: Instant) {
        let leases = self.table.lock().withholding.clone();
        for (job, renewed) in leases {
            if now >= renewed + LEASE && self.withhold(job, Vec::new()).is_ok() {
                let _entered = self.span_of(job).entered();
                tracing::warn!(job, "fetching complete files because velo-control stopped building them");
            }
        }
        let expired: Vec<JobId> = {
            let mut table = self.table.lock();
            table.prepared.retain(|job, _| self.engine.status(*job).is_some());
            table
                .deferred
                .iter()
                .filter(|(_, deferred)| now >= deferred.renewed + LEASE)
                .map(|(job, _)| *job)
                .collect()
        };
        for job in expired {
            let _entered = self.span_of(job).entered();
            tracing::warn!(job, "starting a deferred job because velo-control stopped renewing its lease");
            // A failure appears in the job's status.
            let _ = self.start(job, Vec::new());
        }
    }

    fn span_of(&self, job: JobId) -> tracing::Span {
        let roots = self.wait_for_end(job, Duration::ZERO).map(|status| status.roots);
        velo_config::logging::spans::job(job, &roots.unwrap_or_default())
    }

    pub(super) fn add_sources(&self, job: JobId, sources: Vec<NodeId>, complete: bool) -> Result<(), Error> {
        if let Some(deferred) = self.table.lock().deferred.get_mut(&job) {
            deferred.add_sources(sources);
            return Ok(());
        }
        if complete { self.engine.add_holders(job, sources) } else { self.engine.add_sources(job, sources) }
    }

    pub(super) fn cancel(&self, job: JobId) -> Result<(), Error> {
        self.end(job, JobState::Cancelled)
    }

    pub(super) fn end(&self, job: JobId, state: JobState) -> Result<(), Error> {
        let mut table = self.table.lock();
        let Some(deferred) = table.deferred.remove(&job) else { return self.engine.end(job, state) };
        table.end(deferred.status(job), state);
        self.released.notify_all();
        Ok(())
    }

    /// Returns the active and recently ended jobs, oldest first.
    pub(super) fn list(&self) -> Vec<JobStatus> {
        let table = self.table.lock();
        let mut jobs: Vec<_> =
            self.engine.jobs().into_iter().map(|status| table.with_preparation(status)).collect();
        jobs.extend(table.deferred.iter().map(|(job, deferred)| deferred.status(*job)));
        jobs.extend(table.ended.values().cloned());
        jobs.sort_by_key(|status| status.job);
        jobs
    }

    /// Like [`EngineHandle::wait_for_end`], but also returns when a deferred job starts.
    pub(super) fn wait_for_end(&self, job: JobId, mut timeout: Duration) -> Option<JobStatus> {
        let mut table = self.table.lock();
        if table.deferred.contains_key(&job) {
            self.released.wait_for(&mut table, std::mem::take(&mut timeout));
        }
        let deferred = table.deferred.get(&job).map(|deferred| deferred.status(job));
        if let Some(status) = deferred.or_else(|| table.ended.get(&job).cloned()) {
            return Some(status);
        }
        drop(table);
        let status = self.engine.wait_for_end(job, timeout)?;
        Some(self.table.lock().with_preparation(status))
    }
}
