//! Holds: temporary protection from eviction for the files of a running job.

use std::sync::Arc;

use velo_object::BlobId;

use crate::store::{Inner, Store};

/// Protects files from eviction until it is dropped, including files that have not arrived yet.
#[derive(Debug)]
pub struct Hold {
    inner: Arc<Inner>,
    ids: Vec<BlobId>,
}

impl Store {
    /// Returns an empty hold.
    pub fn hold(&self) -> Hold {
        Hold { inner: self.0.clone(), ids: Vec::new() }
    }
}

impl Hold {
    /// Adds a blob or pack.
    pub fn add(&mut self, id: BlobId) {
        self.inner.files.hold(id);
        self.ids.push(id);
    }

    /// Releases all files.
    pub fn release(&mut self) {
        self.ids.drain(..).for_each(|id| self.inner.files.release(&id));
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.release();
    }
}
