//! The cache of open files of complete blobs and packs, with their leases and holds.
//!
//! Every reader gets its file from [`OpenFiles`]. The reference count therefore shows whether a file is
//! leased, and its last use is known without a write to the index.

use std::collections::HashMap;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::UNIX_EPOCH;

use parking_lot::Mutex;
use velo_files::stamp::Stamp;
use velo_object::pack::Extents;
use velo_object::{BlobId, Outboard, PieceSet};

use crate::StoreError;

/// Number of open files above which idle ones are closed.
const MAX_OPEN_FILES: usize = 512;
/// Times below this are counts of releases up to 0.15.0, or the zero of a rebuilt index.
const MIN_WALL_TIME_US: u64 = 1_000_000_000_000_000;

pub(crate) fn wall_time_us() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64
}

/// A complete blob or pack, open for reading.
#[derive(Debug)]
pub(crate) struct OpenFile {
    pub file: Arc<File>,
    pub size_bytes: u64,
    /// The ranges that a thin pack omits. Empty for any other file.
    pub extents: Extents,
    /// Set while the file is partly verified.
    pub progress: Mutex<Option<Arc<VerifyProgress>>>,
}

/// The progress of the verification of one version of a file.
#[derive(Debug)]
pub(crate) struct VerifyProgress {
    pub stamp: Stamp,
    pub outboard: Option<Outboard>,
    pub verified: Mutex<PieceSet>,
}

#[derive(Debug, Default)]
struct Table {
    open: HashMap<BlobId, (Arc<OpenFile>, u64)>,
    /// Last use of each file that was closed while idle.
    closed: HashMap<BlobId, u64>,
    /// Hold counts. A held file is neither evicted nor removed.
    held: HashMap<BlobId, u32>,
    /// Number of files closed because they were removed.
    removals: u64,
}

/// Open files by id, and the clock for LRU eviction. It counts microseconds since 1970, but never repeats a time.
#[derive(Debug, Default)]
pub(crate) struct OpenFiles {
    table: Mutex<Table>,
    clock: AtomicU64,
}

impl OpenFiles {
    /// Advances the clock and returns the new time.
    pub fn tick(&self) -> u64 {
        self.advance_clock(wall_time_us());
        self.clock.fetch_add(1, Relaxed) + 1
    }

    /// Returns the time of a file's last use in milliseconds since 1970. `recorded` is that of the index.
    pub fn last_use_ms(&self, id: &BlobId, recorded: u64) -> Option<u64> {
        let table = self.table.lock();
        let used = table.open.get(id).map(|(_, used)| used).or_else(|| table.closed.get(id));
        let used = used.copied().unwrap_or(recorded);
        (used >= MIN_WALL_TIME_US).then(|| used.min(wall_time_us()) / 1000)
    }

    /// Advances the clock to at least `used`.
    pub fn advance_clock(&self, used: u64) {
        self.clock.fetch_max(used, Relaxed);
    }

    /// The open file, if it is open.
    pub fn get(&self, id: &BlobId) -> Option<Arc<OpenFile>> {
        let now = self.tick();
        let mut table = self.table.lock();
        let (file, used) = table.open.get_mut(id)?;
        *used = now;
        Some(file.clone())
    }

    /// Records a use of a stored file without opening it.
    pub fn touch(&self, id: BlobId) {
        let now = self.tick();
        let mut table = self.table.lock();
        if let Some((_, used)) = table.open.get_mut(&id) {
            *used = now;
        } else {
            table.closed.insert(id, now);
        }
    }

    /// Returns the cached file, or calls `open`. Retries if any file was removed meanwhile: it may have been
    /// this one, and a damaged file must not stay cached after its replacement.
    pub fn get_or_open(
        &self,
        id: &BlobId,
        open: impl Fn() -> Result<OpenFile, StoreError>,
    ) -> Result<Arc<OpenFile>, StoreError> {
        if let Some(file) = self.get(id) {
            return Ok(file);
        }
        let mut removals = self.table.lock().removals;
        let (file, mut table) = loop {
            let file = Arc::new(open()?);
            let table = self.table.lock();
            if table.removals == removals {
                break (file, table);
            }
            removals = table.removals;
        };
        let now = self.tick();
        table.closed.remove(id);
        let entry = table.open.entry(*id).or_insert((file, now)).0.clone();
        if table.open.len() > MAX_OPEN_FILES {
            table.close_oldest(id);
        }
        Ok(entry)
    }

    /// Protects a file from eviction until the matching [`OpenFiles::release`].
    pub fn hold(&self, id: BlobId) {
        *self.table.lock().held.entry(id).or_default() += 1;
    }

    /// Returns whether a file has a hold.
    pub fn has_hold(&self, id: &BlobId) -> bool {
        self.table.lock().held.contains_key(id)
    }

    /// Ends a hold.
    pub fn release(&self, id: &BlobId) {
        let mut table = self.table.lock();
        if let Some(count) = table.held.get_mut(id) {
            *count -= 1;
            if *count == 0 {
                table.held.remove(id);
            }
        }
    }

