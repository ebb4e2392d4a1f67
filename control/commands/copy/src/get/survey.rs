//! Finds the files in a destination that are not part of the tree, and conflicts, before anything is written.

use std::collections::HashSet;
use std::os::fd::{AsFd, OwnedFd};

use anyhow::{Context, bail};
use rustix::fs::{Access, AtFlags, Dir, FileType, Mode, OFlags};
use rustix::io::Errno;
use velo_context::node::Node;
use velo_object::path_order;
use velo_object::tree::path_text;

use super::selection::Selection;
use super::{Destination, Request, folding, temporary};
use crate::beneath;

/// An entry of the destination.
#[derive(Debug)]
pub struct ExistingEntry {
    pub path: Vec<u8>,
    is_directory: bool,
}

impl ExistingEntry {
    /// The path for output. A directory ends with a slash.
    pub fn text(&self) -> String {
        path_text(&self.path) + if self.is_directory { "/" } else { "" }
    }

    pub fn delete(&self, destination: &Destination) -> anyhow::Result<()> {
        let (parent, name) = beneath::split(&self.path);
        let flags = if self.is_directory { AtFlags::REMOVEDIR } else { AtFlags::empty() };
        match open_directory(destination, parent).and_then(|dir| rustix::fs::unlinkat(dir, name, flags)) {
            // A concurrent run was faster.
            Err(Errno::NOENT | Errno::NOTDIR) => Ok(()),
            result => {
                result.with_context(|| format!("cannot delete {}", destination.display_path(&self.path)))
            }
        }
    }
}

/// The result. In each list, the contents of a directory precede the directory.
#[derive(Debug, Default)]
pub struct Survey {
    /// Whether the destination has more than temporary files.
    pub is_update: bool,
    /// Entries that the tree lacks. Their subdirectories are searched only for `--delete`.
    pub extra: Vec<ExistingEntry>,
    /// The contents of directories that become files.
    pub obstacles: Vec<ExistingEntry>,
    /// Files and links that become directories.
    pub displaced: Vec<ExistingEntry>,
}

impl Survey {
    /// Fails if the update could not be completed.
    pub fn of(
        node: &Node,
        selection: &Selection<'_>,
        destination: &Destination,
        request: &Request,
        ignores_case: bool,
    ) -> anyhow::Result<Self> {
        let mut survey = Self::default();
        if selection.file_name.is_some() {
            return Ok(survey);
        }
        let node_dirs = node.config.content_dirs().into_iter().chain([node.data_dir().to_owned()]);
        let node_dirs = node_dirs.filter_map(|dir| rustix::fs::stat(dir).ok());
        let node_dirs = node_dirs.map(|stat| (stat.st_dev, stat.st_ino)).collect();
        let scanner = Scanner { destination, request, node_dirs };
        let directories = selection.directories();
        let paths = selection.iter().map(|entry| entry.path).chain(directories.iter().copied());
        let folded: HashSet<String> = paths.take_while(|_| ignores_case).map(folding::fold).collect();
        let root_stat = rustix::fs::fstat(destination.fd())?;
        if request.delete && scanner.node_dirs.contains(&(root_stat.st_dev, root_stat.st_ino)) {
            bail!(
                "{} holds the data of this node: choose another DEST for --delete",
                destination.display_path(b"")
            );
        }
        let mut pending = vec![Vec::new()];
        while let Some(parent) = pending.pop() {
            for existing in scanner.list(&parent)? {
                if temporary::is_temporary(beneath::split(&existing.path).1) || existing.path == b"lost+found"
                {
                    continue;
                }
                survey.is_update = true;
                if directories.contains(existing.path.as_slice()) {
                    if existing.is_directory {
                        pending.push(existing.path)
                    } else {
                        survey.displaced.push(existing)
                    }
                } else if selection.contains(&existing.path) {
                    scanner.check_replaceable(&existing, &mut survey.obstacles)?;
                } else if folded.contains(&folding::fold(&existing.path)) {
                    // This is an entry of the tree in another spelling.
                } else if request.delete {
                    scanner.collect(existing, &mut survey.extra)?;
                } else if request.filter.matches(&existing.path, existing.is_directory) {
                    survey.extra.push(existing);
                }
            }
        }
        Ok(survey)
    }
}

