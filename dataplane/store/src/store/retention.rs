//! The retention API of [`Store`]: holds, pins and removal.

use std::collections::HashSet;

use velo_object::{BlobId, ObjectId, ObjectKind};

use crate::dir::remove_file;
use crate::hashing::ScanControl;
use crate::hold::Hold;
use crate::pins::chains::{ChainPin, blob_root};
use crate::pins::{BY_CALLER, BY_POLICY, BY_UPLOAD, BY_USER, BY_WATCH};
use crate::remove::RootRemoval;
use crate::store::Store;
use crate::{RemovalStats, Root, StoreError};

impl Store {
    /// Returns an empty hold.
    pub fn hold(&self) -> Hold {
        Hold::new(&self.0.catalog)
    }

    /// Opens a [`crate::WorkingSet`].
    pub fn working_set(&self) -> crate::WorkingSet {
        self.0.allocator.headroom.open_working_set(self.0.catalog.files.tick())
    }

    /// Takes a [`crate::SoftHold`]. The roots need not be stored yet.
    pub fn soft_hold(&self, roots: Vec<ObjectId>) -> crate::SoftHold {
        let hold = self.0.allocator.headroom.soft_hold(self.0.catalog.files.tick(), roots);
        self.0.allocator.wait_for_headroom_eviction();
        hold
    }

    /// Lets blobs take the headroom for a few minutes, so that a client that restarts can hold them again.
    pub fn expect_hold_renewal(&self, blobs: impl IntoIterator<Item = BlobId>) {
        self.0.allocator.headroom.expect_renewal(blobs.into_iter().map(blob_root));
        self.0.allocator.wait_for_headroom_eviction();
    }

    /// Records a use of the stored blobs among these, which adds them to the open working sets.
    ///
    /// # Errors
    /// [`StoreError::Database`].
    pub fn touch(&self, blobs: &[BlobId]) -> Result<(), StoreError> {
        for blob in blobs {
            if let Some(located) = self.0.catalog.locate(blob)? {
                self.0.catalog.files.touch(located.file);
            }
        }
        self.0.allocator.wait_for_headroom_eviction();
        Ok(())
    }

    /// Pins a root. Content that is absent is protected once it arrives. Content in files outside the store
    /// is copied into the store first.
    ///
    /// # Errors
    /// [`StoreError::Tree`] if the root is a stored tree with an invalid table; [`StoreError::Full`],
    /// [`StoreError::Closed`], [`StoreError::Database`], [`StoreError::Io`].
    pub fn pin(&self, root: ObjectId) -> Result<(), StoreError> {
        self.pin_by(root, BY_CALLER)
    }

    /// Pins a root for a replication policy. [`Store::unpin`] and [`Store::remove`] do not remove this pin.
    ///
    /// # Errors
    /// As for [`Store::pin`].
    pub fn pin_for_policy(&self, root: ObjectId) -> Result<(), StoreError> {
        self.pin_by(root, BY_POLICY)
    }

    /// Sets or releases the pins of S3 uploads. [`Store::unpin`] and [`Store::remove`] do not remove them.
    ///
    /// # Errors
    /// As for [`Store::pin`].
    pub fn set_upload_pins(&self, blobs: &[BlobId], pinned: bool) -> Result<(), StoreError> {
        if pinned {
            return blobs.iter().try_for_each(|blob| self.pin_by(blob_root(*blob), BY_UPLOAD));
        }
        let _guard = self.0.change_lock.acquire()?;
        self.0.pins.unpin_uploads(blobs)
    }

    /// Returns up to `limit` blobs after `after` that are pinned for S3 uploads, in order.
    pub fn upload_pins(&self, after: Option<BlobId>, limit: usize) -> Vec<BlobId> {
        self.0.pins.upload_pins(after, limit)
    }

    /// Returns whether a [`Hold`] includes this blob.
    pub fn has_hold(&self, blob: &BlobId) -> bool {
        self.0.catalog.files.has_hold(blob)
    }

    fn pin_by(&self, root: ObjectId, owner: u8) -> Result<(), StoreError> {
        // A file outside the store may disappear at any time.
        let mut hold = self.hold();
        self.0.copier.copy_root_to_store(root, &mut hold)?;
        if root.kind == ObjectKind::Tree && self.0.catalog.locate(&root.blob)?.is_some() {
            self.0.verifier.tree(&root.blob)?;
        }
        // The new pin has not lost what disappeared before it.
        self.0.incomplete.record_lost_references();
        self.0.change_lock.acquire().and_then(|_guard| self.0.pins.pin(root, owner))?;
        // A transfer may have ended meanwhile.
        self.0.write_behind.write_pinned();
        Ok(())
    }

