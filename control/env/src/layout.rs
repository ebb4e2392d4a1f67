//! Assembles an environment's directory from trees of the pool.
//!
//! The new content is staged inside the directory, which may be a mount point or a symbolic link. A few
//! renames then replace the old content. If they are interrupted, the next sync completes them first.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io::ErrorKind;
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
/// The complete new content in the staging directory. It may have the only copies of the user's files.
const READY_DIR: &str = "ready";
/// The replaced content in the staging directory.
const OLD_DIR: &str = "old";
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
        let staging = target.join(STAGING_DIR);
        let (new, ready) = (staging.join("new"), staging.join(READY_DIR));
        let context = || format!("cannot write {}", target.display());
        if ready.exists() {
            swap(target, &names_in(&ready)?).with_context(context)?;
        }
        let _ = fs::remove_dir_all(&staging);
        if !copy && self.is_installed(target).unwrap_or(false) {
            return Ok(());
        }
        let result = self.write(&new, copy, written).and_then(|()| {
            let _ = fs::remove_file(target.join(DIGEST_FILE));
            let mut replaced = names_in(target)?;
            replaced.remove(Path::new(STAGING_DIR));
            for path in keep()? {
                if path.components().count() == 1 && new.join(&path).symlink_metadata().is_err() {
                    replaced.remove(&path);
                } else {
                    merge(&target.join(&path), &new.join(&path))
                        .with_context(|| format!("cannot keep {}: move it away", path.display()))?;
                }
            }
            fs::create_dir(staging.join(OLD_DIR))?;
            fs::rename(&new, &ready)?;
            swap(target, &replaced)?;
            Ok(fs::write(target.join(DIGEST_FILE), self.digest.finalize().to_string())?)
        });
        if !ready.exists() {
            let _ = fs::remove_dir_all(&staging);
        }
        result.with_context(context)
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

fn names_in(dir: &Path) -> Result<HashSet<PathBuf>> {
    dir.read_dir()?.map(|entry| Ok(PathBuf::from(entry?.file_name()))).collect()
}

/// Moves the `replaced` entries out of `target`, and the staged ones in. It can be repeated after a failure.
fn swap(target: &Path, replaced: &HashSet<PathBuf>) -> Result<()> {
    let [old, ready] = [OLD_DIR, READY_DIR].map(|name| target.join(STAGING_DIR).join(name));
    for name in replaced.iter().filter(|name| target.join(name).symlink_metadata().is_ok()) {
        match fs::rename(target.join(name), old.join(name)) {
            // overlayfs cannot rename a directory of a lower layer. And a package manager may have created the
            // directory again after an interrupted swap.
            Err(error)
                if matches!(error.kind(), ErrorKind::CrossesDevices | ErrorKind::DirectoryNotEmpty) =>
            {
                fs::remove_dir_all(target.join(name))?;
            }
            result => result?,
        }
    }
    for name in names_in(&ready)? {
        fs::rename(ready.join(&name), target.join(&name))?;
    }
    Ok(fs::remove_dir(ready)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kept_files_survive_an_interrupted_swap() {
        let dir = tempfile::tempdir().unwrap();
        let (target, staging) = (dir.path(), dir.path().join(STAGING_DIR));
        // The interrupted sync has moved `lib` out, but not `bin`.
        let staged = ["old/lib/mine", "ready/lib/mine", "ready/bin/mine"].map(|path| staging.join(path));
        for path in staged.into_iter().chain([target.join("bin/mine"), target.join("bin/stale")]) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "text").unwrap();
        }
        let keep = || anyhow::Ok(vec![PathBuf::from("bin"), PathBuf::from("lib/mine")]);
        Layout::default().install(target, false, &keep, &mut Written::default()).unwrap();
        let exists =
            ["lib/mine", "bin/mine", "bin/stale", STAGING_DIR].map(|path| target.join(path).exists());
        assert_eq!(exists, [true, true, false, false]);
    }
}
