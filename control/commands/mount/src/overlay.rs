//! Writable mounts: an overlayfs on top of the FUSE mount stores changes in a separate directory.
//!
//! | entry | purpose |
//! |---|---|
//! | `content` | id of the underlying content; locked while the directory is in use |
//! | `files` | upper directory of overlayfs: changed files, new files and whiteouts |
//! | `work` | work directory of overlayfs |

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Mode, OFlags};
use velo_object::ObjectId;

use crate::MountError;
use crate::stale::{is_overlay_of, overlay_source};

/// A locked directory for changes. It is opened before mounting, because the mount might hide it.
#[derive(Debug)]
pub(crate) struct Changes {
    path: PathBuf,
    files: OwnedFd,
    work: OwnedFd,
    /// Whether this mount created the layer.
    is_new: bool,
    /// Holds the lock.
    content: File,
}

/// The layer with the changes, mounted over the content at the same path.
#[derive(Debug)]
pub(crate) struct Overlay {
    path: PathBuf,
    /// `/proc/self/mountinfo`, polled for changes.
    mount_table: File,
    /// Cached, because `poll` reports each change only once.
    ended: bool,
    _content: File,
}

fn changes_error(path: &Path, reason: impl ToString) -> MountError {
    MountError::Changes { path: path.to_owned(), reason: reason.to_string() }
}

fn open(folder: &Path) -> io::Result<OwnedFd> {
    Ok(rustix::fs::open(folder, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?)
}

impl Changes {
    /// Opens and locks the directory at `path` for changes to the content `id`.
    pub(crate) fn open(path: &Path, id: ObjectId) -> Result<Self, MountError> {
        if !rustix::process::geteuid().is_root() {
            return Err(changes_error(path, "only root can create a writable mount"));
        }
        let content = lock_for_content(path, id)?;
        let failed = |error: io::Error| changes_error(path, error);
        let mut is_new = false;
        for folder in ["files", "work"] {
            match DirBuilder::new().mode(0o700).create(path.join(folder)) {
                Ok(()) => is_new = true,
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(failed(error)),
            }
        }
        let [files, work] = ["files", "work"].map(|folder| open(&path.join(folder)).map_err(failed));
        Ok(Self { path: path.to_owned(), files: files?, work: work?, is_new, content })
    }

    /// Mounts the overlay on top of the content at `path`.
    pub(crate) fn mount(self, path: &Path, exec: bool) -> Result<Overlay, MountError> {
        let failed = |error: io::Error| changes_error(&self.path, error);
        let lower = open(path).map_err(failed)?;
        let [files, work, content] =
            [&self.files, &self.work, &lower].map(|folder| format!("/proc/self/fd/{}", folder.as_raw_fd()));
        if self.is_new {
            let mode = fs::metadata(path).map_err(failed)?.permissions().mode();
            fs::set_permissions(&files, fs::Permissions::from_mode(mode | 0o200)).map_err(failed)?;
        }
        // Use descriptor paths, because commas and colons in real paths would act as separators.
        let options = format!("lowerdir={content},upperdir={files},workdir={work}");
        let mut flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        flags.set(MsFlags::MS_NOEXEC, !exec);
        let source = overlay_source(std::process::id());
        let mount_with =
            |options: &str| mount(Some(source.as_str()), path, Some("overlay"), flags, Some(options));
        // Renaming a directory of the content needs redirects, which a user namespace may not allow.
        match mount_with(&format!("{options},redirect_dir=on")).or_else(|_| mount_with(&options)) {
            Ok(()) => {}
            Err(Errno::EINVAL) => {
                let reason =
                    "its file system cannot keep changes: use a directory on ext4, XFS, Btrfs or tmpfs";
                return Err(changes_error(&self.path, reason));
            }
            Err(error) => return Err(failed(error.into())),
        }
        let table = File::open("/proc/self/mountinfo").map_err(MountError::Serve)?;
        Ok(Overlay { path: path.to_owned(), mount_table: table, ended: false, _content: self.content })
    }
}

impl Overlay {
    /// Whether the overlay has been unmounted.
    pub(crate) fn has_ended(&mut self) -> bool {
        let mut changed = [PollFd::from_borrowed_fd(self.mount_table.as_fd(), PollFlags::PRI)];
        if matches!(poll(&mut changed, Some(&Timespec { tv_sec: 0, tv_nsec: 0 })), Ok(1..)) {
            let table = fs::read("/proc/self/mountinfo");
            self.ended |= table.is_ok_and(|table| !is_overlay_of(&table, &self.path, std::process::id()));
        }
        self.ended
    }

    /// Detaches the overlay. Open files stay usable.
    pub(crate) fn unmount(&mut self) -> io::Result<()> {
        if self.has_ended() {
            return Ok(());
        }
        Ok(umount2(&self.path, MntFlags::MNT_DETACH)?)
    }
}

/// Locks a directory and binds it to the content `id`. The lock lasts while the returned file is open.
fn lock_for_content(changes: &Path, id: ObjectId) -> Result<File, MountError> {
    let failed = |error: io::Error| changes_error(changes, error);
    fs::create_dir_all(changes).map_err(failed)?;
    let mut options = OpenOptions::new();
    let file = options.read(true).append(true).create(true).open(changes.join("content"));
    let mut file = file.map_err(failed)?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            return Err(changes_error(changes, "another mount uses it: choose another directory"));
        }
        Err(TryLockError::Error(error)) => return Err(failed(error)),
    }
    let mut recorded_id = String::new();
    file.read_to_string(&mut recorded_id).map_err(failed)?;
    match recorded_id.trim() {
        "" => file.write_all(format!("{id}\n").as_bytes()).and_then(|()| file.sync_all()).map_err(failed)?,
        recorded_id if recorded_id == id.to_string() => {}
        recorded_id => {
            let reason =
                format!("it has changes of {recorded_id}, and {id} is mounted: choose another directory");
            return Err(changes_error(changes, reason));
        }
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use velo_object::{BlobId, ObjectKind};

    use super::*;

    #[test]
    fn changes_belong_to_one_content_and_one_mount() {
        let folder = tempfile::tempdir().expect("a directory");
        let changes = folder.path().join("changes");
        let [one, other] = [b"1", b"2"].map(|of| ObjectId { kind: ObjectKind::Tree, blob: BlobId::of(of) });
        let first = lock_for_content(&changes, one).expect("it is new");
        let busy = lock_for_content(&changes, one).expect_err("it is in use").to_string();
        assert!(busy.contains("another mount uses it"), "{busy}");
        drop(first);
        let refused =
            lock_for_content(&changes, other).expect_err("it has changes of something else").to_string();
        assert!(refused.contains(&one.to_string()), "{refused}");
        assert!(lock_for_content(&changes, one).is_ok());
    }
}
