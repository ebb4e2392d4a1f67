//! Registers files in the destination as this node's copies, so that content is on disk once even without
//! reflinks.

use std::collections::HashMap;
use std::fs::File;
use std::os::fd::AsFd as _;

use anyhow::Context;
use velo_context::interrupt::Interrupt;
use velo_context::node::Node;
use velo_object::{BlobId, Entry, PIECE_BYTES};
use velo_socket::{Client, InPlaceFile, MAX_DESCRIPTORS};

use super::destination::{Destination, open_regular_file};
use super::keep::{Keep, is_in_place};

/// A complete file under its final name.
#[derive(Debug)]
pub struct CompleteFile<'a> {
    pub blob: BlobId,
    pub file: &'a File,
    /// The modification time that was set, or 0.
    pub mtime_ns: u64,
}

/// Returns whether files in this directory should be kept in place. A reflink is preferred, because the
/// store's copy survives changes.
pub fn is_possible(node: &Node, destination: &Destination) -> bool {
    !destination.shares_extents_with(&node.config.content_dirs())
        && velo_files::stamp::has_precise_timestamps(destination.fd())
}

/// Registers the files as locations, and frees the copies that this command has added to the store. With
/// [`Keep::Moved`], the collector gets the other cached copies.
pub fn try_register(
    node: &Node,
    velod: &mut Client,
    keep: Keep,
    files: &[CompleteFile<'_>],
) -> anyhow::Result<()> {
    let context = "the files are complete, but this node cannot serve them to peers";
    for batch in files.chunks(MAX_DESCRIPTORS) {
        let descriptors: Vec<_> = batch
            .iter()
            .map(|complete| {
                (InPlaceFile { blob: complete.blob, mtime_ns: complete.mtime_ns }, complete.file.as_fd())
            })
            .collect();
        let mut kept = node.velod()?.register_in_place(&descriptors, false).context(context)?;
        super::release(velod, &kept);
        if keep == Keep::Moved {
            let mut stats = velod.stat(kept.clone())?.into_iter();
            kept.retain(|_| stats.next().flatten().is_some_and(|stat| !is_in_place(&stat)));
            node.discard(&kept);
        }
    }
    Ok(())
}

/// Like [`try_register`]. The user has the files in any case, so a failure is only a warning.
pub fn register(node: &Node, velod: &mut Client, keep: Keep, files: &[CompleteFile<'_>]) {
    if let Err(error) = try_register(node, velod, keep, files) {
        node.output.warn(format!("{error:#}"));
    }
}

/// Selects the files that become locations. Blobs with a copy in the store need none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegisterScope {
    /// Files whose blobs the node lacks.
    Missing,
    /// Also files whose blobs have other locations.
    All,
}

impl RegisterScope {
    pub fn selects(self, velod: &mut Client, blob: BlobId, size_bytes: u64) -> anyhow::Result<bool> {
        Ok(size_bytes > PIECE_BYTES
            && velod
                .stat_one(blob)?
                .is_none_or(|stat| !stat.complete || (self == Self::All && is_in_place(&stat))))
    }
}

/// Registers existing files of the destination. velod hashes those that it does not know.
pub fn register_entries<'a>(
    node: &Node,
    velod: &mut Client,
    destination: &Destination,
    entries: impl Iterator<Item = Entry<'a>>,
    scope: RegisterScope,
) -> anyhow::Result<()> {
    /// The store's limit for one blob. Further files would be hashed in vain by every update.
    const MAX_LOCATIONS: usize = 256;
    let mut selected = Vec::new();
    let mut counts = HashMap::new();
    for entry in entries {
        if scope.selects(velod, entry.blob, entry.size_bytes)?
            && *counts.entry(entry.blob).and_modify(|count| *count += 1).or_insert(1) < MAX_LOCATIONS
        {
            selected.push(entry);
        }
    }
    for batch in selected.chunks(MAX_DESCRIPTORS) {
        let open = |entry: &Entry<'_>| {
            Some((entry.blob, File::from(open_regular_file(destination.fd(), entry.path)?.0)))
        };
        let files: Vec<(BlobId, File)> = batch.iter().filter_map(open).collect();
        let files: Vec<_> =
            files.iter().map(|(blob, file)| CompleteFile { blob: *blob, file, mtime_ns: 0 }).collect();
        register(node, velod, Keep::Received, &files);
    }
    Ok(())
}

/// Copies the blobs that exist only in place into the store. velod makes the copy when a blob is opened.
pub fn copy_into_store(velod: &mut Client, blobs: Vec<BlobId>, interrupt: &Interrupt) -> anyhow::Result<()> {
    for blob in blobs {
        interrupt.check()?;
        if velod.stat_one(blob)?.as_ref().is_some_and(is_in_place) {
            super::content::find(velod, blob)?;
        }
    }
    Ok(())
}
