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
use crate::get::{fetch, missing_blobs, table, threads};
use crate::job::Limits;
use crate::node::Node;
use crate::progress::Progress;
use crate::put::put_open_file;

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

/// Creates deltas from `base` to the stored content `id`. In a directory, each large file is compared with
/// the base's file at the same path. Deltas only save traffic, so a file is skipped if its base is missing or
/// damaged.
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
        if !missing_blobs(&mut velod, [base.blob])?.is_empty() {
            progress.phase("finding");
            if warn_if_unavailable(node, fetch(node, &[base], true, limits, progress))?.is_none() {
                return Ok(totals);
            }
        }
        let Some(old) = warn_if_unavailable(node, table(&mut velod, base))? else { return Ok(totals) };
        pairs = pair_by_path(&old, &table(&mut velod, id)?);
    }
    pairs.retain(|(old, new)| old != new);
    let missing = missing_blobs(&mut velod, pairs.iter().map(|(old, _)| *old))?;
    if !missing.is_empty() {
        progress.phase("getting");
        let roots: Vec<ObjectId> = missing.iter().copied().map(blob).collect();
        warn_if_unavailable(node, fetch(node, &roots, false, limits, progress))?;
        let gone: HashSet<BlobId> = missing_blobs(&mut velod, missing)?.into_iter().collect();
        pairs.retain(|(old, _)| !gone.contains(old));
    }
    for (old, new) in pairs {
        let Some(base) = warn_if_unavailable(node, chain::open_stored(&mut velod, old))? else { continue };
        let new = chain::open_stored(&mut velod, new)?;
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
            warn_if_unavailable(node, verified::encode(&encoding, progress, limits.interrupt))?
        else {
            continue;
        };
        // Keep a delta only if it saves more than an eighth.
        if encoded.delta_bytes < size_bytes - size_bytes / 8 {
            let delta = put_open_file(&mut velod, &delta_file)?.blob;
            publish(&control, &Link { target: new.sized_blob().blob, base: old, delta, name: Name::Beside })?;
            totals.files += 1;
            totals.bytes += size_bytes;
            totals.delta_bytes += encoded.delta_bytes;
        }
    }
    Ok(totals)
}

/// Turns an error about missing or damaged content into a warning.
fn warn_if_unavailable<T>(node: &Node, result: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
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
fn pair_by_path(old: &Tree<Vec<u8>>, new: &Tree<Vec<u8>>) -> Vec<(BlobId, BlobId)> {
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
    let absent: HashSet<BlobId> =
        missing_blobs(velod, links.iter().map(|link| link.target))?.into_iter().collect();
    links.retain(|link| !absent.contains(&link.target));
    Ok(links)
}

/// Removes the deltas whose targets are no longer on this node.
pub fn remove_orphaned(velod: &mut Client, control: &Control, links: &[Link]) -> anyhow::Result<()> {
    let gone: HashSet<BlobId> =
        missing_blobs(velod, links.iter().map(|link| link.target))?.into_iter().collect();
    for link in links.iter().filter(|link| gone.contains(&link.target)) {
        // Only the node that put a delta has pinned it, and may unpublish it.
        if velod.stat_one(link.delta)?.is_some_and(|stat| stat.pinned) {
            remove_delta(velod, control, link)?;
        }
    }
    Ok(())
}
