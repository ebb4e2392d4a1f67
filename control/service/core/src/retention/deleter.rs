//! The only way in which velo-control deletes content. It is private to the service for retention.

use velo_api::Removal;
use velo_object::BlobId;
use velo_socket::collector::Deletion;

use crate::velod::{Deletes, Velod, VelodError};

/// Number of files in one request to delete them.
pub(super) const BATCH_FILES: usize = 4096;

/// The capability that [`Velod::delete`] requires.
pub(crate) struct Permit(());

impl Deletes for Velod {
    type Permit = Permit;
}

/// Sends the deletions of the collector and of its eraser.
pub(super) struct Deleter(Velod);

impl Deleter {
    pub(super) fn new(velod: &Velod) -> Self {
        Self(velod.clone())
    }

    pub(super) async fn delete(&self, deletion: Deletion) -> Result<Removal, VelodError> {
        self.0.delete(Permit(()), deletion).await
    }

    /// Deletes files, except those that are pinned or in use.
    pub(super) async fn evict(&self, mut blobs: Vec<BlobId>) -> Result<Removal, VelodError> {
        // Neighbouring ids share a directory and a page of the index, so each flush writes few blocks.
        blobs.sort_unstable();
        let mut total = Removal::default();
        for batch in blobs.chunks(BATCH_FILES) {
            total += self.delete(Deletion::Cache(batch.to_vec())).await?;
        }
        Ok(total)
    }

    /// Like [`Self::evict`] for one batch, but also deletes quarantined copies, and forgets the files in place.
    pub(super) async fn erase(&self, blobs: Vec<BlobId>) -> Result<Removal, VelodError> {
        self.delete(Deletion::Traces(blobs)).await
    }
}
