//! Holds: temporary protection from eviction for the files of a running job.

use std::sync::Arc;

use velo_object::BlobId;

use crate::catalog::Catalog;

/// Protects files from eviction until it is dropped, including files that have not arrived yet.
#[derive(Debug)]
pub struct Hold {
    catalog: Arc<Catalog>,
    ids: Vec<BlobId>,
}

impl Hold {
    pub(crate) fn new(catalog: &Arc<Catalog>) -> Self {
        Self { catalog: catalog.clone(), ids: Vec::new() }
    }

    /// Adds a blob or pack.
    pub fn add(&mut self, id: BlobId) {
        self.catalog.files.hold(id);
        self.ids.push(id);
    }

    /// Releases all files.
    pub fn release(&mut self) {
        self.ids.drain(..).for_each(|id| self.catalog.files.release(&id));
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.release();
    }
}
