//! A whole repository at one point of its log: all refs, and the files of Git's own object store, each a blob.
//!
//! Who has nothing yet begins here. The files are taken as they are: their ids say that they are what the primary signed, so that nothing need be
//! indexed again. Written with `postcard`, beginning with [`VERSION`], as the body of a signed statement.

use serde::{Deserialize, Serialize};
use velo_object::{BlobId, Named};

use crate::update::{check_head, check_names, parse};
use crate::{LargeFile, ObjectFormat, Oid, Refs, RepositoryName, UpdateError};

/// The version of this format.
pub const VERSION: u8 = 2;

/// A file below `objects/`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileBlob {
    /// Its path there.
    pub path: String,
    /// Its content.
    pub content: Named,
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
    /// The last update that is in it, 0 where it is older than the log; the next one is the first that names it.
    pub sequence: u64,
    /// The id of that update.
    pub last: Option<BlobId>,
    /// The hash of its objects.
    pub format: ObjectFormat,
    /// What HEAD points to; empty where it is no branch.
    pub head: String,
    /// All refs, in order.
    pub refs: Vec<(String, Oid)>,
    /// Packs, with their indexes.
    pub files: Vec<FileBlob>,
    /// All content of Git LFS that is there.
    pub large: Vec<LargeFile>,
}

impl Snapshot {
    /// Writes it.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("plain data")
    }

    /// Reads and checks one.
    ///
    /// # Errors
    /// [`UpdateError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, UpdateError> {
        let snapshot: Self = parse(bytes, VERSION)?;
        snapshot.check().map(|()| snapshot)
    }

    /// Whether it holds together by itself.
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
            return Err(UpdateError::Shape("the snapshot has no log position"));
        }
        if self.refs.iter().any(|(_, oid)| oid.format() != self.format) {
            return Err(UpdateError::Shape("a ref uses a different hash algorithm"));
        }
        if !self.files.iter().all(|file| is_object_file(&file.path)) {
            return Err(UpdateError::Shape("it names a file that does not belong to Git's packs"));
        }
        Ok(())
    }

    /// The blobs that it consists of: files of Git's, then content of Git LFS.
    pub fn content(&self) -> impl Iterator<Item = Named> + '_ {
        let files = self.files.iter().map(|file| file.content);
        files.chain(self.large.iter().map(|large| large.content))
    }

    /// Its refs.
    pub fn refs(&self) -> Refs {
        self.refs.iter().cloned().collect()
    }
}

/// Whether a path below `objects/` is one that a snapshot may bring: it must lead nowhere else, and be nothing that Git takes orders from.
pub(crate) fn is_object_file(path: &str) -> bool {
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

/// Where Git keeps its commit-graph, below `objects/`.
pub(crate) const COMMIT_GRAPH: &str = "info/commit-graph";
/// What belongs to a pack, in the order in which it must appear: Git takes a pack for whole as soon as its index is there.
pub(crate) const PACK_FILES: [&str; 4] = ["pack", "rev", "bitmap", "idx"];

#[cfg(test)]
mod tests {
    use super::is_object_file;

    #[test]
    fn files_of_a_snapshot_lead_nowhere_else() {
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
