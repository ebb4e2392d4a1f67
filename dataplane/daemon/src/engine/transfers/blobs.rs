//! Takes a wanted blob through its stages: queued, opening, active, committing.
//!
//! A blob is received into one destination at a time: the store, or one caller's file (a *sink*). Jobs with
//! another destination are deferred until that transfer ends.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use velo_object::{BlobId, NodeId, PACKED_FILE_BYTES, PieceSet, Pieces};
use velo_socket::{Error, ErrorCode, JobId, Priority};
use velo_store::StageKind;
use velo_swarm::{BlobSpec, DeviceId, Known};

use super::Transfers;
use crate::devices::{STORE, Work, device_of};
use crate::engine::store_tasks::{OpenOutcome, PendingCommit, Sink, StoreTask};
use crate::engine::swarm::Swarm;
use crate::engine::wants::{Demand, Restriction, Stage, Want};
use crate::metrics::add;

/// Maximum number of restarts of a blob on another disk. Without it, disks that fail in turn would keep a job
/// running forever.
const MAX_DISK_MOVES: usize = 8;

impl Transfers {
    /// Adds a blob to a job. `size` must come from a trusted source.
    pub(super) fn add_want(
        &mut self,
        swarm: &mut Swarm,
        id: JobId,
        blob: BlobId,
        kind: StageKind,
        size: Option<u64>,
        is_table: bool,
    ) {
        let Some(job) = self.jobs.get_mut(id) else { return };
        job.hold.add(blob);
        if kind == StageKind::Blob && !is_table && job.withheld.postpone(blob, size) {
            return;
        }
        let sink = self.sinks.remove(&(id, blob));
        let (want, is_new) = self.wants.get_or_insert(blob, kind, size, job.priority);
        // A job for all of a blob that cannot fit would make its readers fail too.
        let follows_readers = !job.on_demand
            && want.restriction.is_some()
            && !want.jobs.contains(&id)
            && want.size_bytes.is_some_and(|bytes| !self.store.has_room_for(bytes));
        if job.on_demand && is_new {
            want.restriction = Some(Restriction::new(self.shared.clock.now()));
        } else if !job.on_demand && !follows_readers && want.restriction.take().is_some() {
            swarm.planner.set_restricted(self.shared.clock.now(), &blob, false);
        }
        if kind == StageKind::Pack {
            want.kind = kind;
        }
        if job.priority > want.priority {
            want.priority = job.priority;
            if want.stage == Stage::Active {
                // The planner has the blob already, so this only raises its priority.
                let spec = BlobSpec { blob, known: Known::Nothing, have: None, priority: job.priority as u8 };
                swarm.planner.add_blob(self.shared.clock.now(), spec);
            }
        }
        let queued = want.stage == Stage::Queued;
        if queued {
            self.admission.enqueue(job.priority, id, blob);
        }
        if is_new {
            want.sink = sink;
        } else if follows_readers || !want.jobs.contains(&id) && (want.sink.is_some() || sink.is_some()) {
            if job.missing.insert(blob) {
                want.deferred.push(Demand { job: id, sink, is_table });
            }
            self.update_deferred(blob);
            return self.yield_to_reader(self.shared.clock.now(), swarm, blob);
        }
        if is_table && !want.tree_jobs.contains(&id) {
            want.tree_jobs.push(id);
        }
        if job.missing.insert(blob) {
            want.jobs.push(id);
            job.total_bytes += want.size_bytes.unwrap_or(0);
            job.done_bytes += want.done_bytes;
            job.dirty = true;
        }
        if !queued {
            job.neighbours().iter().for_each(|node| swarm.subscribe(*node, blob, &self.wants));
        }
    }

    /// Whether only readers of some pieces need a blob.
    pub(super) fn is_on_demand(&self, blob: &BlobId) -> bool {
        self.wants.get(blob).is_some_and(|want| want.restriction.is_some())
            && self.jobs.get_many(self.wants.jobs_of(blob)).all(|job| job.on_demand)
    }

