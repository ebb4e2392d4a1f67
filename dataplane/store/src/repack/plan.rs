//! Chooses the bases and extents of a thin pack.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::File;

use velo_files::stamp::Stamp;
use velo_object::pack::{Extent, Extents, MAX_EXTENTS};
use velo_object::{BlobId, PackEntry};

use crate::StoreError;
use crate::catalog::Catalog;
use crate::catalog::index::FileRecord;
use crate::hashing::ScanControl;

/// A pack becomes thin only if it shares this many bytes, and 1/[`MIN_SHARED_DIVISOR`] of its size.
pub(super) const MIN_SHARED_BYTES: u64 = 256 << 10;
const MIN_SHARED_DIVISOR: u64 = 8;
/// Maximum ratio of the bytes that a base keeps from eviction to the bytes that it saves.
const MAX_RETAINED_RATIO: u64 = 4;
/// Maximum number of direct and indirect bases.
const MAX_ANCESTORS: usize = 64;
/// A shorter hole may free no block of the file system.
const MIN_HOLE_BYTES: u32 = 8 << 10;

/// The new form of a pack. The default is a full pack.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub extents: Extents,
    /// The files that the plan relies on. They must be unchanged at the commit.
    pub ancestors: HashMap<BlobId, FileRecord>,
}

/// Plans to share `entries` of a pack, without depending on any file in `excluded`.
pub(super) fn plan(
    catalog: &Catalog,
    (id, record): (BlobId, FileRecord),
    entries: &[PackEntry],
    excluded: &HashSet<BlobId>,
) -> Result<Plan, StoreError> {
    let mut candidates = Vec::new();
    for (base, extents) in catalog.index.copies(&id, entries)? {
        let Some(base_record) = catalog.index.file(&base)? else { continue };
        let mut files = catalog.ancestors(&base, &base_record)?;
        files.push(base);
        if !files.iter().any(|file| *file == id || excluded.contains(file)) {
            candidates.push((files, extents));
        }
    }
    // Bases come before their dependents, which are then charged only for their own bytes.
    candidates.sort_by_cached_key(|(files, extents)| (files.len(), Reverse(total_bytes(extents))));
    let mut chosen = BTreeMap::new();
    let mut ancestors = HashMap::new();
    for (mut files, mut extents) in candidates {
        extents.retain(|extent| !chosen.contains_key(&extent.offset_bytes));
        files.retain(|file| !ancestors.contains_key(file));
        let mut records = Vec::new();
        for file in &files {
            // A pack must survive the failure of any other disk.
            let on_volume = catalog.index.file(file)?.filter(|other| other.volume == record.volume);
            records.extend(on_volume.map(|record| (*file, record)));
        }
        let retained_bytes: u64 = records.iter().map(|(_, record)| record.stored_bytes).sum();
        if records.len() == files.len()
            && ancestors.len() + files.len() <= MAX_ANCESTORS
            && retained_bytes <= MAX_RETAINED_RATIO * total_bytes(&extents)
            && records.iter().all(|(file, record)| is_intact(catalog, file, *record))
        {
            chosen.extend(extents.into_iter().map(|extent| (extent.offset_bytes, extent)));
            ancestors.extend(records);
        }
    }
    let chosen: Vec<Extent> = chosen.into_values().collect();
    let holes = chosen.chunk_by(|a, b| a.range().end == b.range().start);
    let extents: Extents =
        holes.filter(|hole| total_bytes(hole) >= u64::from(MIN_HOLE_BYTES)).flatten().copied().collect();
    let is_worthwhile = extents.total_bytes() >= MIN_SHARED_BYTES.max(record.size_bytes / MIN_SHARED_DIVISOR)
        && extents.as_slice().len() <= MAX_EXTENTS;
    Ok(if is_worthwhile { Plan { extents, ancestors } } else { Plan::default() })
}

fn total_bytes(extents: &[Extent]) -> u64 {
    extents.iter().map(|extent| u64::from(extent.len)).sum()
}

/// Checks a file by its path, because a cached descriptor can outlive it.
fn is_intact(catalog: &Catalog, id: &BlobId, record: FileRecord) -> bool {
    let Ok(file) = File::open(catalog.path(id, &record)) else { return false };
    let verified = catalog.index.verified_stamp(id).ok().flatten();
    file.metadata().is_ok_and(|metadata| verified == Some(Stamp::of(&metadata)))
        || catalog
            .damaged_pieces(id, &file, record, &ScanControl::default())
            .is_ok_and(|pieces| pieces.is_empty())
}
