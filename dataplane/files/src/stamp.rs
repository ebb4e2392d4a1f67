//! Detects changes of a file from its metadata.
//!
//! Linux updates a file's timestamps before a write, a mapped write or a truncation changes its data. If the
//! [`Stamp`] is the same before and after a read, the data was therefore stable. This needs three conditions,
//! which [`has_precise_timestamps`], [`wait_for_timestamp_tick`] and [`may_have_writer`] check.

use std::fs::{File, Metadata};
use std::os::fd::{AsFd, AsRawFd as _};
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The metadata that changes with a file's content. It also changes with its links and permissions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stamp {
    /// The inode number.
    pub inode: u64,
    /// Its size.
    pub size_bytes: u64,
    /// The mtime, in seconds and nanoseconds since 1970. Programs can set it.
    pub modified: (i64, i64),
    /// The ctime. Programs cannot set it.
    pub changed: (i64, i64),
}

impl Stamp {
    /// Takes the stamp from a file's metadata.
    pub fn of(metadata: &Metadata) -> Self {
        Self {
            inode: metadata.ino(),
            size_bytes: metadata.len(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        }
    }

    /// Whether the stamps are equal except for the ctime, as after `chmod` or `ln`.
    pub fn has_content_of(&self, other: &Self) -> bool {
        let content = |stamp: &Self| (stamp.inode, stamp.size_bytes, stamp.modified);
        content(self) == content(other)
    }
}

/// An upper bound for the tick of the kernel's timestamp clock.
const TICK: Duration = Duration::from_millis(12);

/// Waits until any further change would produce a different stamp. Before Linux 6.13, changes within one
/// clock tick get the same timestamp. Returns false if the ctime is in the future.
pub fn wait_for_timestamp_tick(stamp: &Stamp) -> bool {
    let seconds = Duration::from_secs(stamp.changed.0.max(0) as u64);
    let settled = UNIX_EPOCH + seconds + Duration::from_nanos(stamp.changed.1.max(0) as u64) + TICK;
    match settled.duration_since(SystemTime::now()) {
        Ok(remaining) if remaining <= TICK => {
            std::thread::sleep(remaining);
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
pub(crate) fn fs_type(file: impl AsFd) -> Option<u32> {
    rustix::fs::fstatfs(file).ok().map(|fs_type| fs_type.f_type as u32)
}

/// Whether a file is on tmpfs.
pub fn is_on_tmpfs(file: impl AsFd) -> bool {
    fs_type(file) == Some(TMPFS)
}

/// Whether a file or directory is on a known local file system with sub-second timestamps.
pub fn has_precise_timestamps(file: impl AsFd) -> bool {
    let supported = [EXT, XFS, BTRFS, BCACHEFS, F2FS, TMPFS];
    // An old ext3 keeps seconds only. `mkfs` leaves whole seconds too, but an inode with a time of birth has room for more.
    let birth = rustix::fs::StatxFlags::BTIME;
    let has_birth = || {
        rustix::fs::statx(&file, "", rustix::fs::AtFlags::EMPTY_PATH, birth)
            .is_ok_and(|stat| stat.stx_mask & birth.bits() != 0)
    };
    let has_nanoseconds = |stat: rustix::fs::Stat| stat.st_ctime_nsec != 0 || stat.st_mtime_nsec != 0;
    fs_type(&file).is_some_and(|fs_type| supported.contains(&fs_type))
        && (rustix::fs::fstat(&file).is_ok_and(has_nanoseconds) || has_birth())
}

/// Whether a process may be writing to the file. Writes in progress and dirty mapped pages can change data
/// without updating the timestamps again. `file` must be open read-only.
pub fn may_have_writer(file: &File) -> bool {
    // The kernel grants a read lease only if no process has the file open for writing.
    if let Some(is_granted) = try_lease(file, libc::F_RDLCK) {
        return !is_granted;
    }
    // Only the file's owner gets a lease. As a fallback, a flush makes the next mapped write update the
    // timestamps, except on tmpfs.
    is_on_tmpfs(file) || file.sync_data().is_err()
}

/// Whether the file is known to be open or mapped through anything but this descriptor and its duplicates.
pub fn is_open_elsewhere(file: &File) -> bool {
    try_lease(file, libc::F_WRLCK) == Some(false)
}

/// Takes and releases a lease. Returns false if other users of the file prevent it, and `None` for other errors.
fn try_lease(file: &File, kind: libc::c_int) -> Option<bool> {
    /// `F_SETSIG`, which `libc` does not have for all systems.
    const SET_SIGNAL: libc::c_int = 10;
    let fd = file.as_raw_fd();
    // A process that opens the file meanwhile blocks, and this one gets a signal. The default SIGIO would kill
    // it, so SIGURG is selected, which is ignored.
    // SAFETY: these calls take only integers, and the descriptor is open.
    if unsafe {
        libc::fcntl(fd, SET_SIGNAL, libc::SIGURG) == 0 && libc::fcntl(fd, libc::F_SETLEASE, kind) == 0
    } {
        // SAFETY: as above.
        unsafe { libc::fcntl(fd, libc::F_SETLEASE, libc::F_UNLCK) };
        return Some(true);
    }
    (std::io::Error::last_os_error().raw_os_error() == Some(libc::EAGAIN)).then_some(false)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn stamp_distinguishes_content_and_permission_changes() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("file");
        std::fs::write(&path, b"one").expect("written");
        let stamp = || Stamp::of(&std::fs::metadata(&path).expect("a file"));
        let first = stamp();
        assert!(wait_for_timestamp_tick(&first) && first == stamp());
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).expect("a mode");
        let private = stamp();
        assert!(private != first && private.has_content_of(&first));
        assert!(wait_for_timestamp_tick(&private));
        std::fs::write(&path, b"two").expect("written");
        assert!(!stamp().has_content_of(&private));
        let future = Stamp { changed: (i64::from(u32::MAX), 0), ..first };
        assert!(!wait_for_timestamp_tick(&future));
    }

    #[test]
    fn an_open_writer_is_detected() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("file");
        let mut writer = File::create(&path).expect("a file");
        writer.write_all(b"content").expect("written");
        let reader = File::open(&path).expect("a file");
        if !has_precise_timestamps(&reader) {
            return;
        }
        assert!(may_have_writer(&reader));
        drop(writer);
        assert!(!may_have_writer(&reader) && !may_have_writer(&reader));
        // This would block if the lease had not been released.
        drop(File::options().write(true).open(&path).expect("a file"));
    }
}