    /// Detaches an ended job from a blob, and stops the transfer if no job is left.
    pub(super) fn remove_want(&mut self, now: u64, swarm: &mut Swarm, id: JobId, blob: BlobId) {
        // The pieces stay, and can be served.
        swarm.announcer.flush(now, blob, &self.wants);
        let Some(want) = self.wants.get_mut(&blob) else { return };
        want.jobs.retain(|job| *job != id);
        want.tree_jobs.retain(|job| *job != id);
        want.deferred.retain(|demand| demand.job != id);
        self.jobs.modify(&[id], |job| _ = job.awaited.remove(&blob));
        if want.jobs.is_empty()
            && let Some(mut want) = self.wants.remove(&blob)
        {
            self.deactivate(now, swarm, blob);
            want.release_targets();
            self.resubmit(swarm, blob, want.kind, want.trusted_bytes, want.deferred);
        }
    }

    /// Adds a blob to the want list again. The first demand determines the destination.
    fn resubmit(
        &mut self,
        swarm: &mut Swarm,
        blob: BlobId,
        kind: StageKind,
        size: Option<u64>,
        demands: Vec<Demand>,
    ) {
        for Demand { job: id, sink, is_table } in demands {
            let Some(job) = self.jobs.get_mut(id) else { continue };
            job.missing.remove(&blob);
            job.awaited.remove(&blob);
            self.sinks.extend(sink.map(|sink| ((id, blob), sink)));
            self.add_want(swarm, id, blob, kind, size, is_table);
        }
    }

    pub(crate) fn find_sourceless(&mut self, now: u64, swarm: &Swarm) {
        self.admission.find_sourceless(now, &self.wants, &swarm.planner);
    }

    /// Opens queued blobs while slots are free.
    pub(crate) fn admit_queued(&mut self, now: u64, swarm: &mut Swarm) {
        let Some((jobs, mut evictable)) = self.admission.start_round(&self.wants) else { return };
        let mut full_devices = Vec::new();
        for job in jobs {
            let device = self.jobs.get(job.id).map_or(STORE, |job| job.device);
            if full_devices.contains(&device) {
                continue;
            }
            let mut free_slots = self.admission.free_slots(job, device, &self.wants);
            while free_slots > 0 {
                if self.admission.is_sourceless_limit_reached() {
                    match evictable.pop_for(now, job) {
                        Some(blob) => self.requeue(now, swarm, blob),
                        None if job.has_sourceless => break,
                        None => {}
                    }
                }
                let Some(blob) = self.admission.dequeue(job, &self.wants) else { break };
                free_slots -= 1;
                self.wants.admit(now, blob, device);
                self.open(blob);
            }
            if free_slots == 0 {
                // The remaining jobs have no higher priority, so they have no free slots there either.
                full_devices.push(device);
                self.admission.mark_full();
            }
        }
    }

    /// Moves a sourceless blob back into the admission queue.
    fn requeue(&mut self, now: u64, swarm: &mut Swarm, blob: BlobId) {
        self.deactivate(now, swarm, blob);
        let Some(want) = self.wants.get_mut(&blob) else { return };
        want.stage = Stage::Queued;
        want.release_targets();
        let trusted_bytes = want.trusted_bytes;
        for job in self.jobs.get_many(&want.jobs) {
            self.admission.enqueue(job.priority, job.id, blob);
        }
        self.set_size(blob, trusted_bytes);
    }

    /// Frees a blob's admission slot and stops fetching it.
    fn deactivate(&mut self, now: u64, swarm: &mut Swarm, blob: BlobId) {
        self.wants.revoke_admission(&blob);
        self.admission.release(&blob);
        swarm.stop_fetching(now, &blob);
    }

