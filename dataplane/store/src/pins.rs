//! Pins: protection of roots from eviction and removal.
//!
//! A pin protects all files of its root: for a tree, the table, the packs and the loose blobs. Pins are
//! stored in the metadata database. Their file lists are computed at the start and kept in memory. The list
//! of a tree whose table is on another disk is stored too, so that its files stay protected while that disk
//! is missing.
//!
//! A user, a policy and `vm watch` can pin the same root. The root stays pinned until all have released it.

pub(crate) mod chains;
pub(crate) mod incomplete;
pub(crate) mod set;
pub(crate) mod spare;

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use velo_object::{BlobId, ObjectId, ObjectKind};

use crate::StoreError;
use crate::catalog::Catalog;
use crate::catalog::index::{FileRecord, Indexed};
use crate::metadata::MetadataDb;
use crate::pins::set::{Changed, Named, PinSet};
use crate::shared::Shared;
use crate::volumes::volume::HOME;

const TABLE: &str = "store.pins";
/// Maps a pinned tree to the concatenated ids of its files. Versions with a delta chain have a list too:
/// release 0.14.0 knows no chains, but protects the listed files.
const LISTS: &str = "store.named";
/// Pin owners, as bits of the stored value. An empty value means [`BY_CALLER`].
pub(crate) const BY_CALLER: u8 = 1;
pub(crate) const BY_POLICY: u8 = 2;
pub(crate) const BY_WATCH: u8 = 4;
/// The pins that users can list and remove.
pub(crate) const BY_USER: u8 = BY_CALLER | BY_WATCH;

fn key(root: &ObjectId) -> Vec<u8> {
    root.to_string().into_bytes()
}

/// The pins of a store. Callers hold the change lock for all methods that modify them.
#[derive(Debug)]
pub(crate) struct Pins {
    set: Mutex<PinSet>,
    shared: Arc<Shared>,
    book: Arc<MetadataDb>,
    catalog: Arc<Catalog>,
}

impl Pins {
    pub fn new(shared: &Arc<Shared>, book: &Arc<MetadataDb>, catalog: &Arc<Catalog>) -> Arc<Self> {
        Arc::new(Self {
            set: Mutex::default(),
            shared: shared.clone(),
            book: book.clone(),
            catalog: catalog.clone(),
        })
    }

    /// Whether a pin protects this file.
    pub fn protects(&self, file: &BlobId) -> bool {
        self.set.lock().protects(file)
    }

    /// Whether one of the owners in `by` pins this root.
    pub fn is_pinned_by(&self, root: &ObjectId, by: u8) -> bool {
        self.set.lock().by.get(root).is_some_and(|bits| bits & by != 0)
    }

    pub fn pinned_by(&self, by: u8) -> Vec<ObjectId> {
        let pins = self.set.lock();
        let mut roots: Vec<ObjectId> =
            pins.by.iter().filter(|(_, pinned)| *pinned & by != 0).map(|(root, _)| *root).collect();
        roots.sort();
        roots
    }

    /// Returns the stored files that no pin protects.
    pub fn unprotected_files(&self) -> Result<Vec<(BlobId, FileRecord)>, StoreError> {
        let pins = self.set.lock();
        let mut files = self.catalog.index.files(None, usize::MAX)?;
        files.retain(|(id, _)| !pins.protects(id));
        Ok(files)
    }

    /// Returns the known files of a root.
    pub fn files_of(&self, root: ObjectId) -> Result<Vec<BlobId>, StoreError> {
        Ok(self.root_files(root)?.files)
    }

    pub fn root_files(&self, root: ObjectId) -> Result<Named, StoreError> {
        if let Some(named) = self.chain_files(root)? {
            return Ok(named);
        }
        let located = self.catalog.locate(&root.blob)?;
        let Some(located) = located else {
            return self.listed(root, root.blob, false);
        };
        let mut files = vec![located.file];
        if root.kind == ObjectKind::Tree {
            match self.catalog.tree(&root.blob) {
                Ok(tree) => files.extend(tree.packs().chain(tree.blobs()).map(|named| named.blob)),
                // An unreadable table must not prevent the start, or nothing could repair it.
                Err(
                    error @ (StoreError::Tree { .. }
                    | StoreError::Damaged(_)
                    | StoreError::NotFound(_)
                    | StoreError::Io { .. }),
                ) => {
                    tracing::warn!(%root, %error, "cannot read the list of blobs of this root");
                    let unread = matches!(error, StoreError::Io { .. });
                    return self.listed(root, located.file, unread);
                }
                Err(error) => return Err(error),
            }
        }
        let elsewhere = root.kind == ObjectKind::Tree && located.record.volume != HOME;
        Ok(Named { files, known: true, unread: false, elsewhere, inherited: 0 })
    }

    /// Returns the saved file list of a root that cannot be read from `file`.
    fn listed(&self, root: ObjectId, file: BlobId, unread: bool) -> Result<Named, StoreError> {
        let list = self.book.get(LISTS, &key(&root))?.unwrap_or_default();
        let listed = list.as_chunks::<32>().0.iter().map(|id| BlobId::from_bytes(*id));
        Ok(Named {
            files: std::iter::once(file).chain(listed).collect(),
            known: false,
            unread,
            elsewhere: false,
            inherited: 0,
        })
    }

