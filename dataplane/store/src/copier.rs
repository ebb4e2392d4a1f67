//! Copies referenced blobs into the store, for pins and for local readers.
//!
//! Local readers never get a referenced file, because its owner can change it. The reader of a large blob
//! gets the incomplete copy at once, as during a transfer. The pieces that it waits for are copied first, and
//! a background thread copies the rest, if it fits. Every piece is verified.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use velo_files::cores::parallel_map;
use velo_object::{BlobId, Expected, ObjectId, PieceSet, Pieces, Verified};

use crate::catalog::Catalog;
use crate::change_lock::ChangeLock;
use crate::error::At as _;
use crate::hashing::{Hasher, holes};
use crate::hold::Hold;
use crate::ingest::Ingester;
use crate::memory::write_behind::WriteBehind;
use crate::pins::Pins;
use crate::pins::spare::Spares;
use crate::references::References;
use crate::references::reference::Reference;
use crate::staging::Staging;
use crate::transfers::{Destination, Transfers};
use crate::verifier::MAX_EAGER_BYTES;
use crate::{StageKind, StoreError};

/// Number of pieces copied between two checks of the deadline and of the reference.
const BATCH_PIECES: usize = 32;

/// The files that are copied in the background at a time. The kernel serialises the writes to each.
const MAX_RUNNING: usize = 8;

/// The time for which a copy that lacks space waits for the other copies. One of them may read a stuck volume.
const SPACE_TIMEOUT: Duration = Duration::from_secs(30);

/// The background copies. Each running one has a thread, which then takes a queued one.
#[derive(Debug, Default)]
struct Copies {
    running: Vec<BlobId>,
    queued: VecDeque<BlobId>,
}

/// The running copies.
#[derive(Debug)]
pub(crate) struct Copier {
    /// Serialise the synchronous copies of a blob, because several callers may need it. Its id chooses one.
    copy_locks: [Mutex<()>; 32],
    /// Synchronous copies share this lock. One that lacks space tries again alone.
    space_lock: RwLock<()>,
    copies: Mutex<Copies>,
    references: Arc<References>,
    hasher: Arc<Hasher>,
    catalog: Arc<Catalog>,
    pins: Arc<Pins>,
    spares: Arc<Spares>,
    change_lock: Arc<ChangeLock>,
    transfers: Arc<Transfers>,
    ingester: Arc<Ingester>,
    write_behind: Arc<WriteBehind>,
}

impl Copier {
    #[expect(clippy::too_many_arguments, reason = "one for each dependency")]
    pub fn new(
        references: &Arc<References>,
        hasher: &Arc<Hasher>,
        catalog: &Arc<Catalog>,
        pins: &Arc<Pins>,
        spares: &Arc<Spares>,
        change_lock: &Arc<ChangeLock>,
        transfers: &Arc<Transfers>,
        ingester: &Arc<Ingester>,
        write_behind: &Arc<WriteBehind>,
    ) -> Arc<Self> {
        Arc::new(Self {
            copy_locks: Default::default(),
            space_lock: RwLock::default(),
            copies: Mutex::default(),
            references: references.clone(),
            hasher: hasher.clone(),
            catalog: catalog.clone(),
            pins: pins.clone(),
            spares: spares.clone(),
            change_lock: change_lock.clone(),
            transfers: transfers.clone(),
            ingester: ingester.clone(),
            write_behind: write_behind.clone(),
        })
    }

    /// Makes permanent copies of the blobs of a root that are referenced or only in memory, and adds all its files to `hold`.
    pub fn copy_root_to_store(&self, root: ObjectId, hold: &mut Hold) -> Result<(), StoreError> {
        self.pins.files_of(root)?.into_iter().try_for_each(|id| self.make_permanent(id, hold))
    }

    /// Like [`Self::copy_root_to_store`], for the file of one blob. A chain that the blob has now does not count.
    pub fn copy_blob_to_store(&self, blob: BlobId, hold: &mut Hold) -> Result<(), StoreError> {
        self.make_permanent(self.catalog.locate(&blob)?.map_or(blob, |located| located.file), hold)
    }

    fn make_permanent(&self, id: BlobId, hold: &mut Hold) -> Result<(), StoreError> {
        hold.add(id);
        if self.catalog.index.file(&id)?.is_none() {
            self.copy_to_store(&id)?;
        }
        self.write_behind.write(&id)?;
        // Do this after the copy, during which a reader may have marked the blob as spare.
        self.spares.set_spare(&id, false)
    }

