//! Writes one entry under a temporary name, and renames it atomically.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use anyhow::{Context, anyhow, bail};
use rustix::fs::{AtFlags, OFlags, Stat, Timespec, Timestamps};
use rustix::io::Errno;
use velo_context::exit::Failure;
use velo_context::interrupt::Interrupt;
use velo_files::link_open_file;
use velo_object::{BlobId, EntryKind, Readers};

use super::copy::{copy, read_small, verify};
use super::destination::rename_over;
use super::permissions::Permissions;
use super::source::Content;
use super::temporary::{lock_file, private_name, recreate};

/// One entry to place.
#[derive(Debug)]
pub struct Placement {
    pub dir: Arc<OwnedFd>,
    pub name: OsString,
    /// The path for messages.
    pub display_name: String,
    pub kind: EntryKind,
    pub blob: BlobId,
    /// The modification time to set, or 0.
    pub mtime_ns: u64,
    pub readers: Readers,
    pub content: Content,
    /// Whether a hard link to the stored file is allowed.
    pub link: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Placed {
    /// As a copy or a symbolic link.
    Written,
    /// As a hard link to the stored file.
    Linked,
}

/// Temporary files of at least this size are locked, so that other runs do not remove them.
const MIN_LOCKED_BYTES: u64 = 1 << 20;
/// Maximum attempts if the temporary file keeps being swept.
const MAX_ATTEMPTS: usize = 10;

/// Sets the modification time unless it is 0.
pub fn set_mtime(fd: BorrowedFd<'_>, mtime_ns: u64) -> Result<(), Errno> {
    if mtime_ns == 0 { Ok(()) } else { rustix::fs::futimens(fd, &to_timestamps(mtime_ns)) }
}

fn to_timestamps(mtime_ns: u64) -> Timestamps {
    let time =
        Timespec { tv_sec: (mtime_ns / 1_000_000_000) as i64, tv_nsec: (mtime_ns % 1_000_000_000) as _ };
    Timestamps { last_access: time, last_modification: time }
}

impl Placement {
    /// Writes and renames the entry. `step` receives the progress in bytes.
    pub fn run(&self, interrupt: &Interrupt, mut step: impl FnMut(u64)) -> anyhow::Result<Placed> {
        let temporary = private_name(&self.blob, &self.name);
        let mut reported = 0;
        let mut attempts = MAX_ATTEMPTS;
        loop {
            attempts -= 1;
            let mut done = 0;
            // A retry must not count bytes twice.
            let mut count = |bytes| {
                done += bytes;
                step(done.max(reported) - reported);
                reported = reported.max(done);
            };
            let written = self.write(&temporary, interrupt, &mut count);
            match written.and_then(|placed| Ok(self.rename(&temporary, placed)?.then_some(placed))) {
                Ok(Some(placed)) => return Ok(placed),
                // Another run swept the temporary file.
                Ok(None) if attempts > 0 => {}
                Ok(None) => {
                    bail!("cannot write {}: its temporary file keeps being removed", self.display_name)
                }
                Err(error) => {
                    let _ = rustix::fs::unlinkat(&self.dir, &temporary, AtFlags::empty());
                    return Err(error.context(format!("cannot write {}", self.display_name)));
                }
            }
        }
    }

    /// Writes the entry under this run's temporary name, without renaming it.
    pub fn stage(&self, interrupt: &Interrupt, mut step: impl FnMut(u64)) -> anyhow::Result<Placed> {
        self.write(&private_name(&self.blob, &self.name), interrupt, &mut step)
            .with_context(|| format!("cannot write {}", self.display_name))
    }

