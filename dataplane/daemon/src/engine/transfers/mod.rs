//! [`Transfers`]: the life cycle of jobs and of the blobs that they need.
//!
//! A job wants its roots first. Once the table of a tree is stored, the job adds the packs and large blobs
//! that it references. So a started job can finish while velo-control is down.
//!
//! This file handles jobs. `blobs` takes a blob through its stages, and `pieces` handles the results of
//! reads. `patches` reads only those parts of a pack that the store lacks. `space` parks jobs in a full store.
//! `on_demand` leaves out the pieces that no reader wants.

mod admission;
mod blobs;
mod on_demand;
mod patches;
mod pieces;
mod space;
mod tasks;

use std::collections::HashMap;
use std::fs::File;
use std::ops::Range;
use std::sync::Arc;

use velo_object::{BlobId, NodeId, ObjectKind};
use velo_socket::{Error, ErrorCode, JobId, JobState, Priority, Withholding};
use velo_store::{StageKind, Store};

use self::admission::Admission;
use self::space::Turns;
use self::tasks::Tasks;
use super::handle::Shared;
use super::job::{Job, PullRequest};
use super::jobs::Jobs;
use super::store_tasks::{StoreResult, StoreTask, TreeChild};
use super::swarm::Swarm;
use super::task_queue::TaskQueue;
use super::tree_packs::TreePacks;
use super::wants::{Restriction, Stage, Wants};
use super::withheld::Withheld;
use crate::devices::{Devices, STORE, StuckDevices, device_of};

/// Minimum time without progress before a job is reported as waiting.
pub(super) const WAITING_AFTER_US: u64 = 500_000;
/// Time to wait for unreachable sources when all connected sources announce a size above the limit.
const SIZE_ERROR_GRACE_US: u64 = 10_000_000;
/// Maximum number of withheld blobs that are open for readers. They must leave admission slots to their deltas.
const MAX_DEMANDED: usize = 32;

pub(super) struct Transfers {
    jobs: Jobs,
    wants: Wants,
    admission: Admission,
    turns: Turns,
    stuck: StuckDevices,
    /// Callers' files for blobs that their job has not added to the want list yet.
    sinks: HashMap<(JobId, BlobId), File>,
    store: Store,
    tasks: Tasks,
    shared: Arc<Shared>,
}

impl Transfers {
    pub(super) fn new(
        store: Store,
        tasks: Arc<TaskQueue<StoreTask>>,
        devices: Arc<Devices>,
        shared: Arc<Shared>,
    ) -> Self {
        Self {
            jobs: Jobs::new(shared.clone()),
            wants: Wants::default(),
            admission: Admission::default(),
            turns: Turns::default(),
            stuck: StuckDevices::default(),
            sinks: HashMap::new(),
            tasks: Tasks { store: store.clone(), of_store: tasks, devices, shared: shared.clone() },
            store,
            shared,
        }
    }

    pub(super) fn jobs(&self) -> &Jobs {
        &self.jobs
    }

    pub(super) fn wants(&self) -> &Wants {
        &self.wants
    }

    /// Creates the span for a line about a blob.
    fn span_of(&self, blob: BlobId) -> tracing::Span {
        self.jobs.span_of(self.wants.jobs_of(&blob))
    }

    pub(super) fn is_waiting_for_store(&self) -> bool {
        let in_store = |blob| matches!(self.wants.stage(blob), Some(Stage::Opening | Stage::Committing));
        self.wants.admitted().any(in_store) || self.jobs.has_unread_tables()
    }

    pub(super) fn start_job(&mut self, now: u64, swarm: &mut Swarm, id: JobId, request: PullRequest) {
        let PullRequest { roots, tables_only, on_demand, sources, priority, sinks, sizes, withheld } =
            request;
        let mut job = Job::new(id, roots.clone(), self.store.hold(), now);
        job.tables_only = tables_only;
        job.on_demand = on_demand;
        job.priority = priority;
        job.has_sinks = !sinks.is_empty();
        job.device = sinks.first().map_or(STORE, |(_, file)| device_of(file));
        // A blocked reader gets the error, because it can release its own holds.
        job.can_restart =
            !job.has_sinks && !tables_only && withheld.is_empty() && priority != Priority::Interactive;
        job.sizes = sizes;
        job.withheld = Withheld::new(withheld);
        if tables_only {
            let trees = roots.iter().filter(|root| root.kind == ObjectKind::Tree);
            job.trees = trees.map(|root| self.tree_packs(root.blob)).collect();
        }
        self.jobs.insert(job);
        self.sinks.extend(sinks.into_iter().map(|(blob, file)| ((id, blob), file)));
        self.want_roots(swarm, id);
        self.add_sources(now, swarm, id, &sources, false);
        self.end_if_complete(now, swarm, id);
    }

