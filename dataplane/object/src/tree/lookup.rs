//! Indexes of a tree, for callers that look up many single files.

use std::collections::HashMap;

use super::{Entry, EntryKind, SizedBlob, Tree, TreeError};
use crate::BlobId;

/// The location of a packed blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PackLocation {
    /// The index in [`Tree::packs`].
    pub pack: u32,
    /// The offset in that pack.
    pub offset_bytes: u32,
}

impl Tree<Vec<u8>> {
    /// Returns the pack location of each entry in tree order, or `None` for an entry that is not packed.
    pub fn pack_locations(&self) -> Vec<Option<PackLocation>> {
        let mut locations: HashMap<BlobId, Option<PackLocation>> = HashMap::new();
        // A blob is packed only at its first occurrence.
        let mut first_locations = self.packed().map(|packed| PackLocation {
            pack: packed.pack as u32,
            offset_bytes: packed.offset_bytes as u32,
        });
        let location = |entry: Entry<'_>| {
            entry
                .is_packed()
                .then(|| *locations.entry(entry.blob).or_insert_with(|| first_locations.next()))?
        };
        self.iter().map(location).collect()
    }
}

/// A tree in which each lookup takes logarithmic time. The indexes need 16 bytes for each entry.
#[derive(Debug)]
pub struct Lookup {
    tree: Tree<Vec<u8>>,
    locations: Vec<Option<PackLocation>>,
    /// The indexes of the files, in the byte order of their paths. The table has another order: see
    /// [`path_order`](super::path_order).
    files: Vec<u32>,
}

impl Lookup {
    /// Checks a table and builds its indexes.
    ///
    /// # Errors
    /// Those of [`Tree::parse`].
    pub fn parse(table: Vec<u8>) -> Result<Self, TreeError> {
        let tree = Tree::parse(table)?;
        let is_file =
            |index: &u32| matches!(tree.entry(*index as usize).kind, EntryKind::File | EntryKind::Executable);
        let mut files: Vec<u32> = (0..tree.len() as u32).filter(is_file).collect();
        files.sort_unstable_by_key(|&index| tree.path(index as usize));
        Ok(Self { locations: tree.pack_locations(), files, tree })
    }

    /// The tree itself.
    pub fn tree(&self) -> &Tree<Vec<u8>> {
        &self.tree
    }

    /// The memory that the table and its indexes use.
    pub fn memory_bytes(&self) -> usize {
        self.tree.as_bytes().len() + size_of_val(&*self.locations) + size_of_val(&*self.files)
    }

    /// The entry at `path`. A small blob comes with its pack and its offset there.
    pub fn find(&self, path: &[u8]) -> Option<(Entry<'_>, Option<(SizedBlob, u64)>)> {
        let index = self.tree.index_of(path)?;
        let in_pack =
            |location: PackLocation| (self.tree.pack(location.pack as usize), location.offset_bytes.into());
        Some((self.tree.entry(index), self.locations[index].map(in_pack)))
    }

    /// Iterates over the files in bytewise path order, starting at the first for which `skip` is false.
    pub fn files_from(&self, skip: &dyn Fn(&[u8]) -> bool) -> impl Iterator<Item = Entry<'_>> + use<'_> {
        let start = self.files.partition_point(|&index| skip(self.tree.path(index as usize)));
        self.files[start..].iter().map(|&index| self.tree.entry(index as usize))
    }
}
