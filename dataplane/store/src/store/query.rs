//! What is here: finding, describing, waiting.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use velo_object::tree::MAX_TABLE_BYTES;
use velo_object::{BlobId, IdPrefix, Outboard, OutboardBuilder, PieceSet, Pieces, TreeError, chaining_value};

use crate::dir::FileKind;
use crate::error::At;
use crate::files::OpenFile;
use crate::index::FileRecord;
use crate::reference::Reference;
use crate::stage::Staging;
use crate::store::{Inner, Store, lock};
use crate::verify::Watch;
use crate::{BlobStat, Have, StoreError, Usage};
use velo_files::cores::on_all_cores;

/// The location of a complete blob in the store.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Located {
    /// The file: the blob itself, or its pack.
    pub file: BlobId,
    pub record: FileRecord,
    pub offset_bytes: u64,
    pub size_bytes: u64,
}

impl Store {
    /// Whether a blob is complete, in the store or in an available file outside it.
    ///
    /// # Errors
    /// [`StoreError::Database`].
    pub fn has(&self, id: &BlobId) -> Result<bool, StoreError> {
        Ok(self.0.locate(id)?.is_some() || self.0.references.find(id).is_some())
    }

    /// Returns the status of a complete or partial blob.
    ///
    /// # Errors
    /// [`StoreError::Database`], [`StoreError::Io`].
    pub fn stat(&self, id: &BlobId) -> Result<Option<BlobStat>, StoreError> {
        // This includes files that were just received. Otherwise peers would fetch them from the origin
        // again.
        Ok(self.0.find_to_serve(id, || self.staging_unless_busy(id))?.map(|found| match found {
            Found::Complete(located) => self.0.stat_complete(id, located),
            Found::Referred(reference) => self.0.stat_referred(&reference),
            Found::Partial(staging) => self.0.stat_partial(&staging),
        }))
    }

    /// Lists up to `limit` loose, referenced and partial blobs and packs, in id order after `after`. Blobs
    /// inside packs are not listed.
    ///
    /// # Errors
    /// [`StoreError::Database`], [`StoreError::Io`].
    pub fn list(&self, after: Option<&BlobId>, limit: usize) -> Result<Vec<(BlobId, BlobStat)>, StoreError> {
        let files = self.0.index.files(after, limit)?;
        let mut found: Vec<(BlobId, BlobStat)> = files
            .into_iter()
            .map(|(id, record)| {
                let located = Located { file: id, record, offset_bytes: 0, size_bytes: record.size_bytes };
                (id, self.0.stat_complete(&id, located))
            })
            .collect();
        let referred = self.0.references.ids(after.copied()).filter_map(|id| self.0.references.find(&id));
        found.extend(referred.take(limit).map(|reference| (reference.id, self.0.stat_referred(&reference))));
        let mut partial: Vec<BlobId> = lock(&self.0.stagings)
            .keys()
            .filter(|id| after.is_none_or(|after| *id > after))
            .copied()
            .collect();
        partial.sort();
        for id in partial.into_iter().take(limit) {
            if let Some(staging) = self.staging_unless_busy(&id) {
                found.push((id, self.0.stat_partial(&staging)));
            }
        }
        // The sort is stable, so a stored file takes precedence over a reference or a transfer.
        found.sort_by_key(|(id, _)| *id);
        found.dedup_by_key(|(id, _)| *id);
        found.truncate(limit);
        Ok(found)
    }

    /// Returns up to `limit` ids with this prefix, including packed and partial blobs.
    ///
    /// # Errors
    /// [`StoreError::Database`].
    pub fn resolve(&self, prefix: &IdPrefix, limit: usize) -> Result<Vec<BlobId>, StoreError> {
        let mut found = self.0.index.resolve(&prefix.first(), limit, |id| prefix.matches(id))?;
        let first = prefix.first();
        let referred = self.0.references.from(&first, limit).into_iter().take_while(|id| prefix.matches(id));
        found.extend(referred);
        found.extend(lock(&self.0.stagings).keys().filter(|id| prefix.matches(id)));
        found.sort();
        found.dedup();
        found.truncate(limit);
        Ok(found)
    }

