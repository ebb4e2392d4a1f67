//! Walks a directory without following a link, in the order of a tree, and opens its files safely.

use std::ffi::CStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, Stat};
use rustix::io::Errno;
use velo_api::{PathFilter, UnmatchedPatterns};
use velo_context::exit::Failure;
use velo_context::interrupt::Interrupt;
use velo_context::output;
use velo_files::cores::{Buffers, parallel_map_ordered};
use velo_object::tree::{MAX_ENTRIES, check_path, path_text};
use velo_object::{Readers, TreeError, path_order};

use crate::beneath;
use crate::get::{is_temporary, mtime_ns, threads};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    File {
        /// Whether its owner may run it.
        executable: bool,
    },
    /// A symbolic link.
    Symlink,
    /// A directory.
    Directory,
}

/// An entry found by the walk.
#[derive(Debug, Clone)]
pub struct WalkEntry {
    /// Its path from the root of the walk.
    pub path: Vec<u8>,
    pub kind: Kind,
    /// Its size, for a file.
    pub size_bytes: u64,
    /// Modification time, in ns since 1970.
    pub mtime_ns: u64,
    /// The readers allowed by the entry's mode and those of its ancestors.
    pub readers: Readers,
    /// Whether it is a program with the setuid or setgid bit, which a tree cannot record.
    pub sets_id: bool,
}

/// A directory that is walked.
#[derive(Debug)]
pub struct Root {
    path: PathBuf,
    fd: OwnedFd,
    /// Whether to follow symbolic links.
    follow: bool,
    filter: PathFilter,
    /// The patterns of the filter that the walk has not met.
    unmatched: UnmatchedPatterns,
}

/// A directory that is still to be read.
struct PendingDir {
    path: Vec<u8>,
    readers: Readers,
    /// Device and inode of the ancestors, to detect loops when links are followed.
    ancestors: Vec<(u64, u64)>,
}

/// File metadata that reveals a change during a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stamp {
    size: i64,
    mtime: (i64, u64),
    ctime: (i64, u64),
}

impl Stamp {
    /// Whether the two differ at most in their ctime.
    pub fn has_size_and_mtime_of(&self, other: &Self) -> bool {
        (self.size, self.mtime) == (other.size, other.mtime)
    }

    /// Takes the values from a file's status.
    pub fn of(stat: &Stat) -> Self {
        Self {
            size: stat.st_size,
            mtime: (stat.st_mtime, stat.st_mtime_nsec),
            ctime: (stat.st_ctime, stat.st_ctime_nsec),
        }
    }
}

/// Whether a file may be run: its owner's bit decides.
fn is_executable(stat: &Stat) -> bool {
    stat.st_mode & 0o100 != 0
}

/// Returns whether a link at `path` has an absolute target, or one above the root.
pub fn points_outside(path: &[u8], target: &[u8]) -> bool {
    let mut depth = path.iter().filter(|byte| **byte == b'/').count();
    for part in target.split(|byte| *byte == b'/') {
        match part {
            b"" | b"." => {}
            b".." if depth == 0 => return true,
            b".." => depth -= 1,
            _ => depth += 1,
        }
    }
    target.starts_with(b"/")
}

