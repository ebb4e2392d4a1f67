//! Jobs from their beginning to their end, and the blobs that they miss.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use velo_object::{BlobId, NodeId, ObjectKind};
use velo_socket::{Error, ErrorCode, JobId, JobState};
use velo_store::StageKind;
use velo_swarm::{BlobSpec, Known};

use super::core::Engine;
use super::handle::PullRequest;
use super::job::Job;
use super::task::{Opened, Sink, StoreResult, StoreTask, TreeChild};
use super::want::{Later, Stage, Want};
use crate::metrics::add;
use crate::target::Target;

/// Peers that are asked about a blob only because there is a session with them.
pub(super) const ASKED_UNASKED: usize = 32;
/// How often a job begins a blob again on another disk. Disks that refuse it in turn would otherwise keep the job busy for ever.
const MOVES_MAX: usize = 8;
/// Ended jobs that are remembered, and for how long.
const ENDED_MAX: usize = 256;
const ENDED_US: u64 = 3_600_000_000;
/// How long nothing must have come, and nobody be left to come, before a job counts as waiting.
const WAITING_US: u64 = 500_000;
/// How long a source that cannot be reached may still turn out to have what all others state at a size that does not fit here.
const REFUSED_US: u64 = 10_000_000;

impl Engine {
    pub(super) fn begin_job(&mut self, now: u64, id: JobId, request: PullRequest) {
        let PullRequest { roots, tables_only, sources, priority, sinks, sizes } = request;
        let mut job = Job::new(id, roots.clone(), self.store.hold(), now);
        job.tables_only = tables_only;
        job.priority = priority;
        self.jobs.insert(id, job);
        self.board_behind = true;
        add(&self.shared.metrics.counters.jobs_started_total, 1);
        self.sinks.extend(sinks.into_iter().map(|(blob, file)| ((id, blob), file)));
        for (at, root) in roots.iter().enumerate() {
            let size = sizes.get(at).copied().flatten();
            self.want(id, root.blob, StageKind::Blob, size, root.kind == ObjectKind::Tree);
        }
        self.add_sources(now, id, &sources, false);
        self.end_if_complete(now, id);
    }

