//! Puts by clients without a node. A client repeats `POST /v1/puts/ID`, and uploads what the response lacks.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Maximum size of an uploaded pack.
pub const MAX_PUT_PACK_BYTES: usize = 16 << 20;
/// Maximum size of an uploaded table.
pub const MAX_PUT_TABLE_BYTES: u64 = 256 << 20;

/// Request of `POST /v1/puts/ID`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PutRequest {
    /// The size of the file, or of the tree's table.
    pub size_bytes: u64,
}

/// The state of a put. If it lacks nothing, the content is complete and pinned on the node.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct PutView {
    /// Whether it lacks the file, or the tree's table.
    pub lacks_root: bool,
    /// The indexes of the tree's entries whose content it lacks. Equal content is listed once.
    pub lacks_entries: Vec<u32>,
    /// The bytes that have arrived of unfinished uploads, by blob id.
    pub received: BTreeMap<String, u64>,
    /// Whether an upload can have `omitted` bytes.
    #[serde(default)]
    pub takes_omissions: bool,
}

impl PutView {
    /// Returns whether the put has succeeded.
    pub fn is_complete(&self) -> bool {
        !self.lacks_root && self.lacks_entries.is_empty()
    }
}
