//! The packs of a job's tree, with the entries of those that can be built partly from local files.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use velo_object::{BlobId, PackEntry, Tree};
use velo_store::{PackPatch, Store};

#[derive(Debug)]
pub(crate) struct TreePacks {
    pub(super) tree: BlobId,
    /// The size and the entries of each pack. The list is empty if there is nothing to reuse, which saves
    /// memory.
    entries: OnceLock<HashMap<BlobId, (u64, Vec<PackEntry>)>>,
}

/// The role of a wanted blob in the trees of its jobs.
#[derive(Debug, Default)]
pub(crate) struct PackInfo {
    /// Set if the blob is a pack.
    pub(super) size_bytes: Option<u64>,
    pub(super) patch: Option<Arc<PackPatch>>,
}

impl TreePacks {
    /// Defers reading the table until a task needs it.
    pub(super) fn unread(tree: BlobId) -> Arc<Self> {
        Arc::new(Self { tree, entries: OnceLock::new() })
    }

    pub(super) fn of(store: &Store, id: BlobId, tree: &Tree<Vec<u8>>) -> Arc<Self> {
        Arc::new(Self { tree: id, entries: list_entries(store, tree).into() })
    }

    /// Returns `None` unless the blob is a pack of this tree and the table is stored. May block.
    pub(super) fn look_up(&self, store: &Store, blob: &BlobId) -> Option<PackInfo> {
        let read = || store.tree(&self.tree).map(|tree| list_entries(store, &tree)).unwrap_or_default();
        let (size_bytes, entries) = self.entries.get_or_init(read).get(blob)?;
        let patch = if entries.is_empty() { None } else { store.pack_patch(entries).ok().map(Arc::new) };
        Some(PackInfo { size_bytes: Some(*size_bytes), patch })
    }
}

fn list_entries(store: &Store, tree: &Tree<Vec<u8>>) -> HashMap<BlobId, (u64, Vec<PackEntry>)> {
    let mut packed = tree.packed().peekable();
    let mut lists = HashMap::new();
    let mut entries = Vec::new();
    for (index, pack) in tree.packs().enumerate() {
        entries.clear();
        while let Some(next) = packed.next_if(|next| next.pack == index) {
            let offset_bytes = next.offset_bytes as u32;
            let len = next.entry.size_bytes as u32;
            entries.push(PackEntry { blob: next.entry.blob, offset_bytes, len });
        }
        let can_reuse = !store.has_file(&pack.blob).unwrap_or(true) && store.has_part_of_pack(&entries);
        lists.insert(pack.blob, (pack.size_bytes, if can_reuse { entries.clone() } else { Vec::new() }));
    }
    lists
}
