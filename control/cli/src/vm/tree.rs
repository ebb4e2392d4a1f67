//! Deltas for `velo put --base`, such as those between checkpoints of a model.
//!
//! The publishing node keeps the complete files, and a delta for each large file that is similar to the
//! base's file at the same path. The fetch service of a node that has the base builds these files from the
//! deltas. `velo rm` removes a delta together with its target.

use std::collections::HashSet;
use std::path::Path;

use serde::Serialize;
use velo_files::{Encoding, NewVersion};
use velo_object::{BlobId, Entry, ObjectId, ObjectKind, Tree};
use velo_socket::Client;

use super::links::{Link, Name, publish};
use super::remove::remove_delta;
use super::{DeltaOptions, blob, chain, verified};
use crate::control::Control;
use crate::exit::{self, Failure};
use crate::get::{absent, fetch, table, threads};
use crate::job::Limits;
use crate::node::Node;
use crate::progress::Progress;
use crate::put::put_open;

/// Totals of the deltas of one put.
#[derive(Debug, Clone, Default, Serialize)]
pub struct DeltaTotals {
    /// Number of files with a delta.
    pub files: u64,
    /// Bytes of these files.
    pub bytes: u64,
    /// Bytes of their deltas.
    pub delta_bytes: u64,
}

/// Resolves `base`, which must be of the same kind as `path`.
pub fn resolve_base(node: &Node, base: &str, path: &Path) -> anyhow::Result<ObjectId> {
    let id = node.resolve(base)?;
    match (id.kind, path.is_dir()) {
        (ObjectKind::Tree, false) => {
            Err(Failure::usage(format!("{id} is a directory, but the base of a file must be a file")))
        }
        (ObjectKind::Blob, true) => {
            Err(Failure::usage(format!("{id} is a file, but the base of a directory must be a directory")))
        }
        _ => Ok(id),
    }
}

/// Makes deltas for `id`, which is in the store, against `base`: a file, or the large files of a directory
/// against those of the same path. Deltas only save traffic, so a file whose base is gone or damaged gets
/// none.
pub fn create_deltas(
    node: &Node,
    id: ObjectId,
    base: ObjectId,
    options: DeltaOptions,
    limits: Limits<'_>,
    progress: &mut Progress,
) -> anyhow::Result<DeltaTotals> {
    let (mut velod, control) = (node.velod()?, node.control()?);
    let mut totals = DeltaTotals::default();
    let mut pairs = vec![(base.blob, id.blob)];
    if id.kind == ObjectKind::Tree {
        if !absent(&mut velod, [base.blob])?.is_empty() {
            progress.phase("finding");
            if optional(node, fetch(node, &[base], true, limits, progress))?.is_none() {
                return Ok(totals);
            }
        }
        let Some(old) = optional(node, table(&mut velod, base))? else { return Ok(totals) };
        pairs = same_paths(&old, &table(&mut velod, id)?);
    }
    pairs.retain(|(old, new)| old != new);
    let missing = absent(&mut velod, pairs.iter().map(|(old, _)| *old))?;
    if !missing.is_empty() {
        progress.phase("getting");
        let roots: Vec<ObjectId> = missing.iter().copied().map(blob).collect();
        optional(node, fetch(node, &roots, false, limits, progress))?;
        let gone: HashSet<BlobId> = absent(&mut velod, missing)?.into_iter().collect();
        pairs.retain(|(old, _)| !gone.contains(old));
    }
    for (old, new) in pairs {
        let Some(base) = optional(node, chain::stored(&mut velod, old))? else { continue };
        let new = chain::stored(&mut velod, new)?;
        let size_bytes = new.sized_blob().size_bytes;
        progress.phase("comparing");
        progress.total(size_bytes);
        let encoding = Encoding {
            base: &base,
            new: NewVersion::Version(&new),
            size_bytes,
            dirty: None,
            page_bytes: options.page_bytes,
            compression: options.compression(),
            threads: threads(),
            update: None,
        };
        let Some((encoded, delta_file)) =
            optional(node, verified::encode(&encoding, progress, limits.interrupt))?
        else {
            continue;
        };
        // Keep a delta only if it saves more than an eighth.
        if encoded.delta_bytes < size_bytes - size_bytes / 8 {
            let delta = put_open(&mut velod, &delta_file)?.blob;
            publish(&control, &Link { target: new.sized_blob().blob, base: old, delta, name: Name::Beside })?;
            totals.files += 1;
            totals.bytes += size_bytes;
            totals.delta_bytes += encoded.delta_bytes;
        }
    }
    Ok(totals)
}

/// Turns an error about missing or damaged content into a warning.
fn optional<T>(node: &Node, result: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    match result {
        Err(error)
            if matches!(exit::status(&error), exit::NOT_FOUND | exit::UNREACHABLE | exit::INTEGRITY) =>
        {
            node.output
                .warn(format!("continuing without deltas for files whose base is unavailable: {error:#}"));
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Pairs the large files of two trees by path.
fn same_paths(old: &Tree<Vec<u8>>, new: &Tree<Vec<u8>>) -> Vec<(BlobId, BlobId)> {
    let is_large = |entry: &Entry<'_>| entry.has_content() && !entry.is_packed();
    let pair = |entry: Entry<'_>| {
        let before = old.find(entry.path).filter(is_large)?;
        Some((before.blob, entry.blob))
    };
    let mut pairs: Vec<_> = new.iter().filter(is_large).filter_map(pair).collect();
    pairs.sort();
    pairs.dedup();
    pairs
}

/// Returns the deltas that accompany complete local files.
pub fn companion_deltas(velod: &mut Client, known: &[Link]) -> anyhow::Result<Vec<Link>> {
    let mut links: Vec<Link> = known.iter().filter(|link| link.name == Name::Beside).copied().collect();
    let absent: HashSet<BlobId> = absent(velod, links.iter().map(|link| link.target))?.into_iter().collect();
    links.retain(|link| !absent.contains(&link.target));
    Ok(links)
}

/// Removes the deltas whose targets are no longer on this node.
pub fn remove_orphaned(velod: &mut Client, control: &Control, links: &[Link]) -> anyhow::Result<()> {
    let gone: HashSet<BlobId> = absent(velod, links.iter().map(|link| link.target))?.into_iter().collect();
    for link in links.iter().filter(|link| gone.contains(&link.target)) {
        // Only the node that put a delta has pinned it, and may unpublish it.
        if velod.stat_one(link.delta)?.is_some_and(|stat| stat.pinned) {
            remove_delta(velod, control, link)?;
        }
    }
    Ok(())
}
