//! A request to the fetch service.

use std::collections::HashSet;

use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_socket::{JobId, Priority};

use super::cache_tier::Parts;

/// Content, its destination and its priority.
#[derive(Debug, Clone)]
pub struct Fetch {
    /// The blobs and trees, each with its size if a trusted source states it.
    pub roots: Vec<(ObjectId, Option<u64>)>,
    /// Fetch the tables of trees without their files.
    pub tables_only: bool,
    /// The place that receives the content.
    pub destination: Destination,
    /// The priority of the transfer.
    pub priority: Priority,
}

/// The place that receives the content.
#[derive(Debug, Clone)]
pub enum Destination {
    /// This node's store, as cache.
    Store,
    /// The same, for only the pieces that readers want. No deltas are used.
    Pieces,
    /// The blobs `sinks` go to files that the caller has passed to velod with the deferred `job`. The rest
    /// goes to the store.
    Files {
        /// The deferred job.
        job: JobId,
        /// The blobs that have a file.
        sinks: HashSet<BlobId>,
    },
}

impl Fetch {
    pub(super) fn parts(&self) -> Parts {
        match self.destination {
            _ if self.tables_only => Parts::Tables,
            Destination::Files { .. } => Parts::Small,
            Destination::Store | Destination::Pieces => Parts::All,
        }
    }

    pub(super) fn goes_to_store(&self, blob: &BlobId) -> bool {
        !matches!(&self.destination, Destination::Files { sinks, .. } if sinks.contains(blob))
    }

    /// Returns the trees whose files are requested.
    pub(super) fn trees(&self) -> Vec<ObjectId> {
        self.roots
            .iter()
            .map(|(root, _)| *root)
            .filter(|root| root.kind == ObjectKind::Tree && !self.tables_only)
            .collect()
    }
}