impl Root {
    /// Opens a directory. `path` itself may be a link; `follow` applies to the links inside.
    pub fn open(path: &Path, follow: bool) -> anyhow::Result<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let fd = rustix::fs::open(path, flags, Mode::empty())
            .with_context(|| format!("cannot open {}", path.display()))?;
        Ok(Self {
            path: path.to_owned(),
            fd,
            follow,
            filter: PathFilter::default(),
            unmatched: UnmatchedPatterns::default(),
        })
    }

    /// Restricts the walk to the entries that `filter` selects.
    pub fn with_filter(self, filter: PathFilter) -> Self {
        Self {
            unmatched: UnmatchedPatterns::new(filter.include.iter().chain(&filter.exclude)),
            filter,
            ..self
        }
    }

    /// Formats a relative path for messages.
    pub fn display_path(&self, path: &[u8]) -> String {
        format!("{}/{}", self.path.display(), path_text(path))
    }

    /// Returns all entries in tree order. Fails for devices, sockets, FIFOs, overlong names, and followed
    /// links that dangle or loop.
    pub fn walk(&self, interrupt: &Interrupt) -> anyhow::Result<Vec<WalkEntry>> {
        let mut entries = Vec::new();
        let buffers = Buffers::default();
        let mut level =
            vec![PendingDir { path: Vec::new(), readers: Readers::Everybody, ancestors: Vec::new() }];
        // The directories of one depth are read on all cores.
        while !level.is_empty() {
            let mut next = Vec::new();
            let list =
                |_: &mut [u8], at: u64| interrupt.check().and_then(|()| self.list(&level[at as usize]));
            parallel_map_ordered(level.len() as u64, threads(), &buffers, &list, &mut |(
                listed,
                subdirs,
            )| {
                entries.extend(listed);
                next.extend(subdirs);
                let count = entries.len() as u64;
                if count > MAX_ENTRIES { Err(TreeError::TooManyEntries(count).into()) } else { Ok(()) }
            })?;
            level = next;
        }
        if entries.is_empty() && !self.filter.is_empty() {
            let path = self.path.display();
            return Err(Failure::not_found(format!("no file in {path} matches --include and --exclude")));
        }
        // The stable sort merges the sorted runs efficiently.
        entries.sort_by(|a: &WalkEntry, b| path_order(&a.path, &b.path));
        Ok(entries)
    }

    /// Returns the warnings about the result of [`Self::walk`].
    pub fn warnings(&self, entries: &[WalkEntry]) -> Vec<String> {
        let mut warnings = self.unmatched.warnings();
        let programs = Vec::from_iter(entries.iter().filter(|entry| entry.sets_id));
        warnings.extend(programs.first().map(|first| {
            format!(
                "the setuid or setgid bit of {}, such as {}, is not stored: put an archive if you need it",
                output::count(programs.len() as u64, "file"),
                path_text(&first.path)
            )
        }));
        warnings
    }

    /// The entries of one directory in their order, and the directories among them.
    fn list(
        &self,
        PendingDir { path, readers, ancestors }: &PendingDir,
    ) -> anyhow::Result<(Vec<WalkEntry>, Vec<PendingDir>)> {
        let dir = self.open_directory(path)?;
        let mut ancestors = ancestors.clone();
        if self.follow {
            let stat = rustix::fs::fstat(&dir).with_context(|| self.display_path(path))?;
            let inode = (stat.st_dev, stat.st_ino);
            if ancestors.contains(&inode) {
                bail!(
                    "{} is a link to a directory above it, which forms a loop: remove it",
                    self.display_path(path)
                );
            }
            ancestors.push(inode);
        }
        let mut entries = Vec::new();
        let mut subdirs = Vec::new();
        let unreadable = || format!("cannot read {}", self.display_path(path));
        for entry in Dir::read_from(&dir).with_context(unreadable)? {
            let entry = entry.with_context(unreadable)?;
            let name = entry.file_name();
            if matches!(name.to_bytes(), b"." | b"..") || is_temporary(name.to_bytes()) {
                continue;
            }
            let separator: &[u8] = if path.is_empty() { b"" } else { b"/" };
            let child = [path, separator, name.to_bytes()].concat();
            self.unmatched.observe(&child, entry.file_type() != FileType::RegularFile);
            if self.filter.excludes(&child, false) {
                continue;
            }
            check_path(&child).with_context(|| self.display_path(&child))?;
            let stat = self.stat_entry(dir.as_fd(), name, &child)?;
            let is_directory = FileType::from_raw_mode(stat.st_mode).is_dir();
            // Reading a directory's files requires the rights to list and to enter it.
            let readers = (*readers).min(Readers::of(stat.st_mode, if is_directory { 5 } else { 4 }));
            if is_directory && !self.filter.excludes(&child, true) {
                subdirs.push(PendingDir { path: child.clone(), readers, ancestors: ancestors.clone() });
            }
            if !self.filter.matches(&child, is_directory) {
                continue;
            }
            let kind = self.kind(&child, &stat)?;
            let size_bytes = if is_directory { 0 } else { stat.st_size.max(0) as u64 };
            let sets_id = kind == Kind::File { executable: true } && stat.st_mode & 0o6000 != 0;
            entries.push(WalkEntry {
                path: child,
                kind,
                size_bytes,
                mtime_ns: mtime_ns(&stat),
                readers,
                sets_id,
            });
        }
        // These paths differ only in their last component, so byte order equals tree order.
        entries.sort_unstable_by(|a, b| a.path.cmp(&b.path));
        subdirs.sort_unstable_by(|a, b| a.path.cmp(&b.path));
        Ok((entries, subdirs))
    }

    /// Returns the metadata of an entry, or of its target if links are followed.
    fn stat_entry(&self, dir: BorrowedFd<'_>, name: &CStr, path: &[u8]) -> anyhow::Result<Stat> {
        let context = || format!("cannot read the metadata of {}", self.display_path(path));
        let stat = rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).with_context(context)?;
        if !self.follow || FileType::from_raw_mode(stat.st_mode) != FileType::Symlink {
            return Ok(stat);
        }
        rustix::fs::statat(dir, name, AtFlags::empty()).with_context(|| {
            format!("{} is a link that cannot be followed: remove it", self.display_path(path))
        })
    }

    fn kind(&self, path: &[u8], stat: &Stat) -> anyhow::Result<Kind> {
        let description = match FileType::from_raw_mode(stat.st_mode) {
            FileType::RegularFile => return Ok(Kind::File { executable: is_executable(stat) }),
            FileType::Symlink => return Ok(Kind::Symlink),
            FileType::Directory => return Ok(Kind::Directory),
            FileType::Fifo => "a FIFO",
            FileType::Socket => "a socket",
            FileType::CharacterDevice | FileType::BlockDevice => "a device",
            _ => "neither file, link nor directory",
        };
        bail!(
            "{} is {description}, which cannot be put: remove it or put another directory",
            self.display_path(path)
        )
    }

    /// Opens a path below the root; through a link only where links are followed.
    fn open_below(&self, path: &[u8], flags: OFlags) -> Result<OwnedFd, Errno> {
        if self.follow {
            let path = if path.is_empty() { b"." } else { path };
            return rustix::fs::openat(&self.fd, path, flags | OFlags::CLOEXEC, Mode::empty());
        }
        beneath::open(self.fd.as_fd(), path, flags, Mode::empty())
    }

    fn open_directory(&self, path: &[u8]) -> anyhow::Result<OwnedFd> {
        self.open_below(path, OFlags::RDONLY | OFlags::DIRECTORY)
            .with_context(|| format!("cannot open {}", self.display_path(path)))
    }

    /// Opens a file that the walk found.
    pub fn open_file(&self, entry: &WalkEntry) -> anyhow::Result<(OwnedFd, Stamp)> {
        // NONBLOCK keeps the call from hanging if the file has been replaced by a FIFO.
        let fd = self.open_below(&entry.path, OFlags::RDONLY | OFlags::NONBLOCK);
        let fd = fd.with_context(|| format!("cannot open {}", self.display_path(&entry.path)))?;
        let stat = rustix::fs::fstat(&fd).with_context(|| self.display_path(&entry.path))?;
        if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile
            || stat.st_size != entry.size_bytes as i64
        {
            return Err(self.changed_error(entry));
        }
        Ok((fd, Stamp::of(&stat)))
    }

    /// The target of a link that the walk found.
    pub fn read_link(&self, entry: &WalkEntry) -> anyhow::Result<Vec<u8>> {
        let context = || format!("cannot read the link {}", self.display_path(&entry.path));
        beneath::read_link(self.fd.as_fd(), &entry.path).with_context(context)
    }

    /// Returns the error for a file that changed during the put.
    pub fn changed_error(&self, entry: &WalkEntry) -> anyhow::Error {
        let path = self.display_path(&entry.path);
        anyhow::anyhow!("{path} changed while it was read: put it again when no program is writing to it")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;
    use std::os::unix::fs::symlink;

    #[test]
    fn finds_everything_in_the_order_of_a_tree_and_follows_no_link() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &[u8]| dir.path().join(OsStr::from_bytes(name));
        std::fs::create_dir_all(at(b"a/b")).unwrap();
        std::fs::write(at(b"a/b/\xff\n"), b"x").unwrap();
        std::fs::write(at(b"a-b"), b"").unwrap();
        std::fs::write(at(b"a0"), b"").unwrap();
        std::fs::create_dir(at(b"empty")).unwrap();
        symlink("/etc", at(b"link")).unwrap();
        let root = Root::open(dir.path(), false).unwrap();
        let entries = root.walk(&Interrupt::never()).unwrap();
        let paths: Vec<&[u8]> = entries.iter().map(|f| f.path.as_slice()).collect();
        assert_eq!(paths, [b"a".as_slice(), b"a/b", b"a/b/\xff\n", b"a-b", b"a0", b"empty", b"link"]);
        assert_eq!(entries[6].kind, Kind::Symlink);
        assert_eq!(root.read_link(&entries[6]).unwrap(), b"/etc");
        assert!(root.open_file(&entries[2]).is_ok());

        // A directory that becomes a link between the walk and the reading is not followed.
        let outside = tempfile::tempdir().unwrap();
        std::fs::write(outside.path().join(OsStr::from_bytes(b"\xff\n")), b"y").unwrap();
        std::fs::rename(at(b"a/b"), at(b"a/c")).unwrap();
        symlink(outside.path(), at(b"a/b")).unwrap();
        assert!(root.open_file(&entries[2]).is_err());
    }

    #[test]
    fn links_are_followed_on_request() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        std::fs::create_dir_all(at("blobs/more")).unwrap();
        std::fs::create_dir(at("snapshot")).unwrap();
        std::fs::write(at("blobs/1"), b"weights").unwrap();
        std::fs::write(at("blobs/more/2"), b"x").unwrap();
        symlink("../blobs/1", at("snapshot/model")).unwrap();
        symlink("../blobs/more", at("snapshot/more")).unwrap();
        let root = Root::open(&at("snapshot"), true).unwrap();
        let entries = root.walk(&Interrupt::never()).unwrap();
        let paths: Vec<&[u8]> = entries.iter().map(|f| f.path.as_slice()).collect();
        assert_eq!(paths, [b"model".as_slice(), b"more", b"more/2"]);
        assert_eq!((entries[0].kind, entries[0].size_bytes), (Kind::File { executable: false }, 7));
        assert!(root.open_file(&entries[2]).is_ok());

        symlink("../snapshot", at("snapshot/circle")).unwrap();
        let error = root.walk(&Interrupt::never()).unwrap_err().to_string();
        assert!(error.contains("/circle is a link to a directory above it"), "{error}");
        std::fs::remove_file(at("snapshot/circle")).unwrap();
        symlink("nowhere", at("snapshot/dangling")).unwrap();
        let error = root.walk(&Interrupt::never()).unwrap_err().to_string();
        assert!(error.contains("/dangling is a link that cannot be followed"), "{error}");
    }

    #[test]
    fn links_out_of_the_tree_are_detected() {
        for (path, target, outside) in [
            ("a", "../../blobs/1", true),
            ("a/b", "../c", false),
            ("a/b", "../../c", true),
            ("a/b", "x/../../../c", true),
            ("a", "./b//c", false),
            ("a", "/etc/passwd", true),
        ] {
            assert_eq!(points_outside(path.as_bytes(), target.as_bytes()), outside, "{path} -> {target}");
        }
    }

    #[test]
    fn a_file_is_no_more_readable_than_the_directories_above_it() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        for (name, mode) in [("all", 0o644), ("shut/all", 0o644), ("group", 0o640), ("own", 0o600)] {
            std::fs::create_dir_all(at("shut")).unwrap();
            std::fs::write(at(name), b"x").unwrap();
            std::fs::set_permissions(at(name), std::fs::Permissions::from_mode(mode)).unwrap();
        }
        std::fs::set_permissions(at("shut"), std::fs::Permissions::from_mode(0o750)).unwrap();
        let entries = Root::open(dir.path(), false).unwrap().walk(&Interrupt::never()).unwrap();
        let readers: Vec<Readers> = entries.iter().map(|f| f.readers).collect();
        use Readers::{Everybody, Group, Owner};
        assert_eq!(readers, [Everybody, Group, Owner, Group, Group]);
    }

    #[test]
    fn rejects_a_fifo_and_reports_its_path() {
        let dir = tempfile::tempdir().unwrap();
        let mode = Mode::from_raw_mode(0o600);
        rustix::fs::mknodat(rustix::fs::CWD, dir.path().join("pipe"), FileType::Fifo, mode, 0).unwrap();
        let error = Root::open(dir.path(), false).unwrap().walk(&Interrupt::never()).unwrap_err().to_string();
        assert!(error.contains("/pipe is a FIFO"), "{error}");
    }

    #[test]
    fn detects_a_size_change_after_the_walk() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("f"), b"1").unwrap();
        let root = Root::open(dir.path(), false).unwrap();
        let entries = root.walk(&Interrupt::never()).unwrap();
        std::fs::write(dir.path().join("f"), b"22").unwrap();
        assert!(root.open_file(&entries[0]).unwrap_err().to_string().contains("changed while it was read"));
    }
}
