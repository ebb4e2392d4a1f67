//! Registers files in the destination as this node's copies, so that content is on disk once even without
//! reflinks.

use std::collections::HashSet;
use std::fs::File;
use std::io::Seek as _;
use std::os::fd::AsFd as _;

use anyhow::Context;
use velo_object::{BlobId, PIECE_BYTES};
use velo_socket::{BlobStat, Client, ClientError, ErrorCode, MAX_DESCRIPTORS, Referred};

use super::destination::{Destination, regular};
use super::selection::Selection;
use super::{Get, Keep};
use crate::node::Node;

/// A complete file under its final name.
#[derive(Debug)]
pub struct Whole<'a> {
    pub blob: BlobId,
    pub file: &'a File,
    /// The modification time that was set, or 0.
    pub mtime_ns: u64,
}

/// Returns whether files in this directory should be kept in place. A reflink is preferred, because the
/// store's copy survives changes.
pub fn is_possible(node: &Node, destination: &Destination) -> bool {
    !destination.shares_extents_with(&node.config.content_dirs())
        && velo_files::stamp::can_tell(destination.fd())
}

/// Returns whether the node has a blob only in a file outside its store.
pub fn is_elsewhere(stat: &BlobStat) -> bool {
    stat.complete && stat.stored_bytes == 0 && stat.size_bytes != Some(0)
}

/// Registers the files as locations, and evicts the store's cached copies.
pub fn keep(node: &Node, velod: &mut Client, files: &[Whole<'_>]) -> anyhow::Result<()> {
    let context = "the files are complete, but this node cannot pass them on to others";
    for some in files.chunks(MAX_DESCRIPTORS) {
        let referred: Vec<_> = some
            .iter()
            .map(|one| (Referred { blob: one.blob, mtime_ns: one.mtime_ns }, one.file.as_fd()))
            .collect();
        // A velod of an earlier release closes the connection.
        match node.velod()?.refer(&referred, false) {
            Err(ClientError::Velod(error)) if error.code == ErrorCode::Invalid => {
                let mut velod = node.velod()?;
                for Whole { blob, file, .. } in some {
                    let mut file: &File = file;
                    file.rewind().context(context)?;
                    velod.ingest(*blob, file.as_fd()).context(context)?;
                }
            }
            kept => super::forget(velod, kept.context(context)?),
        }
    }
    Ok(())
}

impl Get<'_> {
    /// As [`keep`]. The user has the files in any case, so a failure is only a warning.
    pub(super) fn keep(&self, velod: &mut Client, files: &[Whole<'_>]) {
        if let Err(error) = keep(self.node, velod, files) {
            self.node.output.warn(format!("{error:#}"));
        }
    }

    /// With [`Keep::InStore`], copies in-place blobs into the store.
    pub(super) fn keep_copies(
        &self,
        velod: &mut Client,
        blobs: impl Iterator<Item = BlobId>,
    ) -> anyhow::Result<()> {
        for blob in blobs.take_while(|_| self.options.keep == Keep::InStore) {
            self.limits.interrupt.check()?;
            if velod.stat_one(blob)?.as_ref().is_some_and(is_elsewhere) {
                super::content::find(velod, blob)?;
            }
        }
        Ok(())
    }

    /// Has the node keep what it misses of a tree and the destination has already: all entries but those with `indexes`.
    pub(super) fn keep_unchanged(
        &self,
        velod: &mut Client,
        tree: &Selection<'_>,
        indexes: &[usize],
        destination: &Destination,
    ) -> anyhow::Result<()> {
        let differing: HashSet<usize> = indexes.iter().copied().collect();
        let unchanged =
            (0..tree.len()).filter(|index| !differing.contains(index)).map(|index| tree.entry(index));
        let large: Vec<_> =
            unchanged.filter(|entry| entry.has_content() && entry.size_bytes > PIECE_BYTES).collect();
        let absent: HashSet<BlobId> =
            super::absent(velod, large.iter().map(|entry| entry.blob))?.into_iter().collect();
        let missing: Vec<_> = large.iter().filter(|entry| absent.contains(&entry.blob)).collect();
        for some in missing.chunks(MAX_DESCRIPTORS) {
            let open = |entry: &&&velo_object::Entry<'_>| {
                regular(destination.fd(), entry.path).map(|(file, _)| (entry.blob, File::from(file)))
            };
            let files: Vec<(BlobId, File)> = some.iter().filter_map(|entry| open(&entry)).collect();
            let whole: Vec<Whole<'_>> =
                files.iter().map(|(blob, file)| Whole { blob: *blob, file, mtime_ns: 0 }).collect();
            self.keep(velod, &whole);
        }
        Ok(())
    }
}
