//! The entries of a log that a copy has applied, as files in `NAME.git+log` beside it.
//!
//! In the store of a replica they are only cache. It needs them to become the primary after the old one is lost, to
//! recognise a restored backup, and to return to an earlier update.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use velo_git::{Rank, RepositoryName};
use velo_object::BlobId;

/// The file that exists once the repository has had a stamp.
const STAMPED: &str = "stamped";
/// The file with the last purge that the copy has carried out.
const PURGED: &str = "purged";

/// The directory of one repository.
#[derive(Clone)]
pub(super) struct Archive(PathBuf);

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

impl Archive {
    pub(super) fn new(repositories: &Path, name: &RepositoryName) -> Self {
        Self(repositories.join(format!("{name}.git+log")))
    }

    /// Returns an entry if it is intact.
    pub(super) fn read(&self, id: BlobId) -> Option<Vec<u8>> {
        fs::read(self.0.join(id.to_hex())).ok().filter(|bytes| BlobId::of(bytes) == id)
    }

    /// Adds an entry.
    pub(super) fn insert(&self, bytes: &[u8], is_durable: bool) -> io::Result<()> {
        self.write(&BlobId::of(bytes).to_hex(), bytes, is_durable)
    }

    fn write(&self, name: &str, bytes: &[u8], is_durable: bool) -> io::Result<()> {
        if let Some(parent) = self.0.parent().filter(|_| !self.0.is_dir()) {
            fs::create_dir_all(parent)?;
            DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        }
        let mut file = File::create(self.0.join(name))?;
        file.write_all(bytes)?;
        if is_durable {
            file.sync_data()?;
            File::open(&self.0)?.sync_all()?;
        }
        Ok(())
    }

    /// Lists the entries that were added at least this long ago.
    pub(super) fn list(&self, min_age: Duration) -> Vec<BlobId> {
        let age = |file: &fs::DirEntry| file.metadata().ok()?.modified().ok()?.elapsed().ok();
        let files = fs::read_dir(&self.0).into_iter().flatten().flatten();
        let old = files.filter(|file| age(file).unwrap_or_default() >= min_age);
        old.filter_map(|file| BlobId::from_hex(file.file_name().to_str()?).ok()).collect()
    }

    pub(super) fn remove(&self, id: BlobId) -> io::Result<()> {
        unless_missing(fs::remove_file(self.0.join(id.to_hex())))
    }

    pub(super) fn remove_all(&self) -> io::Result<()> {
        unless_missing(fs::remove_dir_all(&self.0))
    }

    /// Returns whether a repository without a stamp must be older than its log.
    pub(super) fn expects_stamp(&self) -> bool {
        self.0.join(STAMPED).exists()
    }

    pub(super) fn note_stamp(&self) -> io::Result<()> {
        self.write(STAMPED, &[], false)
    }

    pub(super) fn purged(&self) -> Option<Rank> {
        postcard::from_bytes(&fs::read(self.0.join(PURGED)).ok()?).ok()?
    }

    pub(super) fn set_purged(&self, purge: Option<Rank>) -> io::Result<()> {
        self.write(PURGED, &postcard::to_vec(&purge).expect("plain data"), true)
    }
}
