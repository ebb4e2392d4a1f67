//! The JSON form of a tree.

use serde::{Deserialize, Serialize};

/// To `GET /v1/trees/ID`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TreeView {
    /// The tree.
    pub id: String,
    /// What stands in it, in order.
    pub entries: Vec<TreeEntryView>,
}

/// One entry of a tree.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TreeEntryView {
    /// The path; bytes that are not UTF-8 stand as `\xHH`, and a backslash as `\\`.
    pub path: String,
    /// `file`, `executable`, `symlink` or `directory`.
    pub kind: String,
    /// Bytes.
    pub size_bytes: u64,
    /// The content.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
}
