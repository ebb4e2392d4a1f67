//! Space accounting for one volume: used, reserved and free bytes.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::StoreError;
use crate::dir::remove_file;
use crate::error::At as _;

/// Space kept free for the databases and the file system's metadata.
const MARGIN_BYTES: u64 = 4 << 20;
/// Maximum wait for the file system to release the space of deleted files.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between polls of the free space.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Number of polls without progress before the file system's transaction is committed. The wait ends after
/// [`MAX_POLLS`].
const POLLS_UNTIL_COMMIT: u32 = 25;
const MAX_POLLS: u32 = 150;

/// Deleted space that the file system has not released yet: XFS does so in the background, btrfs with its
/// next transaction.
#[derive(Debug, Clone, Copy)]
struct PendingRelease {
    /// Expected free space after the release.
    free_bytes: u64,
    deadline: Instant,
}

/// The space counters of a volume.
#[derive(Debug)]
pub(crate) struct Space {
    root: PathBuf,
    /// Complete files.
    pub used_bytes: AtomicU64,
    /// The pinned part of `used_bytes`.
    pub pinned_bytes: AtomicU64,
    /// Reserved for transfers and puts, written or not.
    pub reserved_bytes: AtomicU64,
    /// The part of `reserved_bytes` that the file system still counts as free.
    pub(super) unwritten_bytes: AtomicU64,
    releasing: Mutex<Option<PendingRelease>>,
}

impl Space {
    pub fn new(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            used_bytes: AtomicU64::new(0),
            pinned_bytes: AtomicU64::new(0),
            reserved_bytes: AtomicU64::new(0),
            unwritten_bytes: AtomicU64::new(0),
            releasing: Mutex::new(None),
        }
    }

    /// Bytes free on the disk, and its size.
    pub fn free_and_total_bytes(&self) -> Result<(u64, u64), StoreError> {
        let disk = rustix::fs::statvfs(&self.root).at(&self.root)?;
        Ok((disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize))
    }

    /// Returns the size of the disk, and the free part of it that only privileged users can fill.
    pub fn total_and_privileged_bytes(&self) -> Result<(u64, u64), StoreError> {
        let disk = rustix::fs::statvfs(&self.root).at(&self.root)?;
        Ok((disk.f_blocks * disk.f_frsize, disk.f_bfree.saturating_sub(disk.f_bavail) * disk.f_frsize))
    }

    /// Whether the disk has a fixed number of inodes, and all are in use.
    pub fn lacks_inodes(&self) -> bool {
        rustix::fs::statvfs(&self.root).is_ok_and(|disk| disk.f_files > 0 && disk.f_favail == 0)
    }

    /// Returns the bytes that can be reserved without eviction.
    pub fn available_bytes(&self) -> u64 {
        let free = self.free_and_total_bytes().map_or(0, |(free, _)| free);
        free.saturating_sub(self.unwritten_bytes.load(Relaxed) + MARGIN_BYTES)
    }

    /// Returns the bytes that must be freed before `extra_bytes` can be reserved. With `commit`, which
    /// commits the file system's transaction, it first waits briefly for the space of deleted files.
    pub fn shortfall(&self, extra_bytes: u64, commit: Option<&impl Fn()>) -> Result<u64, StoreError> {
        let wanted = self.unwritten_bytes.load(Relaxed) + extra_bytes + MARGIN_BYTES;
        let free = || self.free_and_total_bytes().map(|(free, _)| free);
        // Wait only once: later writes make the expected value obsolete.
        let releasing = self.releasing.lock().take();
        let free = match releasing.zip(commit) {
            Some((expected, commit)) => wait_for_release(expected, wanted, &free, commit)?,
            None => free()?,
        };
        Ok(wanted.saturating_sub(free))
    }

    /// Records a deletion of `bytes`, so that the next reservation can wait for the space.
    pub fn record_deletion(&self, bytes: u64, free_before_bytes: u64) {
        let Ok((free, _)) = self.free_and_total_bytes() else { return };
        let now = Instant::now();
        let mut releasing = self.releasing.lock();
        let expected =
            releasing.filter(|expected| now < expected.deadline).map_or(0, |expected| expected.free_bytes);
        let free_bytes = free_before_bytes.max(expected).saturating_add(bytes);
        if bytes > 0 && free < free_bytes {
            *releasing = Some(PendingRelease { free_bytes, deadline: now + RELEASE_TIMEOUT });
        }
    }

    /// Deletes a temporary file and records the deletion.
    pub fn remove(&self, path: &Path) -> Result<(), StoreError> {
        let bytes = fs::metadata(path)
            .map_or(0, |metadata| if metadata.nlink() == 1 { metadata.blocks() * 512 } else { 0 });
        // The space of a small file is not worth waiting for.
        let free_before = if bytes < MARGIN_BYTES { None } else { self.free_and_total_bytes().ok() };
        remove_file(path)?;
        if let Some((free_bytes, _)) = free_before {
            self.record_deletion(bytes, free_bytes);
        }
        Ok(())
    }

    /// Returns the bytes that transfers and puts have written.
    pub fn partial_bytes(&self) -> u64 {
        self.reserved_bytes.load(Relaxed).saturating_sub(self.unwritten_bytes.load(Relaxed))
    }

    /// Returns the bytes of unpinned files.
    pub fn unpinned_bytes(&self) -> u64 {
        self.used_bytes.load(Relaxed).saturating_sub(self.pinned_bytes.load(Relaxed))
    }
}