    /// Copies a referenced blob into the store. Returns false if it is neither stored nor referenced.
    pub fn copy_to_store(&self, id: &BlobId) -> Result<bool, StoreError> {
        if self.catalog.index.file(id)?.is_some() {
            return Ok(true);
        }
        self.references.find_usable(id).map_or(Ok(false), |reference| self.copy_reference(&reference))
    }

    /// Implements [`crate::Store::keep_received`].
    pub fn keep_received(&self, id: &BlobId) -> Result<bool, StoreError> {
        self.references.held(id).map_or(Ok(false), |held| self.copy_reference(&held))
    }

    /// Copies the blob of this reference into the store. Returns false if no location has it.
    pub fn copy_reference(&self, reference: &Reference) -> Result<bool, StoreError> {
        let id = &reference.id;
        let guard = self.copy_locks[usize::from(id.as_bytes()[0]) % self.copy_locks.len()].lock();
        let shared = self.space_lock.read();
        let mut copied = self.copy_whole(reference);
        drop(shared);
        // The space of other copies can be evicted once they have ended.
        if copied.as_ref().is_err_and(StoreError::is_full)
            && let Some(_exclusive) = self.space_lock.try_write_for(SPACE_TIMEOUT)
        {
            copied = self.copy_whole(reference);
        }
        match copied {
            Ok(()) => Ok(true),
            Err(StoreError::NotFound(_)) => Ok(false),
            Err(StoreError::Mismatch { .. } | StoreError::SourceChanged { .. }) => {
                self.references.remove(reference);
                drop(guard);
                self.copy_to_store(id)
            }
            Err(error) => Err(error),
        }
    }

    fn copy_whole(&self, reference: &Reference) -> Result<(), StoreError> {
        let id = &reference.id;
        // Finish any partial copy instead of replacing it, because readers may have it open.
        match self.copy_range(id, 0..u64::MAX, None) {
            // The copy below may still succeed: it reserves no space for holes.
            Err(error) if error.is_full() => {
                drop(self.transfers.staging(id).map(|partial| partial.abandon()))
            }
            copied => copied?,
        }
        if self.catalog.index.file(id)?.is_none() {
            tracing::info!(blob = %id, path = %reference.path().display(), "copying a file into the store");
            self.ingester.ingest_file(&*reference.open()?, *id)?;
            // Release the received file, so that it is not registered later in place of this explicitly
            // requested copy.
            self.references.release_held(&[*id]);
        }
        Ok(())
    }

    /// Starts or joins the background copy of a large reference. Returns `None` for a small one, and while a
    /// transfer writes the blob into a sink.
    pub fn begin_copy(self: &Arc<Self>, reference: &Reference) -> Result<Option<Arc<Staging>>, StoreError> {
        let id = reference.id;
        let size_bytes = reference.size_bytes();
        if size_bytes <= MAX_EAGER_BYTES {
            return Ok(None);
        }
        let outboard = self.references.required_outboard(reference)?;
        let stage = |destination| {
            self.transfers.stage(id, size_bytes, outboard.clone(), destination, StageKind::Blob)
        };
        let whole = self.transfers.has_room_for(size_bytes).then(|| stage(Destination::Whole));
        let whole = whole.filter(|staged| !staged.as_ref().is_err_and(StoreError::is_full));
        let is_whole = whole.is_some();
        let staging = match whole.unwrap_or_else(|| stage(Destination::Pieces)) {
            Ok(staging) if staging.reader().is_some() && staging.is_size_confirmed() => staging,
            Ok(_) | Err(StoreError::InUse(_)) => return Ok(None),
            Err(error) => return Err(error),
        };
        staging.use_page_cache();
        let mut copies = self.copies.lock();
        if !is_whole || copies.running.contains(&id) || copies.queued.contains(&id) {
            return Ok(Some(staging));
        }
        tracing::info!(blob = %id, path = %reference.path().display(), "copying a file into the store");
        if copies.running.len() < MAX_RUNNING {
            let copier = self.clone();
            let thread = std::thread::Builder::new().name("velo-copy".into());
            thread.spawn(move || copier.complete_copies(id)).at("a thread")?;
            copies.running.push(id);
        } else {
            copies.queued.push_back(id);
        }
        Ok(Some(staging))
    }

