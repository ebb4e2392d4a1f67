//! The destination directory. Its subdirectories are created and opened without following links.
//!
//! Trees record permissions for files, but not for their parents. A new directory is as accessible as the
//! most accessible file in it.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use rustix::fs::{AtFlags, FileType, Mode, OFlags, Stat};
use rustix::io::Errno;
use velo_context::exit::Failure;
use velo_context::output;
use velo_object::Readers;
use velo_object::tree::path_text;

use super::pages::{FreeSpace, free_space};
use super::selection::Selection;
use crate::beneath;

/// A directory to write to.
#[derive(Debug)]
pub struct Destination {
    path: PathBuf,
    root: Arc<OwnedFd>,
    /// The most recently opened directory, which in tree order is likely the next entry's parent.
    last_opened: (Vec<u8>, Arc<OwnedFd>),
    restricted: RestrictedDirs,
}

/// The directories that contain no world-readable file, with their permitted readers.
#[derive(Debug, Default)]
pub struct RestrictedDirs(HashMap<Vec<u8>, Readers>);

impl RestrictedDirs {
    /// Computes the restrictions of a selection. The root has the empty path.
    pub fn of(tree: &Selection<'_>) -> Self {
        if tree.iter().all(|entry| entry.readers == Readers::Everybody) {
            return Self::default();
        }
        let mut widest: HashMap<Vec<u8>, Readers> = HashMap::new();
        for entry in tree.iter() {
            let mut path = entry.path;
            if !entry.has_content() {
                widest.insert(path.to_owned(), entry.readers);
            }
            while !path.is_empty() {
                path = beneath::split(path).0;
                match widest.get_mut(path) {
                    // All ancestors are at least as accessible.
                    Some(readers) if *readers >= entry.readers => break,
                    Some(readers) => *readers = entry.readers,
                    None => _ = widest.insert(path.to_owned(), entry.readers),
                }
            }
        }
        widest.retain(|_, readers| *readers != Readers::Everybody);
        Self(widest)
    }

    fn readers(&self, path: &[u8]) -> Readers {
        self.0.get(path).copied().unwrap_or_default()
    }
}

const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

impl Destination {
    /// Opens `path`, and creates it and its parents if necessary.
    pub fn open(path: &Path) -> anyhow::Result<Self> {
        Self::open_for(path, Readers::Everybody, RestrictedDirs::default())
    }

    /// Like [`Self::open`], but restricts a new directory to `readers`.
    pub fn open_for(path: &Path, readers: Readers, restricted: RestrictedDirs) -> anyhow::Result<Self> {
        let context = || format!("cannot use {} as a destination", path.display());
        if std::fs::metadata(path).is_ok_and(|metadata| !metadata.is_dir()) {
            return Err(Failure::usage(format!(
                "{} exists and is not a directory: choose another DEST",
                path.display()
            )));
        }
        if let Some(parent) = path.parent() {
            std::fs::create_dir_all(parent).with_context(context)?;
        }
        let mode = 0o777 & readers.min(restricted.readers(b"")).mask();
        std::fs::DirBuilder::new().recursive(true).mode(mode).create(path).with_context(context)?;
        let root = Arc::new(rustix::fs::open(path, DIRECTORY, Mode::empty()).with_context(context)?);
        Ok(Self { path: path.to_owned(), last_opened: (Vec::new(), Arc::clone(&root)), root, restricted })
    }

