//! Remembers the names of replaced objects for as long as this node has their content, so that a purge finds them.
//! Those names also pay for the objects whose release is stalled.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use velo_core::velod::{Velod, VelodError};
use velo_object::BlobId;
use velo_peers::refs::RefName;
use velo_peers::uploads::MAX_BATCH_BLOBS;

/// The table of the metadata database. A key is the id of an object followed by its name, and the value is empty.
const TABLE: &str = "replaced-uploads";
/// Minimum number of new entries between two comparisons with the store.
const MIN_SWEEP_ENTRIES: usize = 1000;

fn split(key: &[u8]) -> (BlobId, &[u8]) {
    let (blob, name) = key.split_first_chunk().unwrap_or((&[0; 32], &[]));
    (BlobId::from_bytes(*blob), name)
}

/// The objects that have left their journals.
pub(super) struct Replaced {
    velod: Velod,
    /// The keys that are not stored yet.
    pending: Mutex<BTreeSet<Vec<u8>>>,
    entries_until_sweep: AtomicUsize,
}

impl Replaced {
    pub(super) fn new(velod: Velod) -> Self {
        Self { velod, pending: Mutex::default(), entries_until_sweep: 0.into() }
    }

    pub(super) fn add(&self, name: &RefName, blobs: Vec<BlobId>) {
        self.pending
            .lock()
            .extend(blobs.iter().map(|blob| [blob.as_bytes(), name.as_str().as_bytes()].concat()));
    }

    pub(super) async fn of(&self, name: &RefName) -> Result<BTreeSet<BlobId>, VelodError> {
        self.of_names(|other| other == name.as_str()).await
    }

    pub(super) async fn of_names(
        &self,
        is_selected: impl Fn(&str) -> bool,
    ) -> Result<BTreeSet<BlobId>, VelodError> {
        let mut keys = self.pending.lock().clone();
        keys.extend(self.stored().await?);
        let entries = keys.iter().map(|key| split(key));
        let selected = entries.filter(|(_, name)| std::str::from_utf8(name).is_ok_and(&is_selected));
        Ok(selected.map(|(blob, _)| blob).collect())
    }

    async fn stored(&self) -> Result<Vec<Vec<u8>>, VelodError> {
        Ok(self.velod.metadata_scan(TABLE).await?.into_iter().map(|(key, _)| key).collect())
    }

    /// Returns the keys whose content is in the store, or those whose content is not.
    async fn select(&self, keys: &[Vec<u8>], is_present: bool) -> Result<Vec<Vec<u8>>, VelodError> {
        let stats = self.velod.stat(keys.iter().map(|key| split(key).0).collect()).await?;
        Ok(keys
            .iter()
            .zip(stats)
            .filter(|(_, stat)| stat.is_some() == is_present)
            .map(|(key, _)| key.clone())
            .collect())
    }

    /// Stores the new entries. Each time the table has doubled, it drops those whose content has gone.
    pub(super) async fn flush(&self) -> Result<(), VelodError> {
        let pending = Vec::from_iter(self.pending.lock().iter().cloned());
        let mut added = 0;
        for batch in pending.chunks(MAX_BATCH_BLOBS) {
            let keys = self.select(batch, true).await?;
            added += keys.len();
            if !keys.is_empty() {
                self.velod
                    .metadata_put_many(TABLE, keys.into_iter().map(|key| (key, Vec::new())).collect())
                    .await?;
            }
            batch.iter().for_each(|key| _ = self.pending.lock().remove(key));
        }
        let remaining = match self.entries_until_sweep.load(Ordering::Relaxed).checked_sub(added) {
            Some(remaining) => remaining,
            None => self.sweep().await?.max(MIN_SWEEP_ENTRIES),
        };
        self.entries_until_sweep.store(remaining, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the number of entries that stay.
    async fn sweep(&self) -> Result<usize, VelodError> {
        let mut kept = 0;
        for batch in self.stored().await?.chunks(MAX_BATCH_BLOBS) {
            let gone = Vec::from_iter(self.select(batch, false).await?.into_iter().map(|key| (key, None)));
            kept += batch.len() - gone.len();
            self.velod.metadata_put_all(TABLE, gone).await.into_iter().collect::<Result<(), _>>()?;
        }
        Ok(kept)
    }
}
