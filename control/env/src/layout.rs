//! Assembles an environment's directory from trees of the pool.
//!
//! The new content is staged inside the directory, which may be a mount point or a symbolic link. A few
//! renames then replace the old content.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Context, Result};
use rustix::fs::{AtFlags, linkat, statat};
use rustix::io::Errno;
use serde::Serialize;
use velo_object::EntryKind;

use crate::parallel;
use crate::pool::{Unpacked, as_path};

/// Exists while a sync runs, and after it was killed.
pub const STAGING_DIR: &str = ".velo-staging";
/// Holds the digest of a complete layout.
const DIGEST_FILE: &str = ".velo-env";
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
}

/// Entries of one directory of one tree.
struct Group<'a> {
    source: PathBuf,
    dest: PathBuf,
    entries: Vec<(&'a [u8], EntryKind)>,
}

/// The planned content of a directory. Of two files with one path, the first wins.
#[derive(Default)]
pub struct Layout<'a> {
    groups: Vec<Group<'a>>,
    names: HashMap<PathBuf, HashSet<&'a [u8]>>,
    /// Files that tools rewrite in place, and that are therefore always copied: source and destination.
    private: Vec<(PathBuf, PathBuf)>,
    digest: blake3::Hasher,
}

impl<'a> Layout<'a> {
    /// Adds the directory `from` of a tree at the path `to`.
    pub fn add(&mut self, tree: &'a Unpacked, from: &Path, to: &Path) -> Result<()> {
        tree.mark_linked()?;
        self.digest.update(format!("{} {from:?} {to:?}\n", tree.id).as_bytes());
        let split = |path: &'a [u8]| match path.iter().rposition(|byte| *byte == b'/') {
            Some(slash) => (&path[..slash], &path[slash + 1..]),
            None => (&path[..0], path),
        };
        let mut entries: Vec<_> =
            tree.entries().iter().map(|entry| (split(entry.path), entry.kind)).collect();
        entries.sort_by_key(|((dir, _), _)| *dir);
        for run in entries.chunk_by(|((a, _), _), ((b, _), _)| a == b) {
            let ((dir, _), _) = run[0];
            let Ok(relative) = as_path(dir).strip_prefix(from) else { continue };
            let dest = to.join(relative);
            let names = self.names.entry(dest.clone()).or_default();
            let entries = run.iter().map(|((_, name), kind)| (*name, *kind));
            let entries = entries.filter(|(name, _)| names.insert(name)).collect();
            self.groups.push(Group { source: tree.path().join(as_path(dir)), dest, entries });
        }
        Ok(())
    }

    /// Adds a private copy of a file or directory, which replaces files of trees.
    pub fn add_private(&mut self, source: &Path, to: &Path) -> Result<()> {
        self.private.push((source.to_owned(), to.to_owned()));
        if source.symlink_metadata()?.is_dir() {
            for entry in source.read_dir()? {
                let entry = entry?;
                self.add_private(&entry.path(), &to.join(entry.file_name()))?;
            }
        }
        Ok(())
    }

    /// Replaces the content of `target`, unless it already consists of these links. `keep` lists the
    /// relative paths that stay, where the new content has no file of the same name.
    pub fn install(
        &self,
        target: &Path,
        copy: bool,
        keep: &dyn Fn() -> Result<Vec<PathBuf>>,
        written: &mut Written,
    ) -> Result<()> {
        if !copy && self.is_installed(target).unwrap_or(false) {
            return Ok(());
        }
        let staging = target.join(STAGING_DIR);
        let _ = fs::remove_dir_all(&staging);
        let (old, new) = (staging.join("old"), staging.join("new"));
        let result = self.write(&new, copy, written).and_then(|()| {
            let _ = fs::remove_file(target.join(DIGEST_FILE));
            let mut untouched = HashSet::from([STAGING_DIR.into()]);
            for path in keep()? {
                if path.components().count() == 1 && new.join(&path).symlink_metadata().is_err() {
                    untouched.insert(path);
                } else {
                    merge(&target.join(&path), &new.join(&path))
                        .with_context(|| format!("cannot keep {}: move it away", path.display()))?;
                }
            }
            fs::create_dir(&old)?;
            move_entries(target, &old, &untouched)?;
            move_entries(&new, target, &untouched)?;
            Ok(fs::write(target.join(DIGEST_FILE), self.digest.finalize().to_string())?)
        });
        let _ = fs::remove_dir_all(&staging);
        result.with_context(|| format!("cannot write {}", target.display()))
    }

    fn is_installed(&self, target: &Path) -> Result<bool> {
        if fs::read_to_string(target.join(DIGEST_FILE))? != self.digest.finalize().to_string() {
            return Ok(false);
        }
        // uv links to the interpreter by any of its names, such as `python3` and `python3.13`.
        let resolve =
            |link: PathBuf| if link.is_absolute() { link.canonicalize().unwrap_or(link) } else { link };
        let content = |path: &Path| path.read_link().map(resolve).map_err(|_| fs::read(path).ok());
        let is_same = |source: &Path, dest: &Path| content(source) == content(&target.join(dest));
        let groups = parallel::map(&self.groups, |group| {
            let (source, dest) = (File::open(&group.source)?, File::open(target.join(&group.dest))?);
            for &(name, kind) in &group.entries {
                let inode = |dir| statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).map(|s| (s.st_dev, s.st_ino));
                if inode(&source)? == inode(&dest)? || kind == EntryKind::Directory {
                    continue;
                }
                let path = group.dest.join(as_path(name));
                let is_same_link =
                    kind == EntryKind::Symlink && is_same(&group.source.join(as_path(name)), &path);
                if !is_same_link && !self.private.iter().any(|(_, private)| *private == path) {
                    return Ok(false);
                }
            }
            Ok(true)
        })?;
        Ok(!groups.contains(&false) && self.private.iter().all(|(source, dest)| is_same(source, dest)))
    }

    fn write(&self, root: &Path, copy: bool, written: &mut Written) -> Result<()> {
        fs::create_dir_all(root)?;
        let link_error = OnceLock::new();
        let counts = parallel::map(&self.groups.chunks(CHUNK_DIRS).collect::<Vec<_>>(), |groups| {
            groups.iter().map(|group| group.write(root, copy, &link_error)).collect::<Result<Vec<_>>>()
        })?;
        for (linked, copied) in counts.into_iter().flatten() {
            written.linked_files += linked;
            written.copied_files += copied;
        }
        if let Some(error) = link_error.get() {
            let remedy = "use --pool with a directory on the project's file system";
            written.copy_reason = Some(format!("hard links to the pool fail with \"{error}\": {remedy}"));
        }
        for (source, dest) in &self.private {
            let dest = root.join(dest);
            let _ = fs::remove_file(&dest);
            match source.read_link() {
                Ok(target) => symlink(target, dest)?,
                Err(_) if source.is_dir() => fs::create_dir_all(dest)?,
                Err(_) => fs::copy(source, dest).map(drop)?,
            }
        }
        // Symbolic links of trees come last, so that nothing is written through one.
        for group in &self.groups {
            for (name, _) in group.entries.iter().filter(|(_, kind)| *kind == EntryKind::Symlink) {
                let name = as_path(name);
                symlink(group.source.join(name).read_link()?, root.join(&group.dest).join(name))?;
            }
        }
        Ok(())
    }
}

