//! Pinned roots that have lost content. The metadata database lists them until they are complete again or
//! unpinned.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use parking_lot::Mutex;
use velo_object::{BlobId, ObjectId};

use crate::StoreError;
use crate::catalog::Catalog;
use crate::metadata::MetadataDb;
use crate::pins::Pins;
use crate::references::References;

const TABLE: &str = "store.incomplete";

/// The pinned roots that may have lost content.
#[derive(Debug)]
pub(crate) struct IncompletePins {
    roots: Mutex<BTreeSet<ObjectId>>,
    references: Arc<References>,
    metadata_db: Arc<MetadataDb>,
    catalog: Arc<Catalog>,
    pins: Arc<Pins>,
}

impl IncompletePins {
    pub fn new(
        references: &Arc<References>,
        metadata_db: &Arc<MetadataDb>,
        catalog: &Arc<Catalog>,
        pins: &Arc<Pins>,
    ) -> Arc<Self> {
        Arc::new(Self {
            roots: Mutex::default(),
            references: references.clone(),
            metadata_db: metadata_db.clone(),
            catalog: catalog.clone(),
            pins: pins.clone(),
        })
    }

    /// Implements [`crate::Store::incomplete_pins`].
    pub fn list(&self) -> Vec<ObjectId> {
        self.record_lost_references();
        let mut roots = self.roots.lock();
        roots.retain(|root| {
            let is_incomplete = self.is_incomplete(root);
            if !is_incomplete {
                self.record_incomplete(root, false);
            }
            is_incomplete
        });
        roots.iter().copied().collect()
    }

    /// Charges the files outside the store that were lost since the last call to the current pins.
    pub fn record_lost_references(&self) {
        self.record_lost(self.references.take_lost());
    }

    pub fn load(&self) -> Result<(), StoreError> {
        let keys = self.metadata_db.scan(TABLE, None, usize::MAX)?.into_iter();
        let roots = keys.filter_map(|(key, _)| String::from_utf8(key).ok()?.parse::<ObjectId>().ok());
        self.roots.lock().extend(roots);
        Ok(())
    }

    /// Marks all pinned roots as possibly incomplete. [`Self::list`] drops those that are complete.
    pub fn suspect_all(&self) {
        let roots = self.pins.set.lock().roots();
        self.roots.lock().extend(roots);
    }

    /// Records the pinned roots that need one of these blobs, unless the node has another copy.
    pub fn record_lost(&self, mut blobs: HashSet<BlobId>) {
        blobs.retain(|id| self.pins.protects(id));
        blobs.retain(|id| self.is_missing(id));
        if blobs.is_empty() {
            return;
        }
        let roots = self.pins.set.lock().roots();
        for root in roots {
            let (files, _) = self.pins.set.lock().files(&root);
            if files.iter().any(|id| blobs.contains(id)) {
                let mut incomplete = self.roots.lock();
                incomplete.insert(root);
                self.record_incomplete(&root, true);
            }
        }
    }

    fn record_incomplete(&self, root: &ObjectId, incomplete: bool) {
        let key = root.to_string().into_bytes();
        if self.metadata_db.get(TABLE, &key).is_ok_and(|entry| entry.is_some() != incomplete)
            && let Err(error) = self.metadata_db.put_if(TABLE, &key, incomplete.then_some(&[]), None)
        {
            tracing::debug!(%root, %error, "cannot record whether a pin is complete");
        }
    }

    fn is_missing(&self, id: &BlobId) -> bool {
        !matches!(self.catalog.locate(id), Ok(Some(_))) && !self.references.is_available(id)
    }

    fn is_incomplete(&self, root: &ObjectId) -> bool {
        // A stored image does not depend on its chain of deltas.
        if root.kind == velo_object::ObjectKind::Blob
            && matches!(self.catalog.locate(&root.blob), Ok(Some(_)))
        {
            return false;
        }
        let (files, is_unresolved) = self.pins.set.lock().files(root);
        is_unresolved || files.iter().any(|id| self.is_missing(id))
    }
}
