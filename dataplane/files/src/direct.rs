//! Direct I/O: writes that go from the caller's memory to the disk, and not into the page cache.

use std::fs::File;
use std::os::fd::AsRawFd as _;

use rustix::fs::{Mode, OFlags, fcntl_getfl};

use crate::stamp::{EXT, XFS, system};

/// Address, offset and length of a direct write are multiples of this.
const ALIGNMENT_BYTES: usize = 4096;

/// Opens a file again, for direct writes. None if this process may not open it, or if it is not on ext4 or XFS. These two keep the page cache
/// correct for programs that read the file meanwhile.
pub(crate) fn reopen(file: &File) -> Option<File> {
    // The descriptor can be a caller's. The new one must permit nothing more.
    let flags = fcntl_getfl(file).ok()?;
    let is_writable = flags.intersects(OFlags::WRONLY | OFlags::RDWR) && !flags.contains(OFlags::APPEND);
    if !is_writable || !matches!(system(file)?, EXT | XFS) || !file.metadata().ok()?.is_file() {
        return None;
    }
    // Without NONBLOCK this would wait for a caller that holds a lease.
    let flags = OFlags::WRONLY | OFlags::DIRECT | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    rustix::fs::open(path, flags, Mode::empty()).ok().map(File::from)
}

/// Whether these bytes can be written directly at this offset.
pub(crate) fn is_aligned(bytes: &[u8], offset_bytes: u64) -> bool {
    (bytes.as_ptr().addr() | bytes.len() | offset_bytes as usize).is_multiple_of(ALIGNMENT_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_writable_file_on_a_disk_is_opened_again() {
        let named = tempfile::NamedTempFile::new_in(env!("CARGO_MANIFEST_DIR")).expect("a file");
        let read_only = File::open(named.path()).expect("readable");
        let appending = File::options().append(true).open(named.path()).expect("writable");
        assert!(reopen(&read_only).is_none() && reopen(&appending).is_none());
        assert_eq!(reopen(named.as_file()).is_some(), matches!(system(named.as_file()), Some(EXT | XFS)));
        assert!(reopen(&tempfile::tempfile_in("/dev/shm").expect("a file")).is_none());
    }
}
