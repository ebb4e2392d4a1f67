//! Deduplication of small files: rewrites stored packs as thin packs, and back.
//!
//! Every pack is first committed in full. If other packs have much of its content, it is then replaced by a
//! thin pack (see [`velo_object::pack::ThinFooter`]). Before a base is removed, its dependents are
//! *detached*: rewritten so that they do not need it. Each rewrite is one atomic rename, and a failure leaves
//! the old form.
//!
//! # Invariants
//!
//! - A rewrite hashes the pack, and compares each range that it omits with the base.
//! - A file with dependents leaves the index only if it is damaged, and never loses a range in a rewrite.
//! - The index lists at least the bases that a pack needs. The graph has no cycle, and no edge between disks.

mod plan;

use std::collections::{BTreeSet, HashSet};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::{FairMutex, FairMutexGuard};
use velo_files::stamp::Stamp;
use velo_object::pack::{Extents, ThinFooter, encode_index, sample_entries};
use velo_object::{BlobId, PIECE_BYTES, Pieces};

use crate::catalog::Catalog;
use crate::catalog::index::{FileRecord, IndexEntry};
use crate::change_lock::ChangeLock;
use crate::dir::FileKind;
use crate::error::At as _;
use crate::flush::{flush_dir, lost_write};
use crate::hashing::{is_corruption, read_pack_index};
use crate::hold::Hold;
use crate::pins::Pins;
use crate::repack::plan::{MIN_SHARED_BYTES, Plan, plan};
use crate::shared::Shared;
use crate::volumes::reservation::Reservation;
use crate::volumes::volume::Volume;
use crate::{Durability, FormatMarker, StoreError, StoreOptions};

/// Frees space for a rewrite. A cache normally fills its disk.
pub(crate) trait Evictor: Send + Sync {
    /// Reserves space, evicting files if necessary. This never rewrites a pack.
    fn evict_for(&self, volume: &Arc<Volume>, bytes: u64) -> Result<Reservation, StoreError>;
}

/// The result of [`Repacker::detach`]. No file gets a new dependent while it exists.
pub(crate) struct Detached<'a> {
    /// The additional disk space of the rewritten packs.
    pub grown_bytes: u64,
    /// A failure that is not due to damage, such as a full disk.
    pub temporary_error: Option<StoreError>,
    _guard: FairMutexGuard<'a, ()>,
}

/// Changes the stored form of packs.
#[derive(Debug)]
pub(crate) struct Repacker {
    /// Held from the plan of a rewrite to its commit.
    rewrite_lock: FairMutex<()>,
    next_file: AtomicU64,
    /// Set once the allocator exists, which depends on this part.
    pub evictor: OnceLock<Weak<dyn Evictor>>,
    is_sharing: bool,
    format_marker: Option<Arc<dyn FormatMarker>>,
    shared: Arc<Shared>,
    catalog: Arc<Catalog>,
    pins: Arc<Pins>,
    change_lock: Arc<ChangeLock>,
}

impl Repacker {
    pub fn new(
        options: &StoreOptions,
        shared: &Arc<Shared>,
        catalog: &Arc<Catalog>,
        pins: &Arc<Pins>,
        change_lock: &Arc<ChangeLock>,
    ) -> Arc<Self> {
        Arc::new(Self {
            rewrite_lock: FairMutex::default(),
            next_file: AtomicU64::new(0),
            evictor: OnceLock::new(),
            is_sharing: options.share_packs,
            format_marker: options.format_marker.clone(),
            shared: shared.clone(),
            catalog: catalog.clone(),
            pins: pins.clone(),
            change_lock: change_lock.clone(),
        })
    }

    /// Makes a newly committed pack thin if that saves enough space. A failure costs only that space.
    pub fn share(&self, new: &IndexEntry) {
        if self.is_sharing
            && new.record.kind == FileKind::Pack
            && new.record.size_bytes > MIN_SHARED_BYTES
            && let Err(error) = self.try_share(new)
        {
            tracing::warn!(pack = %new.id, %error, "cannot share the files of a pack; it stays a full copy");
        }
    }

    fn try_share(&self, new: &IndexEntry) -> Result<(), StoreError> {
        if self.catalog.index.copies(&new.id, &sample_entries(&new.contents))?.is_empty() {
            return Ok(());
        }
        let _guard = self.rewrite_lock.lock();
        if self.catalog.index.dependencies()?.is_base(&new.id) {
            return Ok(());
        }
        let plan = plan(&self.catalog, (new.id, new.record), &new.contents, &HashSet::new())?;
        if plan.extents.total_bytes() > 0 {
            self.rewrite(new, &plan)?;
            self.shared.counts.shared_bytes.fetch_add(plan.extents.total_bytes(), Relaxed);
        }
        Ok(())
    }

