//! Permissions of what is written: as the tree says, less the umask. What replaces a file keeps its owner and its permissions. Nothing
//! becomes more readable than its source.

use std::ffi::OsStr;
use std::os::fd::BorrowedFd;

use rustix::fs::{AtFlags, FileType, Gid, Mode, Stat, Uid};
use rustix::io::Errno;
use velo_object::{EntryKind, Readers};

/// What a new file may be, and the file that it replaces.
#[derive(Debug, Clone, Copy)]
pub struct Permissions {
    kind: EntryKind,
    readers: Readers,
    replaced: Option<Stat>,
}

impl Permissions {
    /// Of a file that is to be `name` in `dir`.
    pub fn of(dir: BorrowedFd<'_>, name: &OsStr, kind: EntryKind, readers: Readers) -> Self {
        let stands = rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).ok();
        let replaced = stands.filter(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile);
        Self { kind, readers, replaced }
    }

    /// Who may read it in the end.
    pub fn readers(&self) -> Readers {
        self.replaced.map_or(self.readers, |stat| self.readers.min(Readers::of(stat.st_mode, 4)))
    }

    /// To create the file with. Until it has the permissions of the one that it replaces, it is its owner's alone.
    pub fn at_first(&self) -> Mode {
        let readers = if self.replaced.is_some() { Readers::Owner } else { self.readers };
        Mode::from_raw_mode(self.kind.mode() & readers.mask())
    }

    /// Gives a whole file, which was created so, its permissions and its owner. It takes its name right afterwards.
    ///
    /// # Errors
    /// What the system says.
    pub fn apply(&self, dir: BorrowedFd<'_>, file: BorrowedFd<'_>) -> Result<(), Errno> {
        let Some(replaced) = &self.replaced else { return Ok(()) };
        let own = rustix::fs::fstat(file)?;
        let mut mode = with_kind(replaced.st_mode & 0o777, self.kind) & self.readers.mask();
        // Where everybody may make files, the owner of one gets no right to what replaces it.
        let stranger = own.st_uid != replaced.st_uid && rustix::fs::fstat(dir)?.st_mode & 0o002 != 0;
        if stranger || !take_owner(file, &own, replaced) {
            // The group is another one: it may do what everybody may.
            mode &= 0o707 | (mode & 0o007) << 3;
        }
        rustix::fs::fchmod(file, Mode::from_raw_mode(mode))
    }

    /// The same for a file that another run may have created, for another kind of entry.
    ///
    /// # Errors
    /// What the system says.
    pub fn apply_to_found(&self, dir: BorrowedFd<'_>, file: BorrowedFd<'_>) -> Result<(), Errno> {
        if self.replaced.is_some() {
            return self.apply(dir, file);
        }
        let is = rustix::fs::fstat(file)?.st_mode & 0o777;
        let mode = with_kind(is, self.kind) & self.readers.mask();
        if mode == is { Ok(()) } else { rustix::fs::fchmod(file, Mode::from_raw_mode(mode)) }
    }
}

/// Whoever may read an executable may run it; nobody may run another file.
fn with_kind(mode: u32, kind: EntryKind) -> u32 {
    if kind == EntryKind::Executable { mode | (mode & 0o444) >> 2 } else { mode & !0o111 }
}

/// Gives a file the owner and the group of another one. False where its group is another one afterwards.
fn take_owner(file: BorrowedFd<'_>, own: &Stat, other: &Stat) -> bool {
    if (own.st_uid, own.st_gid) == (other.st_uid, other.st_gid) {
        return true;
    }
    let (owner, group) = (Uid::from_raw(other.st_uid), Gid::from_raw(other.st_gid));
    // An ordinary user may at most give it another of his groups.
    rustix::fs::fchown(file, Some(owner), Some(group)).is_ok()
        || own.st_gid == other.st_gid
        || rustix::fs::fchown(file, None, Some(group)).is_ok()
}

/// Takes the right to read a file from all but `readers`.
///
/// # Errors
/// What the system says.
pub fn narrow(file: BorrowedFd<'_>, mode: u32, readers: Readers) -> Result<(), Errno> {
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
        assert_eq!(permissions.at_first().as_raw_mode() & 0o077, 0);
        let new = tempfile::tempfile_in(path.path()).expect("a file");
        permissions.apply(dir.as_fd(), new.as_fd()).expect("applied");
        new.metadata().expect("a file").mode() & 0o777
    }

    #[test]
    fn what_replaces_a_file_is_no_more_readable_than_it_and_than_its_source() {
        use EntryKind::{Executable, File};
        assert_eq!(replacing(0o600, File, Readers::Everybody), 0o600);
        assert_eq!(replacing(0o664, File, Readers::Everybody), 0o664);
        assert_eq!(replacing(0o644, File, Readers::Owner), 0o600);
        assert_eq!(replacing(0o640, Executable, Readers::Everybody), 0o750);
        assert_eq!(replacing(0o755, File, Readers::Group), 0o640);
    }

    #[test]
    fn a_new_file_is_created_as_narrow_as_its_source() {
        let path = tempfile::tempdir().expect("a directory");
        let dir = std::fs::File::open(path.path()).expect("a directory");
        let mode = |kind, readers| {
            Permissions::of(dir.as_fd(), OsStr::new("new"), kind, readers).at_first().as_raw_mode()
        };
        assert_eq!(mode(EntryKind::File, Readers::Owner), 0o600);
        assert_eq!(mode(EntryKind::Executable, Readers::Group), 0o750);
        assert_eq!(mode(EntryKind::File, Readers::Everybody), 0o644);
    }
}
