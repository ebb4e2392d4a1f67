//! Reads with a plan.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Maximum number of files in a plan.
pub const MAX_PLANNED_FILES: usize = 16;
/// Maximum number of ranges of one file in a plan, and of its seen pieces.
pub const MAX_PLANNED_RANGES: usize = 1024;

/// The next ranges that a reader needs.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ReadPlan {
    /// The import on demand that has listed the files of a URL.
    pub import: Option<u64>,
    /// The bytes that the reader has read so far. The node fetches further ahead as they grow.
    pub position_bytes: u64,
    /// Up to 16 files, in order. A plan without files ends the read.
    pub files: Vec<PlannedRead>,
    /// Whether the reader waits for nothing. The response then has only `local`, and reports no failed transfer.
    pub ahead: bool,
    /// Whether the transfers of the files that have left the plan are cancelled.
    pub cancel: bool,
    /// Whether the planned ranges of listed files that have left the plan are downloaded for up to 30 more seconds.
    pub linger: bool,
}

/// The ranges that a reader needs of one file.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct PlannedRead {
    /// The id of a blob, or the `version` of a listed file.
    pub id: String,
    /// The index of a listed file.
    pub listed: Option<usize>,
    /// The size, if a tree or the listing states it.
    pub size_bytes: Option<u64>,
    /// Whether the reader needs all of the file, including what it has read already.
    pub whole: bool,
    /// The start and the end of 1 to 1024 ranges, in the order of reading.
    pub ranges: Vec<(u64, u64)>,
    /// Up to 1024 of the `values` of earlier responses. The request fails if the verified file has others.
    pub seen: Vec<(u64, String)>,
    /// Whether the reader has copied the `seen` pieces, so that their confirmation need not wait for the disk. Older
    /// nodes refuse this key, so send it only after a response with `unflushed`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub copied: bool,
}

/// The state of the first file of a plan.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct ReadView {
    /// The id with which the local socket of `velod` opens the file.
    pub key: Option<String>,
    /// The device and the inode of that file.
    pub inode: Option<[u64; 2]>,
    /// Whether the `seen` pieces are confirmed, and any `key` is the id of the content. Otherwise the file is a running
    /// download.
    pub verified: bool,
    /// Sorted ranges that can be read, from a descriptor of this inode that was open before the request.
    pub ready: Vec<(u64, u64)>,
    /// The index and the hash of each ready piece of a running download.
    pub values: Vec<(u64, String)>,
    /// Whether a running download is on a disk. Its confirmation then waits for the flush, unless the plan has `copied`.
    pub unflushed: bool,
    /// The progress of a running download.
    pub downloaded_bytes: u64,
    /// Whether a running download is larger than the store, so that it never becomes a blob.
    pub oversized: bool,
    /// Whether all files of the plan are complete on this node.
    pub local: bool,
    /// The reason for a wait, as a message for the user.
    pub waiting: Option<String>,
    /// Whether the transfer makes no progress, and may never do so.
    pub stalled: bool,
    /// The job that has no source.
    pub job: Option<u64>,
}

impl ReadView {
    /// Describes a transfer that makes no progress.
    pub fn stalled(waiting: &str) -> Self {
        Self { waiting: Some(waiting.to_owned()), stalled: true, ..Self::default() }
    }
}
