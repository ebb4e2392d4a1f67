//! A revision of a repository of Hugging Face, as the cache of its clients names it.

use serde::{Deserialize, Serialize};

/// To `GET /v1/imports/N/snapshot`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotView {
    /// `models`, `datasets` or `spaces`.
    pub kind: String,
    /// `ORG/NAME`, or a name alone.
    pub name: String,
    /// The branch, tag or commit that was asked for.
    pub revision: String,
    /// The commit that this was.
    pub commit: String,
    /// Its files, or those of the folder that was asked for.
    pub files: Vec<SnapshotFile>,
}

/// A file of a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotFile {
    /// Its path in the tree that the import made; empty where that is a single file.
    pub path: String,
    /// Its path in the repository.
    pub repository_path: String,
    /// Its entity tag, by which clients name its content: the SHA-256 of a large file, git's SHA-1 of a small one.
    pub tag: String,
}