    /// Calls `unindex` and closes the file, unless it is leased or held. Returns whether it did. The table
    /// stays locked meanwhile, so a thread that takes a hold afterwards finds the file absent from the index.
    pub fn remove_if_idle(
        &self,
        id: &BlobId,
        unindex: impl FnOnce() -> Result<(), StoreError>,
    ) -> Result<bool, StoreError> {
        let mut table = self.table.lock();
        if !table.is_idle(id) {
            return Ok(false);
        }
        unindex()?;
        table.remove(id);
        Ok(true)
    }

    /// Calls `unindex` unless the file is held, and returns whether it did. Leases are ignored.
    pub fn remove_unless_held(
        &self,
        id: &BlobId,
        unindex: impl FnOnce() -> Result<(), StoreError>,
    ) -> Result<bool, StoreError> {
        let table = self.table.lock();
        if table.held.contains_key(id) {
            return Ok(false);
        }
        unindex().map(|()| true)
    }

    /// Drops a removed file from the cache. Existing leases stay readable.
    pub fn close(&self, id: &BlobId) {
        self.table.lock().remove(id);
    }

    /// Returns the last use of each file that was used since the start.
    pub fn last_use_times(&self) -> HashMap<BlobId, u64> {
        let table = self.table.lock();
        let mut used = table.closed.clone();
        used.extend(table.open.iter().map(|(id, (_, used))| (*id, *used)));
        used
    }

    /// Returns the id, descriptor and expected size of the open files that were used after `time`. This takes
    /// no lease and does not count as a use.
    pub fn used_after(&self, time: u64) -> Vec<(BlobId, Arc<File>, u64)> {
        let table = self.table.lock();
        let recent = table.open.iter().filter(|(_, (_, used))| *used > time);
        recent.map(|(id, (open, _))| (*id, open.file.clone(), open.size_bytes)).collect()
    }

    /// Whether a file is neither leased nor held.
    pub fn is_idle(&self, id: &BlobId) -> bool {
        self.table.lock().is_idle(id)
    }

    /// Empties the cache at shutdown.
    pub fn clear(&self) {
        let mut table = self.table.lock();
        table.open.clear();
        table.closed.clear();
    }
}

impl Table {
    fn is_idle(&self, id: &BlobId) -> bool {
        let leased = self.open.get(id).is_some_and(|(file, _)| Arc::strong_count(file) > 1);
        !leased && !self.held.contains_key(id)
    }

    fn remove(&mut self, id: &BlobId) {
        self.removals += 1;
        self.open.remove(id);
        self.closed.remove(id);
    }

    /// Closes a batch of the least recently used idle files.
    fn close_oldest(&mut self, except: &BlobId) {
        let idle = self.open.iter().filter(|(id, (file, _))| *id != except && Arc::strong_count(file) == 1);
        let mut idle: Vec<(u64, BlobId)> = idle.map(|(id, (_, used))| (*used, *id)).collect();
        idle.sort_by_key(|(used, _)| *used);
        for (used, id) in idle.into_iter().take(MAX_OPEN_FILES / 8) {
            self.open.remove(&id);
            self.closed.insert(id, used);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;
    use std::time::Duration;

    use super::*;

    #[test]
    fn file_replaced_during_open_is_not_cached() {
        let files = OpenFiles::default();
        let id = BlobId::of(b"content");
        let opened = AtomicU64::new(0);
        let open = || {
            let size_bytes = opened.fetch_add(1, Relaxed);
            if size_bytes == 0 {
                // Simulates a scrub that quarantines the file, followed by a repair.
                files.close(&id);
            }
            Ok(OpenFile {
                extents: Extents::default(),
                file: Arc::new(tempfile::tempfile().expect("a file")),
                size_bytes,
                progress: Mutex::default(),
            })
        };
        assert_eq!(files.get_or_open(&id, open).expect("opened").size_bytes, 1);
        assert_eq!(files.get(&id).expect("open").size_bytes, 1);
    }

    #[test]
    fn a_hold_waits_for_a_concurrent_removal() {
        let files = OpenFiles::default();
        let id = BlobId::of(b"content");
        let unindexed = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let remove = || {
                scope.spawn(|| {
                    files.hold(id);
                    assert!(unindexed.load(Relaxed), "hold was granted before the removal finished");
                });
                std::thread::sleep(Duration::from_millis(30));
                unindexed.store(true, Relaxed);
                Ok(())
            };
            assert!(files.remove_if_idle(&id, remove).expect("infallible"));
        });
        let try_remove = |unindex: &dyn Fn() -> Result<(), StoreError>| {
            let idle = files.remove_if_idle(&id, unindex).expect("not called");
            idle || files.remove_unless_held(&id, unindex).expect("not called")
        };
        assert!(!try_remove(&|| Err(StoreError::Closed)));
        files.release(&id);
        assert!(try_remove(&|| Ok(())));
    }
}
