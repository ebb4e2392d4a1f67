//! Requests to the fetch service by callers that write files themselves.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use velo_socket::Priority;

/// Body of `POST /v1/fetch`: hands over a deferred job that holds the caller's open files.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct FetchRequest {
    /// The job, created on velod's socket.
    pub job: u64,
    /// The job's roots.
    pub what: Vec<String>,
    /// The blobs that go to the caller's files.
    pub sinks: Vec<String>,
    /// Whether the job fetches only the tables of trees.
    #[serde(default)]
    pub tables_only: bool,
    /// The job's priority.
    #[serde(default)]
    pub priority: Priority,
}

/// Body of `POST /v1/plan`, which reports how content would be fetched.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PlanRequest {
    /// An id, prefix or name.
    pub what: String,
    /// The information to request from other nodes.
    #[serde(default)]
    pub detail: PlanDetail,
    /// A version that the caller has in a file.
    pub have: Option<String>,
    /// Deltas that the chain must not use.
    #[serde(default)]
    pub exclude: Vec<String>,
}

/// The optional parts of a [`PlanView`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum PlanDetail {
    /// Only the parts that need no network request.
    #[default]
    Local,
    /// Also `size_bytes`. `builds` then omits blobs without a usable chain.
    Size,
    /// Also `chain`.
    Chain,
    /// Also the `chain` that a pin should keep. It avoids images that were built for readers.
    Pin,
}

/// Response of `POST /v1/plan`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct PlanView {
    /// The missing blobs that a fetch into the store would try to build from deltas.
    pub builds: Vec<String>,
    /// The versions at which a `chain` can start, starting with a direct base.
    pub bases: Vec<String>,
    /// Whether the blob was put as a delta, and not also completely on this node.
    #[serde(default)]
    pub kept_as_delta: bool,
    /// The unverified size of a copy on a member or in the cache. With `bases`, only a complete copy counts.
    pub size_bytes: Option<u64>,
    /// The cheapest chain, if the blob is available.
    pub chain: Option<ChainView>,
}

/// A complete version and the deltas that lead from it to the requested one.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ChainView {
    /// The complete version. Without steps it is the requested one.
    pub start: String,
    /// Each delta with the version that it produces.
    pub steps: Vec<(String, String)>,
    /// The blobs that must be fetched.
    pub missing: Vec<String>,
    /// Their total size.
    pub missing_bytes: u64,
    /// An earlier version on this node. Pieces that are unchanged from it need not be fetched.
    pub seed: Option<String>,
}
