//! The store's pins for uploads. They are independent of the pins of users and policies.
//!
//! Each pin covers one file of the store. An operation pins its files with a [`Lease`] before a record or a
//! name refers to them. Only the collector releases pins, so a crash at any point leaks nothing.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{OnceCell, RwLock};
use velo_core::velod::{Velod, VelodError};
use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_peers::uploads::MAX_BATCH_BLOBS;
use velo_socket::{Claim, Owner};

use super::error::UploadError;

/// The pins and their leases.
pub(super) struct Pins {
    velod: Velod,
    states: Mutex<HashMap<BlobId, PinState>>,
    loaded: OnceCell<()>,
    /// Write-locked during a release, which must not undo a concurrent pin.
    releasing: RwLock<()>,
}

#[derive(Default)]
struct PinState {
    /// False if a request to velod is running or has failed, so that the pin may or may not exist.
    is_confirmed: bool,
    leases: usize,
    unused_since: Option<Instant>,
}

/// Keeps pins until it is dropped.
pub(super) struct Lease {
    pins: Arc<Pins>,
    blobs: Vec<BlobId>,
}

impl Drop for Lease {
    fn drop(&mut self) {
        let mut states = self.pins.states.lock();
        for blob in &self.blobs {
            states.entry(*blob).and_modify(|state| state.leases -= 1);
        }
    }
}

impl Pins {
    pub(super) fn new(velod: Velod) -> Self {
        Self { velod, states: Mutex::default(), loaded: OnceCell::new(), releasing: RwLock::default() }
    }

    /// Pins blobs of the local store, in order. Fails if one of them has been evicted.
    pub(super) async fn lease(self: &Arc<Self>, blobs: Vec<BlobId>) -> Result<Lease, UploadError> {
        let _guard = self.releasing.read().await;
        let mut unpinned = blobs.clone();
        unpinned.retain(|blob| {
            let mut states = self.states.lock();
            let state = states.entry(*blob).or_default();
            state.leases += 1;
            state.unused_since = None;
            !state.is_confirmed
        });
        let lease = Lease { pins: Arc::clone(self), blobs };
        for batch in unpinned.chunks(MAX_BATCH_BLOBS) {
            self.velod.set_upload_pins(batch.to_vec(), true).await?;
            if !self.are_complete(batch).await? {
                return Err(UploadError::Unavailable(
                    "the store evicted the new content: try again".to_owned(),
                ));
            }
            self.confirm(batch);
        }
        Ok(lease)
    }

    pub(super) async fn are_complete(&self, blobs: &[BlobId]) -> Result<bool, VelodError> {
        let stats = self.velod.stat(blobs.to_vec()).await?;
        Ok(stats.iter().all(|stat| stat.as_ref().is_some_and(|stat| stat.complete)))
    }

    fn confirm(&self, blobs: &[BlobId]) {
        let mut states = self.states.lock();
        blobs.iter().for_each(|blob| states.entry(*blob).or_default().is_confirmed = true);
    }

    /// Reads the pins of earlier runs, once.
    pub(super) async fn load(&self) -> Result<(), VelodError> {
        let load = || async { self.velod.upload_pins().await.map(|blobs| self.confirm(&blobs)) };
        self.loaded.get_or_try_init(load).await.map(drop)
    }

    pub(super) fn contains(&self, blob: &BlobId) -> bool {
        self.states.lock().get(blob).is_some_and(|state| state.is_confirmed)
    }

    pub(super) fn is_subset(&self, blobs: &HashSet<BlobId>) -> bool {
        self.states.lock().iter().all(|(blob, state)| state.leases > 0 || blobs.contains(blob))
    }

    /// Returns the number of pins that no operation has leased.
    pub(super) fn idle_count(&self) -> usize {
        self.states.lock().values().filter(|state| state.leases == 0).count()
    }

    /// Marks the pins that are not `needed`. Returns their number, and those that earlier calls have marked
    /// for at least `grace`.
    pub(super) fn mark_unused(&self, needed: &HashSet<BlobId>, grace: Duration) -> (usize, Vec<BlobId>) {
        let now = Instant::now();
        let mut count = 0;
        let mut expired = Vec::new();
        for (blob, state) in self.states.lock().iter_mut() {
            let since = state.unused_since.take();
            if state.leases == 0 && !needed.contains(blob) {
                count += 1;
                state.unused_since = since.or(Some(now));
                expired.extend(since.filter(|since| now - *since >= grace).map(|_| *blob));
            }
        }
        (count, expired)
    }

    /// Unmarks blobs that turned out to be in use.
    pub(super) fn restart_grace(&self, blobs: &HashSet<BlobId>) {
        let mut states = self.states.lock();
        for blob in blobs {
            states.entry(*blob).and_modify(|state| state.unused_since = None);
        }
    }

    /// Returns whether a pin has been marked for at least `grace`.
    pub(super) fn has_expired(&self, grace: Duration) -> bool {
        self.states
            .lock()
            .values()
            .any(|state| state.unused_since.is_some_and(|since| since.elapsed() >= grace))
    }

    /// Unpins marked blobs. Those in `retired` become the first cache to be evicted. Returns the others.
    pub(super) async fn release(
        &self,
        mut blobs: Vec<BlobId>,
        retired: &HashSet<BlobId>,
    ) -> Result<Vec<BlobId>, VelodError> {
        let _guard = self.releasing.write().await;
        blobs.retain(|blob| {
            let mut states = self.states.lock();
            let unused = states.get_mut(blob).filter(|state| state.unused_since.is_some());
            unused.map(|state| state.is_confirmed = false).is_some()
        });
        let (cached, others): (Vec<BlobId>, Vec<BlobId>) =
            blobs.iter().partition(|blob| retired.contains(blob));
        let claim =
            |blob| (ObjectId { kind: ObjectKind::Blob, blob }, Claim { owner: Owner::Upload, since_ms: 0 });
        self.velod.retire(&Vec::from_iter(cached.into_iter().map(claim))).await?;
        self.velod.set_upload_pins(others.clone(), false).await?;
        blobs.iter().for_each(|blob| _ = self.states.lock().remove(blob));
        Ok(others)
    }
}
