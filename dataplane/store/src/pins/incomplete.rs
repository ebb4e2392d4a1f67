//! Pinned roots that have lost content. The book lists them until they are complete again or unpinned.

use std::collections::HashSet;

use velo_object::{BlobId, ObjectId};

use crate::StoreError;
use crate::store::{Inner, Store, lock};

const TABLE: &str = "store.incomplete";

impl Store {
    /// The pinned roots that have lost content: by damage, with a disk, or with a file outside the store.
    pub fn incomplete_pins(&self) -> Vec<ObjectId> {
        let inner = &self.0;
        inner.note_lost(inner.references.take_lost());
        let mut roots = lock(&inner.incomplete);
        roots.retain(|root| {
            let is_incomplete = inner.lacks_something(root);
            if !is_incomplete {
                inner.record_incomplete(root, false);
            }
            is_incomplete
        });
        roots.iter().copied().collect()
    }
}

impl Inner {
    pub fn load_incomplete_pins(&self) -> Result<(), StoreError> {
        let keys = self.book.scan(TABLE, None, usize::MAX)?.into_iter();
        let roots = keys.filter_map(|(key, _)| String::from_utf8(key).ok()?.parse::<ObjectId>().ok());
        lock(&self.incomplete).extend(roots);
        Ok(())
    }

    /// Marks all pinned roots as possibly incomplete. [`Self::list`] drops those that are complete.
    pub fn note_incomplete_pins(&self) {
        let roots = lock(&self.pins).roots();
        lock(&self.incomplete).extend(roots);
    }

    /// Records the pinned roots that need one of these blobs, unless the node has another copy.
    pub fn note_lost(&self, mut blobs: HashSet<BlobId>) {
        blobs.retain(|id| lock(&self.pins).protects(id));
        blobs.retain(|id| self.lacks(id));
        if blobs.is_empty() {
            return;
        }
        let roots = lock(&self.pins).roots();
        for root in roots {
            let (files, _) = lock(&self.pins).files(&root);
            if files.iter().any(|id| blobs.contains(id)) {
                let mut incomplete = lock(&self.incomplete);
                incomplete.insert(root);
                self.record_incomplete(&root, true);
            }
        }
    }

    fn record_incomplete(&self, root: &ObjectId, incomplete: bool) {
        let key = root.to_string().into_bytes();
        if self.book.get(TABLE, &key).is_ok_and(|entry| entry.is_some() != incomplete)
            && let Err(error) = self.book.put_if(TABLE, &key, incomplete.then_some(&[]), None)
        {
            tracing::debug!(%root, %error, "cannot record whether a pin is complete");
        }
    }

    fn lacks(&self, id: &BlobId) -> bool {
        !matches!(self.locate(id), Ok(Some(_))) && !self.references.is_available(id)
    }

    fn lacks_something(&self, root: &ObjectId) -> bool {
        // A stored image does not depend on its chain of deltas.
        if root.kind == velo_object::ObjectKind::Blob && matches!(self.locate(&root.blob), Ok(Some(_))) {
            return false;
        }
        let (files, is_unread) = lock(&self.pins).files(root);
        is_unread || files.iter().any(|id| self.lacks(id))
    }
}