    /// Like [`Self::root_files`], but also saves the list if the pin needs one.
    fn named_for_pin(&self, root: ObjectId) -> Result<Named, StoreError> {
        let named = self.root_files(root)?;
        if named.elsewhere || named.inherited > 0 {
            let listed = &named.files[usize::from(named.elsewhere)..];
            let list: Vec<u8> = listed.iter().flat_map(|id| *id.as_bytes()).collect();
            if self.book.get(LISTS, &key(&root))?.as_ref() != Some(&list) {
                self.book.put_if(LISTS, &key(&root), Some(&list), None)?;
            }
        }
        Ok(named)
    }

    pub fn pin(&self, root: ObjectId, by: u8) -> Result<(), StoreError> {
        let named = self.named_for_pin(root)?;
        let by = by | self.set.lock().by.get(&root).copied().unwrap_or_default();
        self.book.put_if(TABLE, &key(&root), Some(&[by]), None)?;
        let changed = {
            let mut pins = self.set.lock();
            pins.by.insert(root, by);
            pins.insert(root, named)
        };
        self.count_changed(&changed)
    }

    pub fn unpin(&self, root: ObjectId, by: u8) -> Result<bool, StoreError> {
        let before = self.set.lock().by.get(&root).copied().unwrap_or_default();
        let left = before & !by;
        if left == before {
            return Ok(false);
        }
        if left != 0 {
            self.book.put_if(TABLE, &key(&root), Some(&[left]), None)?;
            self.set.lock().by.insert(root, left);
            return Ok(true);
        }
        // Delete the list first: the next start writes it again if the pin still exists.
        if self.book.get(LISTS, &key(&root))?.is_some() {
            self.book.put_if(LISTS, &key(&root), None, None)?;
        }
        self.book.put_if(TABLE, &key(&root), None, None)?;
        let changed = {
            let mut pins = self.set.lock();
            pins.by.remove(&root);
            pins.remove(&root)
        };
        if let Some(changed) = &changed {
            self.count_changed(changed)?;
        }
        // Last: a pin must not outlive its chain.
        self.drop_dependencies(root)?;
        Ok(true)
    }

    /// Loads the pins from the metadata database.
    pub fn load_pins(&self) -> Result<(), StoreError> {
        let mut pins = PinSet::default();
        for (key, by) in self.book.scan(TABLE, None, usize::MAX)? {
            match std::str::from_utf8(&key).ok().and_then(|text| text.parse().ok()) {
                Some(root) => {
                    pins.by.insert(root, by.first().copied().unwrap_or(BY_CALLER));
                    // A full disk must not keep the store from starting.
                    drop(pins.insert(root, self.named_for_pin(root).or_else(|_| self.root_files(root))?));
                }
                None => tracing::warn!(?key, "ignoring an invalid entry in the pin table"),
            }
        }
        let protected = Changed { more: pins.protected_files(), less: Vec::new() };
        *self.set.lock() = pins;
        if let Err(error) = self.drop_unpinned_chains() {
            tracing::warn!(%error, "cannot delete the chains of unpinned versions");
        }
        self.shared.volumes.all().iter().for_each(|volume| volume.space.pinned_bytes.store(0, Relaxed));
        self.count_changed(&protected)
    }

    /// Accounts for new files that are pinned, and resolves the pinned roots among them.
    pub fn pinned_arrived(&self, added: &[Indexed]) {
        {
            let pins = self.set.lock();
            for Indexed { record, .. } in added.iter().filter(|indexed| pins.protects(&indexed.id)) {
                self.catalog.volume(record).space.pinned_bytes.fetch_add(record.stored_bytes, Relaxed);
            }
        }
        self.roots_arrived(added);
    }

    /// Updates the file lists of the unresolved roots that are in `added`.
    pub fn roots_arrived(&self, added: &[Indexed]) {
        let roots = self.set.lock().unresolved_in(added);
        self.learn(roots);
    }

    /// Updates the roots that were stored in lost files. Another file may contain them, now or after a
    /// repair.
    pub fn pinned_lost(&self, lost: &HashSet<BlobId>) {
        let roots = self.set.lock().roots_stored_in(lost);
        self.learn(roots);
    }

    /// Retries the roots that had a read error, so that their files are not evicted.
    pub fn learn_unread(&self) {
        let unread = self.set.lock().unread.iter().copied().collect();
        self.learn(unread);
    }

    /// Recomputes the file lists of pinned roots. A failure is retried before the next eviction.
    fn learn(&self, roots: Vec<ObjectId>) {
        for root in roots {
            // Protect the files even if there is no space to save their list.
            let learnt = self.named_for_pin(root).or_else(|_| self.root_files(root)).and_then(|named| {
                let changed = self.set.lock().insert(root, named);
                self.count_changed(&changed)
            });
            if let Err(error) = learnt {
                tracing::warn!(%root, %error, "the list of blobs of this root is not known yet");
                self.set.lock().unread.insert(root);
            }
        }
    }

    fn count_changed(&self, changed: &Changed) -> Result<(), StoreError> {
        let records = |ids: &[BlobId]| -> Result<Vec<FileRecord>, StoreError> {
            ids.iter().filter_map(|id| self.catalog.index.file(id).transpose()).collect()
        };
        for record in records(&changed.more)? {
            self.catalog.volume(&record).space.pinned_bytes.fetch_add(record.stored_bytes, Relaxed);
        }
        for record in records(&changed.less)? {
            self.catalog.volume(&record).space.pinned_bytes.fetch_sub(record.stored_bytes, Relaxed);
        }
        Ok(())
    }
}