    /// Starts the task that finds the stored part of a blob, or copies it locally.
    fn open(&mut self, blob: BlobId) {
        let trees = self.trees_of(&blob);
        let is_whole = !self.is_on_demand(&blob);
        let Some(want) = self.wants.get_mut(&blob) else { return };
        want.stage = Stage::Opening;
        let sink = want.clone_sink();
        let is_local_copy =
            if sink.is_some() { self.store.can_copy(&blob) } else { Ok(self.store.is_received(&blob)) };
        let work = if is_local_copy.unwrap_or(false) { Work::Copy } else { Work::Task };
        want.copied = Arc::default();
        let serial = want.serial;
        let kind = want.kind;
        let trusted_bytes = want.trusted_bytes;
        let sink = sink.map(|file| Sink { file, copied: Arc::downgrade(&want.copied) });
        self.tasks.push_for(
            want.sink.as_ref(),
            work,
            StoreTask::Open { serial, blob, kind, trusted_bytes, is_whole, sink, trees },
        );
    }

    pub(super) fn handle_opened(
        &mut self,
        now: u64,
        swarm: &mut Swarm,
        serial: u64,
        blob: BlobId,
        opened: Result<OpenOutcome, Error>,
    ) {
        let Some(want) = self.wants.get(&blob) else { return };
        if want.serial != serial || want.stage != Stage::Opening {
            return;
        }
        if want.done_bytes > 0 && !matches!(opened, Ok(OpenOutcome::Complete { .. })) {
            // A local copy was interrupted.
            self.reset_progress(now, swarm, blob);
        }
        let Some(want) = self.wants.get_mut(&blob) else { return };
        let mut spec = BlobSpec { blob, known: Known::Nothing, have: None, priority: want.priority as u8 };
        let mut draft_values = None;
        match opened {
            Err(error) => return self.fail_blob(now, swarm, blob, &error),
            Ok(OpenOutcome::Complete { size_bytes }) => {
                // Peers that subscribed before the blob was opened got an empty have-map.
                swarm.announcer.announce_stored(blob);
                self.set_size(blob, Some(size_bytes));
                return self.index_or_finish(now, swarm, blob);
            }
            Ok(OpenOutcome::Partial { target, staging }) => {
                // Read the have-map only now: an earlier job's reads may have completed since the task ran.
                let size_bytes = staging.size_bytes();
                let have = staging.have();
                draft_values = target.draft().map(|draft| draft.values(0, usize::MAX));
                want.target = Some(target);
                want.stage = Stage::Active;
                self.set_size(blob, Some(size_bytes));
                self.add_resumed(now, blob, size_bytes, &have);
                spec.known = if draft_values.is_some() {
                    Known::Draft(size_bytes)
                } else {
                    Known::Outboard(size_bytes)
                };
                spec.have = Some(have);
            }
            // The blob was stored after the task ran, so it can be copied into the sink.
            Ok(OpenOutcome::Absent { .. })
                if want.sink.is_some() && self.store.has(&blob).unwrap_or(false) =>
            {
                return self.open(blob);
            }
            Ok(OpenOutcome::Absent { target }) => {
                want.target.clone_from(&target);
                want.single_piece_target = target;
                want.stage = Stage::Active;
                spec.known = want.trusted_bytes.map_or(Known::Nothing, Known::Size);
            }
        }
        if !swarm.planner.add_blob(now, spec) {
            let message = "too many blobs are being received: try again when other jobs have ended".into();
            return self.fail_blob(now, swarm, blob, &Error { code: ErrorCode::Limit, message });
        }
        self.wants.target(&blob).inspect(|target| swarm.set_target(target));
        match draft_values {
            Some(values) => swarm.planner.expect(now, &blob, values.into_iter().map(|(index, _)| index)),
            None => self.wants.apply_restriction(now, swarm, blob),
        }
        swarm.start_fetching(now, blob, &self.jobs, &self.wants);
    }

    /// Sets or clears a blob's size, and adjusts the totals of its jobs.
    pub(crate) fn set_size(&mut self, blob: BlobId, size_bytes: Option<u64>) {
        let Some(want) = self.wants.get_mut(&blob) else { return };
        let previous = std::mem::replace(&mut want.size_bytes, size_bytes).unwrap_or(0);
        self.jobs.update_status(&want.jobs, |job| {
            job.total_bytes = job.total_bytes - previous + size_bytes.unwrap_or(0);
        });
    }

