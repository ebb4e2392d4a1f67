//! Detection of shared file systems, and hints for I/O errors.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::{AtFlags, StatxFlags, makedev, statx};

/// File systems that several hosts may use at once, or a host and its guests: NFS, SMB (two), Ceph, 9P, FUSE,
/// GFS2, OCFS2 and Lustre (statfs(2)).
const SHARED: [u32; 9] = [
    0x6969,
    0xff53_4d42,
    0xfe53_4d42,
    0x00c3_6400,
    0x0102_1997,
    0x6573_5546,
    0x0116_1970,
    0x7461_636f,
    0x0bd0_0bd0,
];

/// Whether other hosts may use the file system of this path.
///
/// # Errors
/// If the path cannot be examined.
pub fn is_shared(path: &Path) -> io::Result<bool> {
    Ok(SHARED.contains(&(rustix::fs::statfs(path)?.f_type as u32)))
}

/// Returns a hint to append to the message of an I/O error, or an empty string if there is none.
pub fn remedy(error: &io::Error) -> &'static str {
    match error.raw_os_error() {
        Some(libc::EROFS) => ": mount it read-write; if it became read-only by itself, `dmesg` shows why",
        Some(libc::ENOSPC) => ": free disk space",
        Some(libc::EDQUOT) => ": free disk space, or raise the quota",
        Some(libc::ENOTCONN | libc::ECONNABORTED | libc::ESTALE) => {
            ": the file system has lost its server; mount it again"
        }
        Some(libc::EIO) => ": see `dmesg`; if a network file system has lost its server, mount it again",
        _ => "",
    }
}

/// Returns the device of a file, without a request to its file server. It is 0 if that fails.
pub fn device_of(file: &File) -> u64 {
    let stat = statx(file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::empty());
    stat.map_or(0, |stat| makedev(stat.stx_dev_major, stat.stx_dev_minor))
}