    fn complete_copies(&self, first: BlobId) {
        let mut next = Some(first);
        while let Some(id) = next {
            if let Err(error) = self.copy_range(&id, 0..u64::MAX, None) {
                tracing::warn!(blob = %id, %error, "cannot complete the copy of a file outside the store");
            }
            let mut copies = self.copies.lock();
            copies.running.retain(|running| *running != id);
            next = copies.queued.pop_front();
            copies.running.extend(next);
        }
    }

    /// Copies the missing pieces of a range, if the blob has both a reference and a partial file in the
    /// store. Returns early at the deadline, or if the referenced file has changed. A transfer can then fetch
    /// the rest.
    pub fn copy_range(
        &self,
        id: &BlobId,
        range: Range<u64>,
        deadline: Option<Instant>,
    ) -> Result<(), StoreError> {
        let Some(staging) = self.transfers.staging_if_verified(id).filter(|staging| !staging.is_sink())
        else {
            return Ok(());
        };
        let Some(reference) = self.references.find_usable(id).or_else(|| self.references.held(id)) else {
            return Ok(());
        };
        let pieces = Pieces::new(staging.size_bytes());
        let missing: Vec<u64> = pieces.covering(range.clone()).filter(|index| !staging.has(*index)).collect();
        let sparse = if missing.is_empty() { None } else { reference.open_sparse() };
        let holes = sparse.and_then(|file| holes(&file, reference.size_bytes()).ok());
        for batch in missing.chunks(BATCH_PIECES) {
            self.change_lock.ensure_open()?;
            match self.copy_batch(&reference, &staging, batch, holes.as_ref()) {
                Err(StoreError::Damaged(_)) => {
                    self.references.remove(&reference);
                    return self.copy_range(id, range, deadline);
                }
                // A new file drops the pieces of earlier reads.
                Err(error) if error.is_full() && deadline.is_some() && has_other_pieces(&staging, &range) => {
                    staging.abandon()?;
                    let size_bytes = staging.size_bytes();
                    let outboard = staging.outboard();
                    let next = self.transfers.stage(
                        *id,
                        size_bytes,
                        outboard,
                        Destination::Pieces,
                        StageKind::Blob,
                    )?;
                    next.use_page_cache();
                    return self.copy_range(id, range, deadline);
                }
                Err(StoreError::NotFound(_) | StoreError::Ended(_)) => return Ok(()),
                copied => copied?,
            }
            if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Ok(());
            }
        }
        // Readers do not wait for the flush.
        if deadline.is_none() && staging.remaining() == 0 {
            staging.commit()?;
            self.references.release_held(&[*id]);
        }
        Ok(())
    }

    fn copy_batch(
        &self,
        reference: &Reference,
        staging: &Staging,
        batch: &[u64],
        holes: Option<&PieceSet>,
    ) -> Result<(), StoreError> {
        let file = reference.open()?;
        let pieces = Pieces::new(staging.size_bytes());
        let outboard = staging.outboard();
        let damaged = || StoreError::Damaged(reference.id);
        let copy = |buffer: &mut [u8], at: u64| -> Result<(), StoreError> {
            let index = batch[at as usize];
            if staging.has(index) {
                return Ok(());
            }
            let expected = outboard
                .as_ref()
                .map_or(Expected::Blob(reference.id), |outboard| Expected::Piece(outboard, index));
            let len = pieces.len(index) as usize;
            let verified = if holes.is_some_and(|holes| holes.contains(index)) {
                Verified::check_hole(len, expected).ok()
            } else {
                match file.read_exact_at(&mut buffer[..len], pieces.range(index).start) {
                    Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Err(damaged()),
                    read => read.at(reference.path())?,
                }
                Verified::check(&buffer[..len], len, expected).ok()
            };
            match staging.write(&verified.ok_or_else(damaged)?) {
                // A read from a peer will deliver the piece.
                Ok(_) | Err(StoreError::PieceBusy { .. }) => Ok(()),
                Err(error) => Err(error),
            }
        };
        parallel_map(batch.len() as u64, self.hasher.threads, &self.hasher.buffers, &copy).map(drop)
    }
}

/// Whether a transfer has pieces outside a range.
fn has_other_pieces(staging: &Staging, range: &Range<u64>) -> bool {
    let needed = Pieces::new(staging.size_bytes()).covering(range.clone());
    staging.have().iter().any(|index| !needed.contains(&index))
}
