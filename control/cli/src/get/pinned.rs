//! Saves pinned content into the store before `velo get` replaces or deletes the file that holds it.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::Seek as _;
use std::os::fd::AsFd as _;

use anyhow::Context;
use velo_files::Version;
use velo_object::{BlobId, ObjectKind, PIECE_BYTES};
use velo_socket::Client;

use super::destination::regular;
use super::{Destination, Get, is_elsewhere, table, threads};
use crate::exit;

/// The pinned blobs of which the store has no copy of its own, by their sizes where known.
type Unstored = HashMap<Option<u64>, HashSet<BlobId>>;

impl Get<'_> {
    /// Saves the pinned content among the files at `paths`. Files are identified by their hash, because velod
    /// does not recognise one that was just renamed or given other permissions.
    pub fn save_pinned<'p>(
        &mut self,
        velod: &mut Client,
        destination: &Destination,
        paths: impl IntoIterator<Item = &'p [u8]>,
    ) -> anyhow::Result<()> {
        let large = paths.into_iter().filter_map(|path| {
            let (fd, stat) = regular(destination.fd(), path)?;
            (stat.st_size as u64 > PIECE_BYTES).then(|| (path, File::from(fd), stat.st_size as u64))
        });
        let mut large = large.peekable();
        if large.peek().is_none() {
            return Ok(());
        }
        let mut unstored = unstored(velod)?;
        for (path, mut file, size) in large {
            let keys = [Some(size), None];
            if keys.iter().all(|key| unstored.get(key).is_none_or(HashSet::is_empty)) {
                continue;
            }
            self.progress.phase("saving");
            self.progress.total(size);
            let (shown, reader) = (destination.show(path), file.try_clone()?);
            let hashed = self
                .progress
                .during(self.limits.interrupt, |step| Version::hashed(reader, threads(), step))?;
            let blob = hashed.with_context(|| format!("cannot read {shown}"))?.named().blob;
            if keys.iter().any(|key| unstored.get_mut(key).is_some_and(|blobs| blobs.remove(&blob))) {
                file.rewind()?;
                velod.ingest(blob, file.as_fd()).with_context(|| {
                    format!(
                        "{shown} is pinned content, and cannot be saved in the store before it is removed"
                    )
                })?;
                self.node
                    .output
                    .note(format!("the previous {shown} is pinned, so it was saved in the store"));
            }
        }
        Ok(())
    }
}

fn unstored(velod: &mut Client) -> anyhow::Result<Unstored> {
    let mut pinned = Vec::new();
    // A version with a complete chain of deltas needs no copy of its own.
    let mut chained = HashSet::new();
    for chain in crate::vm::chains(velod)? {
        let stats = velod.stat(chain.blobs().collect())?;
        if stats.iter().all(|stat| stat.as_ref().is_some_and(|stat| stat.complete)) {
            chained.insert(chain.target());
        }
        pinned.extend(chain.blobs().map(|blob| (blob, None)));
    }
    for root in velod.pins()?.into_iter().filter(|root| !chained.contains(&root.blob)) {
        if root.kind == ObjectKind::Blob {
            pinned.push((root.blob, None));
            continue;
        }
        match table(velod, root) {
            Ok(tree) => pinned.extend(tree.blobs().map(|named| (named.blob, Some(named.size_bytes)))),
            // The files of a tree without a usable table are unknown.
            Err(error) if matches!(exit::status(&error), exit::NOT_FOUND | exit::INTEGRITY) => {}
            Err(error) => return Err(error),
        }
    }
    let mut unstored = Unstored::new();
    for batch in pinned.chunks(4096) {
        let stats = velod.stat(batch.iter().map(|(blob, _)| *blob).collect())?;
        for ((blob, size), stat) in batch.iter().zip(stats) {
            let stat = stat.filter(|stat| stat.complete);
            // A copy that the store made for a reader is not pinned, and can be evicted.
            if stat.as_ref().is_none_or(|stat| is_elsewhere(stat) || !stat.pinned) {
                unstored.entry(size.or(stat.and_then(|stat| stat.size_bytes))).or_default().insert(*blob);
            }
        }
    }
    Ok(unstored)
}
