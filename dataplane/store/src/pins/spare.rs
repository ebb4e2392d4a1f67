//! Spare copies: stored copies of pinned files outside the store, made only for a reader.
//!
//! A spare copy is evictable while the file outside is unchanged. Otherwise it is the only copy, and the pin
//! protects it. A pin or a put requests a permanent copy and clears the mark.
//!
//! On tmpfs a mapped write changes no timestamp, so an original there is hashed before its copy is deleted.

use std::collections::HashSet;
use std::sync::Arc;

use parking_lot::Mutex;
use velo_files::stamp::is_on_tmpfs;
use velo_object::{BlobId, Pieces};

use crate::StoreError;
use crate::catalog::Catalog;
use crate::catalog::index::FileRecord;
use crate::hashing::Hasher;
use crate::metadata::MetadataDb;
use crate::pins::Pins;
use crate::references::References;
use crate::references::reference::{Reference, State};

const TABLE: &str = "store.spare";

/// The blobs that are marked as spare, mirrored in the metadata database.
#[derive(Debug)]
pub(crate) struct Spares {
    ids: Mutex<HashSet<BlobId>>,
    references: Arc<References>,
    metadata_db: Arc<MetadataDb>,
    hasher: Arc<Hasher>,
    catalog: Arc<Catalog>,
    pins: Arc<Pins>,
}

impl Spares {
    pub fn new(
        references: &Arc<References>,
        metadata_db: &Arc<MetadataDb>,
        hasher: &Arc<Hasher>,
        catalog: &Arc<Catalog>,
        pins: &Arc<Pins>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ids: Mutex::default(),
            references: references.clone(),
            metadata_db: metadata_db.clone(),
            hasher: hasher.clone(),
            catalog: catalog.clone(),
            pins: pins.clone(),
        })
    }

    /// Loads the spare marks, and clears those of blobs that have no references left.
    pub fn load(&self) -> Result<(), StoreError> {
        for (key, _) in self.metadata_db.scan(TABLE, None, usize::MAX)? {
            let Ok(id) = key.try_into().map(BlobId::from_bytes) else { continue };
            self.ids.lock().insert(id);
            if self.references.locations(&id).is_empty() {
                // A full disk must not keep the store from starting.
                let _ = self.set_spare(&id, false);
            }
        }
        Ok(())
    }

    pub fn is_spare(&self, id: &BlobId) -> bool {
        self.ids.lock().contains(id)
    }

    pub fn set_spare(&self, id: &BlobId, spare: bool) -> Result<(), StoreError> {
        if self.ids.lock().contains(id) != spare {
            self.metadata_db.put_if(TABLE, id.as_bytes(), spare.then_some(&[]), None)?;
            let mut spares = self.ids.lock();
            _ = if spare { spares.insert(*id) } else { spares.remove(id) };
        }
        Ok(())
    }

    /// Marks the copy that a reader is about to get as spare, if a pin would otherwise protect it.
    pub fn mark_if_pinned(&self, id: &BlobId) -> Result<(), StoreError> {
        if self.pins.protects(id) { self.set_spare(id, true) } else { Ok(()) }
    }

    /// Whether a pin needs the store's own file of this blob.
    pub fn must_keep(&self, id: &BlobId) -> bool {
        let is_pinned = self.pins.protects(id);
        let is_listed = self.ids.lock().contains(id);
        is_pinned
            && !(is_listed
                && self.references.locations(id).iter().any(|location| location.state() == State::Same))
    }

    /// Whether this is a spare copy that may be deleted only after [`Self::verify_original`].
    pub fn has_unverified_original(&self, id: &BlobId) -> bool {
        let is_proven = |location: &Arc<Reference>| {
            location.state() == State::Same && location.open().is_ok_and(|file| !is_on_tmpfs(&*file))
        };
        self.is_spare(id) && self.pins.protects(id) && !self.references.locations(id).iter().any(is_proven)
    }

    /// Returns whether any original is intact, hashing each in turn. Removes references to modified files.
    /// This is slow, so the caller must not hold the change lock.
    pub fn verify_original(&self, id: &BlobId) -> bool {
        self.references.locations(id).iter().filter(|location| location.state() == State::Same).any(
            |location| {
                let is_intact = self.is_intact(location);
                if matches!(is_intact, Ok(false)) {
                    self.references.remove(location);
                }
                is_intact.unwrap_or(false)
            },
        )
    }

    fn is_intact(&self, location: &Reference) -> Result<bool, StoreError> {
        let file = location.open()?;
        let outboard = self.references.required_outboard(location)?;
        let pieces = Pieces::new(location.size_bytes());
        let indexes: Vec<u64> = (0..pieces.count()).collect();
        self.hasher.pieces_match(&location.id, &file, pieces, outboard.as_ref(), &indexes)
    }

    /// The spare copies as of the last probe of their files. The volumes count them as pinned.
    pub fn spare_copies(&self) -> Vec<(BlobId, FileRecord)> {
        let mut ids: Vec<BlobId> = self.ids.lock().iter().copied().collect();
        ids.retain(|id| self.references.is_available(id) && self.pins.protects(id));
        ids.into_iter().filter_map(|id| Some((id, self.catalog.index.file(&id).ok()??))).collect()
    }

    /// The bytes of the spare copies on one volume, or on all.
    pub fn spare_bytes(&self, volume: Option<u8>) -> u64 {
        let records = self.spare_copies().into_iter().map(|(_, record)| record);
        records
            .filter(|record| volume.is_none_or(|volume| record.volume == volume))
            .map(|record| record.stored_bytes)
            .sum()
    }
}
