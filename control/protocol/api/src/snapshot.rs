//! A revision of a Hugging Face repository, with the identifiers that its clients' cache uses.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::HubKind;

/// Response of `GET /v1/imports/N/snapshot`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SnapshotView {
    /// `models`, `datasets`, `spaces` or `kernels`.
    pub kind: HubKind,
    /// `ORG/NAME`, or a name alone.
    pub name: String,
    /// The requested branch, tag or commit.
    pub revision: String,
    /// The commit that `revision` resolved to.
    pub commit: String,
    /// Files of the repository or of the requested folder.
    pub files: Vec<SnapshotFile>,
}

/// A file of a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SnapshotFile {
    /// Path in the imported tree. Empty if a single file was imported.
    pub path: String,
    /// Its path in the repository.
    pub repository_path: String,
    /// ETag: the SHA-256 of a large file, or Git's SHA-1 of a small one.
    pub tag: String,
}