    /// Pins the version that `steps` (each a delta and its result) produce from `base`, and replaces its
    /// chain. Without steps the version is `base` itself, and has no dependencies.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the base or a delta is neither here nor pinned; nothing changes then.
    /// Otherwise as for [`Store::pin`].
    pub fn pin_chain(
        &self,
        base: BlobId,
        steps: &[(BlobId, BlobId)],
        pin: ChainPin,
    ) -> Result<(), StoreError> {
        let mut hold = self.hold();
        for id in steps.iter().map(|(delta, _)| *delta).chain([base]) {
            self.0.copier.copy_blob_to_store(id, &mut hold)?;
        }
        let _guard = self.0.change_lock.acquire()?;
        self.0.pins.pin_chain(base, steps, pin)
    }

    /// Removes a user's pin, and returns whether there was one. Files without another pin become evictable.
    ///
    /// # Errors
    /// [`StoreError::Closed`], [`StoreError::Database`].
    pub fn unpin(&self, root: ObjectId) -> Result<bool, StoreError> {
        let _guard = self.0.change_lock.acquire()?;
        self.0.pins.unpin(root, BY_USER)
    }

    /// Like [`Store::unpin`], unless the pin was set after `cutoff_ms`.
    ///
    /// # Errors
    /// [`StoreError::Closed`], [`StoreError::Database`].
    pub fn unpin_older(&self, root: ObjectId, cutoff_ms: u64) -> Result<bool, StoreError> {
        let _guard = self.0.change_lock.acquire()?;
        Ok(!self.0.pins.is_pinned_after(&root, cutoff_ms)? && self.0.pins.unpin(root, BY_USER)?)
    }

    /// Removes a policy's pin, and returns whether there was one.
    ///
    /// # Errors
    /// [`StoreError::Closed`], [`StoreError::Database`].
    pub fn unpin_for_policy(&self, root: ObjectId) -> Result<bool, StoreError> {
        let _guard = self.0.change_lock.acquire()?;
        self.0.pins.unpin(root, BY_POLICY)
    }

    /// Releases a [`ChainPin::Watch`], if the version has one.
    ///
    /// # Errors
    /// [`StoreError::Closed`], [`StoreError::Database`].
    pub fn unpin_watched(&self, version: BlobId) -> Result<(), StoreError> {
        let _guard = self.0.change_lock.acquire()?;
        self.0.pins.unpin(blob_root(version), BY_WATCH).map(drop)
    }

    /// The roots that callers have pinned, in order.
    ///
    /// # Errors
    /// None today.
    pub fn pins(&self) -> Result<Vec<ObjectId>, StoreError> {
        Ok(self.0.pins.pinned_by(BY_USER))
    }

    /// Returns up to `limit` roots of all kinds after `after`, in the order of their ids as text.
    ///
    /// # Errors
    /// [`StoreError::Database`].
    pub fn roots(&self, after: Option<ObjectId>, limit: usize) -> Result<Vec<Root>, StoreError> {
        self.0.pins.roots(after, limit)
    }

    /// The roots that policies keep here, in order.
    pub fn policy_pins(&self) -> Vec<ObjectId> {
        self.0.pins.pinned_by(BY_POLICY)
    }

    /// Returns the pinned roots that lost content through damage, a disk failure or a missing referenced
    /// file.
    pub fn incomplete_pins(&self) -> Vec<ObjectId> {
        self.0.incomplete.list()
    }

    /// Deletes these loose blobs, packs and idle transfers, except those that are pinned, held or part of a put. The
    /// built image of a pinned version is deleted only if its chain is intact.
    ///
    /// # Errors
    /// [`StoreError::Closed`], [`StoreError::Database`], [`StoreError::Io`].
    pub fn remove_cached(&self, ids: &[BlobId]) -> Result<RemovalStats, StoreError> {
        let (mut removable, mut intact) = (Vec::new(), HashSet::new());
        for id in ids {
            let needs_proof = self.0.pins.relies_on_chain(id) && self.has_file(id)?;
            if !needs_proof || self.0.verifier.verify_chain(*id, &mut intact, &ScanControl::default())? {
                removable.push(*id);
            }
        }
        let mut removed = self.0.remover.remove_cached(&removable)?;
        removed.kept += (ids.len() - removable.len()) as u64;
        for id in ids.iter().filter(|id| !self.0.pins.protects(id)) {
            if let Some(bytes) = self.0.slots.remove_if_idle(id)? {
                (removed.blobs, removed.bytes) = (removed.blobs + 1, removed.bytes + bytes);
            }
        }
        Ok(removed)
    }

