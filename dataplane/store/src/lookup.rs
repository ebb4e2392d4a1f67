//! Finds a blob among the stored files, the references and the transfers.

use std::sync::Arc;

use velo_object::BlobId;

use crate::StoreError;
use crate::catalog::{BlobLocation, Catalog};
use crate::references::References;
use crate::references::reference::Reference;
use crate::staging::Staging;

/// The result of a blob lookup.
#[derive(Debug)]
pub(crate) enum BlobSource {
    Complete(BlobLocation),
    /// A file outside the store.
    Referenced(Arc<Reference>),
    Partial(Arc<Staging>),
}

/// A combined view of the catalog and the references.
#[derive(Debug)]
pub(crate) struct Lookup {
    references: Arc<References>,
    catalog: Arc<Catalog>,
}

impl Lookup {
    pub fn new(references: &Arc<References>, catalog: &Arc<Catalog>) -> Arc<Self> {
        Arc::new(Self { references: references.clone(), catalog: catalog.clone() })
    }

    /// Implements [`crate::Store::has`].
    pub fn has(&self, id: &BlobId) -> Result<bool, StoreError> {
        Ok(self.catalog.locate(id)?.is_some() || self.references.find_usable(id).is_some())
    }

    /// Finds a blob. Prefers a stored file, then a reference, then the transfer that `staging` returns, and
    /// last a received file that its owner has not registered yet.
    pub fn find(
        &self,
        id: &BlobId,
        staging: impl FnOnce() -> Option<Arc<Staging>>,
    ) -> Result<Option<BlobSource>, StoreError> {
        if let Some(located) = self.catalog.locate(id)? {
            return Ok(Some(BlobSource::Complete(located)));
        }
        if let Some(reference) = self.references.find_usable(id) {
            return Ok(Some(BlobSource::Referenced(reference)));
        }
        if let Some(staging) = staging() {
            return Ok(Some(BlobSource::Partial(staging)));
        }
        // The transfer may have been committed since the first lookup.
        let committed = self.catalog.locate(id)?.map(BlobSource::Complete);
        Ok(committed.or_else(|| self.references.held(id).map(BlobSource::Referenced)))
    }
}
