//! Brings an environment's directory in line with trees of the pool.
//!
//! Only the files that differ are touched, and each is replaced by a rename, so running programs keep their packages. The
//! files by which a tool recognises an installed package come last. The next sync completes an interrupted one.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use anyhow::{Context, Result};
use rustix::fs::{AtFlags, linkat, statat};
use rustix::io::Errno;
use serde::Serialize;
use velo_object::{Entry, EntryKind};
use velo_order::Order as _;

use crate::parallel;
use crate::pool::{Unpacked, as_path};

/// Directories in one unit of parallel work. Threads in distant directories do not contend for locks.
const CHUNK_DIRS: usize = 32;

/// The files that a sync wrote.
#[derive(Debug, Default, Serialize)]
pub struct Written {
    /// Hard links to the pool.
    pub linked_files: u64,
    /// Private copies.
    pub copied_files: u64,
    /// The reason for copies that the user did not request.
    pub copy_reason: Option<String>,
    /// The warnings and the output of scripts, if the real tool has run in the project.
    #[serde(skip)]
    pub messages: String,
}

/// The treatment of existing files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Existing {
    /// Those that differ are replaced, and those that the layout lacks are removed.
    Remove,
    /// Those that differ are replaced.
    Replace,
    /// All stay.
    Keep,
}

/// Entries of one directory of one tree, with their names as their paths.
struct Group<'a> {
    tree: &'a Unpacked,
    source: PathBuf,
    dest: PathBuf,
    entries: Vec<Entry<'a>>,
}

/// The planned content of a directory. Of two files with one path, the first wins.
#[derive(Default)]
pub struct Layout<'a> {
    /// The ordinary files, and those that mark a package as installed.
    groups: [Vec<Group<'a>>; 2],
    names: HashMap<PathBuf, HashSet<Cow<'a, [u8]>>>,
    /// The path, content and mode of the files that depend on the project.
    generated: Vec<(PathBuf, Vec<u8>, u32)>,
}

impl<'a> Layout<'a> {
    /// Adds the directory `from` of a tree at the path `to`.
    pub fn add(&mut self, tree: &'a Unpacked, from: &Path, to: &Path) {
        let split = |entry: Entry<'a>| match entry.path.iter().rposition(|byte| *byte == b'/') {
            Some(slash) => {
                let dir = &entry.path[..slash];
                ((dir, dir.ends_with(b".dist-info")), Entry { path: &entry.path[slash + 1..], ..entry })
            }
            None => ((&entry.path[..0], entry.path == b"package.json"), entry),
        };
        let mut entries = Vec::from_iter(tree.entries().into_iter().map(split));
        entries.order_by_key(|(group, _)| *group);
        for run in entries.chunk_by(|(a, _), (b, _)| a == b) {
            let ((dir, is_marker), _) = run[0];
            let Ok(relative) = as_path(dir).strip_prefix(from) else { continue };
            let dest = to.join(relative);
            let names = self.names.entry(dest.clone()).or_default();
            let entries =
                run.iter().map(|(_, entry)| *entry).filter(|entry| names.insert(entry.path.into())).collect();
            self.groups[usize::from(is_marker)].push(Group {
                tree,
                source: tree.path().join(as_path(dir)),
                dest,
                entries,
            });
        }
    }

    /// Adds a file with this content.
    pub fn add_generated(&mut self, path: &Path, content: Vec<u8>, mode: u32) {
        let names = self.names.entry(path.parent().unwrap_or(path).to_owned()).or_default();
        if names.insert(path.file_name().unwrap_or_default().as_bytes().to_vec().into()) {
            self.generated.push((path.to_owned(), content, mode));
        }
    }

    /// Writes the layout into `root`. With `copy`, no file shares its inode with the pool.
    pub fn install(&self, root: &Path, existing: Existing, copy: bool, written: &mut Written) -> Result<()> {
        let writer = Writer { root, existing, copy, link_error: OnceLock::new(), counts: Default::default() };
        let result = self.write(&writer);
        written.linked_files += writer.counts[LINKED].load(Relaxed);
        written.copied_files += writer.counts[COPIED].load(Relaxed);
        if let Some(error) = writer.link_error.get() {
            let remedy = "use --pool with a directory on the project's file system";
            written.copy_reason = Some(format!("hard links to the pool fail with \"{error}\": {remedy}"));
        }
        result.with_context(|| format!("cannot write {}", root.display()))
    }

    fn write(&self, writer: &Writer<'_>) -> Result<()> {
        if writer.existing == Existing::Remove && writer.root.exists() {
            self.remove_others(writer.root, Path::new(""), &self.directories())?;
        }
        let mut marked = HashSet::new();
        for group in self.groups.iter().flatten().filter(|group| !writer.copy && marked.insert(group.tree.id))
        {
            group.tree.mark_linked()?;
        }
        for groups in &self.groups {
            parallel::map(&Vec::from_iter(groups.chunks(CHUNK_DIRS)), |groups| {
                groups.iter().try_for_each(|group| writer.write_group(group))
            })?;
        }
        // Symbolic links come last, so that nothing is written through one.
        for (path, content, mode) in &self.generated {
            writer.write_generated(&writer.root.join(path), content, *mode)?;
        }
        for group in self.groups.iter().flatten() {
            for name in group
                .entries
                .iter()
                .filter(|entry| entry.kind == EntryKind::Symlink)
                .map(|entry| as_path(entry.path))
            {
                let target = group.source.join(name).read_link()?;
                let dest = writer.root.join(&group.dest).join(name);
                if !dest.read_link().is_ok_and(|existing| existing == target) {
                    writer.create(&dest, |path| symlink(&target, path))?;
                }
            }
        }
        Ok(())
    }

    fn directories(&self) -> HashSet<PathBuf> {
        let empty = self.groups.iter().flatten().flat_map(|group| {
            let entries = group.entries.iter().filter(|entry| entry.kind == EntryKind::Directory);
            entries.map(|entry| group.dest.join(as_path(entry.path)))
        });
        self.names.keys().flat_map(|dir| dir.ancestors()).map(Path::to_owned).chain(empty).collect()
    }

    /// Removes what is not planned below `dir`, and the links in the place of directories, which `npm link` makes.
    fn remove_others(&self, root: &Path, dir: &Path, directories: &HashSet<PathBuf>) -> Result<()> {
        let names = self.names.get(dir);
        for entry in root.join(dir).read_dir()? {
            let entry = entry?;
            let name = entry.file_name();
            let path = dir.join(entry.file_name());
            match (entry.file_type()?.is_dir(), directories.contains(&path)) {
                (true, true) => self.remove_others(root, &path, directories)?,
                (true, false) => fs::remove_dir_all(entry.path())
                    .with_context(|| format!("cannot remove {}", path.display()))?,
                (false, false) if names.is_some_and(|names| names.contains(name.as_bytes())) => {}
                (false, _) => fs::remove_file(entry.path())?,
            }
        }
        Ok(())
    }
}