    /// Like [`Store::remove_cached`], but also deletes quarantined copies, and forgets the files in place.
    ///
    /// # Errors
    /// As for [`Store::remove_cached`].
    pub fn erase(&self, ids: &[BlobId]) -> Result<RemovalStats, StoreError> {
        let removed = self.remove_cached(ids)?;
        let _guard = self.0.change_lock.acquire()?;
        for id in ids {
            if !self.0.pins.protects(id) && !self.0.pins.relies_on_chain(id) && !self.has_hold(id) {
                self.0.references.remove_all(id);
            }
            for volume in self.0.shared.volumes.all().iter().filter(|volume| volume.ensure_usable().is_ok()) {
                remove_file(&volume.dir.quarantine_path(id))?;
            }
        }
        Ok(removed)
    }

    /// Returns the loose blob or pack that contains a blob, and the time of its last use if that is known.
    ///
    /// # Errors
    /// [`StoreError::Database`].
    pub fn locate(&self, id: &BlobId) -> Result<Option<(BlobId, Option<u64>)>, StoreError> {
        let (located, files) = (self.0.catalog.locate(id)?, &self.0.catalog.files);
        Ok(located.map(|located| (located.file, files.last_use_ms(&located.file, located.record.last_used))))
    }

    /// Replaces the set of blobs that are evicted after all others. It is not stored.
    ///
    /// # Errors
    /// [`StoreError::Database`].
    pub fn evict_last(&self, blobs: &[BlobId]) -> Result<(), StoreError> {
        let mut files = HashSet::new();
        for blob in blobs {
            files.extend(self.0.catalog.locate(blob)?.map(|located| located.file));
        }
        *self.0.allocator.last_copies.lock() = files;
        Ok(())
    }

    /// Deletes the idle transfers that [`Store::list`] does not show: drafts, and those of blobs that are in place.
    ///
    /// # Errors
    /// [`StoreError::Io`].
    pub fn remove_unlisted(&self) -> Result<RemovalStats, StoreError> {
        let mut removed = RemovalStats::default();
        for draft in self.0.drafts.idle() {
            (removed.blobs, removed.bytes) = (removed.blobs + 1, removed.bytes + draft.stored_bytes());
            draft.abandon_if_idle()?;
        }
        let is_hidden =
            |id: &&BlobId| !self.0.pins.protects(id) && self.0.references.find_usable(id).is_some();
        for id in self.0.slots.ids(|_| true).iter().filter(is_hidden) {
            if let Some(bytes) = self.0.slots.remove_if_idle(id)? {
                (removed.blobs, removed.bytes) = (removed.blobs + 1, removed.bytes + bytes);
            }
        }
        Ok(removed)
    }

    /// Unpins a root and deletes its files and partial transfers, except those that another pin needs. Open
    /// files stay readable.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the root is neither pinned, stored nor being received;
    /// [`StoreError::PinnedByPolicy`] if a policy pins it; [`StoreError::Database`], [`StoreError::Io`].
    pub fn remove(&self, root: ObjectId) -> Result<RemovalStats, StoreError> {
        self.remove_except(root, &HashSet::new(), u64::MAX)
    }

    /// Like [`Store::remove`], but leaves the files in `kept` as cache, and does nothing if a user has pinned the root
    /// after `cutoff_ms`.
    ///
    /// # Errors
    /// As for [`Store::remove`].
    pub fn remove_except(
        &self,
        root: ObjectId,
        kept: &HashSet<BlobId>,
        cutoff_ms: u64,
    ) -> Result<RemovalStats, StoreError> {
        let RootRemoval { removed, was_pinned, absent } =
            self.0.remover.remove_root(root, kept, cutoff_ms)?;
        let mut abandoned = false;
        for id in absent {
            if let Some(staging) = self.staging(&id).filter(|staging| !staging.is_sink()) {
                staging.abandon()?;
                abandoned = true;
            }
        }
        if !was_pinned && removed.blobs == 0 && !abandoned && removed.kept == 0 {
            return Err(StoreError::NotFound(root.blob));
        }
        Ok(removed)
    }
}
