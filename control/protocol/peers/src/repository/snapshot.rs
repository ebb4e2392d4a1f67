//! A whole repository at one point of its log: all refs, and the files of Git's own object store, each a
//! blob.
//!
//! A new replica starts here. The blob ids prove that the files are those that the primary signed, so they
//! need not be indexed again. A snapshot is the body of a signed statement, encoded with `postcard` and
//! starting with [`VERSION`].

use serde::{Deserialize, Serialize};
use velo_object::{BlobId, SizedBlob};

use super::update::{check_head, check_names, parse};
use super::{LfsFile, ObjectFormat, Oid, Refs, RepositoryName, UpdateError};
use crate::signed::Statement;

/// The version of this format.
pub const VERSION: u8 = 2;

/// A file below `objects/`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileBlob {
    /// Its path, relative to `objects/`.
    pub path: String,
    /// Its content.
    pub content: SizedBlob,
}

/// A repository at one point of its log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// [`VERSION`].
    pub version: u8,
    /// The cluster.
    pub cluster: [u8; 32],
    /// The repository.
    pub repository: RepositoryName,
    /// Sequence number of the last included update, or 0 for the initial snapshot. The next update is the
    /// first to refer to it.
    pub sequence: u64,
    /// The id of that update.
    pub last: Option<BlobId>,
    /// The hash algorithm.
    pub format: ObjectFormat,
    /// The target of HEAD. Empty if HEAD is detached.
    pub head: String,
    /// All refs, in order.
    pub refs: Vec<(String, Oid)>,
    /// Packs, with their indexes.
    pub files: Vec<FileBlob>,
    /// All Git LFS files.
    pub lfs_files: Vec<LfsFile>,
}

impl Statement for Snapshot {
    const DOMAIN: &'static str = "velo/repository/snapshot/1";
}

impl Snapshot {
    /// Encodes the snapshot.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("plain data")
    }

    /// Decodes and validates a snapshot.
    ///
    /// # Errors
    /// [`UpdateError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, UpdateError> {
        let snapshot: Self = parse(bytes, VERSION)?;
        snapshot.check().map(|()| snapshot)
    }

    /// Checks that the snapshot is well-formed.
    ///
    /// # Errors
    /// [`UpdateError`].
    pub fn check(&self) -> Result<(), UpdateError> {
        if self.version != VERSION {
            return Err(UpdateError::Version(self.version));
        }
        check_names(self.refs.iter().map(|(name, _)| name.as_str()))?;
        check_head(&self.head)?;
        if (self.sequence == 0) != self.last.is_none() {
            return Err(UpdateError::Invalid("the snapshot has no log position"));
        }
        if self.refs.iter().any(|(_, oid)| oid.format() != self.format) {
            return Err(UpdateError::Invalid("a ref uses a different hash algorithm"));
        }
        if !self.files.iter().all(|file| is_object_file(&file.path)) {
            return Err(UpdateError::Invalid("the snapshot contains an invalid pack file path"));
        }
        Ok(())
    }

    /// Returns its blobs: Git's files, then the LFS files.
    pub fn content(&self) -> impl Iterator<Item = SizedBlob> + '_ {
        let files = self.files.iter().map(|file| file.content);
        files.chain(self.lfs_files.iter().map(|lfs_file| lfs_file.content))
    }

    /// Its refs.
    pub fn refs(&self) -> Refs {
        self.refs.iter().cloned().collect()
    }
}

/// Returns whether a snapshot may contain this path below `objects/`. Excludes path traversal, and files that
/// control Git's behaviour.
pub fn is_object_file(path: &str) -> bool {
    if path == COMMIT_GRAPH {
        return true;
    }
    let Some((stem, kind)) = path.strip_prefix("pack/pack-").and_then(|name| name.split_once('.')) else {
        return false;
    };
    matches!(stem.len(), 40 | 64)
        && stem.bytes().all(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte))
        && PACK_FILES.contains(&kind)
}

/// Path of the commit-graph, relative to `objects/`.
pub const COMMIT_GRAPH: &str = "info/commit-graph";
/// The extensions of a pack's files, in installation order. Git uses a pack as soon as its index exists.
pub const PACK_FILES: [&str; 4] = ["pack", "rev", "bitmap", "idx"];

#[cfg(test)]
mod tests {
    use super::is_object_file;

    #[test]
    fn snapshot_files_cannot_traverse_paths() {
        let hash = "ab".repeat(20);
        for good in
            [format!("pack/pack-{hash}.pack"), format!("pack/pack-{hash}.idx"), "info/commit-graph".into()]
        {
            assert!(is_object_file(&good), "{good}");
        }
        for bad in [
            "info/alternates".to_owned(),
            "../config".into(),
            format!("pack/pack-{hash}.sh"),
            format!("pack/pack-{hash}/../../x.idx"),
            format!("pack/pack-{hash}.pack/x"),
            format!("pack/pack-{}.idx", "é".repeat(20)),
        ] {
            assert!(!is_object_file(&bad), "{bad}");
        }
    }
}
