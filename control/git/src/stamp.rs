//! A file in a repository that names an update which its refs include. A backup contains it, so it shows a restore.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use velo_object::BlobId;

use crate::broken::has_packed_refs;
use crate::{Position, RepositoryName, hook};

const MAX_BYTES: u64 = 128;

/// The content and the identity of that file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stamp {
    /// The update. It is `None` after a power loss has emptied the file, which is never flushed.
    pub position: Option<Position>,
    had_packed_refs: bool,
    /// The inode and the time of its last change.
    identity: (u64, i64, i64),
}

/// A repository can have several names.
fn path(repository: &Path, name: &RepositoryName) -> PathBuf {
    repository.join(format!("velo/update-{:.16}", BlobId::of(name.as_str().as_bytes()).to_hex()))
}

impl Stamp {
    /// Returns the stamp, if the repository has one.
    pub fn read(repository: &Path, name: &RepositoryName) -> Option<Self> {
        let path = path(repository, name);
        let metadata = fs::symlink_metadata(&path).ok().filter(fs::Metadata::is_file)?;
        let text =
            File::open(path).and_then(|file| io::read_to_string(file.take(MAX_BYTES))).unwrap_or_default();
        let mut words = text.split_whitespace();
        let mut position = || {
            Some(Position {
                sequence: words.next()?.parse().ok()?,
                id: BlobId::from_hex(words.next()?).ok()?,
            })
        };
        Some(Self {
            position: position(),
            had_packed_refs: words.next() == Some("packed"),
            identity: (metadata.ino(), metadata.ctime(), metadata.ctime_nsec()),
        })
    }

    /// Replaces the stamp, unless it has this content.
    ///
    /// # Errors
    /// The repository has no hooks yet, or is not writable.
    pub fn write(repository: &Path, name: &RepositoryName, position: Position) -> io::Result<()> {
        let is_packed = has_packed_refs(repository);
        if Self::read(repository, name)
            .is_some_and(|old| old.position == Some(position) && old.had_packed_refs == is_packed)
        {
            return Ok(());
        }
        let text = format!(
            "{} {} {}\n",
            position.sequence,
            position.id.to_hex(),
            if is_packed { "packed" } else { "loose" }
        );
        hook::write(&path(repository, name), text.as_bytes(), 0o644, |_| Ok(()))
    }

    /// Returns whether `packed-refs` was deleted or emptied since. Git does neither.
    pub fn has_lost_packed_refs(&self, repository: &Path) -> bool {
        self.had_packed_refs && !has_packed_refs(repository) && !repository.join("reftable").exists()
    }
}
