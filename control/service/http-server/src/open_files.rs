//! A cache of the large files that are being sent. Concurrent range requests share the open file, which saves
//! a request to velod.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use velo_object::BlobId;

/// Maximum age of an entry. velod evicts the least recently opened content, so it must see regular opens.
const MAX_AGE: Duration = Duration::from_secs(1);
/// Minimum size of a cached file. Clients read smaller files with a single request.
const MIN_BYTES: u64 = 8 << 20;

/// A weak reference to an open file, so that the cache never retains the disk space of a deleted file.
#[derive(Debug)]
struct OpenFile {
    file: Weak<File>,
    offset: u64,
    size: u64,
    opened_at: Instant,
    ctime: (i64, i64),
}

/// Returns the ctime, which also changes when velod quarantines a damaged file.
fn ctime(file: &File) -> io::Result<(i64, i64)> {
    file.metadata().map(|metadata| (metadata.ctime(), metadata.ctime_nsec()))
}

/// The open files of complete blobs.
#[derive(Debug, Default)]
pub(crate) struct OpenFiles(Mutex<HashMap<BlobId, OpenFile>>);

impl OpenFiles {
    /// Returns the file, and the offset and size of the blob in it.
    pub(crate) fn get(&self, blob: &BlobId) -> Option<(Arc<File>, u64, u64)> {
        let mut files = self.0.lock();
        let entry = files.get(blob)?;
        let file = entry.file.upgrade().filter(|file| {
            entry.opened_at.elapsed() < MAX_AGE
                && ctime(file).is_ok_and(|changed_at| changed_at == entry.ctime)
        });
        let cached = file.map(|file| (file, entry.offset, entry.size));
        if cached.is_none() {
            files.remove(blob);
        }
        cached
    }

    /// Adds a file that velod has just opened.
    pub(crate) fn put(&self, blob: BlobId, file: &Arc<File>, offset: u64, size: u64) {
        let Ok(changed_at) = ctime(file) else { return };
        if size < MIN_BYTES {
            return;
        }
        let entry = OpenFile {
            file: Arc::downgrade(file),
            offset,
            size,
            opened_at: Instant::now(),
            ctime: changed_at,
        };
        let mut files = self.0.lock();
        files.retain(|_, entry| entry.file.strong_count() > 0);
        files.insert(blob, entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_cached_while_it_is_open_and_unchanged() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("file");
        let blob = BlobId::of(b"x");
        let create = || {
            let file = File::create(&path).expect("a file");
            file.set_len(MIN_BYTES).expect("sparse");
            Arc::new(file)
        };
        let cache = OpenFiles::default();
        let put = |file: &Arc<File>| cache.put(blob, file, 7, MIN_BYTES);

        let file = create();
        put(&file);
        assert!(cache.get(&blob).is_some_and(|(_, offset, size)| (offset, size) == (7, MIN_BYTES)));
        drop(file);
        assert!(cache.get(&blob).is_none(), "the file is closed");

        let file = create();
        put(&file);
        // File times have a resolution of several milliseconds.
        std::thread::sleep(Duration::from_millis(20));
        std::fs::rename(&path, folder.path().join("damaged")).expect("moved");
        assert!(cache.get(&blob).is_none(), "the file was renamed");
    }
}
