//! Admission control: limits the number of blobs that are received concurrently.
//!
//! A blob without a source does not count towards that limit, so it cannot block available blobs. Such
//! *sourceless* blobs have a separate limit and rotate, so that each is found once a peer has it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};

use velo_object::BlobId;
use velo_socket::{JobId, Priority};
use velo_swarm::{DeviceId, Planner};

use crate::engine::wants::{Stage, Wants};

const MAX_RECEIVING: usize = 128;
/// Soft limit on admitted blobs without a source.
const MAX_SOURCELESS: usize = 1024;
/// Time that peers have to announce a blob before it counts as sourceless.
const DISCOVERY_US: u64 = 500_000;
/// Minimum time before a job with sourceless blobs may evict an admitted sourceless blob.
const ROTATION_US: u64 = 5_000_000;
/// When all slots are taken, the next round waits until this many are free. Running a round costs more than
/// receiving a small blob.
const MIN_FREED: usize = MAX_RECEIVING / 8;

#[derive(Debug, Default)]
pub(super) struct Admission {
    /// The queued blobs of each job, by descending priority and then by age.
    queues: BTreeMap<(Reverse<Priority>, JobId), VecDeque<BlobId>>,
    /// Admitted blobs without a source, and the time of their admission.
    sourceless: HashMap<BlobId, u64>,
    round_due: bool,
    /// Whether the last round used all slots, and the number freed since.
    full: bool,
    freed: usize,
}

/// A job with queued blobs. The field order is the order of admission.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct QueuedJob {
    priority: Reverse<Priority>,
    /// Whether the job has an admitted blob without a source. Its queued blobs then probably have none
    /// either.
    pub(super) has_sourceless: bool,
    pub(super) id: JobId,
}

/// Sourceless blobs without received data, and their admission times. The oldest is last.
pub(super) struct Evictable(Vec<(u64, BlobId)>);

impl Evictable {
    /// Takes the oldest blob, if `job` may replace it.
    pub(super) fn pop_for(&mut self, now: u64, job: QueuedJob) -> Option<BlobId> {
        self.0.pop_if(|(since, _)| !job.has_sourceless || now >= *since + ROTATION_US).map(|(_, blob)| blob)
    }
}

impl Admission {
    pub(super) fn enqueue(&mut self, priority: Priority, job: JobId, blob: BlobId) {
        self.queues.entry((Reverse(priority), job)).or_default().push_back(blob);
        self.round_due = true;
    }

    pub(super) fn remove_job(&mut self, priority: Priority, job: JobId) {
        self.queues.remove(&(Reverse(priority), job));
    }

    /// Frees the slot of a blob.
    pub(super) fn release(&mut self, blob: &BlobId) {
        self.sourceless.remove(blob);
        self.freed += 1;
        self.round_due |= !self.full || self.freed >= MIN_FREED;
    }

    pub(super) fn find_sourceless(&mut self, now: u64, wants: &Wants, planner: &Planner) {
        let sourceless = wants.admitted().filter_map(|blob| {
            let want = wants.get(blob).filter(|want| want.stage == Stage::Active)?;
            let progress = planner.progress(blob)?;
            // A blob that waits for its readers needs no slot either.
            let no_source =
                progress.in_flight == 0 && progress.sources == 0 || planner.has_wanted_pieces(blob);
            (no_source && now >= want.admitted_at + DISCOVERY_US).then_some((*blob, want.admitted_at))
        });
        self.sourceless = sourceless.collect();
        self.round_due = true;
    }

    pub(super) fn sourceless(&self) -> impl Iterator<Item = BlobId> {
        self.sourceless.keys().copied()
    }

    /// Starts an admission round if one is due. Returns the jobs in the order of admission.
    pub(super) fn start_round(&mut self, wants: &Wants) -> Option<(Vec<QueuedJob>, Evictable)> {
        if !std::mem::take(&mut self.round_due) || self.queues.is_empty() {
            return None;
        }
        (self.full, self.freed) = (false, 0);
        let with_sourceless: HashSet<&JobId> =
            self.sourceless.keys().flat_map(|blob| wants.jobs_of(blob)).collect();
        let queued =
            |&(priority, id)| QueuedJob { priority, has_sourceless: with_sourceless.contains(&id), id };
        let mut jobs: Vec<_> = self.queues.keys().map(queued).collect();
        jobs.sort();

        let mut evictable = Vec::new();
        if self.is_sourceless_limit_reached() {
            let is_empty = |blob: &BlobId| wants.get(blob).is_some_and(|want| want.done_bytes == 0);
            let empty = self.sourceless.iter().filter(|(blob, _)| is_empty(blob));
            evictable.extend(empty.map(|(blob, since)| (*since, *blob)));
            evictable.sort_by(|a, b| b.cmp(a));
        }
        Some((jobs, Evictable(evictable)))
    }

    pub(super) fn is_sourceless_limit_reached(&self) -> bool {
        self.sourceless.len() >= MAX_SOURCELESS
    }

    /// Returns the number of slots available to a job. Blobs of lower priority or on another device do not count against it.
    pub(super) fn free_slots(&self, job: QueuedJob, device: DeviceId, wants: &Wants) -> usize {
        let competes = |blob: &&BlobId| {
            wants.get(blob).is_some_and(|want| want.priority >= job.priority.0 && want.device == device)
                && !self.sourceless.contains_key(*blob)
        };
        MAX_RECEIVING.saturating_sub(wants.admitted().filter(competes).count())
    }

    pub(super) fn dequeue(&mut self, job: QueuedJob, wants: &Wants) -> Option<BlobId> {
        let queue = self.queues.get_mut(&(job.priority, job.id))?;
        while let Some(blob) = queue.pop_front() {
            // The blob may have been admitted for another job.
            if wants.stage(&blob) == Some(Stage::Queued) {
                return Some(blob);
            }
        }
        self.queues.remove(&(job.priority, job.id));
        None
    }

    pub(super) fn mark_full(&mut self) {
        self.full = true;
    }
}
