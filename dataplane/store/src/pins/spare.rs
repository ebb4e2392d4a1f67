//! Spare copies: the store's copies of pinned files outside it, made only for a reader.
//!
//! A spare copy is cache while the file outside is unchanged. Otherwise it is the only copy, and the pin keeps
//! it. The book lists these blobs. A pin or a put asks for a lasting copy and removes the entry.

use velo_object::BlobId;

use crate::StoreError;
use crate::index::FileRecord;
use crate::reference::State;
use crate::store::{Inner, lock};

const TABLE: &str = "store.spare";

impl Inner {
    /// Reads the list, without the blobs that have no file outside the store any more.
    pub fn load_spares(&self) -> Result<(), StoreError> {
        for (key, _) in self.book.scan(TABLE, None, usize::MAX)? {
            let Ok(id) = key.try_into().map(BlobId::from_bytes) else { continue };
            lock(&self.spares).insert(id);
            if self.references.locations(&id).is_empty() {
                // A full disk must not keep the store from starting.
                let _ = self.set_spare(&id, false);
            }
        }
        Ok(())
    }

    pub fn set_spare(&self, id: &BlobId, spare: bool) -> Result<(), StoreError> {
        if lock(&self.spares).contains(id) != spare {
            self.book.put_if(TABLE, id.as_bytes(), spare.then_some(&[]), None)?;
            let mut spares = lock(&self.spares);
            _ = if spare { spares.insert(*id) } else { spares.remove(id) };
        }
        Ok(())
    }

    /// Whether a pin needs the store's own file of this blob.
    pub fn must_keep(&self, id: &BlobId) -> bool {
        let is_pinned = lock(&self.pins).protects(id);
        let is_listed = lock(&self.spares).contains(id);
        is_pinned
            && !(is_listed && self.references.locations(id).iter().any(|one| one.state() == State::Same))
    }

    /// The spare copies as of the last probe of their files. The volumes count them as pinned.
    pub fn spare_copies(&self) -> Vec<(BlobId, FileRecord)> {
        let mut ids: Vec<BlobId> = lock(&self.spares).iter().copied().collect();
        ids.retain(|id| self.references.is_available(id) && lock(&self.pins).protects(id));
        ids.into_iter().filter_map(|id| Some((id, self.index.file(&id).ok()??))).collect()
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
