//! Permissions of written files. A new file gets the tree's mode, less the umask. A replacement keeps the old
//! file's owner and mode. No file becomes more readable than its source.

use std::ffi::OsStr;
use std::os::fd::BorrowedFd;

use rustix::fs::{AtFlags, FileType, Gid, Mode, Stat, Uid};
use rustix::io::Errno;
use velo_object::{EntryKind, Readers};

/// The limits for a new file's mode, and the metadata of the file that it replaces.
#[derive(Debug, Clone, Copy)]
pub struct Permissions {
    kind: EntryKind,
    readers: Readers,
    replaced: Option<Stat>,
}

impl Permissions {
    /// Determines the permissions for `name` in `dir`.
    pub fn of(dir: BorrowedFd<'_>, name: &OsStr, kind: EntryKind, readers: Readers) -> Self {
        let existing = rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).ok();
        let replaced = existing.filter(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile);
        Self { kind, readers, replaced }
    }

    /// Returns the readers of the finished file.
    pub fn readers(&self) -> Readers {
        self.replaced.map_or(self.readers, |stat| self.readers.min(Readers::of(stat.st_mode, 4)))
    }

    /// Returns the creation mode. A replacement is private until it gets the old file's permissions.
    pub fn initial_mode(&self) -> Mode {
        let readers = if self.replaced.is_some() { Readers::Owner } else { self.readers };
        Mode::from_raw_mode(self.kind.mode() & readers.mask())
    }

    /// Sets the final mode and owner, just before the rename.
    pub fn apply(&self, dir: BorrowedFd<'_>, file: BorrowedFd<'_>) -> Result<(), Errno> {
        let Some(replaced) = &self.replaced else { return Ok(()) };
        let new_stat = rustix::fs::fstat(file)?;
        let mut mode = with_kind(replaced.st_mode & 0o777, self.kind) & self.readers.mask();
        // In a world-writable directory, creating a file must not grant ownership of its replacement.
        let is_untrusted = new_stat.st_uid != replaced.st_uid && rustix::fs::fstat(dir)?.st_mode & 0o002 != 0;
        if is_untrusted || !copy_ownership(file, &new_stat, replaced) {
            // The group differs, so it gets no more rights than others.
            mode &= 0o707 | (mode & 0o007) << 3;
        }
        rustix::fs::fchmod(file, Mode::from_raw_mode(mode))
    }

    /// Like [`Self::apply`], for a resumed file that may have been created with another mode.
    pub fn apply_to_resumed(&self, dir: BorrowedFd<'_>, file: BorrowedFd<'_>) -> Result<(), Errno> {
        if self.replaced.is_some() {
            return self.apply(dir, file);
        }
        let current_mode = rustix::fs::fstat(file)?.st_mode & 0o777;
        let mode = with_kind(current_mode, self.kind) & self.readers.mask();
        if mode == current_mode { Ok(()) } else { rustix::fs::fchmod(file, Mode::from_raw_mode(mode)) }
    }
}

/// Makes an executable runnable by all its readers, and clears the execute bits of other files.
fn with_kind(mode: u32, kind: EntryKind) -> u32 {
    if kind == EntryKind::Executable { mode | (mode & 0o444) >> 2 } else { mode & !0o111 }
}

/// Copies the owner and group of `other`. Returns whether the group matches afterwards.
fn copy_ownership(file: BorrowedFd<'_>, new_stat: &Stat, other: &Stat) -> bool {
    if (new_stat.st_uid, new_stat.st_gid) == (other.st_uid, other.st_gid) {
        return true;
    }
    let owner = Uid::from_raw(other.st_uid);
    let group = Gid::from_raw(other.st_gid);
    // An unprivileged user can only change the group.
    rustix::fs::fchown(file, Some(owner), Some(group)).is_ok()
        || new_stat.st_gid == other.st_gid
        || rustix::fs::fchown(file, None, Some(group)).is_ok()
}

/// Restricts a file's mode to `readers`.
pub fn restrict_readers(file: BorrowedFd<'_>, mode: u32, readers: Readers) -> Result<(), Errno> {
    if Readers::of(mode, 4) <= readers {
        return Ok(());
    }
    rustix::fs::fchmod(file, Mode::from_raw_mode(mode & 0o777 & readers.mask()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsFd;
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

    /// The mode of a file that takes the place of one with `mode`.
    fn replacing(mode: u32, kind: EntryKind, readers: Readers) -> u32 {
        let path = tempfile::tempdir().expect("a directory");
        let dir = std::fs::File::open(path.path()).expect("a directory");
        let old = path.path().join("old");
        std::fs::write(&old, b"").expect("a file");
        std::fs::set_permissions(&old, std::fs::Permissions::from_mode(mode)).expect("a mode");
        let permissions = Permissions::of(dir.as_fd(), OsStr::new("old"), kind, readers);
        assert_eq!(permissions.initial_mode().as_raw_mode() & 0o077, 0);
        let new = tempfile::tempfile_in(path.path()).expect("a file");
        permissions.apply(dir.as_fd(), new.as_fd()).expect("applied");
        new.metadata().expect("a file").mode() & 0o777
    }

    #[test]
    fn a_replacement_is_no_more_readable_than_the_old_file_or_its_source() {
        use EntryKind::{Executable, File};
        assert_eq!(replacing(0o600, File, Readers::Everybody), 0o600);
        assert_eq!(replacing(0o664, File, Readers::Everybody), 0o664);
        assert_eq!(replacing(0o644, File, Readers::Owner), 0o600);
        assert_eq!(replacing(0o640, Executable, Readers::Everybody), 0o750);
        assert_eq!(replacing(0o755, File, Readers::Group), 0o640);
    }

    #[test]
    fn a_new_file_inherits_the_readers_of_its_source() {
        let path = tempfile::tempdir().expect("a directory");
        let dir = std::fs::File::open(path.path()).expect("a directory");
        let mode = |kind, readers| {
            Permissions::of(dir.as_fd(), OsStr::new("new"), kind, readers).initial_mode().as_raw_mode()
        };
        assert_eq!(mode(EntryKind::File, Readers::Owner), 0o600);
        assert_eq!(mode(EntryKind::Executable, Readers::Group), 0o750);
        assert_eq!(mode(EntryKind::File, Readers::Everybody), 0o644);
    }
}
