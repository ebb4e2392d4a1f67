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
const ASK_AGAIN: Duration = Duration::from_secs(1);
/// Clients read smaller files with one request.
const LEAST_BYTES: u64 = 8 << 20;

/// A weak reference to an open file, so that the cache never retains the disk space of a deleted file.
#[derive(Debug)]
struct Known {
    file: Weak<File>,
    offset: u64,
    size: u64,
    opened: Instant,
    changed: (i64, i64),
}

/// Returns the ctime, which also changes when velod quarantines a damaged file.
fn changed(file: &File) -> io::Result<(i64, i64)> {
    file.metadata().map(|about| (about.ctime(), about.ctime_nsec()))
}

/// The open files of complete blobs.
#[derive(Debug, Default)]
pub(crate) struct Recent(Mutex<HashMap<BlobId, Known>>);

impl Recent {
    /// Returns the file, and the offset and size of the blob in it.
    pub(crate) fn get(&self, blob: &BlobId) -> Option<(Arc<File>, u64, u64)> {
        let mut all = self.0.lock();
        let known = all.get(blob)?;
        let file = known.file.upgrade().filter(|file| {
            known.opened.elapsed() < ASK_AGAIN && changed(file).is_ok_and(|changed| changed == known.changed)
        });
        let found = file.map(|file| (file, known.offset, known.size));
        if found.is_none() {
            all.remove(blob);
        }
        found
    }

    /// Adds a file that velod has just opened.
    pub(crate) fn put(&self, blob: BlobId, file: &Arc<File>, offset: u64, size: u64) {
        let Ok(changed) = changed(file) else { return };
        if size < LEAST_BYTES {
            return;
        }
        let known = Known { file: Arc::downgrade(file), offset, size, opened: Instant::now(), changed };
        let mut all = self.0.lock();
        all.retain(|_, known| known.file.strong_count() > 0);
        all.insert(blob, known);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_known_while_it_is_sent_and_as_long_as_nothing_happens_to_it() {
        let folder = tempfile::tempdir().expect("a folder");
        let (path, blob) = (folder.path().join("file"), BlobId::of(b"x"));
        let create = || {
            let file = File::create(&path).expect("a file");
            file.set_len(LEAST_BYTES).expect("sparse");
            Arc::new(file)
        };
        let recent = Recent::default();
        let put = |file: &Arc<File>| recent.put(blob, file, 7, LEAST_BYTES);

        let file = create();
        put(&file);
        assert!(recent.get(&blob).is_some_and(|(_, offset, size)| (offset, size) == (7, LEAST_BYTES)));
        drop(file);
        assert!(recent.get(&blob).is_none(), "nobody sends it");

        let file = create();
        put(&file);
        // File times have a resolution of several milliseconds.
        std::thread::sleep(Duration::from_millis(20));
        std::fs::rename(&path, folder.path().join("damaged")).expect("moved");
        assert!(recent.get(&blob).is_none(), "it was moved away");
    }
}
