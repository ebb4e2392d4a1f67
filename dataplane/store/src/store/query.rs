//! The read API of [`Store`]: status, listings and access to content.

use std::fs::File;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use velo_object::{BlobId, IdPrefix, Outboard, PieceSet, Pieces, Tree};

use crate::catalog::BlobLocation;
use crate::dir::FileKind;
use crate::export::ProgressFn;
use crate::hashing::holes;
use crate::lookup::BlobSource;
use crate::references::reference::Reference;
use crate::staging::Staging;
use crate::store::Store;
use crate::{
    AvailablePieces, BlobFile, BlobPart, BlobStat, Counters, DiskUsage, Location, ServedRange, StageKind,
    StoreError, Usage,
};

impl Store {
    /// Whether a blob is complete, in the store or in an available file outside it.
    ///
    /// # Errors
    /// [`StoreError::Database`].
    pub fn has(&self, id: &BlobId) -> Result<bool, StoreError> {
        self.0.lookup.has(id)
    }

    /// Whether a blob is stored in its own file, and not only in a pack.
    ///
    /// # Errors
    /// [`StoreError::Database`].
    pub fn has_file(&self, id: &BlobId) -> Result<bool, StoreError> {
        Ok(self.0.catalog.index.file(id)?.is_some())
    }

    /// Whether a pack is stored and its entries are indexed.
    ///
    /// # Errors
    /// [`StoreError::Database`].
    pub fn has_pack(&self, id: &BlobId) -> Result<bool, StoreError> {
        Ok(self.0.catalog.index.file(id)?.is_some_and(|record| record.kind == FileKind::Pack))
    }

    /// Whether a blob was just received into a caller's file that is not registered yet.
    pub fn is_received(&self, id: &BlobId) -> bool {
        self.0.references.held(id).is_some()
    }

    /// Whether [`Store::copy_to`] can write this blob.
    ///
    /// # Errors
    /// [`StoreError::Database`].
    pub fn can_copy(&self, id: &BlobId) -> Result<bool, StoreError> {
        Ok(self.has(id)? || self.0.references.held(id).is_some())
    }

    /// Returns the status of a complete or partial blob.
    ///
    /// # Errors
    /// [`StoreError::Database`], [`StoreError::Io`].
    pub fn stat(&self, id: &BlobId) -> Result<Option<BlobStat>, StoreError> {
        // This includes files that were just received. Otherwise peers would fetch them from the origin
        // again.
        Ok(self.0.lookup.find(id, || self.0.transfers.staging_unless_busy(id))?.map(|source| match source {
            BlobSource::Complete(located) => self.stat_complete(id, located),
            BlobSource::Referenced(reference) => self.stat_reference(&reference),
            BlobSource::Partial(staging) => self.stat_partial(&staging),
        }))
    }

    /// Like [`Store::stat`], but a stored file that is missing or truncated does not count. It reads no content.
    ///
    /// # Errors
    /// [`StoreError::Closed`], [`StoreError::Database`], [`StoreError::Io`].
    pub fn stat_present(&self, id: &BlobId) -> Result<Option<BlobStat>, StoreError> {
        if self.0.checker.lacks_file(id)? {
            return Ok(self.0.references.find_usable(id).map(|reference| self.stat_reference(&reference)));
        }
        self.stat(id)
    }

    /// Lists the closed drafts, by their keys.
    pub fn idle_drafts(&self) -> Vec<(BlobId, BlobStat)> {
        self.0.drafts.closed().map(|draft| (draft.id(), self.stat_partial(&draft))).collect()
    }

