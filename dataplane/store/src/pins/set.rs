//! The in-memory table of pinned roots, with a reference count for each protected file.

use std::collections::{HashMap, HashSet};

use velo_object::{BlobId, ObjectId, ObjectKind};

use crate::catalog::index::IndexEntry;
use crate::volumes::volume::MEMORY;

/// The pinned roots and the files that they protect.
#[derive(Debug, Default)]
pub(crate) struct PinSet {
    /// The owner bits of each root.
    pub owners: HashMap<ObjectId, u8>,
    root_files: HashMap<ObjectId, Vec<BlobId>>,
    counts: HashMap<BlobId, u32>,
    /// Roots whose file list is incomplete, because the root or a part of its chain is absent or unreadable.
    unresolved: HashSet<ObjectId>,
    /// Roots that had a read error. They are read again before each eviction.
    pub unreadable: HashSet<ObjectId>,
}

impl PinSet {
    /// Whether a pin keeps this file.
    pub fn protects(&self, file: &BlobId) -> bool {
        self.counts.contains_key(file)
    }

    /// The number of pinned roots that need this file.
    pub fn count(&self, file: &BlobId) -> u32 {
        self.counts.get(file).copied().unwrap_or(0)
    }

    /// All pinned roots.
    pub fn roots(&self) -> Vec<ObjectId> {
        self.owners.keys().copied().collect()
    }

    /// Returns the known files of a pinned root, and whether it is a tree whose table has not been read.
    pub fn files(&self, root: &ObjectId) -> (Vec<BlobId>, bool) {
        (
            self.root_files.get(root).cloned().unwrap_or_default(),
            self.unresolved.contains(root) && root.kind == ObjectKind::Tree,
        )
    }

    /// Whether one of `ids` holds a root itself, or a part of its chain.
    fn is_stored_in(&self, root: &ObjectId, ids: &HashSet<BlobId>) -> bool {
        let count = if root.kind == ObjectKind::Tree { 1 } else { usize::MAX };
        self.root_files.get(root).into_iter().flatten().take(count).any(|file| ids.contains(file))
    }

    pub fn protected_files(&self) -> Vec<BlobId> {
        self.counts.keys().copied().collect()
    }

    /// Returns the roots whose table, image or chain is in one of these files.
    pub fn roots_stored_in(&self, files: &HashSet<BlobId>) -> Vec<ObjectId> {
        self.root_files.keys().filter(|root| self.is_stored_in(root, files)).copied().collect()
    }

    /// Returns the unresolved roots that these new files may resolve.
    pub fn unresolved_in(&self, added: &[IndexEntry]) -> Vec<ObjectId> {
        if self.unresolved.is_empty() {
            return Vec::new();
        }
        let packed = added.iter().flat_map(|indexed| &indexed.contents).map(|entry| entry.blob);
        let ids: HashSet<BlobId> = added.iter().map(|indexed| indexed.id).chain(packed).collect();
        self.unresolved
            .iter()
            .filter(|root| ids.contains(&root.blob) || self.is_stored_in(root, &ids))
            .copied()
            .collect()
    }

    /// Returns the pinned blobs that have got a file of their own on a disk, while their pins protect a pack.
    pub fn unpacked_in(&self, added: &[IndexEntry]) -> Vec<ObjectId> {
        let is_in_pack = |root: &ObjectId| {
            self.root_files.get(root).is_some_and(|files| matches!(files[..], [file] if file != root.blob))
        };
        let on_disk = added.iter().filter(|indexed| indexed.record.volume != MEMORY);
        let roots = on_disk.map(|indexed| ObjectId { kind: ObjectKind::Blob, blob: indexed.id });
        roots.filter(is_in_pack).collect()
    }

    /// Sets the file list of a root.
    pub fn insert(&mut self, root: ObjectId, mut root_files: RootFiles) -> ProtectionChange {
        if !root_files.is_complete {
            // The previous files stay protected until the root can be read again.
            let mut files: HashSet<BlobId> = root_files.files.iter().copied().collect();
            let previous_files = self.root_files.get(&root).into_iter().flatten();
            root_files.files.extend(previous_files.filter(|id| files.insert(**id)));
        }
        let mut protected = Vec::new();
        for id in &root_files.files {
            let count = self.counts.entry(*id).or_default();
            *count += 1;
            if *count == 1 {
                protected.push(*id);
            }
        }
        // Decrement last, so that a file in both lists is not reported as changed.
        let unprotected = self.release_files(&root);
        self.root_files.insert(root, root_files.files);
        if !root_files.is_complete {
            self.unresolved.insert(root);
        }
        if root_files.unreadable {
            self.unreadable.insert(root);
        }
        ProtectionChange { protected, unprotected }
    }

    /// Returns `None` if the root was not pinned.
    pub fn remove(&mut self, root: &ObjectId) -> Option<ProtectionChange> {
        self.root_files
            .contains_key(root)
            .then(|| ProtectionChange { protected: Vec::new(), unprotected: self.release_files(root) })
    }

    fn release_files(&mut self, root: &ObjectId) -> Vec<BlobId> {
        self.unresolved.remove(root);
        self.unreadable.remove(root);
        let mut unprotected = Vec::new();
        for id in self.root_files.remove(root).unwrap_or_default() {
            if let Some(count) = self.counts.get_mut(&id) {
                *count -= 1;
                if *count == 0 {
                    self.counts.remove(&id);
                    unprotected.push(id);
                }
            }
        }
        unprotected
    }
}

/// Files whose protection changed.
#[derive(Debug, Default)]
pub(crate) struct ProtectionChange {
    pub protected: Vec<BlobId>,
    pub unprotected: Vec<BlobId>,
}

/// The files that a root needs.
pub(crate) struct RootFiles {
    /// The first one holds the root itself, or the last delta of a version.
    pub files: Vec<BlobId>,
    /// Whether the list is complete.
    pub is_complete: bool,
    /// The root is stored, but reading it failed with an I/O error.
    pub unreadable: bool,
    /// The root is a tree whose table was read.
    pub has_table: bool,
    /// The number of files at the end of `files` that belong to earlier versions in a chain.
    pub inherited: usize,
}