    /// Returns the available pieces of a blob, or `None` if the blob is unknown.
    ///
    /// # Errors
    /// [`StoreError::Database`], [`StoreError::Io`].
    pub fn have(&self, id: &BlobId) -> Result<Option<Have>, StoreError> {
        Ok(self.0.find_to_serve(id, || self.staging_unless_busy(id))?.map(|found| match found {
            Found::Complete(located) => {
                let (size_bytes, count) = (located.size_bytes, Pieces::new(located.size_bytes).count());
                let holes = self.0.known_holes(located).unwrap_or_else(|_| PieceSet::new(count));
                Have { size_bytes, have: PieceSet::full(count), holes }
            }
            Found::Referred(reference) => {
                let (size_bytes, count) =
                    (reference.size_bytes(), Pieces::new(reference.size_bytes()).count());
                let holes = reference.open_sparse().and_then(|file| holes(&file, size_bytes).ok());
                Have {
                    size_bytes,
                    have: PieceSet::full(count),
                    holes: holes.unwrap_or_else(|| PieceSet::new(count)),
                }
            }
            Found::Partial(staging) => {
                Have { size_bytes: staging.size_bytes(), have: staging.have(), holes: staging.holes() }
            }
        }))
    }

    /// Returns the outboard of a complete or partial blob, or `None` for a blob of one piece. Rebuilds the
    /// outboard of a stored file if it is damaged.
    ///
    /// # Errors
    /// [`StoreError::NotFound`], [`StoreError::Damaged`], [`StoreError::Io`].
    pub fn outboard(&self, id: &BlobId) -> Result<Option<Outboard>, StoreError> {
        match self.0.find_to_serve(id, || self.staging(id))? {
            Some(Found::Complete(_)) => self.0.outboard(id),
            Some(Found::Referred(reference)) => self.0.referred_outboard(&reference),
            Some(Found::Partial(staging)) => Ok(staging.outboard()),
            None => Err(StoreError::NotFound(*id)),
        }
    }

    /// Waits until a range is available and verified, even if no transfer has started yet. Bytes beyond the
    /// end of the blob count as available. A caller with an incomplete file from [`Store::open_blob`] must
    /// open the blob again afterwards. If that returns another file, the result applies only to the new one.
    ///
    /// # Errors
    /// [`StoreError::TimedOut`] at the deadline, [`StoreError::Database`], [`StoreError::Io`].
    pub fn wait(&self, id: &BlobId, range: Range<u64>, deadline: Instant) -> Result<(), StoreError> {
        // Load a parked transfer first, because the wait below only polls.
        drop(self.staging_unless_busy(id));
        self.0.copy_range(id, range.clone(), Some(deadline))?;
        let arrived = || match self.is_here(id, &range) {
            Ok(false) => None,
            Ok(true) => Some(Ok(())),
            Err(error) => Some(Err(error)),
        };
        let timed_out = StoreError::TimedOut { blob: *id, start: range.start, end: range.end };
        self.0.shared.arrivals.wait(deadline, arrived).unwrap_or(Err(timed_out))
    }

    /// Returns space usage and object counts.
    ///
    /// # Errors
    /// [`StoreError::Database`], [`StoreError::Io`].
    pub fn usage(&self) -> Result<Usage, StoreError> {
        let inner = &self.0;
        inner.tidy();
        let (files, packs) = inner.index.count()?;
        let ((in_place, unavailable), volumes) = (inner.references.count(), &inner.shared.volumes);
        // Fail if the disk with the databases is unavailable.
        volumes.home().space.disk_bytes()?;
        let incomplete_pins = self.incomplete_pins().len() as u64;
        Ok(Usage {
            capacity_bytes: volumes.capacity_bytes,
            used_bytes: volumes.sum(|space| &space.used_bytes),
            pinned_bytes: inner.pinned_bytes(),
            staged_bytes: volumes.sum(|space| &space.reserved_bytes),
            disk_free_bytes: volumes.free_bytes(),
            blobs: files - packs + in_place,
            in_place,
            packs,
            packed: inner.index.packed_len()?,
            partial: lock(&inner.stagings).len() as u64,
            unavailable,
            scrub_completed_s: inner.shared.counts.scrub_completed_s.load(Relaxed),
            incomplete_pins,
        })
    }
}

/// Returns the pieces of a file that are holes. Moves the file position.
pub(crate) fn holes(file: &File, size_bytes: u64) -> std::io::Result<PieceSet> {
    let pieces = Pieces::new(size_bytes);
    let mut holes = PieceSet::full(pieces.count());
    for range in velo_files::extents::data_ranges(file, size_bytes)? {
        pieces.covering(range).for_each(|index| _ = holes.remove(index));
    }
    Ok(holes)
}

/// The result of a blob lookup.
#[derive(Debug)]
pub(crate) enum Found {
    Complete(Located),
    /// A file outside the store.
    Referred(Arc<Reference>),
    Partial(Arc<Staging>),
}

