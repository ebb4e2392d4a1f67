//! Makes changes of refs survive a power loss.
//!
//! By default Git flushes neither refs nor loose objects. With [`FSYNC`], Git 2.36 and later flushes each
//! file before it renames it. It never flushes the folder, so the rename can still be lost. This module
//! flushes the folders.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use crate::GitError;
use crate::error::io_error;

/// The value of Git's setting `core.fsync`.
pub(crate) const FSYNC: &str = "all";

/// Returns the directories that a change of these refs can modify, relative to the repository. The empty path
/// is the root, which contains `packed-refs` and `HEAD`.
fn folders<'a>(refs: impl IntoIterator<Item = &'a [u8]>) -> BTreeSet<&'a Path> {
    let parents = refs.into_iter().flat_map(|name| Path::new(OsStr::from_bytes(name)).ancestors().skip(1));
    parents.chain(["", "reftable"].map(Path::new)).collect()
}

/// Flushes the folders of refs that Git has just changed.
pub(crate) fn flush_refs<'a>(
    repository: &Path,
    refs: impl IntoIterator<Item = &'a [u8]>,
) -> Result<(), GitError> {
    for folder in folders(refs) {
        let path = repository.join(folder);
        match File::open(&path) {
            // Git removes a folder with its last ref, and another ref can take its name.
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {}
            opened => opened.and_then(|folder| folder.sync_all()).map_err(io_error(&path))?,
        }
    }
    Ok(())
}

/// Flushes changes that Git has committed, given as lines of `OLD NEW REF`.
///
/// # Errors
/// [`GitError::Io`].
pub fn flush_changes(repository: &Path, changes: &[u8]) -> Result<(), GitError> {
    let lines = changes.split(|byte| *byte == b'\n');
    flush_refs(repository, lines.filter_map(|line| line.splitn(3, |byte| *byte == b' ').nth(2)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_folder_above_a_ref_is_flushed_once() {
        let directories = folders([&b"refs/heads/a/b"[..], b"refs/heads/c", b"HEAD"]);
        assert_eq!(directories, ["", "refs", "refs/heads", "refs/heads/a", "reftable"].map(Path::new).into());
    }

    #[test]
    fn missing_directories_are_ignored() {
        let repository = tempfile::tempdir().expect("a folder");
        std::fs::create_dir(repository.path().join("refs")).expect("created");
        std::fs::write(repository.path().join("refs/file"), "").expect("written");
        flush_changes(repository.path(), b"1 0 refs/gone/a\n1 0 refs/file/a/b\n").expect("flushed");
    }
}
