//! Pins: protection of roots from eviction and removal.
//!
//! A pin protects all files of its root: for a tree, the table, the packs and the loose blobs. Pins are
//! stored in the metadata database. Their file lists are computed at the start and kept in memory. The list
//! of a tree is stored too, so that its files stay protected while its table is damaged or missing.
//!
//! Several owners can pin the same root. They are stored with the pin, which stays until all have released it.

pub(crate) mod chains;
pub(crate) mod incomplete;
pub(crate) mod record;
mod retired;
pub(crate) mod set;
pub(crate) mod spare;
pub(crate) mod temporary;
mod uploads;

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_socket::{Claim, Owner, Root};

use crate::StoreError;
use crate::catalog::Catalog;
use crate::catalog::index::{FileRecord, IndexEntry};
use crate::metadata::MetadataDb;
use crate::pins::record::{BY_USER, PinRecord};
use crate::pins::set::{PinSet, ProtectionChange, RootFiles};
use crate::pins::temporary::TemporaryRoots;
use crate::shared::Shared;

const TABLE: &str = "store.pins";
/// Maps a pinned tree to the concatenated ids of its files. Versions with a delta chain have a list too:
/// release 0.14.0 knows no chains, but protects the listed files.
const FILE_LISTS: &str = "store.named";

fn key(root: &ObjectId) -> Vec<u8> {
    root.to_string().into_bytes()
}

fn parse_key(key: &[u8]) -> Option<ObjectId> {
    std::str::from_utf8(key).ok()?.parse().ok()
}

/// The pins of a store. Callers hold the change lock for all methods that modify them.
#[derive(Debug)]
pub(crate) struct Pins {
    set: Mutex<PinSet>,
    pub temporary: TemporaryRoots,
    shared: Arc<Shared>,
    metadata_db: Arc<MetadataDb>,
    catalog: Arc<Catalog>,
}

impl Pins {
    pub fn new(shared: &Arc<Shared>, metadata_db: &Arc<MetadataDb>, catalog: &Arc<Catalog>) -> Arc<Self> {
        Arc::new(Self {
            set: Mutex::default(),
            temporary: TemporaryRoots::default(),
            shared: shared.clone(),
            metadata_db: metadata_db.clone(),
            catalog: catalog.clone(),
        })
    }

    /// Whether a pin protects this file.
    pub fn protects(&self, file: &BlobId) -> bool {
        self.set.lock().protects(file)
    }

    /// Whether one of `owners` pins this root.
    pub fn is_pinned_by(&self, root: &ObjectId, owners: u8) -> bool {
        self.set.lock().owners.get(root).is_some_and(|bits| bits & owners != 0)
    }

    pub fn pinned_by(&self, owners: u8) -> Vec<ObjectId> {
        let pins = self.set.lock();
        let mut roots: Vec<ObjectId> =
            pins.owners.iter().filter(|(_, pinned)| *pinned & owners != 0).map(|(root, _)| *root).collect();
        roots.sort();
        roots
    }

    /// Implements [`crate::Store::roots`].
    pub fn roots(&self, after: Option<ObjectId>, limit: usize) -> Result<Vec<Root>, StoreError> {
        let entries = self.metadata_db.scan(TABLE, after.as_ref().map(key).as_deref(), limit)?;
        Ok(entries
            .iter()
            .filter_map(|(key, value)| Some(PinRecord::decode(value).summary(parse_key(key)?)))
            .collect())
    }

    /// Whether a user has pinned this root after a time.
    pub fn is_pinned_after(&self, root: &ObjectId, time_ms: u64) -> Result<bool, StoreError> {
        Ok(self.is_pinned_by(root, BY_USER) && self.record(root)?.since_ms > time_ms)
    }

