//! The pins of S3 uploads. There is one for each object, so they are listed in pages and released in batches.

use velo_object::BlobId;
use velo_socket::Owner;

use super::record::BY_UPLOAD;
use super::{Pins, TABLE, key};
use crate::StoreError;
use crate::pins::chains::blob_root;

impl Pins {
    /// Returns up to `limit` pinned blobs after `after`, in order.
    pub fn upload_pins(&self, after: Option<BlobId>, limit: usize) -> Vec<BlobId> {
        let blobs = self.pinned_by(BY_UPLOAD).into_iter().map(|root| root.blob);
        blobs.filter(|blob| Some(*blob) > after).take(limit).collect()
    }

    /// Releases pins. Those without another owner share one flush.
    pub fn unpin_uploads(&self, blobs: &[BlobId]) -> Result<(), StoreError> {
        let (exclusive, shared): (Vec<_>, Vec<_>) = blobs
            .iter()
            .map(|blob| blob_root(*blob))
            .partition(|root| self.set.lock().owners.get(root) == Some(&BY_UPLOAD));
        shared
            .into_iter()
            .try_for_each(|root| self.release(root, |claim| claim.owner == Owner::Upload).map(drop))?;
        let keys: Vec<Vec<u8>> = exclusive.iter().map(key).collect();
        self.metadata_db
            .put_all(&keys.iter().map(|key| (TABLE, key.as_slice(), None)).collect::<Vec<_>>())?;
        for root in exclusive {
            let changed = {
                let mut pins = self.set.lock();
                pins.owners.remove(&root);
                pins.remove(&root)
            };
            self.update_pinned_bytes(&changed.unwrap_or_default())?;
            self.drop_dependencies(root)?;
        }
        Ok(())
    }
}
