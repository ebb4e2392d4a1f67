//! Early writeback, which keeps the disk busy during a transfer.

use std::fs::File;
use std::os::fd::AsRawFd;

/// Starts the writeback of a range without waiting, so that the final flush is short. That flush reports any
/// errors.
pub fn begin_writeback(file: &File, offset_bytes: u64, len_bytes: u64) {
    let (Ok(offset), Ok(len)) = (i64::try_from(offset_bytes), i64::try_from(len_bytes)) else { return };
    // SAFETY: the call takes only integers.
    let _ = unsafe { libc::sync_file_range(file.as_raw_fd(), offset, len, libc::SYNC_FILE_RANGE_WRITE) };
}