struct Scanner<'a> {
    destination: &'a Destination,
    request: &'a Request,
    /// Device and inode of the node's own directories, which are never deleted.
    node_dirs: Vec<(u64, u64)>,
}

impl Scanner<'_> {
    fn list(&self, parent: &[u8]) -> anyhow::Result<Vec<ExistingEntry>> {
        let context = || format!("cannot read {}", self.destination.display_path(parent));
        let dir = match open_directory(self.destination, parent) {
            Err(Errno::NOENT) => return Ok(Vec::new()),
            opened => opened.with_context(context)?,
        };
        let mut entries = Vec::new();
        for entry in Dir::read_from(&dir).with_context(context)? {
            let entry = entry.with_context(context)?;
            let name = entry.file_name().to_bytes();
            if matches!(name, b"." | b"..") {
                continue;
            }
            let is_directory = match entry.file_type() {
                FileType::Unknown => rustix::fs::statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW)
                    .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode).is_dir()),
                file_type => file_type.is_dir(),
            };
            let path = if parent.is_empty() { name.to_vec() } else { [parent, name].join(&b'/') };
            entries.push(ExistingEntry { path, is_directory });
        }
        entries.sort_unstable_by(|a, b| path_order(&a.path, &b.path));
        Ok(entries)
    }

    /// Checks that a file can replace `entry`, and lists the entries that must be deleted for that.
    fn check_replaceable(
        &self,
        entry: &ExistingEntry,
        obstacles: &mut Vec<ExistingEntry>,
    ) -> anyhow::Result<()> {
        if !entry.is_directory {
            return Ok(());
        }
        let hint = if !self.request.delete && !self.list(&entry.path)?.is_empty() {
            "move it away, or add --delete"
        } else if !self.collect_contents(&entry.path, obstacles)? {
            "--delete keeps some of its contents, so move it away"
        } else {
            return Ok(());
        };
        let path = self.destination.display_path(&entry.path);
        bail!("{path} is a directory, and the new version has a file there: {hint}; no file was changed")
    }

    /// Lists the deletable part of `entry`. Returns whether that is all of it.
    fn collect(&self, entry: ExistingEntry, deleted: &mut Vec<ExistingEntry>) -> anyhow::Result<bool> {
        let filter = &self.request.filter;
        if filter.excludes(&entry.path, entry.is_directory)
            || (entry.is_directory && !self.collect_contents(&entry.path, deleted)?)
            || !filter.matches(&entry.path, entry.is_directory)
        {
            return Ok(false);
        }
        open_directory(self.destination, beneath::split(&entry.path).0)
            .and_then(|dir| rustix::fs::accessat(dir, ".", Access::WRITE_OK, AtFlags::empty()))
            .with_context(|| format!("cannot delete {}", self.destination.display_path(&entry.path)))?;
        deleted.push(entry);
        Ok(true)
    }

    /// Lists the deletable contents of a directory. Returns whether the directory can then be deleted.
    fn collect_contents(&self, path: &[u8], deleted: &mut Vec<ExistingEntry>) -> anyhow::Result<bool> {
        let stat = |path: &[u8]| {
            beneath::open(self.destination.fd(), path, OFlags::PATH, Mode::empty())
                .and_then(|dir| rustix::fs::fstat(dir.as_fd()))
                .with_context(|| format!("cannot read {}", self.destination.display_path(path)))
        };
        let dir_stat = stat(path)?;
        let parent = stat(beneath::split(path).0)?;
        if dir_stat.st_dev != parent.st_dev || self.node_dirs.contains(&(dir_stat.st_dev, dir_stat.st_ino)) {
            return Ok(false);
        }
        self.list(path)?.into_iter().try_fold(true, |all, entry| Ok(self.collect(entry, deleted)? && all))
    }
}

fn open_directory(destination: &Destination, path: &[u8]) -> Result<OwnedFd, Errno> {
    beneath::open(destination.fd(), path, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty())
}
