//! The remainder of each purge on this node, and its storage.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use velo_object::{BlobId, ObjectId};
use velo_peers::retention::Outcome;

use super::pins::Pins;
use crate::velod::{Velod, VelodError};

/// The table of the metadata database: the [`Progress`] of each purge, by its number.
const TABLE: &str = "purge-progress";
/// The same table of release 0.16.0.
const RELEASED_TABLE: &str = "purged";
/// The table with the members that have confirmed each purge to this node.
pub(super) const CONFIRMATIONS: &str = "purge-confirmations";

/// The start of a value in [`RELEASED_TABLE`]. The last field has the remaining files.
type ReleasedProgress = (u64, u64, Vec<ObjectId>, Option<BTreeSet<BlobId>>, BTreeSet<BlobId>);

/// The last step that a node has completed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Stage {
    /// It has observed its pins.
    #[default]
    Begun,
    /// It has the names of a majority of the voters, and the age of the purge.
    CaughtUp,
    /// It has the names of the awaited members.
    Cleared,
    /// It has released the owners, and erased what it could.
    Released,
    /// It has removed the names of the deltas. Only one member does that.
    Unpublished,
}

/// The remainder of a purge on this node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Progress {
    pub(super) stage: Stage,
    /// Whether the node has only the form of the purge for 0.16.0.
    pub(super) is_timed: bool,
    /// The versions and deltas that are not spared.
    pub(super) roots: BTreeSet<ObjectId>,
    pub(super) spared: BTreeSet<ObjectId>,
    /// The names and ids for which they are spared.
    pub(super) spared_for: BTreeSet<String>,
    /// The pins that precede the purge.
    pub(super) pins: Pins,
    /// The versions of the policies that precede the purge.
    pub(super) policies: BTreeMap<ObjectId, u64>,
    /// The files that may still be in the store.
    pub(super) files: BTreeSet<BlobId>,
    /// The files that may still be in the datacentre cache.
    pub(super) cached: BTreeSet<BlobId>,
    pub(super) outcome: Outcome,
}

impl Progress {
    pub(super) fn add_files(&mut self, files: impl IntoIterator<Item = BlobId>) {
        for file in files {
            self.files.insert(file);
            self.cached.insert(file);
        }
    }

    /// Takes a root and its files out of the purge for good.
    pub(super) fn spare(&mut self, root: ObjectId, files: &[BlobId]) {
        self.roots.remove(&root);
        self.pins.remove(&root);
        self.spared.insert(root);
        for file in files.iter().chain([&root.blob]) {
            self.files.remove(file);
            self.cached.remove(file);
        }
    }

    /// Returns the roots that were not in the store after the last pass.
    pub(super) fn erased_roots(&self) -> impl Iterator<Item = BlobId> {
        self.roots.iter().map(|root| root.blob).filter(|blob| !self.files.contains(blob))
    }

    pub(super) fn has_work(&self) -> bool {
        self.outcome.obstacle.is_some() || !self.files.is_empty()
    }
}

/// The progress of all purges.
pub(super) struct Ledger {
    velod: Velod,
    purges: Mutex<BTreeMap<u64, Progress>>,
}

impl Ledger {
    pub(super) async fn open(velod: Velod, numbers: Vec<u64>) -> Result<Self, VelodError> {
        let mut purges = BTreeMap::new();
        // A value can have megabytes, so they are not read in pages.
        for number in numbers {
            let value = velod.metadata_get(TABLE, &number.to_be_bytes()).await?;
            purges.extend(value.and_then(|value| Some((number, postcard::from_bytes(&value).ok()?))));
        }
        Ok(Self { velod, purges: Mutex::new(purges) })
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Progress>> {
        self.purges.lock()
    }

    pub(super) fn get(&self, number: u64) -> Option<Progress> {
        self.lock().get(&number).cloned()
    }

    /// Returns the files that release 0.16.0 has left of a purge. Their tables may be gone.
    pub(super) async fn files_left_before_upgrade(
        &self,
        number: u64,
    ) -> Result<BTreeSet<BlobId>, VelodError> {
        let value = self.velod.metadata_get(RELEASED_TABLE, &number.to_be_bytes()).await?.unwrap_or_default();
        Ok(postcard::from_bytes::<ReleasedProgress>(&value).unwrap_or_default().4)
    }

    /// Records progress. A full disk must not prevent a purge, so it is then only in memory.
    pub(super) async fn save(&self, number: u64, progress: &Progress) {
        self.lock().insert(number, progress.clone());
        let value = postcard::to_vec(progress).expect("plain data");
        if let Err(error) = self.velod.metadata_put(TABLE, &number.to_be_bytes(), Some(value)).await {
            tracing::debug!(number, %error, "cannot store the progress of a purge");
        }
    }

    pub(super) async fn forget(&self, number: u64) -> Result<(), VelodError> {
        for table in [CONFIRMATIONS, RELEASED_TABLE, TABLE] {
            self.velod.metadata_put(table, &number.to_be_bytes(), None).await?;
        }
        self.lock().remove(&number);
        Ok(())
    }
}
