//! Whether a file is still what it was when it was read.
//!
//! Linux changes a file's times before it changes the file's bytes, whether a program writes, maps the file or cuts it. So a file that has the same
//! [`Stamp`] before and after a read had the same bytes all the while, under three conditions, which [`can_tell`], [`settle`] and [`is_written_to`] check.

use std::fs::{File, Metadata};
use std::os::fd::{AsFd, AsRawFd as _};
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// What changes with the content of a file. It also changes with the file's names and permissions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stamp {
    /// The number of the file in its file system.
    pub inode: u64,
    /// Its size.
    pub size_bytes: u64,
    /// When its content changed last, in seconds and nanoseconds since 1970. A program can set this time.
    pub modified: (i64, i64),
    /// When anything of it changed last. No program can set this time.
    pub changed: (i64, i64),
}

impl Stamp {
    /// Of a file.
    pub fn of(metadata: &Metadata) -> Self {
        Self {
            inode: metadata.ino(),
            size_bytes: metadata.len(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        }
    }

    /// Whether the difference to another stamp of the file can be one of its names or permissions alone.
    pub fn has_content_of(&self, other: &Self) -> bool {
        let content = |stamp: &Self| (stamp.inode, stamp.size_bytes, stamp.modified);
        content(self) == content(other)
    }
}

/// The longest time between two ticks of the kernel's clock, by which files get their times, and a little more.
const TICK: Duration = Duration::from_millis(12);

/// Waits until a change of a file that has this stamp gives it another one. Before Linux 6.13 two changes within one tick of the kernel's
/// clock have the same time. False where the time of the last change lies in the future.
pub fn settle(stamp: &Stamp) -> bool {
    let seconds = Duration::from_secs(stamp.changed.0.max(0) as u64);
    let settled = UNIX_EPOCH + seconds + Duration::from_nanos(stamp.changed.1.max(0) as u64) + TICK;
    match settled.duration_since(SystemTime::now()) {
        Ok(left) if left <= TICK => {
            std::thread::sleep(left);
            true
        }
        Ok(_) => false,
        Err(_) => true,
    }
}

pub(crate) const EXT: u32 = 0xEF53;
pub(crate) const XFS: u32 = 0x5846_5342;
const BTRFS: u32 = 0x9123_683E;
const BCACHEFS: u32 = 0xCA45_1A4E;
const F2FS: u32 = 0xF2F5_2010;
const TMPFS: u32 = 0x0102_1994;

/// The kind of file system that a file is on.
pub(crate) fn system(file: impl AsFd) -> Option<u32> {
    rustix::fs::fstatfs(file).ok().map(|system| system.f_type as u32)
}

/// Whether a file lies in a tmpfs.
pub fn is_in_memory(file: impl AsFd) -> bool {
    system(file) == Some(TMPFS)
}

/// Whether the times of a file (or of files in a directory) tell of every change: only on file systems of this host, which keep times exactly.
pub fn can_tell(file: impl AsFd) -> bool {
    let known = [EXT, XFS, BTRFS, BCACHEFS, F2FS, TMPFS];
    // An old ext3 keeps seconds only.
    let exact = |stat: rustix::fs::Stat| stat.st_ctime_nsec != 0 || stat.st_mtime_nsec != 0;
    system(&file).is_some_and(|system| known.contains(&system)) && rustix::fs::fstat(&file).is_ok_and(exact)
}

/// Whether a program may be writing to a file now. A write that has begun, and a page that is mapped and was written to, may change bytes
/// without another change of the times. `file` must be open for reading only.
pub fn is_written_to(file: &File) -> bool {
    /// `F_SETSIG`, which `libc` does not have for all systems.
    const SET_SIGNAL: libc::c_int = 10;
    let fd = file.as_raw_fd();
    // A read lease is given only where nobody has the file open for writing. Whoever opens it before the lease is given back waits that long, and
    // the kernel sends this process a signal: by default one that ends it, so another one is chosen, which is ignored.
    // SAFETY: calls with numbers only, on a descriptor that is open.
    let leased = unsafe {
        libc::fcntl(fd, SET_SIGNAL, libc::SIGURG) == 0
            && libc::fcntl(fd, libc::F_SETLEASE, libc::c_int::from(libc::F_RDLCK as i16)) == 0
    };
    if leased {
        // SAFETY: as above.
        unsafe { libc::fcntl(fd, libc::F_SETLEASE, libc::c_int::from(libc::F_UNLCK as i16)) };
        return false;
    }
    let refused = std::io::Error::last_os_error().raw_os_error();
    if refused == Some(libc::EAGAIN) {
        return true;
    }
    // Only the owner of a file gets a lease. After a flush the kernel notices the next write to a mapped page, but not in memory, where nothing is
    // flushed.
    is_in_memory(file) || file.sync_data().is_err()
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_stamp_changes_with_the_content_and_tells_permissions_apart() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("file");
        std::fs::write(&path, b"one").expect("written");
        let stamp = || Stamp::of(&std::fs::metadata(&path).expect("a file"));
        let first = stamp();
        assert!(settle(&first) && first == stamp());
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).expect("a mode");
        let private = stamp();
        assert!(private != first && private.has_content_of(&first));
        assert!(settle(&private));
        std::fs::write(&path, b"two").expect("written");
        assert!(!stamp().has_content_of(&private));
        let future = Stamp { changed: (i64::from(u32::MAX), 0), ..first };
        assert!(!settle(&future));
    }

    #[test]
    fn who_writes_to_a_file_is_seen() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("file");
        let mut writer = File::create(&path).expect("a file");
        writer.write_all(b"content").expect("written");
        let reader = File::open(&path).expect("a file");
        if !can_tell(&reader) {
            return;
        }
        assert!(is_written_to(&reader));
        drop(writer);
        assert!(!is_written_to(&reader) && !is_written_to(&reader));
        // The lease was given back: nobody waits for it.
        drop(File::options().write(true).open(&path).expect("a file"));
    }
}
