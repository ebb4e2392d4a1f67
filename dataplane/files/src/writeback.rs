//! The writeback of a file before its flush: an early start keeps the disk busy, and errors show early.

use std::fs::File;
use std::os::fd::AsRawFd;

use parking_lot::Mutex;

/// Starts the writeback of a range without waiting, so that the final flush is short. That flush reports any
/// errors.
pub fn begin_writeback(file: &File, offset_bytes: u64, len_bytes: u64) {
    let (Ok(offset), Ok(len)) = (i64::try_from(offset_bytes), i64::try_from(len_bytes)) else { return };
    // SAFETY: the call takes only integers.
    let _ = unsafe { libc::sync_file_range(file.as_raw_fd(), offset, len, libc::SYNC_FILE_RANGE_WRITE) };
}

/// Tells without waiting whether the disk has lost a write to a file. Such bytes read as zeros once their page is evicted.
#[derive(Debug)]
pub struct WritebackErrors {
    /// The kernel reports an error once to each open file, so the flush must use another.
    file: File,
    has_any: Mutex<bool>,
}

impl WritebackErrors {
    /// Starts to watch a file. Returns `None` if that is impossible. overlayfs keeps the errors in another inode.
    pub fn of(file: &File) -> Option<Self> {
        const OVERLAYFS: u32 = 0x794C_7630;
        rustix::fs::fstatfs(file).ok().filter(|stat| stat.f_type as u32 != OVERLAYFS)?;
        let file = File::open(format!("/proc/self/fd/{}", file.as_raw_fd())).ok()?;
        Some(Self { file, has_any: Mutex::new(false) })
    }

    /// Whether a writeback has failed so far.
    pub fn has_any(&self) -> bool {
        let mut has_any = self.has_any.lock();
        // No file has this offset, so there is no page to wait for.
        let offset = 1 << 62;
        // SAFETY: the call takes only integers.
        *has_any |= unsafe {
            libc::sync_file_range(self.file.as_raw_fd(), offset, 1, libc::SYNC_FILE_RANGE_WAIT_BEFORE)
        } != 0;
        *has_any
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_sound_file_has_no_errors_before_and_after_its_flush() {
        let mut file = tempfile::tempfile_in("/dev/shm").unwrap();
        let errors = WritebackErrors::of(&file).unwrap();
        file.write_all(&[7; 8192]).unwrap();
        assert!(!errors.has_any());
        file.sync_all().unwrap();
        assert!(!errors.has_any());
    }
}