    fn want_roots(&mut self, swarm: &mut Swarm, id: JobId) {
        let Some((roots, sizes)) = self.jobs.get(id).map(|job| (job.roots.clone(), job.sizes.clone())) else {
            return;
        };
        for (index, root) in roots.iter().enumerate() {
            let size = sizes.get(index).copied().flatten();
            self.add_want(swarm, id, root.blob, StageKind::Blob, size, root.kind == ObjectKind::Tree);
        }
    }

    /// Releases the withheld blobs of a job, except `blobs`.
    pub(super) fn narrow_withheld(
        &mut self,
        now: u64,
        swarm: &mut Swarm,
        id: JobId,
        blobs: Vec<(BlobId, Withholding)>,
    ) {
        let Some(job) = self.jobs.get_mut(id).filter(|job| job.is_running()) else { return };
        let released = job.withheld.narrow(blobs.into_iter().collect());
        released.demanded.into_iter().for_each(|blob| self.wants.lift_restriction(now, swarm, blob));
        for (blob, size_bytes) in released.postponed {
            self.add_want(swarm, id, blob, StageKind::Blob, size_bytes, false);
        }
    }

    /// Opens a withheld blob for the pieces that readers wait for.
    pub(super) fn demand_withheld(&mut self, now: u64, swarm: &mut Swarm, blob: BlobId) {
        let open_count = || self.jobs.running().map(|job| job.withheld.demanded_count()).sum::<usize>();
        if self.wants.get(&blob).is_some() || open_count() >= MAX_DEMANDED {
            return;
        }
        let jobs = self.jobs.running().filter(|job| job.withheld.allows_demand(&blob));
        let Some(id) = jobs.max_by_key(|job| job.priority).map(|job| job.id) else { return };
        let size_bytes = self.jobs.get_mut(id).and_then(|job| job.withheld.demand(blob));
        self.add_want(swarm, id, blob, StageKind::Blob, size_bytes, false);
        if let Some(want) = self.wants.get_mut(&blob) {
            want.restriction = Some(Restriction::new(now));
        }
    }

    pub(super) fn want_pieces(&mut self, now: u64, swarm: &mut Swarm, blob: BlobId, pieces: Vec<Range<u64>>) {
        self.wants.want_pieces(now, swarm, blob, pieces);
    }

    /// Detaches jobs on demand from the blobs that nobody has asked for lately.
    fn release_unwanted(&mut self, now: u64, swarm: &mut Swarm) {
        for blob in self.wants.no_longer_wanted(now, swarm) {
            let unwanted_bytes = self
                .wants
                .get(&blob)
                .map_or(0, |want| want.size_bytes.unwrap_or(0).saturating_sub(want.done_bytes));
            let jobs: Vec<_> = self
                .jobs
                .get_many(self.wants.jobs_of(&blob))
                .filter(|job| job.on_demand)
                .map(|job| job.id)
                .collect();
            self.jobs.update_status(&jobs, |job| {
                job.missing.remove(&blob);
                job.total_bytes = job.total_bytes.saturating_sub(unwanted_bytes);
            });
            for id in jobs {
                self.remove_want(now, swarm, id, blob);
                self.end_if_complete(now, swarm, id);
            }
        }
    }

    /// Adds candidate sources to a job. `complete` means that they have all of its content.
    pub(super) fn add_sources(
        &mut self,
        now: u64,
        swarm: &mut Swarm,
        id: JobId,
        sources: &[NodeId],
        complete: bool,
    ) {
        let Some(job) = self.jobs.get_mut(id).filter(|job| job.is_running()) else { return };
        job.progress_at = now;
        let peers: Vec<NodeId> = sources.iter().copied().filter(|node| *node != self.shared.node).collect();
        if job.neighbourhood.add_candidates(&peers, complete) {
            swarm.select_neighbours(now, id, &mut self.jobs, &self.wants);
        }
        swarm.dial(now, &self.jobs);
    }

    /// Ends expired quarantines, reselects neighbours where that is due, and dials them.
    pub(super) fn refresh_sources(&mut self, now: u64, swarm: &mut Swarm) {
        swarm.release_quarantined(now, &self.jobs, &self.wants);
        let due = self.jobs.running().filter(|job| job.neighbourhood.is_selection_due(now));
        for id in due.map(|job| job.id).collect::<Vec<_>>() {
            swarm.select_neighbours(now, id, &mut self.jobs, &self.wants);
        }
        swarm.dial(now, &self.jobs);
    }