/// Waits until `wanted` bytes are free, all deleted space is released, or progress stops. Returns the free
/// bytes.
fn wait_for_release(
    expected: PendingRelease,
    wanted: u64,
    free: &dyn Fn() -> Result<u64, StoreError>,
    commit: &dyn Fn(),
) -> Result<u64, StoreError> {
    let mut max_free = 0;
    let mut polls = 0;
    loop {
        let now_free = free()?;
        let enough = now_free >= wanted.min(expected.free_bytes);
        if enough || polls == MAX_POLLS || Instant::now() >= expected.deadline {
            return Ok(now_free);
        }
        polls = if now_free > max_free && polls < POLLS_UNTIL_COMMIT { 0 } else { polls + 1 };
        max_free = max_free.max(now_free);
        if polls == POLLS_UNTIL_COMMIT {
            commit();
        } else {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn a_deletion_records_the_pending_release() {
        let dir = tempfile::tempdir().expect("a directory");
        let space = Space::new(dir.path());
        let path = dir.path().join("file");
        fs::write(&path, vec![7; 4 * MARGIN_BYTES as usize]).expect("free space");
        // An open file keeps its space.
        let open = fs::File::open(&path).expect("exists");
        open.sync_all().expect("on the disk");
        space.remove(&path).expect("deleted");
        assert!(!path.exists() && space.releasing.lock().is_some());
    }

    #[test]
    fn waits_for_delayed_release_of_deleted_space() {
        let polls = Cell::new(0);
        let committed = Cell::new(false);
        let poll_free_bytes = || {
            polls.set(polls.get() + 1);
            Ok(if committed.get() { 90 } else { 10 })
        };
        let commit = || committed.set(true);
        let wait = |free_bytes, timeout_s, wanted| {
            polls.set(0);
            let until = Instant::now() + Duration::from_secs(timeout_s);
            wait_for_release(
                PendingRelease { free_bytes, deadline: until },
                wanted,
                &poll_free_bytes,
                &commit,
            )
            .expect("a disk")
        };
        assert_eq!((wait(100, 60, 5), polls.get()), (10, 1), "enough is free");
        assert_eq!(wait(100, 60, 80), 90, "enough once the transaction has ended");
        assert!(committed.get());
        assert_eq!((wait(90, 60, 200), polls.get()), (90, 1), "all is released: no more will come");
        assert_eq!((wait(100, 0, 200), polls.get()), (90, 1), "deadline has passed");
        assert_eq!(wait(100, 60, 200), 90, "gives up without progress");
        assert!(polls.get() > POLLS_UNTIL_COMMIT);
    }
}