    /// Returns the open descriptor.
    pub fn fd(&self) -> BorrowedFd<'_> {
        self.root.as_fd()
    }

    /// Formats a relative path for messages.
    pub fn display_path(&self, path: &[u8]) -> String {
        if path.is_empty() {
            return self.path.display().to_string();
        }
        self.path.join(path_text(path)).display().to_string()
    }

    fn free_space(&self) -> anyhow::Result<FreeSpace> {
        free_space(self.root.as_fd())
            .with_context(|| format!("cannot query the free space of {}", self.path.display()))
    }

    /// Returns the free space of the file system.
    pub fn free_bytes(&self) -> anyhow::Result<u64> {
        Ok(self.free_space()?.bytes)
    }

    /// Fails unless this many bytes are free.
    pub fn ensure_free_space(&self, needed_bytes: u64) -> anyhow::Result<()> {
        let FreeSpace { bytes: free_bytes, is_limited_by_memory } = self.free_space()?;
        if needed_bytes <= free_bytes {
            return Ok(());
        }
        let [needed, free] = [needed_bytes, free_bytes].map(output::bytes);
        let place = self.path.display();
        if is_limited_by_memory {
            bail!(
                "{place} is in memory, where the memory limit of this command leaves {free}, and {needed} are needed: \
                 raise that limit, or remove files there"
            );
        }
        bail!("{place} has {free} free and {needed} are needed: free space, or start anyway with --force")
    }

    /// Returns whether all `others` are on this file system, and it supports reflinks.
    pub fn shares_extents_with(&self, others: &[PathBuf]) -> bool {
        const SHARING: [u32; 3] = [0x9123_683E, 0x5846_5342, 0xCA45_1A4E]; // btrfs, XFS, bcachefs
        let Ok(root_stat) = rustix::fs::fstat(&self.root) else { return false };
        let is_same_device = |other: &PathBuf| {
            rustix::fs::stat(other).is_ok_and(|other_stat| other_stat.st_dev == root_stat.st_dev)
        };
        let kind = rustix::fs::fstatfs(&self.root).map(|stat| stat.f_type as u32);
        others.iter().all(is_same_device) && kind.is_ok_and(|kind| SHARING.contains(&kind))
    }

    /// Opens or creates a subdirectory. A file or link at that path is replaced; a link's target is not
    /// touched.
    pub fn directory(&mut self, path: &[u8]) -> anyhow::Result<Arc<OwnedFd>> {
        if self.last_opened.0 == path {
            return Ok(Arc::clone(&self.last_opened.1));
        }
        let fd = match beneath::open(self.root.as_fd(), path, DIRECTORY, Mode::empty()) {
            Ok(fd) => fd,
            Err(_) => self
                .create_directories(path)
                .with_context(|| format!("cannot create the directory {}", self.display_path(path)))?,
        };
        self.last_opened = (path.to_owned(), Arc::new(fd));
        Ok(Arc::clone(&self.last_opened.1))
    }

    /// Opens the longest prefix of `path` that is a directory, and returns the length of that prefix.
    pub fn deepest_existing(&mut self, mut path: &[u8]) -> anyhow::Result<(Arc<OwnedFd>, usize)> {
        while self.last_opened.0 != path {
            match beneath::open(self.root.as_fd(), path, DIRECTORY, Mode::empty()) {
                Ok(fd) => self.last_opened = (path.to_owned(), Arc::new(fd)),
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) if !path.is_empty() => {
                    path = beneath::split(path).0
                }
                Err(error) => {
                    return Err(error).with_context(|| format!("cannot open {}", self.display_path(path)));
                }
            }
        }
        Ok((Arc::clone(&self.last_opened.1), path.len()))
    }

    fn create_directories(&self, path: &[u8]) -> Result<OwnedFd, Errno> {
        let mut current_dir = rustix::fs::openat(&self.root, ".", DIRECTORY, Mode::empty())?;
        let mut end = 0;
        for component in path.split(|byte| *byte == b'/').map(OsStr::from_bytes) {
            end += component.len() + 1;
            current_dir = match rustix::fs::openat(
                &current_dir,
                component,
                DIRECTORY | OFlags::NOFOLLOW,
                Mode::empty(),
            ) {
                Ok(fd) => fd,
                Err(error) => {
                    match error {
                        Errno::NOENT => {}
                        // A file or a link is in the way.
                        Errno::NOTDIR | Errno::LOOP => {
                            rustix::fs::unlinkat(&current_dir, component, AtFlags::empty())?;
                        }
                        other => return Err(other),
                    }
                    let readers = self.restricted.readers(&path[..end - 1]);
                    let mode = Mode::from_raw_mode(0o755 & readers.mask());
                    match rustix::fs::mkdirat(&current_dir, component, mode) {
                        Ok(()) | Err(Errno::EXIST) => {}
                        Err(other) => return Err(other),
                    }
                    rustix::fs::openat(&current_dir, component, DIRECTORY | OFlags::NOFOLLOW, Mode::empty())?
                }
            };
        }
        Ok(current_dir)
    }
}

/// Renames `temporary` to `name` within a directory. Replaces a file, a link or an empty directory.
pub fn rename_over(dir: BorrowedFd<'_>, temporary: &OsStr, name: &OsStr) -> Result<(), Errno> {
    move_over(dir, temporary, dir, name)
}

/// Like [`rename_over`], from the directory `from`.
pub fn move_over(
    from: BorrowedFd<'_>,
    temporary: &OsStr,
    dir: BorrowedFd<'_>,
    name: &OsStr,
) -> Result<(), Errno> {
    match rustix::fs::renameat(from, temporary, dir, name) {
        Err(Errno::ISDIR | Errno::EXIST | Errno::NOTEMPTY) => {
            rustix::fs::unlinkat(dir, name, AtFlags::REMOVEDIR)?;
            rustix::fs::renameat(from, temporary, dir, name)
        }
        other => other,
    }
}