    pub(super) fn handle_store_result(&mut self, now: u64, swarm: &mut Swarm, result: StoreResult) {
        match result {
            StoreResult::Assembled { blob, verdict, fetched_bytes } => {
                self.handle_assembled(now, swarm, blob, verdict, fetched_bytes)
            }
            StoreResult::Opened { serial, blob, opened, pack } => {
                self.apply_pack_info(serial, blob, pack);
                self.handle_opened(now, swarm, serial, blob, opened);
                self.yield_to_reader(now, swarm, blob);
            }
            StoreResult::Outboard { tag, blob, result } => {
                self.handle_checked_outboard(now, swarm, tag, blob, result);
                self.yield_to_reader(now, swarm, blob);
            }
            StoreResult::Committed { serial, blob, result } => {
                if self.wants.get(&blob).is_some_and(|want| want.serial == serial) {
                    match result {
                        Ok(()) => self.index_or_finish(now, swarm, blob),
                        Err(error) => self.handle_write_error(now, swarm, blob, error),
                    }
                }
            }
            StoreResult::Table { jobs, result } => self.handle_table(now, swarm, jobs, result),
            StoreResult::Haves { node, haves } => swarm.announcer.handle_lookup(node, haves, &self.wants),
        }
    }

    fn handle_table(
        &mut self,
        now: u64,
        swarm: &mut Swarm,
        ids: Vec<JobId>,
        result: Result<(Vec<TreeChild>, Arc<TreePacks>), Error>,
    ) {
        self.jobs.modify(&ids, |job| job.tables_to_read -= 1);
        let (children, packs) = match result {
            Ok(table) => table,
            Err(error) => return self.fail_jobs(now, swarm, ids, &error),
        };
        for id in ids {
            if self.jobs.get(id).is_some_and(|job| job.is_running() && !job.is_parked) {
                self.jobs.modify(&[id], |job| job.trees.push(packs.clone()));
                for TreeChild { blob, size_bytes, kind } in &children {
                    self.add_want(swarm, id, *blob, *kind, Some(*size_bytes), false);
                }
                self.end_if_complete(now, swarm, id);
            }
        }
    }

    fn end_if_complete(&mut self, now: u64, swarm: &mut Swarm, id: JobId) {
        if self.jobs.get(id).is_some_and(Job::is_complete) {
            self.end_job(now, swarm, id, JobState::Complete);
        }
    }

    fn fail_jobs(&mut self, now: u64, swarm: &mut Swarm, ids: Vec<JobId>, error: &Error) {
        for id in &ids {
            if error.code == ErrorCode::Full && self.turns.try_park(now, &self.jobs, *id, &ids) {
                self.park(now, swarm, *id);
            } else {
                self.end_job(now, swarm, *id, JobState::Failed(error.clone()));
            }
        }
    }

    /// Makes a job release all its blobs.
    fn park(&mut self, now: u64, swarm: &mut Swarm, id: JobId) {
        let Some(job) = self.jobs.get_mut(id) else { return };
        job.hold.release();
        job.trees.clear();
        (job.is_parked, job.parkings) = (true, job.parkings + 1);
        self.admission.remove_job(job.priority, id);
        for blob in std::mem::take(&mut job.missing) {
            self.remove_want(now, swarm, id, blob);
        }
        self.jobs.update_status(&[id], |job| (job.total_bytes, job.done_bytes) = (0, 0));
    }

    /// Ends a job if it is running, and stops the transfers that no other job shares.
    pub(super) fn end_job(&mut self, now: u64, swarm: &mut Swarm, id: JobId, state: JobState) {
        let Some(job) = self.jobs.end(now, id, state) else { return };
        let missing: Vec<_> = job.missing.iter().copied().collect();
        self.turns.record_release(now, job);
        self.admission.remove_job(job.priority, id);
        self.sinks.retain(|(job, _), _| *job != id);
        for blob in missing {
            self.remove_want(now, swarm, id, blob);
        }
    }

    /// Fails all running jobs because velod is stopping.
    pub(super) fn end_all_jobs(&mut self, now: u64, swarm: &mut Swarm) {
        let message = "velod is stopping: received data is kept; try again after it restarts".to_owned();
        let running = self.jobs.running().map(|job| job.id).collect();
        self.fail_jobs(now, swarm, running, &Error { code: ErrorCode::Cancelled, message });
    }

    pub(super) fn publish_if_due(&mut self, now: u64) {
        self.jobs.publish_if_due(now);
    }

