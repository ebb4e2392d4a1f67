//! Temporary roots, with which a job frees the files that passed through the store for it, and no others.

use std::collections::HashSet;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use velo_object::BlobId;

type Files = Mutex<HashSet<BlobId>>;

/// The files that have entered the store since a job began. They are evictable like other cache.
#[derive(Debug, Default)]
pub struct TemporaryRoot(Arc<Files>);

impl TemporaryRoot {
    /// Whether this file has entered the store since the job began.
    pub fn covers(&self, file: &BlobId) -> bool {
        self.0.lock().contains(file)
    }
}

/// The temporary roots of the running jobs.
#[derive(Debug, Default)]
pub(crate) struct TemporaryRoots(Mutex<Vec<Weak<Files>>>);

impl TemporaryRoots {
    pub fn begin(&self) -> TemporaryRoot {
        let root = TemporaryRoot::default();
        let mut roots = self.0.lock();
        roots.retain(|root| root.strong_count() > 0);
        roots.push(Arc::downgrade(&root.0));
        root
    }

    pub fn record(&self, files: &HashSet<BlobId>) {
        self.0.lock().iter().filter_map(Weak::upgrade).for_each(|root| root.lock().extend(files));
    }
}