    fn write(
        &self,
        temporary: &OsStr,
        interrupt: &Interrupt,
        step: &mut dyn FnMut(u64),
    ) -> anyhow::Result<Placed> {
        let dir = self.dir.as_fd();
        if self.kind == EntryKind::Symlink {
            self.symlink(temporary)?;
            return Ok(Placed::Written);
        }
        let permissions = Permissions::of(dir, &self.name, self.kind, self.readers);
        if self.link
            && permissions.readers() == Readers::Everybody
            && self.can_hard_link()?
            && self.hard_link(temporary)?
        {
            verify(&self.content, self.blob, interrupt, &mut |_| {})?;
            return Ok(Placed::Linked);
        }
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mode = permissions.initial_mode();
        let file = File::from(recreate(dir, temporary, || rustix::fs::openat(dir, temporary, flags, mode))?);
        if self.content.size_bytes >= MIN_LOCKED_BYTES {
            lock_file(file.as_fd());
        }
        copy(&self.content, self.blob, &file, interrupt, step)?;
        permissions.apply(dir, file.as_fd())?;
        set_mtime(file.as_fd(), self.mtime_ns)?;
        Ok(Placed::Written)
    }

    /// Returns false if the temporary file no longer exists.
    fn rename(&self, temporary: &OsStr, placed: Placed) -> anyhow::Result<bool> {
        match rename_over(self.dir.as_fd(), temporary, &self.name) {
            Ok(()) => {
                // A rename does nothing if both names are links to one file.
                if placed == Placed::Linked {
                    let _ = rustix::fs::unlinkat(&self.dir, temporary, AtFlags::empty());
                }
                Ok(true)
            }
            Err(Errno::NOENT) => Ok(false),
            Err(Errno::NOTEMPTY) => bail!("a non-empty directory has this name: remove it first"),
            Err(other) => Err(other.into()),
        }
    }

    fn symlink(&self, temporary: &OsStr) -> anyhow::Result<()> {
        let target = read_small(&self.content, self.blob)?;
        if target.contains(&0) {
            return Err(Failure::integrity(
                "the target of this link has a zero byte: the tree cannot be used",
            ));
        }
        let target = OsStr::from_bytes(&target);
        recreate(self.dir.as_fd(), temporary, || rustix::fs::symlinkat(target, &self.dir, temporary))?;
        if self.mtime_ns != 0 {
            rustix::fs::utimensat(
                &self.dir,
                temporary,
                &to_timestamps(self.mtime_ns),
                AtFlags::SYMLINK_NOFOLLOW,
            )?;
        }
        Ok(())
    }

    /// Returns whether a hard link is possible: the blob fills its file, and the entry needs no mode or time
    /// of its own.
    fn can_hard_link(&self) -> anyhow::Result<bool> {
        let Content { file, offset_bytes, size_bytes, .. } = &self.content;
        let plain = self.kind == EntryKind::File && self.mtime_ns == 0;
        Ok(plain && *offset_bytes == 0 && file.metadata()?.len() == *size_bytes)
    }

    /// Returns false for a file in the memory tier, which must be copied.
    fn hard_link(&self, temporary: &OsStr) -> anyhow::Result<bool> {
        let file = &*self.content.file;
        match recreate(self.dir.as_fd(), temporary, || link_open_file(file, &self.dir, temporary)) {
            Ok(()) => Ok(true),
            Err(Errno::XDEV) if velo_files::stamp::is_on_tmpfs(file) => Ok(false),
            Err(Errno::XDEV) => Err(anyhow!("--link: the store is on another file system; omit --link")),
            Err(error @ (Errno::PERM | Errno::ACCESS)) => {
                Err(anyhow!("--link: this user may not link to the store's files ({error}); omit --link"))
            }
            Err(other) => Err(anyhow::Error::from(other).context("--link")),
        }
    }
}

/// The time of the last modification, in ns since 1970; 0 before that.
pub fn mtime_ns(stat: &Stat) -> u64 {
    let seconds = u64::try_from(stat.st_mtime).unwrap_or(0);
    seconds.saturating_mul(1_000_000_000).saturating_add(stat.st_mtime_nsec)
}