    /// Counts verified bytes. `node` is their sender, if they came from a peer.
    pub(super) fn add_progress(&mut self, now: u64, blob: BlobId, node: Option<NodeId>, bytes: u64) {
        let Some(want) = self.wants.get_mut(&blob) else { return };
        want.done_bytes += bytes;
        self.jobs.update_status(&want.jobs, |job| job.add_progress(node, bytes, now));
        self.update_deferred(blob);
    }

    /// Shows the progress of a blob in the jobs that are deferred behind it.
    fn update_deferred(&mut self, blob: BlobId) {
        let Some(want) = self.wants.get(&blob) else { return };
        let progress = (want.size_bytes.unwrap_or(0), want.done_bytes);
        for demand in &want.deferred {
            self.jobs.update_status(&[demand.job], |job| _ = job.awaited.insert(blob, progress));
        }
    }

    /// Counts pieces that an earlier transfer has stored.
    pub(super) fn add_resumed(&mut self, now: u64, blob: BlobId, size_bytes: u64, have: &PieceSet) {
        add(&self.shared.metrics.counters.pieces_resumed_total, have.count());
        let pieces = Pieces::new(size_bytes);
        self.add_progress(now, blob, None, have.iter().map(|index| pieces.len(index)).sum());
    }

    /// Counts the bytes that tasks have copied into sinks since the last call.
    pub(super) fn update_copy_progress(&mut self, now: u64) {
        let copies = self.wants.admitted().filter_map(|blob| {
            let want = self.wants.get(blob).filter(|want| want.stage == Stage::Opening)?;
            let bytes = want.copied.load(Ordering::Relaxed).saturating_sub(want.done_bytes);
            (bytes > 0).then_some((*blob, bytes))
        });
        for (blob, bytes) in copies.collect::<Vec<_>>() {
            self.add_progress(now, blob, None, bytes);
        }
    }

    /// Resets a blob's progress to zero, and its size to the trusted one.
    pub(super) fn reset_progress(&mut self, now: u64, swarm: &mut Swarm, blob: BlobId) {
        let Some(want) = self.wants.get_mut(&blob) else { return };

        swarm.announcer.cancel_update(&blob);
        let lost_bytes = std::mem::take(&mut want.done_bytes);
        let trusted_bytes = want.trusted_bytes;
        self.jobs.update_status(&want.jobs, |job| {
            job.done_bytes -= lost_bytes;
            job.progress_at = now;
        });
        self.set_size(blob, trusted_bytes);
    }

    /// Starts the commit of a blob whose pieces are all verified. A draft is committed by its owner.
    pub(crate) fn commit(&mut self, now: u64, swarm: &mut Swarm, blob: BlobId) {
        let Some(want) =
            self.wants.get_mut(&blob).filter(|want| want.stage == Stage::Active && !want.is_draft())
        else {
            return;
        };
        let Some(staging) = want.staging() else {
            let message = format!("{blob} is marked as complete but is missing: report this");
            return self.fail_blob(now, swarm, blob, &Error { code: ErrorCode::Io, message });
        };
        want.stage = Stage::Committing;
        self.tasks.push_for(
            want.sink.as_ref(),
            Work::Task,
            StoreTask::Commit(vec![PendingCommit { serial: want.serial, blob, staging }]),
        );
    }

    /// Handles a complete blob that entered the store without a transfer from peers.
    pub(crate) fn handle_stored(&mut self, now: u64, swarm: &mut Swarm, blob: BlobId, size_bytes: u64) {
        swarm.announcer.announce_stored(blob);
        let Some(want) = self.wants.get_mut(&blob) else { return };
        let usable = want.kind == StageKind::Blob || self.store.has_file(&blob).unwrap_or(false);
        // A commit in progress finishes the blob anyway.
        if want.stage == Stage::Committing || !usable {
            return;
        }
        if want.sink.is_none() {
            self.set_size(blob, Some(size_bytes));
            self.index_or_finish(now, swarm, blob);
        } else if want.stage == Stage::Active {
            // Reopen the blob to copy it into the sink. A queued or opening blob is copied without this.
            want.release_targets();
            swarm.planner.remove_blob(now, &blob);
            self.reset_progress(now, swarm, blob);
            self.open(blob);
        }
    }

