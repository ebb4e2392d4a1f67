//! The want list: one entry for each blob that at least one job still needs.

use std::collections::{HashMap, HashSet, VecDeque};
use std::fs::File;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use velo_object::{BlobId, NodeId};
use velo_socket::{Error, JobId, Priority};
use velo_store::{PackPatch, StageKind, Staging};
use velo_swarm::DeviceId;

use crate::devices::STORE;
use crate::target::Target;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// Waiting for admission.
    Queued,
    /// A task checks how much is stored already, or copies the stored blob into the sink.
    Opening,
    /// The planner is fetching the pieces.
    Active,
    /// All pieces are stored, and a task makes the blob durable.
    Committing,
}

/// The transfer of one blob to one destination.
#[derive(Debug)]
pub(super) struct Want {
    /// Distinguishes this want from earlier ones for the same blob, whose task results may still arrive.
    pub(super) serial: u64,
    pub(super) kind: StageKind,
    pub(super) stage: Stage,
    pub(super) priority: Priority,
    pub(super) admitted_at: u64,
    /// The size according to a verified tree or the caller.
    pub(super) trusted_bytes: Option<u64>,
    /// The size included in the jobs' totals.
    pub(super) size_bytes: Option<u64>,
    /// Verified bytes included in the jobs' progress.
    pub(super) done_bytes: u64,
    /// A caller's file that receives the blob instead of the store. Such a want has only one job.
    pub(super) sink: Option<File>,
    /// Bytes that a task has copied into the sink. Dropping the counter stops the copy.
    pub(super) copied: Arc<AtomicU64>,
    /// Whether an earlier job fetched the blob into the store, where it must remain.
    pub(super) keep_in_store: bool,
    pub(super) jobs: Vec<JobId>,
    /// The subset of `jobs` for which the blob is the table of a tree.
    pub(super) tree_jobs: Vec<JobId>,
    /// Jobs that need the blob at another destination, after this transfer.
    pub(super) deferred: Vec<Demand>,
    pub(super) target: Option<Arc<Target>>,
    /// The target to use if the blob turns out to have a single piece.
    pub(super) single_piece_target: Option<Arc<Target>>,
    /// The time at which an announced size was rejected, and the error. The jobs fail with it unless another
    /// source announces an acceptable size.
    pub(super) size_error: Option<(u64, Error)>,
    /// Peers that sent invalid data for this blob.
    pub(super) blamed_peers: Vec<NodeId>,
    /// The [device of the job](super::job::Job::device) for which it was admitted.
    pub(super) device: DeviceId,
    /// Set for a pack of which the store has a part.
    pub(super) patch: Option<Arc<PackPatch>>,
    /// The received gaps of unfinished pieces, by offset. They outlive a failed read, so that retries
    /// progress.
    pub(super) gaps: HashMap<u64, Vec<u8>>,
    /// Set while only the pieces that readers want are fetched.
    pub(super) restriction: Option<Restriction>,
}

/// The requests of the readers of a restricted blob.
#[derive(Debug)]
pub(super) struct Restriction {
    /// The pieces that were wanted before the first one arrived.
    pub(super) early: Vec<Range<u64>>,
    /// The latest requests, which a new file of the blob takes over.
    pub(super) recent: VecDeque<Range<u64>>,
    pub(super) wanted_at: u64,
}

impl Restriction {
    pub(super) fn new(now: u64) -> Self {
        Self { early: Vec::new(), recent: VecDeque::new(), wanted_at: now }
    }
}

/// One job's need for a blob.
#[derive(Debug)]
pub(super) struct Demand {
    pub(super) job: JobId,
    pub(super) sink: Option<File>,
    pub(super) is_table: bool,
}

impl Want {
    pub(super) fn staging(&self) -> Option<Arc<Staging>> {
        self.target.as_ref()?.staging()
    }

    pub(super) fn is_draft(&self) -> bool {
        self.target.as_ref().is_some_and(|target| target.draft().is_some())
    }

    pub(super) fn clone_sink(&self) -> Option<File> {
        self.sink.as_ref()?.try_clone().ok()
    }

    /// Returns false for a stale target: the blob is complete, or was restarted under another outboard.
    pub(super) fn receives_into(&self, target: &Arc<Target>) -> bool {
        let is_same = |current: &Arc<Target>| match (current.staging(), target.staging()) {
            (Some(current), Some(other)) => Arc::ptr_eq(&current, &other),
            _ => Arc::ptr_eq(current, target),
        };
        self.stage == Stage::Active && self.target.as_ref().is_some_and(is_same)
    }

    /// Drops the targets, so that outstanding reads no longer write to the sink.
    pub(super) fn release_targets(&mut self) {
        for target in self.target.take().into_iter().chain(self.single_piece_target.take()) {
            target.release_sink();
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Wants {
    wants: HashMap<BlobId, Want>,
    /// Wants that are opening, active or committing.
    admitted: HashSet<BlobId>,
    last_serial: u64,
}

impl Wants {
    pub(super) fn len(&self) -> usize {
        self.wants.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.wants.is_empty()
    }

    pub(super) fn get(&self, blob: &BlobId) -> Option<&Want> {
        self.wants.get(blob)
    }

    pub(super) fn get_mut(&mut self, blob: &BlobId) -> Option<&mut Want> {
        self.wants.get_mut(blob)
    }

    pub(super) fn stage(&self, blob: &BlobId) -> Option<Stage> {
        self.get(blob).map(|want| want.stage)
    }

    pub(super) fn target(&self, blob: &BlobId) -> Option<Arc<Target>> {
        self.get(blob)?.target.clone()
    }

    /// Returns the jobs that the current transfer of a blob serves.
    pub(super) fn jobs_of(&self, blob: &BlobId) -> &[JobId] {
        self.get(blob).map_or(&[], |want| &want.jobs)
    }

    /// Returns the want for a blob, and whether it is new.
    pub(super) fn get_or_insert(
        &mut self,
        blob: BlobId,
        kind: StageKind,
        trusted_bytes: Option<u64>,
        priority: Priority,
    ) -> (&mut Want, bool) {
        let is_new = !self.wants.contains_key(&blob);
        self.last_serial += u64::from(is_new);
        let want = self.wants.entry(blob).or_insert_with(|| Want {
            serial: self.last_serial,
            kind,
            stage: Stage::Queued,
            priority,
            admitted_at: 0,
            trusted_bytes,
            size_bytes: trusted_bytes,
            done_bytes: 0,
            sink: None,
            copied: Arc::default(),
            keep_in_store: false,
            jobs: Vec::new(),
            tree_jobs: Vec::new(),
            deferred: Vec::new(),
            target: None,
            single_piece_target: None,
            size_error: None,
            blamed_peers: Vec::new(),
            device: STORE,
            patch: None,
            gaps: HashMap::new(),
            restriction: None,
        });
        (want, is_new)
    }

    pub(super) fn remove(&mut self, blob: &BlobId) -> Option<Want> {
        self.wants.remove(blob)
    }

    pub(super) fn admitted(&self) -> impl ExactSizeIterator<Item = &BlobId> {
        self.admitted.iter()
    }

    pub(super) fn admit(&mut self, now: u64, blob: BlobId, device: DeviceId) {
        self.admitted.insert(blob);
        if let Some(want) = self.wants.get_mut(&blob) {
            want.admitted_at = now;
            want.device = device;
        }
    }

    pub(super) fn revoke_admission(&mut self, blob: &BlobId) {
        self.admitted.remove(blob);
    }
}