impl Group<'_> {
    /// Writes files and directories. Returns the numbers of links and of copies.
    fn write(&self, root: &Path, copy: bool, link_error: &OnceLock<Errno>) -> Result<(u64, u64)> {
        let dir = root.join(&self.dest);
        fs::create_dir_all(&dir)?;
        let (source, dest) = (File::open(&self.source)?, File::open(&dir)?);
        let try_link = |name: &[u8]| match linkat(&source, name, &dest, name, AtFlags::empty()) {
            Err(error @ (Errno::XDEV | Errno::PERM | Errno::MLINK | Errno::OPNOTSUPP | Errno::NOSYS)) => {
                let _ = link_error.set(error);
                Ok(false)
            }
            result => {
                result.map(|()| true).with_context(|| self.dest.join(as_path(name)).display().to_string())
            }
        };
        let (mut linked, mut copied) = (0, 0);
        for &(name, kind) in &self.entries {
            match kind {
                EntryKind::Symlink => {}
                EntryKind::Directory => fs::create_dir_all(dir.join(as_path(name)))?,
                _ if !copy && try_link(name)? => linked += 1,
                _ => {
                    fs::copy(self.source.join(as_path(name)), dir.join(as_path(name)))?;
                    copied += 1;
                }
            }
        }
        Ok((linked, copied))
    }
}

/// Links a file, or the files of a directory, without replacing any at `to`.
fn merge(from: &Path, to: &Path) -> Result<()> {
    let metadata = from.symlink_metadata()?;
    if metadata.is_dir() {
        fs::DirBuilder::new().recursive(true).mode(metadata.mode()).create(to)?;
        for entry in from.read_dir()? {
            let name = entry?.file_name();
            merge(&from.join(&name), &to.join(&name))?;
        }
    } else if to.symlink_metadata().is_err() {
        to.parent().map(fs::create_dir_all).transpose()?;
        fs::hard_link(from, to).or_else(|_| fs::copy(from, to).map(drop))?;
    }
    Ok(())
}

fn move_entries(from: &Path, to: &Path, except: &HashSet<PathBuf>) -> Result<()> {
    for entry in from.read_dir()?.collect::<Result<Vec<_>, _>>()? {
        if except.contains(Path::new(&entry.file_name())) {
            continue;
        }
        match fs::rename(entry.path(), to.join(entry.file_name())) {
            // overlayfs cannot rename a directory of a lower layer. Only old content can be there.
            Err(error) if error.kind() == std::io::ErrorKind::CrossesDevices => {
                fs::remove_dir_all(entry.path())?
            }
            result => result?,
        }
    }
    Ok(())
}