    /// Returns the claims on a root. The classes in memory decide, because a failed write may have reached the disk.
    pub fn record(&self, root: &ObjectId) -> Result<PinRecord, StoreError> {
        let Some(classes) = self.set.lock().owners.get(root).copied() else {
            return Ok(PinRecord::default());
        };
        Ok(PinRecord::with_classes(classes, &self.metadata_db.get(TABLE, &key(root))?.unwrap_or_default()))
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

    pub fn root_files(&self, root: ObjectId) -> Result<RootFiles, StoreError> {
        if let Some(root_files) = self.chain_files(root)? {
            return Ok(root_files);
        }
        let located = self.catalog.locate(&root.blob)?;
        let Some(located) = located else {
            return self.saved_root_files(root, root.blob, false);
        };
        let mut files = vec![located.file];
        if root.kind == ObjectKind::Tree {
            match self.catalog.tree(&root.blob) {
                Ok(tree) => files.extend(tree.packs().chain(tree.blobs()).map(|sized_blob| sized_blob.blob)),
                // An unreadable table must not prevent the start, or nothing could repair it.
                Err(
                    error @ (StoreError::Tree { .. }
                    | StoreError::Damaged(_)
                    | StoreError::NotFound(_)
                    | StoreError::Io { .. }),
                ) => {
                    tracing::warn!(%root, %error, "cannot read the list of blobs of this root");
                    let unreadable = matches!(error, StoreError::Io { .. });
                    return self.saved_root_files(root, located.file, unreadable);
                }
                Err(error) => return Err(error),
            }
        }
        let has_table = root.kind == ObjectKind::Tree;
        Ok(RootFiles { files, is_complete: true, unreadable: false, has_table, inherited: 0 })
    }

    /// Returns the saved file list of a root that cannot be read from `file`.
    fn saved_root_files(
        &self,
        root: ObjectId,
        file: BlobId,
        unreadable: bool,
    ) -> Result<RootFiles, StoreError> {
        let list = self.metadata_db.get(FILE_LISTS, &key(&root))?.unwrap_or_default();
        let listed = list.as_chunks::<32>().0.iter().map(|id| BlobId::from_bytes(*id));
        Ok(RootFiles {
            files: std::iter::once(file).chain(listed).collect(),
            is_complete: false,
            unreadable,
            has_table: false,
            inherited: 0,
        })
    }

    /// Like [`Self::root_files`], but also saves the list if the pin needs one.
    fn save_root_files(&self, root: ObjectId) -> Result<RootFiles, StoreError> {
        let root_files = self.root_files(root)?;
        if root_files.has_table || root_files.inherited > 0 {
            let listed = &root_files.files[usize::from(root_files.has_table)..];
            let list: Vec<u8> = listed.iter().flat_map(|id| *id.as_bytes()).collect();
            if self.metadata_db.get(FILE_LISTS, &key(&root))?.as_ref() != Some(&list) {
                self.metadata_db.put_if(FILE_LISTS, &key(&root), Some(&list), None)?;
            }
        }
        Ok(root_files)
    }

    pub fn pin(&self, root: ObjectId, owner: Owner) -> Result<(), StoreError> {
        let mut record = self.record(&root)?;
        record.add(owner);
        self.save(root, &record)
    }

    fn save(&self, root: ObjectId, record: &PinRecord) -> Result<(), StoreError> {
        let root_files = self.save_root_files(root)?;
        self.metadata_db.put_if(TABLE, &key(&root), Some(&record.encode()), None)?;
        let changed = {
            let mut pins = self.set.lock();
            pins.owners.insert(root, record.classes());
            pins.insert(root, root_files)
        };
        self.update_pinned_bytes(&changed)
    }

    /// Releases the selected claims, and returns whether there were any.
    pub fn release(&self, root: ObjectId, is_selected: impl Fn(&Claim) -> bool) -> Result<bool, StoreError> {
        self.pass(root, is_selected, &[])
    }

    /// Like [`Self::release`], but `heirs` take the place and the time of those claims.
    pub fn pass(
        &self,
        root: ObjectId,
        is_selected: impl Fn(&Claim) -> bool,
        heirs: &[Owner],
    ) -> Result<bool, StoreError> {
        let mut record = self.record(&root)?;
        let released = record.claims.extract_if(.., |claim| is_selected(claim));
        let Some(since_ms) = released.map(|claim| claim.since_ms).max() else { return Ok(false) };
        heirs.iter().for_each(|heir| record.insert(Claim { owner: heir.clone(), since_ms }));
        if !record.claims.is_empty() {
            self.metadata_db.put_if(TABLE, &key(&root), Some(&record.encode()), None)?;
            self.set.lock().owners.insert(root, record.classes());
            return Ok(true);
        }
        // Delete the list first: the next start writes it again if the pin still exists.
        if self.metadata_db.get(FILE_LISTS, &key(&root))?.is_some() {
            self.metadata_db.put_if(FILE_LISTS, &key(&root), None, None)?;
        }
        self.metadata_db.put_if(TABLE, &key(&root), None, None)?;
        let changed = {
            let mut pins = self.set.lock();
            pins.owners.remove(&root);
            pins.remove(&root)
        };
        if let Some(changed) = &changed {
            self.update_pinned_bytes(changed)?;
        }
        // Delete the chain last, so that a crash cannot leave a pin without its chain.
        self.drop_dependencies(root)?;
        Ok(true)
    }

    /// Loads the pins from the metadata database, and releases those of jobs.
    pub fn load(&self) -> Result<(), StoreError> {
        let mut pins = PinSet::default();
        let mut of_jobs = Vec::new();
        for (key, value) in self.metadata_db.scan(TABLE, None, usize::MAX)? {
            match parse_key(&key) {
                Some(root) => {
                    let record = PinRecord::decode(&value);
                    of_jobs
                        .extend(record.claims.iter().any(|claim| claim.owner == Owner::Job).then_some(root));
                    pins.owners.insert(root, record.classes());
                    // A full disk must not keep the store from starting.
                    drop(pins.insert(root, self.save_root_files(root).or_else(|_| self.root_files(root))?));
                }
                None => tracing::warn!(?key, "ignoring an invalid entry in the pin table"),
            }
        }
        let protected = ProtectionChange { protected: pins.protected_files(), unprotected: Vec::new() };
        *self.set.lock() = pins;
        if let Err(error) = self.drop_unpinned_chains() {
            tracing::warn!(%error, "cannot delete the chains of unpinned versions");
        }
        self.shared.volumes.all().iter().for_each(|volume| volume.space.pinned_bytes.store(0, Relaxed));
        self.update_pinned_bytes(&protected)?;
        for root in of_jobs {
            // After a failure, the next start tries again.
            let _ = self.release(root, |claim| claim.owner == Owner::Job);
        }
        Ok(())
    }

    /// Accounts for new files that are pinned, and updates the pinned roots among them.
    pub fn handle_added(&self, added: &[IndexEntry]) {
        {
            let pins = self.set.lock();
            for IndexEntry { record, .. } in added.iter().filter(|indexed| pins.protects(&indexed.id)) {
                self.catalog.volume(record).space.pinned_bytes.fetch_add(record.stored_bytes, Relaxed);
            }
        }
        self.resolve_roots(added);
        // A pin would otherwise keep the pack, and with it everything else in there.
        let unpacked = self.set.lock().unpacked_in(added);
        self.refresh(unpacked);
    }

    /// Updates the file lists of the unresolved roots that are in `added`.
    pub fn resolve_roots(&self, added: &[IndexEntry]) {
        let roots = self.set.lock().unresolved_in(added);
        self.refresh(roots);
    }

    /// Updates the roots that were stored in lost files. Another file may contain them, now or after a
    /// repair.
    pub fn handle_lost(&self, lost: &HashSet<BlobId>) {
        let roots = self.set.lock().roots_stored_in(lost);
        self.refresh(roots);
    }

    /// Retries the roots that had a read error, so that their files are not evicted or removed.
    pub fn retry_unreadable(&self) {
        let unreadable = self.set.lock().unreadable.iter().copied().collect();
        self.refresh(unreadable);
    }

    /// Recomputes the file lists of pinned roots. A failure is retried before the next eviction.
    fn refresh(&self, roots: Vec<ObjectId>) {
        for root in roots {
            // Protect the files even if there is no space to save their list.
            let refreshed =
                self.save_root_files(root).or_else(|_| self.root_files(root)).and_then(|root_files| {
                    let changed = self.set.lock().insert(root, root_files);
                    self.update_pinned_bytes(&changed)
                });
            if let Err(error) = refreshed {
                tracing::warn!(%root, %error, "cannot resolve the blobs of this root; will retry");
                self.set.lock().unreadable.insert(root);
            }
        }
    }

    fn update_pinned_bytes(&self, changed: &ProtectionChange) -> Result<(), StoreError> {
        let records = |ids: &[BlobId]| -> Result<Vec<FileRecord>, StoreError> {
            ids.iter().filter_map(|id| self.catalog.index.file(id).transpose()).collect()
        };
        for record in records(&changed.protected)? {
            self.catalog.volume(&record).space.pinned_bytes.fetch_add(record.stored_bytes, Relaxed);
        }
        for record in records(&changed.unprotected)? {
            self.catalog.volume(&record).space.pinned_bytes.fetch_sub(record.stored_bytes, Relaxed);
        }
        Ok(())
    }
}
