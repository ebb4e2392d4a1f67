//! The graph of thin packs and their bases. A snapshot stays accurate while the change lock is held.

use std::collections::{HashMap, HashSet};

use velo_object::BlobId;

#[derive(Debug, Default)]
pub(crate) struct Dependencies {
    bases: HashMap<BlobId, Vec<BlobId>>,
    dependents: HashMap<BlobId, HashSet<BlobId>>,
}

impl Dependencies {
    pub fn insert(&mut self, pack: BlobId, bases: Vec<BlobId>) {
        bases.iter().for_each(|base| _ = self.dependents.entry(*base).or_default().insert(pack));
        self.bases.insert(pack, bases);
    }

    /// Records that a pack no longer needs its bases.
    pub fn remove(&mut self, pack: &BlobId) {
        for base in self.bases.remove(pack).unwrap_or_default() {
            self.dependents.entry(base).or_default().remove(pack);
        }
    }

    pub fn thin_packs(&self) -> impl Iterator<Item = BlobId> + '_ {
        self.bases.keys().copied()
    }

    /// Returns the thin packs that read directly from a file.
    pub fn dependents(&self, base: &BlobId) -> impl Iterator<Item = BlobId> + use<'_> {
        self.dependents.get(base).into_iter().flatten().copied()
    }

    pub fn is_base(&self, file: &BlobId) -> bool {
        self.dependents(file).next().is_some()
    }

    /// Returns the direct and indirect bases of these files.
    pub fn ancestors(&self, files: impl IntoIterator<Item = BlobId>) -> HashSet<BlobId> {
        let mut ancestors = HashSet::new();
        let mut pending = Vec::from_iter(files);
        while let Some(file) = pending.pop() {
            pending
                .extend(self.bases.get(&file).into_iter().flatten().filter(|base| ancestors.insert(**base)));
        }
        ancestors
    }

    /// Returns the direct and indirect dependents of a file.
    pub fn descendants(&self, base: BlobId) -> HashSet<BlobId> {
        let mut descendants = HashSet::new();
        let mut pending = vec![base];
        while let Some(file) = pending.pop() {
            pending.extend(self.dependents(&file).filter(|pack| descendants.insert(*pack)));
        }
        descendants
    }

    /// Returns a key for topological sorting: a thin pack has a higher rank than each of its bases.
    pub fn rank(&self, file: &BlobId) -> usize {
        if self.bases.contains_key(file) { self.ancestors([*file]).len() } else { 0 }
    }
}