    /// Rewrites the other packs that depend on `bases`. A pack whose rewrite fails remains a dependent.
    pub fn detach(&self, bases: &HashSet<BlobId>) -> Result<Detached<'_>, StoreError> {
        let guard = self.rewrite_lock.lock();
        let graph = self.catalog.index.dependencies()?;
        let dependents: BTreeSet<BlobId> = bases.iter().flat_map(|base| graph.dependents(base)).collect();
        let mut dependents: Vec<BlobId> = dependents.into_iter().filter(|id| !bases.contains(id)).collect();
        // The first one takes over the shared files, and becomes the base of the later ones.
        dependents.sort_by_cached_key(|id| graph.rank(id));
        let mut grown_bytes = 0;
        let mut temporary_error = None;
        for id in dependents {
            match self.rebase(id, bases) {
                Ok(bytes) => grown_bytes += bytes,
                Err(error) => {
                    tracing::warn!(pack = %id, %error, "cannot copy the shared files into a pack");
                    let is_missing = match &error {
                        StoreError::Io { error, .. } => error.kind() == std::io::ErrorKind::NotFound,
                        error => matches!(error, StoreError::NotFound(_)),
                    };
                    if !is_missing && !is_corruption(&error) {
                        temporary_error = Some(error);
                    }
                }
            }
        }
        Ok(Detached { grown_bytes, temporary_error, _guard: guard })
    }

    /// Rewrites the packs for which an index rebuild has chosen a base on another disk.
    pub fn separate_volumes(&self) -> Result<(), StoreError> {
        let _guard = self.rewrite_lock.lock();
        let index = &self.catalog.index;
        let volume = |id: &BlobId| index.file(id).ok().flatten().map(|record| record.volume);
        for id in index.dependencies()?.thin_packs() {
            let foreign: HashSet<_> =
                index.bases(&id)?.into_iter().filter(|base| volume(base) != volume(&id)).collect();
            if !foreign.is_empty()
                && let Err(error) = self.rebase(id, &foreign)
            {
                tracing::warn!(pack = %id, %error, "a pack depends on another disk; the next start tries again");
            }
        }
        Ok(())
    }

    /// Makes all packs full if sharing is off.
    pub fn expand_unless_sharing(&self) -> Result<(), StoreError> {
        if self.is_sharing {
            return Ok(());
        }
        let _guard = self.rewrite_lock.lock();
        for id in self.catalog.index.dependencies()?.thin_packs() {
            if let Err(error) = self.rebase(id, &HashSet::new()) {
                tracing::warn!(pack = %id, %error, "cannot expand a pack; the next start tries again");
            }
        }
        Ok(())
    }

    /// Rewrites a thin pack without the bases in `excluded`, and returns its growth.
    fn rebase(&self, id: BlobId, excluded: &HashSet<BlobId>) -> Result<u64, StoreError> {
        let Some(record) = self.catalog.index.file(&id)? else { return Ok(0) };
        let open = self.catalog.open_file(&id)?;
        let pack = IndexEntry { id, record, contents: read_pack_index(&id, &open.file, record.size_bytes)? };
        let mut shareable = pack.contents.clone();
        shareable.retain(|entry| self.is_sharing && open.extents.overlaps(entry.range()));
        let plan = plan(&self.catalog, (id, record), &shareable, excluded)?;
        match self.rewrite(&pack, &plan) {
            // A new base was evicted or is damaged.
            Err(StoreError::NotFound(file) | StoreError::Damaged(file))
                if plan.ancestors.contains_key(&file) =>
            {
                self.rewrite(&pack, &Plan::default())
            }
            rewritten => rewritten,
        }
    }

    /// Replaces the file of a pack, and returns its growth.
    fn rewrite(&self, pack: &IndexEntry, plan: &Plan) -> Result<u64, StoreError> {
        let volume = self.catalog.volume(&pack.record);
        let needed_bytes = pack.record.size_bytes - plan.extents.total_bytes();
        // The rewrite serves to free space, so it may exceed the capacity. Only a full disk causes eviction.
        let _reservation = if volume.space.available_bytes() >= needed_bytes {
            Reservation::new(volume, needed_bytes)
        } else {
            let mut hold = Hold::new(&self.catalog);
            plan.ancestors.keys().chain([&pack.id]).for_each(|id| hold.add(*id));
            self.evictor
                .get()
                .and_then(Weak::upgrade)
                .ok_or(StoreError::Closed)?
                .evict_for(volume, needed_bytes)?
        };
        let path = volume.dir.repack_path(self.next_file.fetch_add(1, Relaxed));
        let written = self.write(pack, &plan.extents, &path);
        written.and_then(|file| self.commit(pack, plan, &file, &path)).inspect_err(|_| volume.discard(&path))
    }

    /// Writes a pack without `extents`. The file is flushed whatever the durability, because it may replace
    /// data that has long been on the disk.
    fn write(&self, pack: &IndexEntry, extents: &Extents, path: &Path) -> Result<File, StoreError> {
        let id = &pack.id;
        let size_bytes = pack.record.size_bytes;
        let file = File::options().write(true).create_new(true).mode(0o444).open(path).at(path)?;
        let mut footer = Vec::new();
        if extents.total_bytes() > 0 {
            let index_hash = BlobId::of(&encode_index(&pack.contents));
            footer = ThinFooter { extents: extents.clone(), index_hash }.encode(id, size_bytes);
        }
        file.set_len(size_bytes + footer.len() as u64).at(path)?;
        let pieces = Pieces::new(size_bytes);
        let mut hasher = blake3::Hasher::new();
        let [mut buffer, mut base_buffer] = [(); 2].map(|()| vec![0; PIECE_BYTES as usize]);
        for index in 0..pieces.count() {
            let range = pieces.range(index);
            let piece = &mut buffer[..pieces.len(index) as usize];
            self.catalog.read_at(id, piece, range.start)?;
            hasher.update(piece);
            for run in extents.runs(range.clone()) {
                let bytes = &piece[run.within(range.start)];
                if let Some((base, offset)) = run.base {
                    let in_base = &mut base_buffer[..bytes.len()];
                    self.catalog.read_at(&base, in_base, offset)?;
                    if in_base != bytes {
                        return Err(StoreError::Damaged(base));
                    }
                } else if !velo_simd::is_zero(bytes) {
                    file.write_all_at(bytes, run.range.start).at(path)?;
                }
            }
        }
        if hasher.finalize().as_bytes() != id.as_bytes() {
            return Err(StoreError::Damaged(*id));
        }
        file.write_all_at(&footer, size_bytes).at(path)?;
        file.sync_all().map_err(lost_write(path))?;
        Ok(file)
    }

    fn commit(&self, pack: &IndexEntry, plan: &Plan, file: &File, path: &Path) -> Result<u64, StoreError> {
        let IndexEntry { id, record: old, .. } = pack;
        let index = &self.catalog.index;
        let volume = self.catalog.volume(old);
        let target = self.catalog.path(id, old);
        let bases = plan.extents.bases();
        if let Some(marker) = self.format_marker.as_ref().filter(|_| !bases.is_empty()) {
            marker.mark_thin_packs().at("the format of the data directory")?;
        }
        if self.shared.volumes.durability == Durability::Process {
            // Data that has long been on the disk must not come to depend on an unflushed base.
            for (base, record) in &plan.ancestors {
                let path = self.catalog.path(base, record);
                self.catalog.open_file(base)?.file.sync_all().map_err(lost_write(&path))?;
            }
        }
        let stored_bytes = file.metadata().at(path)?.blocks() * 512;
        let _guard = self.change_lock.acquire()?;
        for (id, record) in plan.ancestors.iter().chain([(id, old)]) {
            if index.file(id)? != Some(*record) {
                return Err(StoreError::NotFound(*id));
            }
        }
        // The blocks of the old file must not be reused before the rename is durable.
        let _old_file = File::open(&target).at(&target)?;
        // The bases of both forms are protected until then, and also if a step fails.
        index.add_bases(id, &bases)?;
        let replace = || {
            fs::rename(path, &target).at(&target)?;
            self.catalog.files.close(id);
            flush_dir(&volume.dir.folder("packs"))?;
            let record = FileRecord { stored_bytes, last_used: self.catalog.files.tick(), ..*old };
            index.replace_pack(pack, record, &plan.extents, Stamp::of(&file.metadata().at(&target)?))
        };
        replace().inspect_err(|_| self.catalog.mark_stale())?;
        let pinned = self.pins.protects(id).then_some(&volume.space.pinned_bytes);
        for counter in pinned.into_iter().chain([&volume.space.used_bytes]) {
            counter.fetch_add(stored_bytes.wrapping_sub(old.stored_bytes), Relaxed);
        }
        Ok(stored_bytes.saturating_sub(old.stored_bytes))
    }
}