    /// Lists up to `limit` loose, referenced and partial blobs and packs, in id order after `after`. Blobs
    /// inside packs and drafts are not listed.
    ///
    /// # Errors
    /// [`StoreError::Database`], [`StoreError::Io`].
    pub fn list(&self, after: Option<&BlobId>, limit: usize) -> Result<Vec<(BlobId, BlobStat)>, StoreError> {
        let files = self.0.catalog.index.files(after, limit)?;
        let mut entries: Vec<(BlobId, BlobStat)> = files
            .into_iter()
            .map(|(id, record)| {
                let located = BlobLocation::of_file(id, record);
                (id, self.stat_complete(&id, located))
            })
            .collect();
        let referenced =
            self.0.references.ids(after.copied()).filter_map(|id| self.0.references.find_usable(&id));
        entries
            .extend(referenced.take(limit).map(|reference| (reference.id, self.stat_reference(&reference))));
        let mut partial: Vec<BlobId> = self.0.slots.ids(|id| after.is_none_or(|after| id > after));
        partial.sort();
        let partial = partial.iter().filter_map(|id| self.0.transfers.staging_unless_busy(id));
        for staging in partial.filter(|staging| staging.kind() != StageKind::Draft).take(limit) {
            entries.push((staging.id(), self.stat_partial(&staging)));
        }
        // The sort is stable, so a stored file takes precedence over a reference or a transfer.
        entries.sort_by_key(|(id, _)| *id);
        entries.dedup_by_key(|(id, _)| *id);
        entries.truncate(limit);
        Ok(entries)
    }

    /// Returns up to `limit` ids with this prefix, including packed and partial blobs.
    ///
    /// # Errors
    /// [`StoreError::Database`].
    pub fn resolve(&self, prefix: &IdPrefix, limit: usize) -> Result<Vec<BlobId>, StoreError> {
        let mut ids = self.0.catalog.index.resolve(&prefix.first(), limit, |id| prefix.matches(id))?;
        let first = prefix.first();
        let referenced =
            self.0.references.ids_from(&first, limit).into_iter().take_while(|id| prefix.matches(id));
        ids.extend(referenced);
        ids.extend(self.0.slots.ids(|id| prefix.matches(id)));
        ids.sort();
        ids.dedup();
        ids.truncate(limit);
        Ok(ids)
    }

    /// Returns the available pieces of a blob, or `None` if the blob is unknown. A stored file that is
    /// missing or truncated is removed first. An edited one is verified, usually in the background.
    ///
    /// # Errors
    /// [`StoreError::Database`], [`StoreError::Io`].
    pub fn available_pieces(&self, id: &BlobId) -> Result<Option<AvailablePieces>, StoreError> {
        let id = &self.0.drafts.committed_id(id).filter(|_| self.0.slots.active(id).is_none()).unwrap_or(*id);
        self.0.checker.check_for_peer(id)?;
        Ok(self.0.lookup.find(id, || self.0.transfers.staging_unless_busy(id))?.map(|source| match source {
            BlobSource::Complete(located) => {
                let size_bytes = located.size_bytes;
                let count = Pieces::new(located.size_bytes).count();
                let holes = self.0.catalog.known_holes(located).unwrap_or_else(|_| PieceSet::new(count));
                AvailablePieces { size_bytes, have: PieceSet::full(count), holes }
            }
            BlobSource::Referenced(reference) => {
                let size_bytes = reference.size_bytes();
                let count = Pieces::new(reference.size_bytes()).count();
                let holes = reference.open_sparse().and_then(|file| holes(&file, size_bytes).ok());
                AvailablePieces {
                    size_bytes,
                    have: PieceSet::full(count),
                    holes: holes.unwrap_or_else(|| PieceSet::new(count)),
                }
            }
            BlobSource::Partial(staging) => AvailablePieces {
                size_bytes: staging.size_bytes(),
                have: staging.have(),
                holes: staging.holes(),
            },
        }))
    }

    /// Returns the outboard of a complete or partial blob, or `None` for a blob of one piece. Rebuilds the
    /// outboard of a stored file if it is damaged.
    ///
    /// # Errors
    /// [`StoreError::NotFound`], [`StoreError::Damaged`], [`StoreError::Io`].
    pub fn outboard(&self, id: &BlobId) -> Result<Option<Outboard>, StoreError> {
        match self.0.lookup.find(id, || self.staging(id))? {
            Some(BlobSource::Complete(_)) => self.0.catalog.outboard(id),
            Some(BlobSource::Referenced(reference)) => self.0.references.required_outboard(&reference),
            Some(BlobSource::Partial(staging)) => Ok(staging.outboard()),
            None => Err(StoreError::NotFound(*id)),
        }
    }

