//! Finds the pinned content whose only good copy may be a file outside the store.

use std::collections::{HashMap, HashSet};

use velo_context::exit;
use velo_context::node::Node;
use velo_object::{BlobId, ObjectKind};
use velo_socket::Client;

use super::fetch::all_local;
use super::{is_in_place, table};
use crate::chains;
use crate::policy_pins::{policy_roots, upload_roots};

/// The pinned blobs of this node, by their sizes where known.
#[derive(Default)]
pub struct PinnedBlobs {
    /// Blobs whose only good copy may be outside the store.
    at_risk: HashMap<Option<u64>, HashSet<BlobId>>,
    /// Blobs with a protected copy in the store, whose other locations have not been queried yet.
    stored: HashMap<Option<u64>, HashSet<BlobId>>,
    /// The chains of versions with a complete copy outside the store. That copy is saved if the chain fails
    /// verification.
    pub chains: HashMap<BlobId, Vec<BlobId>>,
    /// Whether the table of a pinned tree is unreadable, so that any file kept in place may belong to it.
    has_unknown_files: bool,
}

impl PinnedBlobs {
    pub fn load(node: &Node, velod: &mut Client) -> anyhow::Result<Self> {
        let mut pinned = Self::default();
        let mut blobs = Vec::new();
        // A version with a complete chain of deltas needs no copy of its own.
        let mut chained = HashMap::new();
        for chain in chains::load_all(velod)? {
            if all_local(velod, chain.blobs())? {
                chained.insert(chain.target(), chain.blobs().collect());
            }
            blobs.extend(chain.blobs().map(|blob| (blob, None)));
        }
        let roots = [velod.pins()?, policy_roots(velod)?, upload_roots(velod)?].concat();
        for root in roots.into_iter().filter(|root| !chained.contains_key(&root.blob)) {
            if root.kind == ObjectKind::Blob {
                blobs.push((root.blob, None));
                continue;
            }
            match table(velod, root) {
                Ok(tree) => blobs
                    .extend(tree.blobs().map(|sized_blob| (sized_blob.blob, Some(sized_blob.size_bytes)))),
                Err(error) if matches!(exit::status(&error), exit::NOT_FOUND | exit::INTEGRITY) => {
                    pinned.has_unknown_files = true
                }
                Err(error) => return Err(error),
            }
        }
        let outside = with_locations(node, chained.keys().copied().collect())?;
        pinned.chains = outside.iter().filter_map(|version| chained.remove_entry(version)).collect();
        // Another pin may need the complete version, as a base or as a file of a tree.
        for (blob, _) in &blobs {
            pinned.chains.remove(blob);
        }
        if pinned.has_unknown_files {
            pinned.chains.clear();
        }
        blobs.extend(pinned.chains.keys().map(|version| (*version, None)));
        for batch in blobs.chunks(4096) {
            let stats = velod.stat(batch.iter().map(|(blob, _)| *blob).collect())?;
            for ((blob, size), stat) in batch.iter().zip(stats) {
                let stat = stat.filter(|stat| stat.complete);
                // A copy that the store made for a reader is not pinned, and can be evicted.
                let is_stored = stat.as_ref().is_some_and(|stat| stat.pinned && !is_in_place(stat));
                let group = if is_stored { &mut pinned.stored } else { &mut pinned.at_risk };
                group.entry(size.or(stat.and_then(|stat| stat.size_bytes))).or_default().insert(*blob);
            }
        }
        Ok(pinned)
    }

    /// Returns whether a file of this size may have to be saved.
    pub fn may_include(&mut self, node: &Node, size: u64) -> anyhow::Result<bool> {
        // A stored copy may be damaged, which leaves the file outside as the only good one.
        let in_place = with_locations(node, self.stored.remove(&Some(size)).unwrap_or_default())?;
        self.at_risk.entry(Some(size)).or_default().extend(in_place);
        Ok(self.has_unknown_files
            || [Some(size), None]
                .iter()
                .any(|key| self.at_risk.get(key).is_some_and(|blobs| !blobs.is_empty())))
    }

    /// Returns whether a blob must be saved, and removes it from the list.
    pub fn take_if_at_risk(&mut self, node: &Node, blob: BlobId, size: u64) -> anyhow::Result<bool> {
        Ok([Some(size), None]
            .iter()
            .any(|key| self.at_risk.get_mut(key).is_some_and(|blobs| blobs.remove(&blob)))
            || (self.has_unknown_files && !with_locations(node, [blob].into())?.is_empty()))
    }
}

/// Returns the blobs that have a location outside the store.
pub fn with_locations(node: &Node, blobs: HashSet<BlobId>) -> anyhow::Result<Vec<BlobId>> {
    let mut in_place_blobs = Vec::new();
    if blobs.is_empty() {
        return Ok(in_place_blobs);
    }
    let mut velod = node.velod()?;
    for blob in blobs {
        in_place_blobs.extend(velod.locations(vec![blob])?.first().map(|_| blob));
    }
    Ok(in_place_blobs)
}
