//! Priority, state and progress of transfer jobs.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use velo_object::{BlobId, NodeId, ObjectId};

use crate::Error;

/// Identifies a job.
pub type JobId = u64;

/// Priority of a job. Higher priorities are received first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Priority {
    /// No user waits for the content.
    Background,
    /// The default.
    #[default]
    Normal,
    /// A reader is blocked on the content.
    Interactive,
}

impl Priority {
    /// All priorities, in ascending order.
    pub const ALL: [Self; 3] = [Self::Background, Self::Normal, Self::Interactive];

    /// `background`, `normal` or `interactive`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Background => "background",
            Self::Normal => "normal",
            Self::Interactive => "interactive",
        }
    }
}

/// State of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobState {
    /// The job is active.
    Running,
    /// No reachable source has the missing content. The job continues when one appears.
    Waiting,
    /// All content has arrived.
    Complete,
    /// The job was cancelled.
    Cancelled,
    /// The job ended with an error.
    Failed(Error),
}

impl JobState {
    /// Returns whether the job is running or waiting.
    pub fn is_active(&self) -> bool {
        matches!(self, Self::Running | Self::Waiting)
    }

    /// `running`, `waiting`, `complete`, `cancelled` or `failed`.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Waiting => "waiting",
            Self::Complete => "complete",
            Self::Cancelled => "cancelled",
            Self::Failed(_) => "failed",
        }
    }
}

/// Progress of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobStatus {
    /// The job.
    pub job: JobId,
    /// The requested blobs and trees.
    pub roots: Vec<ObjectId>,
    /// The current state.
    pub state: JobState,
    /// The total size, as far as it is known.
    pub total_bytes: u64,
    /// Verified local bytes, including those stored before the job started.
    pub done_bytes: u64,
    /// Bytes that this job received.
    pub received_bytes: u64,
    /// Received pieces that failed verification.
    pub bad_pieces: u64,
    /// Received pieces that were already stored.
    pub duplicate_pieces: u64,
    /// Milliseconds since the job started.
    pub elapsed_ms: u64,
    /// Bytes from each source.
    pub sources: Vec<(NodeId, u64)>,
    /// Blobs not yet complete (at most 64 are listed).
    pub missing: Vec<BlobId>,
    /// Up to 64 sources that failed to deliver a blob that they had announced.
    pub lacking: Vec<(NodeId, BlobId)>,
    /// The outcomes of up to 64 sources, if the job is waiting or ended while waiting.
    pub tried: Vec<SourceOutcome>,
}

/// A blob that depends on few holders.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AwaitedBlob {
    /// Its id.
    pub blob: BlobId,
    /// The first ranges of the pieces that are wanted, and not yet requested.
    pub pieces: Vec<std::ops::Range<u64>>,
    /// The number of other nodes in this zone that fetch it.
    pub pullers: u32,
}

/// The outcome of trying a source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceOutcome {
    /// The node.
    pub node: NodeId,
    /// The reason why the source delivers nothing, for display.
    pub outcome: String,
}

impl JobStatus {
    /// Returns the status of a job without progress.
    pub fn new(job: JobId, roots: Vec<ObjectId>, state: JobState, missing: Vec<BlobId>) -> Self {
        Self {
            job,
            roots,
            state,
            total_bytes: 0,
            done_bytes: 0,
            received_bytes: 0,
            bad_pieces: 0,
            duplicate_pieces: 0,
            elapsed_ms: 0,
            sources: Vec::new(),
            missing,
            lacking: Vec::new(),
            tried: Vec::new(),
        }
    }
}

/// The extent to which a job leaves out a blob that is being built.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Withholding {
    /// No piece is fetched.
    All,
    /// The pieces that readers wait for are fetched.
    ExceptDemanded,
}

/// Work that the control service does for a job, such as fetching and applying deltas.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preparation {
    /// Bytes to fetch and to build, as far as they are known.
    pub total_bytes: u64,
    /// The finished part of `total_bytes`.
    pub done_bytes: u64,
    /// Bytes received from each source.
    pub sources: BTreeMap<NodeId, u64>,
    /// Received pieces that failed verification.
    pub bad_pieces: u64,
}

impl Preparation {
    /// Returns the bytes received from all sources.
    pub fn received_bytes(&self) -> u64 {
        self.sources.values().copied().fold(0, u64::saturating_add)
    }

    /// Adds the network traffic to the status of the job.
    pub fn add_traffic_to(&self, status: &mut JobStatus) {
        status.received_bytes = status.received_bytes.saturating_add(self.received_bytes());
        status.bad_pieces = status.bad_pieces.saturating_add(self.bad_pieces);
        let mut sources = self.sources.clone();
        for (node, bytes) in &status.sources {
            let total = sources.entry(*node).or_default();
            *total = total.saturating_add(*bytes);
        }
        status.sources = sources.into_iter().collect();
    }
}