    /// Reads and validates the table of a stored tree. A damaged table is quarantined.
    ///
    /// # Errors
    /// [`StoreError::NotFound`], [`StoreError::Tree`] if the blob is not a tree, [`StoreError::Damaged`].
    pub fn tree(&self, id: &BlobId) -> Result<Tree<Vec<u8>>, StoreError> {
        self.0.verifier.tree(id)
    }

    /// The files outside the store that hold a blob, or held it when they were last available.
    pub fn locations(&self, id: &BlobId) -> Vec<Location> {
        self.0.references.describe_locations(id)
    }

    /// Returns a range of a complete or partial blob, or of its outboard, for a peer. The range is clamped to
    /// the end. The result's lease protects the blob from eviction.
    ///
    /// This never waits for hashing. For a partial blob the entire range must be present, and a transfer of
    /// an earlier process must have been loaded, for example by [`Store::available_pieces`].
    ///
    /// # Errors
    /// [`StoreError::NotFound`], [`StoreError::RangeUnavailable`] (also while a damaged outboard is rebuilt),
    /// [`StoreError::Io`].
    pub fn serve(
        &self,
        id: &BlobId,
        blob_part: BlobPart,
        range: Range<u64>,
    ) -> Result<ServedRange, StoreError> {
        match self.0.server.serve(id, blob_part, range.clone()) {
            Err(StoreError::NotFound(_)) => {
                let committed = self.0.drafts.committed_id(id).ok_or(StoreError::NotFound(*id))?;
                self.0.server.serve(&committed, blob_part, range)
            }
            served => served,
        }
    }

    /// Opens a blob read-only for a local reader. A file outside the store is copied first, because its owner
    /// could change it. A stored file that has changed since its verification is hashed first.
    ///
    /// With `partial`, large files are returned as incomplete instead, as is a running transfer once its size
    /// is proven. [`Store::wait`] then confirms each range. Received holes read as zeros.
    ///
    /// # Errors
    /// [`StoreError::NotFound`], [`StoreError::Io`].
    pub fn open_blob(&self, id: &BlobId, partial: bool) -> Result<BlobFile, StoreError> {
        self.0.reader.open_blob(id, partial)
    }

    /// Like [`Store::open_blob`], but returns only the bytes from `offset_bytes` on that are contiguous in
    /// one file. That is the rest of the blob, except in a thin pack, which `open_blob` would have to
    /// assemble in memory.
    ///
    /// # Errors
    /// Those of [`Store::open_blob`].
    pub fn open_run(&self, id: &BlobId, offset_bytes: u64, partial: bool) -> Result<BlobFile, StoreError> {
        self.0.reader.open_run(id, offset_bytes, partial)
    }

    /// Whether any pack on the working disks is thin.
    ///
    /// # Errors
    /// [`StoreError::Database`].
    pub fn has_thin_packs(&self) -> Result<bool, StoreError> {
        Ok(self.0.catalog.index.dependencies()?.thin_packs().next().is_some())
    }

    /// Waits until a range is available and verified, even if no transfer has started yet. Bytes beyond the
    /// end of the blob count as available. A caller with an incomplete file from [`Store::open_blob`] must
    /// open the blob again afterwards. If that returns another file, the result applies only to the new one.
    ///
    /// # Errors
    /// [`StoreError::TimedOut`] at the deadline, [`StoreError::Database`], [`StoreError::Io`].
    pub fn wait(&self, id: &BlobId, range: Range<u64>, deadline: Instant) -> Result<(), StoreError> {
        self.0.reader.wait(id, range, deadline)
    }

