//! A file that occupies the space that a start needs, so that a node can start on a full disk and then free it.

use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate, statvfs};

/// Enough for a new index, and for the files that the daemons write at their start.
const RESERVE_BYTES: u64 = 256 << 10;
/// The file is created only while this much is free.
const MIN_FREE_BYTES: u64 = 16 << 20;
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

fn free_bytes(file: &Path) -> Option<u64> {
    statvfs(file.parent()?).ok().map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Deletes the file if the disk is full, and otherwise creates it. A failure matters only to a later start.
pub(crate) fn prepare(file: &Path) {
    if free_bytes(file).is_some_and(|free| free < RESERVE_BYTES) && fs::remove_file(file).is_ok() {
        tracing::warn!(
            "the disk is full, so the node starts with its reserve: run `velo du` and `velo prune`"
        );
    }
    restore(file);
}

/// Adds the remedy to the error of a start, if the disk is full.
pub(crate) fn explain(file: &Path, error: anyhow::Error) -> anyhow::Error {
    if free_bytes(file).is_none_or(|free| free >= RESERVE_BYTES) {
        return error;
    }
    error.context(
        "the disk is full: delete other programs' files until `df` shows available space, \
         or release the blocks that ext4 reserves for root with `tune2fs -m 0 DEVICE`",
    )
}

/// Creates the file again once there is space. Never returns.
pub(crate) async fn restore_loop(file: &Path) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        restore(file);
    }
}

fn restore(file: &Path) {
    if file.metadata().is_ok_and(|metadata| metadata.len() == RESERVE_BYTES)
        || free_bytes(file) < Some(MIN_FREE_BYTES)
    {
        return;
    }
    let created =
        File::create(file).and_then(|file| Ok(fallocate(file, FallocateFlags::empty(), 0, RESERVE_BYTES)?));
    if let Err(error) = created {
        tracing::debug!(%error, "cannot reserve space for the next start");
    }
}
