//! Finds out whether a read would wait for a device, and brings a range into the page cache.

use std::fs::File;
use std::io::IoSliceMut;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::LazyLock;

use rustix::io::{Errno, ReadWriteFlags, preadv2};

static NULL: LazyLock<Option<File>> = LazyLock::new(|| File::options().write(true).open("/dev/null").ok());

/// Whether both ends of a range are in memory. It does not block. A file system that cannot tell counts as slow.
pub fn is_cached(file: &File, range: Range<u64>) -> bool {
    let probe = |offset| preadv2(file, &mut [IoSliceMut::new(&mut [0])], offset, ReadWriteFlags::NOWAIT);
    match probe(range.start).and_then(|_| probe(range.end.saturating_sub(1))) {
        Ok(_) => true,
        Err(Errno::AGAIN) => false,
        // Only files in memory have seals. Asking for the type of the file system would wait for a server of NFS.
        Err(_) => rustix::fs::fcntl_get_seals(file).is_ok(),
    }
}

/// Waits until a range is in the page cache, without a copy if possible. The next read reports any error.
pub fn load(file: &File, mut range: Range<u64>) {
    while !range.is_empty() {
        let len = (range.end - range.start) as usize;
        let sent =
            NULL.as_ref().and_then(|null| rustix::fs::sendfile(null, file, Some(&mut range.start), len).ok());
        if sent.is_none_or(|count| count == 0) {
            return drop(file.read_exact_at(&mut vec![0; len], range.start));
        }
    }
}
