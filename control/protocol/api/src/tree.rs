//! The JSON form of a tree.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::TreeEntryKind;

/// Response of `GET /v1/trees/ID`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TreeView {
    /// Tree id.
    pub id: String,
    /// Entries in path order.
    pub entries: Vec<TreeEntryView>,
}

/// One entry of a tree.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TreeEntryView {
    /// Path, with invalid UTF-8 escaped as `\xHH` and a backslash as `\\`.
    pub path: String,
    /// `file`, `executable`, `symlink` or `directory`.
    pub kind: TreeEntryKind,
    /// Size of the content.
    pub size_bytes: u64,
    /// Id of the content.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
}

/// Request of `POST /v1/trees`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TreeRequest {
    /// The files, in any order.
    pub files: Vec<TreeFile>,
}

/// A file of a [`TreeRequest`]. Any node may have its content.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TreeFile {
    /// Its path in the tree.
    pub path: String,
    /// The id of its blob.
    pub id: String,
    /// Its size, which must be too large for a pack.
    pub size_bytes: u64,
}