    /// Finishes the sourceless blobs that have entered the store inside a pack, because only the pack is reported.
    pub(super) fn find_packed(&mut self, now: u64, swarm: &mut Swarm) {
        let may_be_packed = |want: &Want| !want.is_draft() && want.trusted_bytes <= Some(PACKED_FILE_BYTES);
        let stored = self.admission.sourceless().filter_map(|blob| {
            self.wants
                .get(&blob)
                .filter(|want| may_be_packed(want) && self.store.has(&blob).unwrap_or(false))?;
            let size_bytes = self.store.stat(&blob).ok()??.size_bytes;
            (size_bytes <= PACKED_FILE_BYTES).then_some((blob, size_bytes))
        });
        for (blob, size_bytes) in Vec::from_iter(stored) {
            self.handle_stored(now, swarm, blob, size_bytes);
        }
    }

    /// Finishes a complete blob. A pack that was stored as a plain blob is indexed first.
    pub(super) fn index_or_finish(&mut self, now: u64, swarm: &mut Swarm, blob: BlobId) {
        if let Some(want) = self.wants.get_mut(&blob)
            && want.kind == StageKind::Pack
            && want.sink.is_none()
            && !self.store.has_pack(&blob).unwrap_or(false)
        {
            want.stage = Stage::Committing;
            return self.tasks.push(StoreTask::IndexPack { serial: want.serial, blob });
        }
        self.finish(now, swarm, blob);
    }

    fn finish(&mut self, now: u64, swarm: &mut Swarm, blob: BlobId) {
        swarm.announcer.flush(now, blob, &self.wants);
        let Some(want) = self.wants.remove(&blob) else { return };
        if want.keep_in_store && self.store.has_file(&blob).unwrap_or(false) {
            // The caller's file must not replace the stored copy.
            self.store.release_received(&[blob]);
        }
        add(&self.shared.metrics.counters.blobs_completed_total, u64::from(want.stage == Stage::Committing));
        self.deactivate(now, swarm, blob);
        self.jobs.update_status(&want.jobs, |job| {
            job.missing.remove(&blob);
            job.done_bytes += want.size_bytes.unwrap_or(0).saturating_sub(want.done_bytes);
        });
        let tree_jobs: Vec<_> =
            self.jobs.get_many(&want.tree_jobs).filter(|job| !job.tables_only).map(|job| job.id).collect();
        if !tree_jobs.is_empty() {
            self.jobs.modify(&tree_jobs, |job| job.tables_to_read += 1);
            self.tasks.push(StoreTask::ReadTable { blob, jobs: tree_jobs });
        }
        self.resubmit(swarm, blob, want.kind, want.size_bytes, want.deferred);
        if let Some(next) = self.wants.get_mut(&blob) {
            next.keep_in_store = want.keep_in_store || want.sink.is_none();
        }
        for id in want.jobs {
            self.end_if_complete(now, swarm, id);
        }
    }

    /// Fails the jobs that the blob's current transfer serves.
    pub(super) fn fail_blob(&mut self, now: u64, swarm: &mut Swarm, blob: BlobId, error: &Error) {
        self.fail_jobs(now, swarm, self.wants.jobs_of(&blob).to_vec(), error);
    }