/// The regular file at `path`, if there is one.
pub fn open_regular_file(root: BorrowedFd<'_>, path: &[u8]) -> Option<(OwnedFd, Stat)> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY;
    let fd = beneath::open(root, path, flags, Mode::empty()).ok()?;
    let stat = rustix::fs::fstat(&fd).ok()?;
    (FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile).then_some((fd, stat))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn a_link_in_the_way_is_replaced_and_never_followed() {
        let dir = tempfile::tempdir().unwrap();
        let outside = tempfile::tempdir().unwrap();
        std::fs::write(outside.path().join("precious"), b"kept").unwrap();
        symlink(outside.path(), dir.path().join("a")).unwrap();
        std::fs::write(dir.path().join("f"), b"").unwrap();
        let mut destination = Destination::open(dir.path()).unwrap();
        destination.directory(b"a/b").unwrap();
        destination.directory(b"f/g/h").unwrap();
        assert!(dir.path().join("a/b").is_dir() && !dir.path().join("a").is_symlink());
        assert!(dir.path().join("f/g/h").is_dir());
        assert_eq!(std::fs::read_dir(outside.path()).unwrap().count(), 1);
        assert_eq!(std::fs::read(outside.path().join("precious")).unwrap(), b"kept");
    }

    #[test]
    fn directory_mode_follows_its_most_permissive_file() {
        use std::os::unix::fs::PermissionsExt as _;
        use velo_object::{BlobId, EntryKind, SizedBlob, TreeBuilder};
        let mut builder = TreeBuilder::new();
        for (path, readers) in [
            ("keys/a", Readers::Owner),
            ("keys/deep/b", Readers::Owner),
            ("mixed/private/c", Readers::Owner),
            ("mixed/d", Readers::Group),
            ("open/e", Readers::Everybody),
        ] {
            let sized_blob = SizedBlob { blob: BlobId::of(path.as_bytes()), size_bytes: 1 << 20 };
            builder.content(path.as_bytes(), EntryKind::File, sized_blob, 0).unwrap();
            builder.readable_by(readers);
        }
        builder.directory(b"none", 0).unwrap();
        builder.readable_by(Readers::Owner);
        let tree = builder.finish(&[]).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let new = dir.path().join("new");
        let mut destination =
            Destination::open_for(&new, Readers::Group, RestrictedDirs::of(&Selection::all(&tree))).unwrap();
        let mode = |path: &str| std::fs::metadata(new.join(path)).unwrap().permissions().mode() & 0o777;
        for (path, expected) in [
            ("keys/deep", 0o700),
            ("keys", 0o700),
            ("mixed/private", 0o700),
            ("mixed", 0o750),
            ("open", 0o755),
            ("none", 0o700),
            ("", 0o750),
        ] {
            destination.directory(path.as_bytes()).unwrap();
            // The umask may take away more.
            assert_eq!(mode(path) & !expected, 0, "{path}");
            assert_eq!(mode(path) & 0o700, 0o700, "{path}");
        }
        let open = Destination::open_for(
            &dir.path().join("open"),
            Readers::Everybody,
            RestrictedDirs::of(&Selection::all(&tree)),
        );
        assert!(open.is_ok());
    }

    #[test]
    fn creates_directories_of_maximum_depth() {
        let dir = tempfile::tempdir().unwrap();
        let mut destination = Destination::open(dir.path()).unwrap();
        let deep = [b"d/".repeat(2047), b"d".to_vec()].concat();
        destination.directory(&deep).unwrap();
        destination.directory(b"x").unwrap();
        let again = destination.directory(&deep).unwrap();
        assert!(rustix::fs::fstat(&again).is_ok());
    }

    #[test]
    fn a_file_replaces_only_an_empty_directory() {
        let dir = tempfile::tempdir().unwrap();
        let destination = Destination::open(dir.path()).unwrap();
        let temporary = OsStr::new("t");
        let name = OsStr::new("n");
        std::fs::write(dir.path().join("t"), b"new").unwrap();
        std::fs::create_dir_all(dir.path().join("n/in")).unwrap();
        assert_eq!(rename_over(destination.fd(), temporary, name), Err(Errno::NOTEMPTY));
        std::fs::remove_dir(dir.path().join("n/in")).unwrap();
        rename_over(destination.fd(), temporary, name).unwrap();
        assert_eq!(std::fs::read(dir.path().join("n")).unwrap(), b"new");
    }
}