impl Inner {
    /// A blob, whether complete or (as `staging` looks for it) still arriving.
    pub fn find(
        &self,
        id: &BlobId,
        staging: impl FnOnce() -> Option<Arc<Staging>>,
    ) -> Result<Option<Found>, StoreError> {
        if let Some(located) = self.locate(id)? {
            return Ok(Some(Found::Complete(located)));
        }
        if let Some(reference) = self.references.find(id) {
            return Ok(Some(Found::Referred(reference)));
        }
        if let Some(staging) = staging() {
            return Ok(Some(Found::Partial(staging)));
        }
        // The transfer may have been committed since the first lookup.
        Ok(self.locate(id)?.map(Found::Complete))
    }

    /// The same, and also what was received just now for somebody who has yet to name it.
    pub fn find_to_serve(
        &self,
        id: &BlobId,
        staging: impl FnOnce() -> Option<Arc<Staging>>,
    ) -> Result<Option<Found>, StoreError> {
        let found = self.find(id, staging)?;
        Ok(found.or_else(|| self.references.held(id).map(Found::Referred)))
    }

    /// The file that has a complete blob: its own, or else a pack.
    pub fn locate(&self, id: &BlobId) -> Result<Option<Located>, StoreError> {
        if let Some(record) = self.index.file(id)? {
            return Ok(Some(Located { file: *id, record, offset_bytes: 0, size_bytes: record.size_bytes }));
        }
        Ok(self.index.locate(id)?.map(|(location, record)| Located {
            file: location.pack,
            record,
            offset_bytes: u64::from(location.offset_bytes),
            size_bytes: u64::from(location.len),
        }))
    }

