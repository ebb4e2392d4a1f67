//! The state of one job: its missing blobs, its progress and its sources.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use velo_object::{BlobId, NodeId, ObjectId, PACKED_FILE_BYTES};
use velo_socket::{JobId, JobState, JobStatus, Priority, SourceOutcome, Withholding};
use velo_store::Hold;
use velo_swarm::DeviceId;

use super::neighbourhood::Neighbourhood;
use super::tree_packs::TreePacks;
use super::withheld::Withheld;
use crate::devices::STORE;

/// Maximum number of missing blobs in a status.
const MAX_LISTED_MISSING: usize = 64;
/// Maximum length of [`Job::failed_holders`].
const MAX_FAILED_HOLDERS: usize = 64;

/// Description of a new job.
#[derive(Debug, Default)]
pub struct PullRequest {
    /// Blobs, or trees including everything that they reference.
    pub roots: Vec<ObjectId>,
    /// Fetch only the tables of the trees, not their contents.
    pub tables_only: bool,
    /// Fetch only the pieces that readers want.
    pub on_demand: bool,
    /// Nodes that may have the content.
    pub sources: Vec<NodeId>,
    /// Priority relative to other jobs.
    pub priority: Priority,
    /// Blobs to receive directly into these files instead of the store.
    pub sinks: Vec<(BlobId, File)>,
    /// Sizes of `roots`, if known from a verified tree or a ref. May be shorter than `roots`.
    pub sizes: Vec<Option<u64>>,
    /// Blobs to leave out until the control service releases them.
    pub withheld: HashMap<BlobId, Withholding>,
}

/// A running or recently ended job.
#[derive(Debug)]
pub(super) struct Job {
    pub(super) id: JobId,
    pub(super) roots: Vec<ObjectId>,
    /// See [`PullRequest::sizes`].
    pub(super) sizes: Vec<Option<u64>>,
    pub(super) tables_only: bool,
    pub(super) on_demand: bool,
    pub(super) has_sinks: bool,
    /// The device of its first sink. Only jobs with the same one compete for admission.
    pub(super) device: DeviceId,
    /// Whether its roots suffice to start it again.
    pub(super) can_restart: bool,
    /// Whether it waits for space, and how often it has done so.
    pub(super) is_parked: bool,
    pub(super) parkings: u32,
    /// The time of its start, or of the end of its last wait for space.
    pub(super) resumed_at: u64,
    pub(super) neighbourhood: Neighbourhood,
    pub(super) priority: Priority,
    pub(super) state: JobState,
    /// In microseconds of the engine's clock.
    pub(super) started_at: u64,
    pub(super) ended_at: Option<u64>,
    /// Time of the last progress.
    pub(super) progress_at: u64,
    pub(super) missing: BTreeSet<BlobId>,
    pub(super) withheld: Withheld,
    /// Protects the job's blobs from eviction until it ends.
    pub(super) hold: Hold,
    /// Number of tree tables that are stored but not parsed yet.
    pub(super) tables_to_read: usize,
    /// The trees whose packs the job may want.
    pub(super) trees: Vec<Arc<TreePacks>>,
    pub(super) total_bytes: u64,
    pub(super) done_bytes: u64,
    /// The size and the verified bytes of each blob for which the job waits behind another job's transfer.
    pub(super) awaited: BTreeMap<BlobId, (u64, u64)>,
    pub(super) received_bytes: u64,
    pub(super) bad_pieces: u64,
    pub(super) duplicate_pieces: u64,
    pub(super) by_source: BTreeMap<NodeId, u64>,
    /// Sources that failed to deliver a blob that they had announced.
    pub(super) failed_holders: BTreeSet<(NodeId, BlobId)>,
    /// Human-readable reasons for which sources were dropped.
    pub(super) drop_reasons: HashMap<NodeId, &'static str>,
    /// Outcome for each source. Set if the job is waiting, or ended while waiting.
    pub(super) source_outcomes: Vec<SourceOutcome>,
    /// Number of times that each blob's transfer was restarted on another disk.
    pub(super) disk_moves: HashMap<BlobId, usize>,
    /// Whether the published status is out of date.
    pub(super) dirty: bool,
}

