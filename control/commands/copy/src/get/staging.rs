//! The new files of an update, which keep their temporary names until all of them are complete.
//!
//! A file is staged in its deepest existing ancestor directory, so a failed update creates no directories.

use std::ffi::{OsStr, OsString};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use anyhow::Context;
use velo_object::BlobId;

use super::destination::move_over;
use super::place::set_mtime;
use super::selection::Selection;
use super::temporary::{RunLock, private_name};
use super::{Destination, Sink};
use crate::beneath;

/// The moment at which files get their final names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replacement {
    /// As they arrive. Unavailable files do not stop the others.
    NewDestination,
    /// After all are complete.
    Together,
    /// As they arrive.
    InBatches,
    /// Each before the next one is begun, which needs the least space.
    OneAtATime,
}

/// The directory of a temporary file, and the seed for its name.
#[derive(Debug)]
pub struct Slot {
    pub dir: Arc<OwnedFd>,
    pub name: OsString,
    /// The length of the directory's path.
    pub dir_bytes: usize,
}

impl Slot {
    /// Finds the slot for `path`. Missing directories are created unless the file is `staged`.
    pub fn of(destination: &mut Destination, path: &[u8], staged: bool) -> anyhow::Result<Self> {
        let parent = beneath::split(path).0;
        let (dir, dir_bytes) = match staged {
            true => destination.deepest_existing(parent)?,
            false => (destination.directory(parent)?, parent.len()),
        };
        Ok(Self { dir, name: staging_name(path, dir_bytes), dir_bytes })
    }
}

fn staging_name(path: &[u8], dir_bytes: usize) -> OsString {
    let (parent, name) = beneath::split(path);
    if parent.len() == dir_bytes {
        OsStr::from_bytes(name).to_owned()
    } else {
        BlobId::of(path).to_hex().into()
    }
}

/// Complete entries, by their indexes in the selection.
#[derive(Debug)]
pub struct Staging {
    /// Files that velod received.
    pub sinks: Vec<(usize, Sink)>,
    /// The other entries, each with [`Slot::dir_bytes`].
    pub copies: Vec<(usize, usize)>,
    _lock: Option<RunLock>,
}

impl Staging {
    pub fn begin(destination: &Destination) -> Self {
        // The top directory may be read-only although the directories with changes are not.
        Self { sinks: Vec::new(), copies: Vec::new(), _lock: RunLock::acquire(destination.fd()).ok() }
    }

    /// Gives all entries their final names. An interrupt does not stop it.
    pub fn commit(&self, selection: &Selection<'_>, destination: &mut Destination) -> anyhow::Result<()> {
        for (index, sink) in &self.sinks {
            let (dir, temporary) = sink.temporary();
            publish(destination, dir, temporary, selection.entry(*index).path)?;
        }
        for &(index, dir_bytes) in &self.copies {
            let entry = selection.entry(index);
            if entry.has_content() {
                let dir = destination.directory(&entry.path[..dir_bytes])?;
                publish(
                    destination,
                    &dir,
                    &private_name(&entry.blob, &staging_name(entry.path, dir_bytes)),
                    entry.path,
                )?;
            } else {
                set_mtime(destination.directory(entry.path)?.as_fd(), entry.mtime_ns)?;
            }
        }
        Ok(())
    }
}

fn publish(
    destination: &mut Destination,
    from: &OwnedFd,
    temporary: &OsStr,
    path: &[u8],
) -> anyhow::Result<()> {
    let (parent, name) = beneath::split(path);
    move_over(from.as_fd(), temporary, destination.directory(parent)?.as_fd(), OsStr::from_bytes(name))
        .with_context(|| {
            format!("the update is incomplete: cannot replace {}", destination.display_path(path))
        })
}