    /// Handles a failed write or commit. If the disk is at fault, the blob restarts on another one. In a full store, a
    /// blob on demand restarts in a new file.
    pub(crate) fn handle_write_error(&mut self, now: u64, swarm: &mut Swarm, blob: BlobId, error: Error) {
        if error.code == ErrorCode::Full
            && let Some(unfinished) = self.wants.make_space(&blob, self.is_on_demand(&blob))
        {
            self.span_of(blob).in_scope(
                || tracing::debug!(%blob, "a partial file has run out of space: continuing in another"),
            );
            self.restart(now, swarm, blob, None);
            if let Some(restriction) = self.wants.get_mut(&blob).and_then(|want| want.restriction.as_mut()) {
                restriction.early = unfinished;
            }
            return;
        }
        let Some(want) = self.wants.get(&blob) else { return };
        let job = want.jobs.first().and_then(|id| self.jobs.get_mut(*id));
        let moves = job.map(|job| job.disk_moves.entry(blob).or_default());
        match want.staging().filter(|staging| staging.needs_other_volume()).zip(moves) {
            Some((staging, moves)) if *moves < MAX_DISK_MOVES && staging.abandon().is_ok() => *moves += 1,
            _ => return self.fail_blob(now, swarm, blob, &error),
        }
        let span = self.span_of(blob);
        span.in_scope(|| tracing::warn!(%blob, %error, "restarting the blob's transfer on another disk"));
        self.restart(now, swarm, blob, None);
    }

    /// Redirects a transfer from a sink into the store if an interactive job is deferred behind it. Local
    /// readers can read only from the store, because the owner of a sink could change it. The sink gets a
    /// copy afterwards.
    pub(super) fn yield_to_reader(&mut self, now: u64, swarm: &mut Swarm, blob: BlobId) {
        let Some(want) = self.wants.get(&blob).filter(|want| want.sink.is_some()) else { return };
        let is_reader = |demand: &Demand| {
            demand.sink.is_none()
                && self.jobs.get(demand.job).is_some_and(|job| job.priority == Priority::Interactive)
        };
        let Some(reader) = want.deferred.iter().position(is_reader) else { return };
        // A task may be using the sink. This method is called again when the task has finished.
        if swarm.reads.has_outboard_of(blob) || !matches!(want.stage, Stage::Queued | Stage::Active) {
            return;
        }
        // If the blob does not fit, the sink could not get a copy, and each read would interrupt the transfer.
        if want.size_bytes.is_some_and(|bytes| !self.store.may_fit(bytes)) {
            return;
        }
        self.restart(now, swarm, blob, Some(reader));
    }

    /// Lets the jobs that wait behind a sink on a stalled device go first.
    pub(super) fn overtake_stalled(&mut self, now: u64, swarm: &mut Swarm, stalled: &[DeviceId]) {
        let is_stalled =
            |sink: &Option<File>| sink.as_ref().is_some_and(|sink| stalled.contains(&device_of(sink)));
        let overtaking = self.wants.admitted().take_while(|_| !stalled.is_empty()).filter_map(|blob| {
            let want =
                self.wants.get(blob).filter(|want| want.stage == Stage::Active && is_stalled(&want.sink))?;
            let first = want.deferred.iter().position(|demand| !is_stalled(&demand.sink))?;
            (!swarm.reads.has_outboard_of(*blob)).then_some((*blob, first))
        });
        for (blob, first) in overtaking.collect::<Vec<_>>() {
            self.restart(now, swarm, blob, Some(first));
        }
    }

    /// Abandons a blob's transfer and queues it again. `first` is the index of a deferred job that goes
    /// first.
    fn restart(&mut self, now: u64, swarm: &mut Swarm, blob: BlobId, first: Option<usize>) {
        self.reset_progress(now, swarm, blob);
        self.set_size(blob, None);
        self.deactivate(now, swarm, blob);
        let Some(mut want) = self.wants.remove(&blob) else { return };
        want.release_targets();
        let mut demands: Vec<Demand> = first.map(|index| want.deferred.remove(index)).into_iter().collect();
        let demand = |job: &JobId| Demand {
            job: *job,
            sink: want.sink.take(),
            is_table: want.tree_jobs.contains(job),
        };
        demands.extend(want.jobs.iter().map(demand).chain(want.deferred));
        self.resubmit(swarm, blob, want.kind, want.trusted_bytes, demands);
    }
}