impl Job {
    pub(super) fn new(id: JobId, roots: Vec<ObjectId>, hold: Hold, now: u64) -> Self {
        Self {
            id,
            roots,
            sizes: Vec::new(),
            tables_only: false,
            on_demand: false,
            has_sinks: false,
            device: STORE,
            can_restart: false,
            is_parked: false,
            parkings: 0,
            resumed_at: now,
            neighbourhood: Neighbourhood::default(),
            priority: Priority::Normal,
            state: JobState::Running,
            started_at: now,
            ended_at: None,
            progress_at: now,
            missing: BTreeSet::new(),
            withheld: Withheld::default(),
            hold,
            tables_to_read: 0,
            trees: Vec::new(),
            total_bytes: 0,
            done_bytes: 0,
            awaited: BTreeMap::new(),
            received_bytes: 0,
            bad_pieces: 0,
            duplicate_pieces: 0,
            by_source: BTreeMap::new(),
            failed_holders: BTreeSet::new(),
            drop_reasons: HashMap::new(),
            source_outcomes: Vec::new(),
            disk_moves: HashMap::new(),
            dirty: true,
        }
    }

    /// Creates the job's span. The engine does so only to write a line, so that a piece costs nothing.
    pub(super) fn span(&self) -> tracing::Span {
        velo_config::logging::spans::job(self.id, &self.roots)
    }

    pub(super) fn neighbours(&self) -> &BTreeSet<NodeId> {
        self.neighbourhood.neighbours()
    }

    pub(super) fn is_running(&self) -> bool {
        self.ended_at.is_none()
    }

    /// Whether the job has delivered a small file to a blocked reader. A lazy mount runs thousands of these.
    pub(super) fn is_small_read(&self) -> bool {
        self.state == JobState::Complete
            && self.priority == Priority::Interactive
            && self.total_bytes <= PACKED_FILE_BYTES
    }

    pub(super) fn is_complete(&self) -> bool {
        self.missing.is_empty() && self.tables_to_read == 0 && !self.withheld.is_pending() && !self.is_parked
    }

    /// Records verified bytes. `node` is their sender, if they came from a peer.
    pub(super) fn add_progress(&mut self, node: Option<NodeId>, bytes: u64, now: u64) {
        self.done_bytes += bytes;
        if let Some(node) = node {
            self.received_bytes += bytes;
            *self.by_source.entry(node).or_default() += bytes;
        }
        self.progress_at = now;
        self.neighbourhood.record_progress();
        self.dirty = true;
        if self.state == JobState::Waiting {
            self.state = JobState::Running;
            self.source_outcomes.clear();
        }
    }

    /// Records that a source lacks a blob or has a damaged copy.
    pub(super) fn add_failed_holder(&mut self, node: NodeId, blob: BlobId) {
        if self.failed_holders.len() < MAX_FAILED_HOLDERS {
            self.dirty |= self.failed_holders.insert((node, blob));
        }
    }

    /// Logs a one-line summary of the transfer.
    pub(super) fn log_end(&self, duration: Duration) {
        let _entered = self.span().entered();
        let seconds = duration.as_secs_f64();
        tracing::info!(
            job = self.id,
            root = self.roots.first().map(tracing::field::display),
            roots = self.roots.len(),
            bytes = self.total_bytes,
            received_bytes = self.received_bytes,
            seconds = (seconds * 1e3).round() / 1e3,
            mb_per_s = (self.received_bytes as f64 / seconds.max(1e-6) / 1e6).round(),
            sources = self.by_source.len(),
            bad_pieces = self.bad_pieces,
            "a transfer is {}",
            self.state.name(),
        );
    }

    pub(super) fn status(&self, now: u64) -> JobStatus {
        JobStatus {
            job: self.id,
            roots: self.roots.clone(),
            state: self.state.clone(),
            total_bytes: self.total_bytes + self.awaited.values().map(|(size, _)| size).sum::<u64>(),
            done_bytes: self.done_bytes + self.awaited.values().map(|(_, done)| done).sum::<u64>(),
            received_bytes: self.received_bytes,
            bad_pieces: self.bad_pieces,
            duplicate_pieces: self.duplicate_pieces,
            elapsed_ms: (self.ended_at.unwrap_or(now) - self.started_at) / 1000,
            sources: self.by_source.iter().map(|(node, bytes)| (*node, *bytes)).collect(),
            missing: self.missing.iter().take(MAX_LISTED_MISSING).copied().collect(),
            lacking: self.failed_holders.iter().copied().collect(),
            tried: self.source_outcomes.clone(),
        }
    }
}