/// The indexes of [`Writer::counts`].
const LINKED: usize = 0;
const COPIED: usize = 1;
const REPLACED: usize = 2;

struct Writer<'a> {
    root: &'a Path,
    existing: Existing,
    copy: bool,
    link_error: OnceLock<Errno>,
    counts: [AtomicU64; 3],
}

impl Writer<'_> {
    /// Creates a file, or replaces an existing one at once. Returns false if that has to stay.
    fn create(&self, dest: &Path, make: impl Fn(&Path) -> io::Result<()>) -> io::Result<bool> {
        match make(dest) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists && self.existing == Existing::Keep => {
                Ok(false)
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                let temporary =
                    dest.with_file_name(format!(".velo-new-{}", self.counts[REPLACED].fetch_add(1, Relaxed)));
                let _ = fs::remove_file(&temporary);
                let result = make(&temporary).and_then(|()| fs::rename(&temporary, dest));
                result.map(|()| true).inspect_err(|_| _ = fs::remove_file(&temporary))
            }
            result => result.map(|()| true),
        }
    }

    fn write_generated(&self, dest: &Path, content: &[u8], mode: u32) -> io::Result<()> {
        // A tool may rewrite the file in place, so it must not be a link of an earlier sync.
        let is_current = dest.metadata().is_ok_and(|file| file.nlink() == 1)
            && fs::read(dest).is_ok_and(|old| old == content);
        if !is_current {
            dest.parent().map(fs::create_dir_all).transpose()?;
            self.create(dest, |path| {
                File::options().write(true).create_new(true).mode(mode).open(path)?.write_all(content)
            })?;
        }
        Ok(())
    }

    fn write_group(&self, group: &Group<'_>) -> Result<()> {
        let dir = self.root.join(&group.dest);
        fs::create_dir_all(&dir).with_context(|| group.dest.display().to_string())?;
        let handles = [File::open(&group.source)?, File::open(&dir)?];
        for entry in &group.entries {
            let name = as_path(entry.path);
            let result = match entry.kind {
                EntryKind::Symlink => Ok(()),
                EntryKind::Directory => fs::create_dir_all(dir.join(name)),
                _ => self.link(&handles, &dir, name).and_then(|is_linked| {
                    if is_linked { Ok(()) } else { self.copy(group, entry, &dir.join(name)) }
                }),
            };
            result.with_context(|| group.dest.join(name).display().to_string())?;
        }
        Ok(())
    }

    /// Returns false if the file has to be copied instead.
    fn link(&self, [source, dest]: &[File; 2], dir: &Path, name: &Path) -> io::Result<bool> {
        if self.copy {
            return Ok(false);
        }
        let inode = |dir| statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).map(|stat| (stat.st_dev, stat.st_ino));
        let result = match linkat(source, name, dest, name, AtFlags::empty()) {
            Err(Errno::EXIST) if inode(source)? == inode(dest)? => Ok(false),
            Err(Errno::EXIST) => self.create(&dir.join(name), |path| {
                Ok(linkat(source, name, rustix::fs::CWD, path, AtFlags::empty())?)
            }),
            result => result.map(|()| true).map_err(io::Error::from),
        };
        match result.as_ref().err().and_then(Errno::from_io_error) {
            Some(error @ (Errno::XDEV | Errno::PERM | Errno::MLINK | Errno::OPNOTSUPP | Errno::NOSYS)) => {
                let _ = self.link_error.set(error);
                Ok(false)
            }
            _ => result.map(|is_new| self.counts[LINKED].fetch_add(is_new.into(), Relaxed)).map(|_| true),
        }
    }

    fn copy(&self, group: &Group<'_>, entry: &Entry<'_>, dest: &Path) -> io::Result<()> {
        let time = group.tree.copy_time(entry);
        let is_current = dest.symlink_metadata().is_ok_and(|file| {
            (file.len(), file.nlink(), file.mode() & 0o700) == (entry.size_bytes, 1, entry.mode() & 0o700)
                && file.modified().ok() == Some(time)
        });
        let write = |path: &Path| {
            let mut file = File::options().write(true).create_new(true).mode(entry.mode()).open(path)?;
            io::copy(&mut File::open(group.source.join(as_path(entry.path)))?, &mut file)?;
            file.set_modified(time)
        };
        if !is_current && self.create(dest, write)? {
            self.counts[COPIED].fetch_add(1, Relaxed);
        }
        Ok(())
    }
}