    pub(super) fn tick(&mut self, now: u64, swarm: &mut Swarm) {
        let stalled = self.tasks.devices.check();
        self.stuck.update(now, &stalled, &self.shared.metrics.notes);
        self.overtake_stalled(now, swarm, &stalled);
        swarm.planner.set_stalled_devices(stalled);
        self.find_sourceless(now, swarm);
        self.find_packed(now, swarm);
        self.release_unwanted(now, swarm);
        self.update_copy_progress(now);
        self.update_job_states(now, swarm);
        if let Some(id) = self.turns.next(&self.jobs) {
            self.jobs
                .modify(&[id], |job| (job.is_parked, job.resumed_at, job.progress_at) = (false, now, now));
            self.want_roots(swarm, id);
        }
        self.jobs.remove_expired(now);
    }

    /// Marks each job as running or waiting, and fails jobs whose sources announce only unacceptable sizes.
    fn update_job_states(&mut self, now: u64, swarm: &mut Swarm) {
        let queue_can_progress = self.wants.admitted().any(|blob| self.can_blob_progress(swarm, blob));
        let mut failed = Vec::new();
        let mut drained = None;
        for id in self.jobs.running().map(|job| job.id).collect::<Vec<_>>() {
            let Some(job) = self.jobs.get(id) else { continue };
            if self.can_job_progress(now, swarm, job, queue_can_progress) {
                if job.state != JobState::Running {
                    self.jobs.update_status(&[id], |job| job.state = JobState::Running);
                }
                continue;
            }
            // A drained peer may have the only copy, so it is asked before the job counts as waiting.
            let last_resort: &[NodeId] = drained.get_or_insert_with(|| swarm.drained_peers()).as_slice();
            if self.jobs.get_mut(id).is_some_and(|job| job.neighbourhood.add_candidates(last_resort, false)) {
                swarm.select_neighbours(now, id, &mut self.jobs, &self.wants);
                continue;
            }
            let Some(job) = self.jobs.get(id) else { continue };
            failed.extend(self.final_size_error(now, swarm, job).map(|error| (id, error.clone())));
            let outcomes = swarm.source_outcomes(job);
            if job.state != JobState::Waiting || job.source_outcomes != outcomes {
                self.jobs.update_status(&[id], |job| {
                    job.state = JobState::Waiting;
                    job.source_outcomes.clone_from(&outcomes);
                });
            }
            self.jobs.modify(&[id], |job| job.neighbourhood.rotate_if_stalled(now, job.progress_at));
        }
        for (id, error) in failed {
            self.end_job(now, swarm, id, JobState::Failed(error));
        }
    }

    fn can_blob_progress(&self, swarm: &Swarm, blob: &BlobId) -> bool {
        self.wants.stage(blob).is_some_and(|stage| stage != Stage::Active)
            || swarm.planner.has_wanted_pieces(blob)
            // The rest of the draft is being downloaded from upstream.
            || self.wants.get(blob).is_some_and(|want| want.is_draft() && !swarm.planner.needs_reads(blob))
            || swarm
                .planner
                .progress(blob)
                .is_some_and(|progress| progress.in_flight > 0 || progress.sources > 0)
    }

    /// `queue_can_progress` means that some admitted blob can progress, so a job that is queued behind it is
    /// not stuck.
    fn can_job_progress(&self, now: u64, swarm: &Swarm, job: &Job, queue_can_progress: bool) -> bool {
        let mut admitted = self.wants.admitted().filter(|blob| job.missing.contains(*blob)).peekable();
        let is_queued = admitted.peek().is_none() && !job.missing.is_empty();
        now < job.progress_at + WAITING_AFTER_US
            || job.is_parked
            || job.tables_to_read > 0
            || job.withheld.is_pending()
            || (is_queued && queue_can_progress)
            || admitted.any(|blob| self.can_blob_progress(swarm, blob))
            || job.neighbours().iter().any(|node| swarm.may_respond(now, node))
    }

    /// Returns the "too large" error of one of the job's blobs, once all neighbours are connected or the
    /// grace period has ended. Until then another source may announce an acceptable size.
    fn final_size_error(&self, now: u64, swarm: &Swarm, job: &Job) -> Option<&Error> {
        let all_connected = || job.neighbours().iter().all(|node| swarm.is_up(node));
        job.missing
            .iter()
            .filter_map(|blob| self.wants.get(blob))
            // A deferred job has another destination, to which the error may not apply.
            .filter(|want| want.jobs.contains(&job.id))
            .filter_map(|want| want.size_error.as_ref())
            .find(|(since, _)| now > since + SIZE_ERROR_GRACE_US || all_connected())
            .map(|(_, error)| error)
    }
}