    /// The open file of a located blob.
    pub fn open_located(&self, located: &Located) -> Result<Arc<OpenFile>, StoreError> {
        self.files.get_or_open(&located.file, || {
            self.volume(&located.record).usable().map_err(|_| StoreError::NotFound(located.file))?;
            let open = |kind| File::open(self.volume(&located.record).dir.file(&located.file, kind));
            let mut opened = open(located.record.kind);
            if opened.is_err() && located.record.kind == FileKind::Loose {
                // It may have become a pack just now.
                opened = open(FileKind::Pack);
            }
            let file = match opened {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                    return Err(StoreError::NotFound(located.file));
                }
                result => result.at(self.path(&located.file, &located.record))?,
            };
            Ok(OpenFile {
                file: Arc::new(file),
                size_bytes: located.record.size_bytes,
                progress: Default::default(),
            })
        })
    }

    fn stat_complete(&self, id: &BlobId, located: Located) -> BlobStat {
        let own = located.file == *id;
        BlobStat {
            size_bytes: located.size_bytes,
            complete: true,
            have: PieceSet::full(Pieces::new(located.size_bytes).count()),
            pinned: self.must_keep(&located.file),
            stored_bytes: if own { located.record.stored_bytes } else { located.size_bytes },
        }
    }

    fn stat_referred(&self, reference: &Reference) -> BlobStat {
        BlobStat {
            size_bytes: reference.size_bytes(),
            complete: true,
            have: PieceSet::full(Pieces::new(reference.size_bytes()).count()),
            pinned: lock(&self.pins).protects(&reference.id),
            stored_bytes: 0,
        }
    }

    fn stat_partial(&self, staging: &Staging) -> BlobStat {
        let (have, holes) = (staging.have(), staging.holes());
        let pieces = Pieces::new(staging.size_bytes());
        let is_stored = |index: &u64| !staging.is_sink() && !holes.contains(*index);
        let stored = have.iter().filter(is_stored).map(|index| pieces.len(index)).sum();
        BlobStat {
            size_bytes: staging.size_bytes(),
            complete: false,
            pinned: lock(&self.pins).protects(&staging.id()),
            have,
            stored_bytes: stored,
        }
    }

    /// Pieces of a complete blob that are holes in its file.
    fn known_holes(&self, located: Located) -> Result<PieceSet, StoreError> {
        let pieces = Pieces::new(located.size_bytes);
        let own_file = located.record.size_bytes == located.size_bytes;
        if !own_file || located.record.stored_bytes >= located.size_bytes {
            return Ok(PieceSet::new(pieces.count()));
        }
        // Use a separate descriptor: seeking would move the position of the shared one.
        let path = self.path(&located.file, &located.record);
        holes(&File::open(&path).at(&path)?, located.size_bytes).at(&path)
    }

    /// The outboard of a complete blob.
    pub fn outboard(&self, id: &BlobId) -> Result<Option<Outboard>, StoreError> {
        let located = self.locate(id)?.ok_or(StoreError::NotFound(*id))?;
        if Pieces::new(located.size_bytes).count() == 1 {
            return Ok(None);
        }
        if let Some(outboard) = self.stored_outboard(id, &located) {
            return Ok(Some(outboard));
        }
        let path = self.outboard_path(id, &located.record);
        tracing::warn!(blob = %id, "an outboard is missing or damaged; rebuilding it");
        let outboard = self.hash_again(id, &located)?;
        if let Err(error) = fs::write(&path, outboard.encode()) {
            tracing::warn!(path = %path.display(), %error, "the outboard could not be written");
        }
        Ok(Some(outboard))
    }

    /// Returns the outboard of a referenced blob. Removes the blob's references if the outboard is damaged,
    /// because they are useless without it.
    pub fn referred_outboard(&self, reference: &Reference) -> Result<Option<Outboard>, StoreError> {
        if Pieces::new(reference.size_bytes()).count() == 1 {
            return Ok(None);
        }
        let outboard = self.references.outboard(reference);
        if outboard.is_none() {
            tracing::warn!(blob = %reference.id, "the outboard of this file is damaged: put it in place again");
            self.references.forget(&reference.id);
        }
        outboard.map(Some).ok_or(StoreError::NotFound(reference.id))
    }

    /// Reads the outboard file of a complete blob. Returns `None` if it is missing or invalid.
    pub fn stored_outboard(&self, id: &BlobId, located: &Located) -> Option<Outboard> {
        let bytes = fs::read(self.outboard_path(id, &located.record)).ok()?;
        let mut outboard = Outboard::decode(*id, &bytes).ok()?;
        if outboard.size_bytes() != located.size_bytes {
            return None;
        }
        outboard.confirm();
        Some(outboard)
    }

    /// Rebuilds an outboard in the background, unless another rebuild is running. Requests for it fail
    /// meanwhile. A damaged blob is quarantined, so that it is not hashed for each request.
    pub fn mend_outboard(self: &Arc<Self>, id: &BlobId, located: &Located) {
        if self.mending.swap(true, Relaxed) {
            return;
        }
        let (inner, id, located) = (self.clone(), *id, *located);
        let mend = move || {
            let mended = match inner.outboard(&id) {
                Err(StoreError::Damaged(_)) if located.file == id => {
                    inner.scrub(id, located.record, &Watch::default()).map(drop)
                }
                made => made.map(drop),
            };
            if let Err(error) = mended {
                tracing::warn!(blob = %id, %error, "cannot rebuild an outboard");
            }
            inner.mending.store(false, Relaxed);
        };
        if let Err(error) = std::thread::Builder::new().name("velo-outboard".into()).spawn(mend) {
            tracing::warn!(blob = %id, %error, "cannot start a thread to rebuild an outboard");
            self.mending.store(false, Relaxed);
        }
    }

    fn hash_again(&self, id: &BlobId, located: &Located) -> Result<Outboard, StoreError> {
        let open = self.open_located(located)?;
        let pieces = Pieces::new(located.size_bytes);
        let hash = |buffer: &mut [u8], index: u64| {
            let range = pieces.range(index);
            let bytes = &mut buffer[..(range.end - range.start) as usize];
            open.file.read_exact_at(bytes, range.start).map(|()| chaining_value(index, bytes))
        };
        let values = on_all_cores(pieces.count(), self.threads, &self.buffers, &hash)
            .map_err(|_| StoreError::Damaged(*id))?;
        let mut builder = OutboardBuilder::new(located.size_bytes);
        values.into_iter().for_each(|(index, value)| builder.set(index, value));
        let outboard = builder.finish();
        if outboard.id() == *id { Ok(outboard) } else { Err(StoreError::Damaged(*id)) }
    }

    /// Reads the table of a tree. Checks the magic and the size first, because a huge sparse blob costs its
    /// sender nothing.
    pub fn read_whole(&self, id: &BlobId) -> Result<Vec<u8>, StoreError> {
        let located = self.locate(id)?.ok_or(StoreError::NotFound(*id))?;
        let open = self.open_located(&located)?;
        let mut bytes = vec![0; located.size_bytes.min(4) as usize];
        open.file.read_exact_at(&mut bytes, located.offset_bytes).at(id.to_string())?;
        if !bytes.starts_with(b"VTR") {
            return Err(StoreError::Tree { tree: *id, error: TreeError::Magic });
        }
        if located.size_bytes > MAX_TABLE_BYTES {
            return Err(StoreError::Tree { tree: *id, error: TreeError::TooLarge(located.size_bytes) });
        }
        bytes.resize(located.size_bytes as usize, 0);
        open.file.read_exact_at(&mut bytes, located.offset_bytes).at(id.to_string())?;
        Ok(bytes)
    }
}