    /// A job misses a blob.
    fn want(&mut self, id: JobId, blob: BlobId, kind: StageKind, size: Option<u64>, table: bool) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        job.hold.add(blob);
        let sink = self.sinks.remove(&(id, blob));
        let new = !self.wants.contains_key(&blob);
        let serial = self.next_want;
        self.next_want += u64::from(new);
        let want = self.wants.entry(blob).or_insert_with(|| Want::new(serial, kind, size, job.priority));
        if kind == StageKind::Pack {
            want.kind = kind;
        }
        if job.priority > want.priority {
            want.priority = job.priority;
            if want.stage == Stage::Active {
                // One that it knows only rises.
                let priority = job.priority as u8;
                let spec = BlobSpec { blob, known: Known::Nothing, have: None, priority };
                self.planner.add_blob(self.epoch.elapsed().as_micros() as u64, spec);
            }
        }
        let queued = want.stage == Stage::Queued;
        if queued {
            self.turns.wait(job.priority, id, blob);
        }
        if new {
            want.sink = sink;
        } else if !want.jobs.contains(&id) && (want.sink.is_some() || sink.is_some()) {
            if job.missing.insert(blob) {
                want.later.push(Later { job: id, sink, table });
            }
            return self.give_way_to_readers(self.now(), blob);
        }
        if table && !want.table_of.contains(&id) {
            want.table_of.push(id);
        }
        if job.missing.insert(blob) {
            want.jobs.push(id);
            job.total_bytes += want.size_bytes.unwrap_or(0);
            job.done_bytes += want.done_bytes;
            job.dirty = true;
        }
        if !queued {
            for node in job.neighbourhood.neighbours.clone() {
                self.ask_about(node, blob);
            }
        }
    }

    /// Has the store asked what is here of a wanted blob.
    pub(super) fn open(&mut self, blob: &BlobId) {
        let Some(want) = self.wants.get_mut(blob) else { return };
        want.stage = Stage::Opening;
        let sink = want.sink.as_ref().and_then(|sink| sink.try_clone().ok());
        let copies =
            if sink.is_some() { self.store.can_copy(blob) } else { Ok(self.store.is_received(blob)) };
        let tasks = if copies.unwrap_or(false) { &self.copy_tasks } else { &self.tasks };
        want.copied = Arc::default();
        let (serial, kind, trusted_bytes) = (want.serial, want.kind, want.trusted_bytes);
        let sink = sink.map(|file| Sink { file, copied: Arc::downgrade(&want.copied) });
        tasks.push(StoreTask::Open { serial, blob: *blob, kind, trusted_bytes, sink });
    }

    /// Jobs show how far the copies into their files are.
    pub(super) fn count_copied(&mut self, now: u64) {
        let more = |blob: &BlobId| {
            let want = self.wants.get(blob).filter(|want| want.stage == Stage::Opening)?;
            let more = want.copied.load(Ordering::Relaxed).saturating_sub(want.done_bytes);
            (more > 0).then_some((*blob, more))
        };
        for (blob, bytes) in self.active.iter().filter_map(more).collect::<Vec<_>>() {
            self.account(now, blob, None, bytes);
        }
    }

    pub(super) fn task_done(&mut self, now: u64, done: StoreResult) {
        match done {
            StoreResult::Opened { serial, blob, opened } => {
                self.opened(now, serial, blob, opened);
                self.give_way_to_readers(now, blob);
            }
            StoreResult::Outboard { tag, blob, result } => {
                self.outboard_done(now, tag, blob, result);
                self.give_way_to_readers(now, blob);
            }
            StoreResult::Committed { serial, blob, result } => {
                if self.wants.get(&blob).is_none_or(|want| want.serial != serial) {
                    return;
                }
                match result {
                    Ok(()) => self.all_here(now, blob),
                    Err(error) => self.not_stored(now, blob, error),
                }
            }
            StoreResult::Table { jobs, result } => self.table_read(now, jobs, result),
            StoreResult::Haves { node, haves } => self.haves_found(node, haves),
            StoreResult::Pairs(done) => self.pairs_done(now, done),
            StoreResult::Port(done) => self.port_done(now, done),
        }
    }

    /// A blob is received under an outboard from now on; some pieces of it may be there.
    pub(super) fn resume(&mut self, now: u64, blob: BlobId, target: &Target) {
        let Some(staging) = target.staging() else { return };
        let have = staging.have();
        add(&self.shared.metrics.counters.pieces_resumed_total, have.count());
        let pieces = velo_object::Pieces::new(staging.size_bytes());
        self.account(now, blob, None, have.iter().map(|index| pieces.len(index)).sum());
        for index in have.iter() {
            self.planner.handle_verified(now, &blob, index);
        }
    }

    fn opened(&mut self, now: u64, serial: u64, blob: BlobId, opened: Result<Opened, Error>) {
        let opening = |want: &&mut Want| want.serial == serial && want.stage == Stage::Opening;
        let is_complete = matches!(opened, Ok(Opened::Complete { .. }));
        if self.wants.get_mut(&blob).filter(opening).is_some_and(|want| want.done_bytes > 0 && !is_complete) {
            // A copy has broken off.
            self.begin_again(now, blob);
        }
        let Some(want) = self.wants.get_mut(&blob).filter(opening) else { return };
        let mut spec = BlobSpec { blob, known: Known::Nothing, have: None, priority: want.priority as u8 };
        match opened {
            Err(error) => return self.fail_want(now, blob, error),
            Ok(Opened::Complete { size_bytes }) => {
                // Peers that asked before it was opened were told that nothing is here yet.
                self.announce_stored(blob);
                self.set_size(blob, size_bytes);
                return self.all_here(now, blob);
            }
            Ok(Opened::Partial { target, staging }) => {
                // Pieces that an earlier job left on their way may still come in until now.
                let (size_bytes, have) = (staging.size_bytes(), staging.have());
                add(&self.shared.metrics.counters.pieces_resumed_total, have.count());
                let pieces = velo_object::Pieces::new(size_bytes);
                let bytes: u64 = have.iter().map(|index| pieces.len(index)).sum();
                want.target = Some(target);
                spec.known = Known::Outboard(size_bytes);
                spec.have = Some(have);
                self.set_size(blob, size_bytes);
                self.account(now, blob, None, bytes);
            }
            // It was stored just now, before anybody could be told.
            Ok(Opened::Absent { .. }) if want.sink.is_some() && self.store.has(&blob).unwrap_or(false) => {
                return self.open(&blob);
            }
            Ok(Opened::Absent { target }) => {
                want.target.clone_from(&target);
                want.whole = target;
                if let Some(size_bytes) = want.trusted_bytes {
                    spec.known = Known::Size(size_bytes);
                }
            }
        }
        if let Some(want) = self.wants.get_mut(&blob) {
            want.stage = Stage::Active;
        }
        if !self.planner.add_blob(now, spec) {
            let message = "too many blobs are being received: try again when other jobs have ended".into();
            return self.fail_want(now, blob, Error { code: ErrorCode::Limit, message });
        }
        let of_want = |job: &&Job| job.missing.contains(&blob) && job.is_running();
        if let Some(front) = self.jobs.values().find(of_want).map(|job| job.neighbourhood.front) {
            self.planner.set_front(now, &blob, front);
        }
        for node in self.sources_of(&blob) {
            self.ask_about(node, blob);
        }
        self.announce(&blob);
    }

    /// Those who may have a blob: the sources of the jobs that miss it, who is interested in it too, and some of those with a
    /// session.
    fn sources_of(&self, blob: &BlobId) -> Vec<NodeId> {
        let Some(want) = self.wants.get(blob) else { return Vec::new() };
        let of_jobs = want
            .jobs
            .iter()
            .filter_map(|id| self.jobs.get(id))
            .flat_map(|job| job.neighbourhood.neighbours.iter());
        let interested = self.interested.get(blob).into_iter().flatten();
        let up = self.peers.iter().filter(|(_, peer)| peer.up).map(|(node, _)| node).take(ASKED_UNASKED);
        of_jobs
            .chain(interested)
            .chain(up)
            .copied()
            .collect::<std::collections::BTreeSet<_>>()
            .into_iter()
            .collect()
    }

    pub(super) fn add_sources(&mut self, now: u64, id: JobId, sources: &[NodeId], complete: bool) {
        let me = self.shared.node;
        let Some(job) = self.jobs.get_mut(&id).filter(|job| job.is_running()) else { return };
        job.progress_at = now;
        let others: Vec<NodeId> = sources.iter().copied().filter(|node| *node != me).collect();
        if job.neighbourhood.add(&others, complete) {
            self.choose_neighbours(now, id);
        }
        self.dial(now);
    }

    /// A blob's size became known, or another one than was thought.
    pub(super) fn set_size(&mut self, blob: BlobId, size_bytes: u64) {
        self.resize(blob, Some(size_bytes));
    }

    pub(super) fn resize(&mut self, blob: BlobId, size_bytes: Option<u64>) {
        let Some(want) = self.wants.get_mut(&blob) else { return };
        let before = std::mem::replace(&mut want.size_bytes, size_bytes).unwrap_or(0);
        for id in &want.jobs {
            if let Some(job) = self.jobs.get_mut(id) {
                job.total_bytes = job.total_bytes - before + size_bytes.unwrap_or(0);
                job.dirty = true;
            }
        }
        self.board_behind = true;
    }

    /// Verified bytes have come for a blob, from a peer or from an earlier run.
    pub(super) fn account(&mut self, now: u64, blob: BlobId, node: Option<NodeId>, bytes: u64) {
        let Some(want) = self.wants.get_mut(&blob) else { return };
        want.done_bytes += bytes;
        for id in &want.jobs {
            if let Some(job) = self.jobs.get_mut(id) {
                job.add_progress(node, bytes, now);
            }
        }
        self.board_behind = true;
    }

    /// All of a blob is here. Where a tree named it as a pack, its contents must be found, too.
    fn all_here(&mut self, now: u64, blob: BlobId) {
        if let Some(want) = self.wants.get_mut(&blob)
            && want.kind == StageKind::Pack
            && want.sink.is_none()
            && !self.store.has_pack(&blob).unwrap_or(false)
        {
            want.stage = Stage::Committing;
            return self.tasks.push(StoreTask::IndexPack { serial: want.serial, blob });
        }
        self.blob_here(now, blob);
    }

    /// A blob is complete: its jobs miss it no more.
    fn blob_here(&mut self, now: u64, blob: BlobId) {
        self.tell_news();
        let Some(want) = self.wants.remove(&blob) else { return };
        let arrived = want.stage == Stage::Committing;
        if want.stays && self.store.has_file(&blob).unwrap_or(false) {
            // The caller's file does not take the place of the stored one.
            self.store.let_go(&[blob]);
        }
        add(&self.shared.metrics.counters.blobs_completed_total, u64::from(arrived));
        self.drop_blob(now, blob);
        for id in &want.jobs {
            let Some(job) = self.jobs.get_mut(id) else { continue };
            job.missing.remove(&blob);
            job.done_bytes += want.size_bytes.unwrap_or(0).saturating_sub(want.done_bytes);
            job.dirty = true;
        }
        self.board_behind = true;
        let readers: Vec<_> = want
            .table_of
            .iter()
            .filter(|id| self.jobs.get(id).is_some_and(|job| !job.tables_only))
            .copied()
            .collect();
        for id in &readers {
            if let Some(job) = self.jobs.get_mut(id) {
                job.tables_to_read += 1;
            }
        }
        if !readers.is_empty() {
            self.tasks.push(StoreTask::ReadTable { blob, jobs: readers });
        }
        self.want_again(blob, want.kind, want.size_bytes, want.later);
        if let Some(next) = self.wants.get_mut(&blob) {
            next.stays = want.stays || want.sink.is_none();
        }
        for id in want.jobs {
            self.end_if_complete(now, id);
        }
    }

    /// Jobs that waited for another's transfer of a blob want it now.
    pub(super) fn want_again(&mut self, blob: BlobId, kind: StageKind, size: Option<u64>, jobs: Vec<Later>) {
        for Later { job: id, sink, table } in jobs {
            let Some(job) = self.jobs.get_mut(&id) else { continue };
            job.missing.remove(&blob);
            self.sinks.extend(sink.map(|sink| ((id, blob), sink)));
            self.want(id, blob, kind, size, table);
        }
    }

    /// All of a blob came another way than from a peer.
    pub(super) fn stored(&mut self, now: u64, blob: BlobId, size_bytes: u64) {
        self.announce_stored(blob);
        let Some(want) = self.wants.get(&blob) else { return };
        let found = want.kind == StageKind::Blob || self.store.has_file(&blob).unwrap_or(false);
        // What is being committed ends by itself.
        if want.stage == Stage::Committing || !found {
            return;
        }
        if want.sink.is_none() {
            self.set_size(blob, size_bytes);
            return self.all_here(now, blob);
        }
        if want.stage != Stage::Active {
            // It is found when it is opened.
            return;
        }
        // It is opened once more, which copies it.
        want.target.iter().chain(&want.whole).for_each(|target| target.release_sink());
        self.planner.remove_blob(now, &blob);
        self.begin_again(now, blob);
        if let Some(want) = self.wants.get_mut(&blob) {
            (want.target, want.whole) = (None, None);
        }
        self.open(&blob);
    }

    /// Nothing of a blob counts as received any more, and its size is what it was known to be at first.
    pub(super) fn begin_again(&mut self, now: u64, blob: BlobId) {
        let Some(want) = self.wants.get_mut(&blob) else { return };
        want.news.clear();
        let lost = std::mem::take(&mut want.done_bytes);
        let (jobs, trusted_bytes) = (want.jobs.clone(), want.trusted_bytes);
        self.resize(blob, trusted_bytes);
        self.with_news.remove(&blob);
        for id in jobs {
            if let Some(job) = self.jobs.get_mut(&id) {
                job.done_bytes -= lost;
                job.progress_at = now;
                job.dirty = true;
            }
        }
    }

    /// The planner and the peers hear no more of a blob.
    pub(super) fn drop_blob(&mut self, now: u64, blob: BlobId) {
        self.active.remove(&blob);
        self.turns.ended(&blob);
        self.with_news.remove(&blob);
        self.planner.remove_blob(now, &blob);
        for (node, peer) in &mut self.peers {
            peer.to_ask.remove(&blob);
            peer.unanswered.remove(&blob);
            peer.expected.remove(&blob);
            if peer.told.remove(&blob) {
                peer.to_end.insert(blob);
                self.to_tell.insert(*node);
            }
        }
    }

    fn table_read(&mut self, now: u64, jobs: Vec<JobId>, result: Result<Vec<TreeChild>, Error>) {
        for id in &jobs {
            if let Some(job) = self.jobs.get_mut(id) {
                job.tables_to_read -= 1;
            }
        }
        match result {
            Ok(contents) => {
                for id in jobs {
                    if !self.jobs.get(&id).is_some_and(Job::is_running) {
                        continue;
                    }
                    for TreeChild { blob, size_bytes, kind } in &contents {
                        self.want(id, *blob, *kind, Some(*size_bytes), false);
                    }
                    self.end_if_complete(now, id);
                }
            }
            Err(error) => {
                jobs.into_iter().for_each(|id| self.end_job(now, id, JobState::Failed(error.clone())));
            }
        }
    }

    /// A blob cannot be received: all that miss it fail.
    pub(super) fn fail_want(&mut self, now: u64, blob: BlobId, error: Error) {
        let Some(want) = self.wants.get(&blob) else { return };
        for id in want.jobs.clone() {
            self.end_job(now, id, JobState::Failed(error.clone()));
        }
    }

    /// The store has refused a piece or the commit. If the disk is at fault, the blob begins again on another one.
    pub(super) fn not_stored(&mut self, now: u64, blob: BlobId, error: Error) {
        let Some(want) = self.wants.get(&blob) else { return };
        let staging = want.target.as_ref().and_then(|target| target.staging());
        let moved = want
            .jobs
            .first()
            .and_then(|id| self.jobs.get_mut(id))
            .map(|job| job.disk_moves.entry(blob).or_default());
        match staging.filter(|staging| staging.is_stranded()).zip(moved) {
            Some((staging, moved)) if *moved < MOVES_MAX && staging.abandon().is_ok() => *moved += 1,
            _ => return self.fail_want(now, blob, error),
        }
        tracing::warn!(%blob, %error, "receiving it again on another disk");
        self.want_anew(now, blob, None);
    }

    /// Gives up the transfer of a blob, and has all its jobs want it again. `first` is the place in `later` of a job that goes before the others.
    pub(super) fn want_anew(&mut self, now: u64, blob: BlobId, first: Option<usize>) {
        self.begin_again(now, blob);
        self.resize(blob, None);
        self.drop_blob(now, blob);
        let Some(mut want) = self.wants.remove(&blob) else { return };
        want.target.iter().chain(&want.whole).for_each(|target| target.release_sink());
        let mut jobs: Vec<Later> = first.map(|at| want.later.remove(at)).into_iter().collect();
        let own =
            |job: &JobId| Later { job: *job, sink: want.sink.take(), table: want.table_of.contains(job) };
        jobs.extend(want.jobs.iter().map(own).chain(want.later));
        self.want_again(blob, want.kind, want.trusted_bytes, jobs);
    }

    pub(super) fn cancel_job(&mut self, now: u64, id: JobId) {
        self.end_job(now, id, JobState::Cancelled);
    }

    fn end_if_complete(&mut self, now: u64, id: JobId) {
        if self.jobs.get(&id).is_some_and(|job| job.is_running() && job.is_complete()) {
            self.end_job(now, id, JobState::Complete);
        }
    }

    fn end_job(&mut self, now: u64, id: JobId, state: JobState) {
        let Some(job) = self.jobs.get_mut(&id).filter(|job| job.is_running()) else { return };
        let counters = &self.shared.metrics.counters;
        match &state {
            JobState::Complete => add(&counters.jobs_completed_total, 1),
            JobState::Failed(error) => {
                add(&counters.jobs_failed_total, 1);
                tracing::warn!(job = id, "the job failed: {error}");
            }
            _ => {}
        }
        job.state = state;
        job.ended_at = Some(now);
        let took = Duration::from_micros(now - job.started_at);
        if job.state == JobState::Complete {
            self.shared.metrics.job_durations.record(took);
        }
        job.log_end(took);
        job.hold.release();
        let missing: Vec<_> = job.missing.iter().copied().collect();
        self.shared.board.publish(job.status(now));
        job.dirty = false;
        self.shared.running.fetch_sub(1, Ordering::Relaxed);
        self.ended.push_back(id);
        self.turns.leave(job.priority, id);
        self.sinks.retain(|(job, _), _| *job != id);
        for blob in missing {
            let Some(want) = self.wants.get_mut(&blob) else { continue };
            want.jobs.retain(|job| *job != id);
            want.table_of.retain(|job| *job != id);
            want.later.retain(|later| later.job != id);
            if want.jobs.is_empty()
                && let Some(want) = self.wants.remove(&blob)
            {
                self.drop_blob(now, blob);
                want.target.iter().chain(&want.whole).for_each(|target| target.release_sink());
                self.want_again(blob, want.kind, want.trusted_bytes, want.later);
            }
        }
    }

    pub(super) fn end_all_jobs(&mut self) {
        let now = self.now();
        let message = "velod is stopping: received data is kept; try again when it runs".to_owned();
        let error = Error { code: ErrorCode::Cancelled, message };
        let running: Vec<_> = self.jobs.values().filter(|job| job.is_running()).map(|job| job.id).collect();
        running.into_iter().for_each(|id| self.end_job(now, id, JobState::Failed(error.clone())));
    }

    pub(super) fn forget_old_jobs(&mut self, now: u64) {
        while let Some(id) = self.ended.front().copied() {
            let old =
                self.jobs.get(&id).and_then(|job| job.ended_at).is_none_or(|ended| ended + ENDED_US < now);
            if self.ended.len() <= ENDED_MAX && !old {
                return;
            }
            self.ended.pop_front();
            self.jobs.remove(&id);
            self.shared.board.remove(id);
        }
    }

    /// A job waits where nothing of it is on its way, nobody who is reachable has what it misses, and nobody is being asked.
    pub(super) fn find_waiting_jobs(&mut self, now: u64) {
        let (mut refused, mut waiting) = (Vec::new(), Vec::new());
        let (wants, planner) = (&self.wants, &self.planner);
        let blob_goes_on = |blob: &BlobId| {
            wants.get(blob).is_some_and(|want| want.stage != Stage::Active)
                || planner.progress(blob).is_some_and(|at| at.in_flight > 0 || at.sources > 0)
        };
        let moves = self.active.iter().any(blob_goes_on);
        for job in self.jobs.values_mut().filter(|job| job.is_running()) {
            let mut active = self.active.iter().filter(|blob| job.missing.contains(*blob)).peekable();
            // It stands behind others, who get on.
            let queued = active.peek().is_none() && !job.missing.is_empty() && moves;
            let asked = |node: &NodeId| self.peers.get(node).is_some_and(|peer| peer.may_answer(now));
            let goes_on = now < job.progress_at + WAITING_US
                || job.tables_to_read > 0
                || queued
                || active.any(blob_goes_on)
                || job.neighbourhood.neighbours.iter().any(asked);
            let all_up = || {
                job.neighbourhood
                    .neighbours
                    .iter()
                    .all(|node| self.peers.get(node).is_some_and(|peer| peer.up))
            };
            let missing = if goes_on { None } else { Some(&job.missing) };
            let error = missing
                .into_iter()
                .flatten()
                .filter_map(|blob| self.wants.get(blob))
                // Where it waits for another's transfer, the room may be elsewhere.
                .filter(|want| want.jobs.contains(&job.id))
                .filter_map(|want| want.refused.as_ref())
                .find(|(since, _)| now > since + REFUSED_US || all_up());
            refused.extend(error.map(|(_, error)| (job.id, error.clone())));
            let state = if goes_on { JobState::Running } else { JobState::Waiting };
            if job.state != state {
                job.state = state;
                job.dirty = true;
                self.board_behind = true;
            }
            if !goes_on {
                job.neighbourhood.try_others(now, job.progress_at);
                waiting.push(job.id);
            }
        }
        for id in waiting {
            let tried = self.jobs.get(&id).map(|job| self.outcomes(job)).unwrap_or_default();
            if let Some(job) = self.jobs.get_mut(&id).filter(|job| job.source_outcomes != tried) {
                (job.source_outcomes, job.dirty) = (tried, true);
                self.board_behind = true;
            }
        }
        for (id, error) in refused {
            self.end_job(now, id, JobState::Failed(error));
        }
    }
}
