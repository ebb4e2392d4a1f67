//! Allocates extents ahead of direct writes. ext4 locks the whole file for a direct write into a hole, but
//! since Linux 6.3 not for one into an allocated extent. XFS needs no allocation.

use std::collections::HashSet;
use std::fs::File;

use rustix::fs::{FallocateFlags, fallocate, fstatvfs};

/// The unit of allocation. Each allocation waits for all running writes.
const WINDOW_BYTES: u64 = 256 << 20;
/// Data to write before the first allocation. A sparse file usually shows its first hole by then.
const MIN_WRITTEN_BYTES: u64 = 4 << 20;
/// Allocated space counts as both used and reserved until it is written. So its amount is limited, and a
/// nearly full disk gets none.
const MAX_LEAD_BYTES: u64 = 2 * WINDOW_BYTES;
const MIN_FREE_BYTES: u64 = 8 << 30;
/// A file that will be complete needs no such limit if it takes at most 1/n of the free space. The pieces of a swarm
/// arrive all over it.
const AMPLE_SHARE: u64 = 4;

fn free_bytes(file: &File) -> u64 {
    fstatvfs(file).map_or(0, |disk| disk.f_bavail * disk.f_frsize)
}

/// The allocated windows of one file.
#[derive(Debug, Default)]
pub(crate) struct Preallocation {
    windows: HashSet<u64>,
    stopped: bool,
    is_unlimited: bool,
}

impl Preallocation {
    pub(crate) fn expect_all(&mut self, file: &File, size_bytes: u64) {
        self.is_unlimited = free_bytes(file) / AMPLE_SHARE >= size_bytes;
    }

    pub(crate) fn covers(&self, offset_bytes: u64) -> bool {
        self.windows.contains(&(offset_bytes / WINDOW_BYTES))
    }

    /// Returns whether to allocate the window of a write that follows `written_bytes` of others.
    pub(crate) fn is_due(&self, offset_bytes: u64, written_bytes: u64) -> bool {
        !self.stopped
            && !self.covers(offset_bytes)
            && written_bytes >= MIN_WRITTEN_BYTES
            && (self.is_unlimited
                || self.windows.len() as u64 * WINDOW_BYTES <= written_bytes + MAX_LEAD_BYTES)
    }

    /// Allocates the window of an offset. A failure only costs speed.
    pub(crate) fn allocate(&mut self, file: &File, offset_bytes: u64, size_bytes: u64) {
        self.stopped |= free_bytes(file) < MIN_FREE_BYTES;
        // A failed call may have allocated a part, so its window is recorded too.
        if !self.stopped && self.windows.insert(offset_bytes / WINDOW_BYTES) {
            let start = offset_bytes - offset_bytes % WINDOW_BYTES;
            let len = WINDOW_BYTES.min(size_bytes - start);
            self.stopped = fallocate(file, FallocateFlags::KEEP_SIZE, start, len).is_err();
        }
    }

    /// Ends allocation, which would fill the holes of a sparse file.
    pub(crate) fn stop(&mut self) {
        self.stopped = true;
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped
    }
}
