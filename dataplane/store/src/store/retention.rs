//! The retention API of [`Store`]: holds, pins and removal.

use std::collections::HashSet;

use velo_object::{BlobId, ObjectId, ObjectKind};

use crate::dir::remove_file;
use crate::hashing::ScanControl;
use crate::hold::Hold;
use crate::pins::chains::blob_root;
use crate::pins::record::{BY_POLICY, BY_USER, is_of_user};
use crate::remove::RootRemoval;
use crate::store::Store;
use crate::{Claim, OwnedRoot, Owner, RemovalStats, Root, StoreError, TemporaryRoot};

impl Store {
    /// Marks a blob as the next version of others. Those that are only cache in the memory tier never go to a disk, and
    /// the new one goes there late.
    pub fn supersede(&self, new: &BlobId, old: &[BlobId]) {
        self.0.catalog.memory.supersede(new, old);
    }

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
        self.add_owner(root, Owner::Pin)
    }

    /// Pins a root for a replication policy. [`Store::unpin`] and [`Store::remove`] do not remove this pin.
    ///
    /// # Errors
    /// As for [`Store::pin`].
    pub fn pin_for_policy(&self, root: ObjectId) -> Result<(), StoreError> {
        self.add_owner(root, Owner::Policy)
    }

    /// Sets or releases the pins of S3 uploads. [`Store::unpin`] and [`Store::remove`] do not remove them.
    ///
    /// # Errors
    /// As for [`Store::pin`].
    pub fn set_upload_pins(&self, blobs: &[BlobId], pinned: bool) -> Result<(), StoreError> {
        if pinned {
            return blobs.iter().try_for_each(|blob| self.add_owner(blob_root(*blob), Owner::Upload));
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

    /// Like [`Store::pin`], for any owner.
    ///
    /// # Errors
    /// As for [`Store::pin`].
    pub fn add_owner(&self, root: ObjectId, owner: Owner) -> Result<(), StoreError> {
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
    /// chain. Without steps the version is `base` itself, and has no dependencies. Without an owner, the chain is
    /// recorded only if the version is pinned already.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the base or a delta is neither here nor pinned; nothing changes then.
    /// Otherwise as for [`Store::pin`].
    pub fn pin_chain(
        &self,
        base: BlobId,
        steps: &[(BlobId, BlobId)],
        owner: Option<Owner>,
    ) -> Result<(), StoreError> {
        let mut hold = self.hold();
        for id in steps.iter().map(|(delta, _)| *delta).chain([base]) {
            self.0.copier.copy_blob_to_store(id, &mut hold)?;
        }
        let _guard = self.0.change_lock.acquire()?;
        self.0.pins.pin_chain(base, steps, owner)
    }

    /// Releases all owners but policies and uploads, and returns whether there was one. Files without another pin
    /// become evictable.
    ///
    /// # Errors
    /// [`StoreError::Closed`], [`StoreError::Database`].
    pub fn unpin(&self, root: ObjectId) -> Result<bool, StoreError> {
        self.unpin_older(root, u64::MAX)
    }

    /// Like [`Store::unpin`], unless the pin was set after `cutoff_ms`.
    ///
    /// # Errors
    /// [`StoreError::Closed`], [`StoreError::Database`].
    pub fn unpin_older(&self, root: ObjectId, cutoff_ms: u64) -> Result<bool, StoreError> {
        let _guard = self.0.change_lock.acquire()?;
        self.0.pins.forget_retired(&root)?;
        Ok(!self.0.pins.is_pinned_after(&root, cutoff_ms)?
            && self.0.pins.release(root, |claim| is_of_user(&claim.owner))?)
    }

    /// Releases one owner, and returns whether the root had it.
    ///
    /// # Errors
    /// [`StoreError::Closed`], [`StoreError::Database`].
    pub fn release_owner(&self, root: ObjectId, owner: &Owner) -> Result<bool, StoreError> {
        let _guard = self.0.change_lock.acquire()?;
        if matches!(owner, Owner::Version(_)) {
            self.0.pins.forget_retired(&root)?;
        }
        self.0.pins.release(root, |claim| claim.owner == *owner)
    }

    /// Atomically replaces a claim, if the root still has it, by other owners. Files in place stay there.
    ///
    /// # Errors
    /// [`StoreError::Closed`], [`StoreError::Database`].
    pub fn pass_claim(&self, root: ObjectId, claim: &Claim, heirs: &[Owner]) -> Result<(), StoreError> {
        let _guard = self.0.change_lock.acquire()?;
        if heirs.is_empty() {
            self.0.pins.forget_retired(&root)?;
        }
        self.0.pins.pass(root, |other| other == claim, heirs).map(drop)
    }

    /// Releases claims for a rule. The files that lose their last pin are evicted before all other cache.
    ///
    /// # Errors
    /// [`StoreError::Closed`], [`StoreError::Database`].
    pub fn retire(&self, claims: &[(ObjectId, Claim)]) -> Result<(), StoreError> {
        let _guard = self.0.change_lock.acquire()?;
        self.0.pins.retire(claims, &|file| self.is_present(file))
    }

    /// Gives the claim of a `retired` owner to `owner`, unless a part of the content has left since its release.
    ///
    /// # Errors
    /// [`StoreError::Closed`], [`StoreError::Database`].
    pub fn restore(&self, root: ObjectId, retired: &Owner, owner: Owner) -> Result<(), StoreError> {
        let guard = self.0.change_lock.acquire()?;
        self.0.pins.restore(root, retired, owner, &|file| self.is_present(file))?;
        drop(guard);
        self.0.write_behind.write_pinned();
        Ok(())
    }

    /// Returns the present and the retired owners of a root.
    ///
    /// # Errors
    /// [`StoreError::Closed`], [`StoreError::Database`].
    pub fn owners_of(&self, root: ObjectId) -> Result<OwnedRoot, StoreError> {
        self.0.pins.owners_of(root, &|file| self.is_present(file))
    }

    /// Returns a page of the pinned roots after `after`.
    ///
    /// # Errors
    /// [`StoreError::Closed`], [`StoreError::Database`].
    pub fn owned_roots(&self, after: Option<ObjectId>) -> Result<Vec<OwnedRoot>, StoreError> {
        self.0.pins.owned_roots(after, &|file| self.is_present(file))
    }

    /// Returns a page of the retired roots after `after`, and forgets those whose files have left.
    ///
    /// # Errors
    /// [`StoreError::Closed`], [`StoreError::Database`].
    pub fn retired_roots(&self, after: Option<ObjectId>) -> Result<Vec<OwnedRoot>, StoreError> {
        let _guard = self.0.change_lock.acquire()?;
        self.0.pins.retired_roots(after, &|file| self.is_present(file))
    }

    fn is_present(&self, file: &BlobId) -> bool {
        !matches!(self.0.catalog.locate(file), Ok(None)) || self.0.references.is_available(file)
    }

    /// Begins a [`TemporaryRoot`].
    pub fn temporary_root(&self) -> TemporaryRoot {
        self.0.pins.temporary.begin()
    }

    /// Like [`Store::remove_cached`], but spares the files that were stored before `root` began, and last copies.
    ///
    /// # Errors
    /// As for [`Store::remove_cached`].
    pub fn release_added(&self, root: &TemporaryRoot, ids: &[BlobId]) -> Result<RemovalStats, StoreError> {
        let mut removable = Vec::new();
        for id in ids {
            let is_last_copy = self.0.allocator.last_copies.lock().contains(id);
            if root.covers(id) && !is_last_copy || !self.has_file(id)? {
                removable.push(*id);
            }
        }
        self.remove_cached(&removable)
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
        let mut removable = Vec::new();
        let mut intact = HashSet::new();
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
        let located = self.0.catalog.locate(id)?;
        let files = &self.0.catalog.files;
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
        let mut ids = self.0.slots.ids(|_| true);
        ids.retain(|id| !self.0.pins.protects(id) && self.0.references.find_usable(id).is_some());
        ids.extend(self.0.drafts.closed().map(|draft| draft.id()));
        for id in &ids {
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
        self.free(root, &self.owners_of(root)?.claims_to_remove(None), &HashSet::new())
    }

    /// Like [`Store::remove`], but releases only these claims, and leaves the files in `kept` as cache.
    ///
    /// # Errors
    /// As for [`Store::remove`].
    pub fn free(
        &self,
        root: ObjectId,
        claims: &[Claim],
        kept: &HashSet<BlobId>,
    ) -> Result<RemovalStats, StoreError> {
        let RootRemoval { removed, was_pinned, absent } = self.0.remover.remove_root(root, claims, kept)?;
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
