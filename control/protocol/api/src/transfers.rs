//! Transfer jobs: starting them, adding sources, and reading their status.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{ErrorView, JobPhase, Priority};

/// Request of `POST /v1/pull`. A waiting job is cancelled if no client requests its state, events or sources
/// for an hour.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PullRequest {
    /// Ids, prefixes or names.
    pub what: Vec<String>,
    /// Fetches only the file tables of trees.
    #[serde(default)]
    pub tables_only: bool,
    /// `interactive`, `normal` or `background`.
    #[serde(default)]
    pub priority: Priority,
}

/// Response of `POST /v1/pull`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct PullReply {
    /// The job on velod.
    pub job: u64,
    /// Resolved ids, in request order.
    pub ids: Vec<String>,
}

/// Response of `POST /v1/lookup`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct LookupReply {
    /// The first nodes found that have or are fetching part of the content.
    pub sources: Vec<String>,
    /// Smallest size that the sources report for the first item. It is unverified.
    pub size_bytes: Option<u64>,
}

/// Request of `POST /v1/sources`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SourcesRequest {
    /// A job that the caller started on velod.
    pub job: u64,
}

/// The sources added so far. velo-control keeps adding sources until the job ends.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SourcesReply {
    /// Node ids.
    pub sources: Vec<String>,
}

/// Status of a transfer job.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct JobView {
    /// Job id.
    pub job: u64,
    /// Ids of the requested objects.
    pub roots: Vec<String>,
    /// `running`, `waiting`, `complete`, `cancelled` or `failed`.
    pub state: JobPhase,
    /// Cause of the failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<ErrorView>,
    /// Total size known so far.
    pub total_bytes: u64,
    /// Verified bytes on this node.
    pub done_bytes: u64,
    /// Bytes that this job received.
    pub received_bytes: u64,
    /// Received pieces that failed verification.
    pub bad_pieces: u64,
    /// Verified pieces that were received twice.
    pub duplicate_pieces: u64,
    /// Time since the job started.
    pub elapsed_ms: u64,
    /// Bytes from each source.
    pub sources: Vec<JobSource>,
    /// Some of the blobs that are not complete.
    pub missing: Vec<String>,
    /// Outcome for each source, if the job is waiting or ended while waiting.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tried: Vec<JobSourceOutcome>,
}

/// Outcome of trying one source.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct JobSourceOutcome {
    /// Node id.
    pub node: String,
    /// Node name, if known.
    pub name: String,
    /// Human-readable reason why the source delivers no more data.
    pub outcome: String,
}

/// Contribution of one source to a job.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct JobSource {
    /// Node id.
    pub node: String,
    /// Node name, if known.
    pub name: String,
    /// Content bytes received.
    pub bytes: u64,
}
