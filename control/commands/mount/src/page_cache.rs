//! Decides whether the kernel may keep its cached pages of a mounted file at an open.
//!
//! A stored file can have damage that only a later scrub finds. So pages are valid only while the store
//! uses the file that they were read from. Usually one `stat` shows that, without a request to velod.

use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;

/// The device, inode number and creation time of a file. The time tells a reused inode number apart.
type FileId = (u64, u64, Option<SystemTime>);

fn file_id(metadata: &Metadata) -> FileId {
    (metadata.dev(), metadata.ino(), metadata.created().ok())
}

/// Identifies a stored file without keeping it open.
#[derive(Debug)]
pub(crate) struct SourceFile {
    id: Option<FileId>,
    path: Option<PathBuf>,
}

impl SourceFile {
    pub(crate) fn of(file: &File) -> Arc<Self> {
        let path = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).ok();
        // A scrub may have moved the file since velod provided it.
        let path = path.filter(|path| !path.parent().is_some_and(|dir| dir.ends_with("quarantine")));
        Arc::new(Self { id: file.metadata().ok().as_ref().map(file_id), path })
    }

    fn is_same(&self, other: &Self) -> bool {
        self.id.is_some() && self.id == other.id
    }

    /// Whether the file still has its path. False also after the commit of a transfer, and if this process
    /// cannot see the store's directory.
    fn is_at_path(&self) -> bool {
        self.path
            .as_ref()
            .is_some_and(|path| fs::metadata(path).is_ok_and(|now| Some(file_id(&now)) == self.id))
    }
}

/// The origin of the cached pages of one inode.
#[derive(Debug, Clone)]
enum Pages {
    ReadFrom(Arc<SourceFile>),
    /// They were read from more than one file.
    Mixed,
    /// An open has told the kernel to drop them. Concurrent opens must do so too, until the next read.
    Dropped,
}

/// The origin of cached pages by inode. Pages that the mount hashed itself need no entry.
#[derive(Debug, Default)]
pub(crate) struct PageCache(Mutex<HashMap<u64, Pages>>);

impl PageCache {
    /// Records a read. Call it before the reply.
    pub(crate) fn record_read(&self, inode: u64, source: &Arc<SourceFile>) {
        let mut inodes = self.0.lock();
        let pages = inodes.entry(inode).or_insert(Pages::Dropped);
        *pages = match pages {
            Pages::ReadFrom(earlier) if !earlier.is_same(source) => Pages::Mixed,
            Pages::Mixed => Pages::Mixed,
            _ => Pages::ReadFrom(Arc::clone(source)),
        };
    }

    /// Whether the pages are known to be valid. If not, [`Self::revalidate`] decides.
    pub(crate) fn is_valid(&self, inode: u64) -> bool {
        let pages = self.0.lock().get(&inode).cloned();
        pages.is_none_or(|pages| matches!(pages, Pages::ReadFrom(source) if source.is_at_path()))
    }

    /// Returns whether the pages were read from `current`, which velod provides now. If not, the caller
    /// must make the kernel drop them.
    pub(crate) fn revalidate(&self, inode: u64, current: Option<Arc<SourceFile>>) -> bool {
        let mut inodes = self.0.lock();
        let Some(pages) = inodes.get_mut(&inode) else { return true };
        let same =
            current.filter(|current| matches!(pages, Pages::ReadFrom(source) if source.is_same(current)));
        *pages = same.map_or(Pages::Dropped, Pages::ReadFrom);
        matches!(pages, Pages::ReadFrom(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_survive_the_commit_of_their_source_but_not_its_replacement() {
        let dir = tempfile::tempdir().expect("a directory");
        let cache = PageCache::default();
        let [staged, stored] = ["staged", "stored"].map(|name| dir.path().join(name));
        let old = File::create(&staged).expect("a file");
        cache.record_read(1, &SourceFile::of(&old));
        assert!(cache.is_valid(1) && cache.is_valid(2));
        fs::rename(&staged, &stored).expect("renamed");
        assert!(!cache.is_valid(1) && cache.revalidate(1, Some(SourceFile::of(&old))) && cache.is_valid(1));

        cache.record_read(2, &SourceFile::of(&old));
        fs::remove_file(&stored).expect("removed");
        let new = SourceFile::of(&File::create(&stored).expect("a file"));
        cache.record_read(2, &new);
        for inode in [1, 2] {
            assert!((0..2).all(|_| !cache.is_valid(inode) && !cache.revalidate(inode, Some(new.clone()))));
            cache.record_read(inode, &new);
            assert!(cache.is_valid(inode));
        }
    }
}