    /// Overwrites a caller's file with a complete blob, verifying each piece. `on_progress` gets the length
    /// of each piece, and returns false to cancel.
    ///
    /// # Errors
    /// [`StoreError::NotFound`], also if all copies are damaged; [`StoreError::Ended`] if `on_progress`
    /// cancels; [`StoreError::Io`].
    pub fn copy_to(&self, id: &BlobId, sink: &File, on_progress: &ProgressFn<'_>) -> Result<u64, StoreError> {
        self.0.exporter.copy_to(id, sink, on_progress)
    }

    /// Returns space usage and object counts.
    ///
    /// # Errors
    /// [`StoreError::Database`], [`StoreError::Io`].
    pub fn usage(&self) -> Result<Usage, StoreError> {
        self.0.hasher.trim_memory();
        self.0.reader.assembled.close_idle();
        let (files, packs) = self.0.catalog.index.count()?;
        let (in_place, unavailable) = self.0.references.count();
        let volumes = &self.0.shared.volumes;
        // Fail if the disk with the databases is unavailable.
        volumes.home().space.free_and_total_bytes()?;
        let incomplete_pins = self.incomplete_pins().len() as u64;
        Ok(Usage {
            capacity_bytes: volumes.capacity_bytes,
            used_bytes: volumes.sum(|space| &space.used_bytes),
            pinned_bytes: self.0.allocator.pinned_bytes(),
            staged_bytes: volumes.sum(|space| &space.reserved_bytes),
            disk_free_bytes: volumes.free_bytes(),
            blobs: files - packs + in_place,
            in_place,
            packs,
            packed: self.0.catalog.index.packed_len()?,
            partial: self.0.slots.count(),
            unavailable,
            scrub_completed_s: self.0.shared.counts.scrub_completed_s.load(Relaxed),
            incomplete_pins,
        })
    }

    /// Returns numbers that change whenever the content does. Unlike [`Self::usage`], it does not query the disks.
    ///
    /// # Errors
    /// [`StoreError::Database`].
    pub fn count_content(&self) -> Result<[u64; 8], StoreError> {
        let Counters { committed, evicted, quarantined, .. } = self.counters();
        let (files, packs) = self.0.catalog.index.count()?;
        let packed = self.0.catalog.index.packed_len()?;
        let (in_place, _) = self.0.references.count();
        Ok([committed, evicted, quarantined, files, packs, packed, in_place, self.0.slots.count()])
    }

    /// The state of the memory tier.
    pub fn memory_usage(&self) -> crate::MemoryUsage {
        self.0.memory_space.usage()
    }

    /// The state of each of [`crate::StoreOptions::content_dirs`], or of the store's own directory if there
    /// are none.
    pub fn disks(&self) -> Vec<DiskUsage> {
        self.0.shared.volumes.usage()
    }

    /// Returns the counters since the store was opened.
    pub fn counters(&self) -> Counters {
        self.0.shared.counters()
    }

    fn stat_complete(&self, id: &BlobId, located: BlobLocation) -> BlobStat {
        let is_entire_file = located.file == *id;
        BlobStat {
            size_bytes: located.size_bytes,
            complete: true,
            have: PieceSet::full(Pieces::new(located.size_bytes).count()),
            pinned: self.0.spares.must_keep(&located.file),
            stored_bytes: if is_entire_file { located.record.stored_bytes } else { located.size_bytes },
        }
    }

    fn stat_reference(&self, reference: &Reference) -> BlobStat {
        BlobStat {
            size_bytes: reference.size_bytes(),
            complete: true,
            have: PieceSet::full(Pieces::new(reference.size_bytes()).count()),
            pinned: self.0.pins.protects(&reference.id),
            stored_bytes: 0,
        }
    }

    fn stat_partial(&self, staging: &Staging) -> BlobStat {
        BlobStat {
            size_bytes: staging.size_bytes(),
            complete: false,
            pinned: self.0.pins.protects(&staging.id()),
            have: staging.have(),
            stored_bytes: staging.stored_bytes(),
        }
    }
}
