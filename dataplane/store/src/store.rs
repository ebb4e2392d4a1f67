//! [`Store`]: opening, closing, and what its parts share.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use velo_object::{BlobId, ObjectId, Tree};

use crate::arrivals::Arrivals;
use crate::book::MetadataDb;
use crate::copy::Pass;
use crate::copying::Copies;
use crate::files::Files;
use crate::index::{FileRecord, Index};
use crate::known::{has_had_others, note_failed};
use crate::maintenance::CheckQueue;
use crate::open_watch::OpenWatches;
use crate::outboards::Outboards;
use crate::pins::PinSet;
use crate::references::References;
use crate::stage::Staging;
use crate::volume::{HOME, Volume};
use crate::volumes::Volumes;
use crate::{Counters, DiskUsage, Durability, MAX_DIRS, Recovery, StoreError, StoreOptions};
use velo_files::cores::Buffers;

/// The L1 store: complete blobs and packs, running transfers, pins and metadata. It is cheap to clone. Every
/// method is thread-safe and may block on disk I/O.
#[derive(Debug, Clone)]
pub struct Store(pub(crate) Arc<Inner>);

/// Monotonic counters.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub ingested_bytes: AtomicU64,
    pub received_pieces: AtomicU64,
    pub duplicate_pieces: AtomicU64,
    pub committed: AtomicU64,
    pub evicted: AtomicU64,
    pub evicted_bytes: AtomicU64,
    pub quarantined: AtomicU64,
    pub lost: AtomicU64,
    pub rechecked_bytes: AtomicU64,
    pub scrub_bytes: AtomicU64,
    pub scrub_damaged: AtomicU64,
    pub scrub_passes: AtomicU64,
    pub scrub_completed_s: AtomicU64,
}

/// The state that open transfers share with the store. It may outlive the store.
#[derive(Debug)]
pub(crate) struct Shared {
    pub volumes: Volumes,
    pub counts: Counts,
    pub arrivals: Arrivals,
}

/// The state of a transfer: only on the volume with this number, claimed by one thread, or open.
#[derive(Debug, Clone)]
pub(crate) enum Slot {
    Parked(u8),
    Busy,
    Active(Arc<Staging>),
}

#[derive(Debug)]
pub(crate) struct Inner {
    pub threads: usize,
    pub durability: Durability,
    pub direct_io: velo_files::DirectIo,
    pub index: Index,
    pub book: MetadataDb,
    pub files: Files,
    pub outboards: Outboards,
    pub references: References,
    pub checks: Arc<CheckQueue>,
    pub open_watches: Arc<Mutex<OpenWatches>>,
    /// See [`crate::spare`].
    pub spares: Mutex<HashSet<BlobId>>,
    /// Held while a reference becomes a copy in the store.
    pub bringing: Mutex<()>,
    pub copies: Mutex<Copies>,
    /// Whether an outboard is being made anew.
    pub mending: AtomicBool,
    pub shared: Arc<Shared>,
    pub buffers: Buffers,
    /// When free memory last went back to the system.
    pub tidied: Mutex<Instant>,
    pub stagings: Mutex<HashMap<BlobId, Slot>>,
    /// Told when a slot is no longer busy.
    pub settled: Condvar,
    pub pins: Mutex<PinSet>,
    /// Held from looking for room until it is promised.
    pub reserving: Mutex<()>,
    /// Pinned roots that may have lost content.
    pub incomplete: Mutex<BTreeSet<ObjectId>>,
    /// See [`Inner::change`]. It holds the volumes whose files are in the index.
    changing: Mutex<Vec<Arc<Volume>>>,
    /// Index and files differ, as something failed half-way: the next start makes the index anew.
    differing: AtomicBool,
    next_put: AtomicU64,
    closed: AtomicBool,
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Store {
    /// Opens or creates the store in `options.dir`. After an unclean shutdown it keeps transfers, deletes
    /// uncommitted puts and rebuilds the index.
    ///
    /// # Errors
    /// [`StoreError::Locked`] if another process has it open, [`StoreError::Io`], [`StoreError::Database`].
    pub fn open(options: StoreOptions) -> Result<(Self, Recovery), StoreError> {
        if options.content_dirs.len() > MAX_DIRS {
            return Err(StoreError::TooManyDirs);
        }
        let (home, last) = Volume::open(HOME, &options.dir, options.durability)?;
        let (dir, clean) = (home.dir.clone(), last.clean);
        let book = MetadataDb::open(&dir.folder("book"))?;
        let (volumes, left) = Volumes::open((home, last), &options, &book)?;
        if !left.index_is_valid {
            crate::recover::drop_index(&dir)?;
        }
        let threads = match options.threads {
            0 => std::thread::available_parallelism().map_or(1, usize::from),
            threads => threads,
        };
        let changing = Mutex::new(volumes.working().cloned().collect());
        let shared = Arc::new(Shared { volumes, counts: Counts::default(), arrivals: Arrivals::default() });
        let checks = Arc::new(CheckQueue::default());
        let references = References::load(&dir, checks.clone())?;
        let index = Index::open(&dir.folder("index"))?;
        let inner = Arc::new(Inner {
            threads,
            durability: options.durability,
            direct_io: options.direct_io,
            index,
            book,
            files: Files::default(),
            outboards: Outboards::default(),
            references,
            checks,
            open_watches: Arc::default(),
            spares: Mutex::default(),
            bringing: Mutex::new(()),
            copies: Mutex::default(),
            mending: AtomicBool::new(false),
            shared,
            buffers: Buffers::default(),
            tidied: Mutex::new(Instant::now()),
            stagings: Mutex::default(),
            settled: Condvar::new(),
            pins: Mutex::default(),
            reserving: Mutex::new(()),
            incomplete: Mutex::default(),
            changing,
            differing: AtomicBool::new(false),
            next_put: AtomicU64::new(0),
            closed: AtomicBool::new(false),
        });
        let mut recovery = Recovery { clean, ..Recovery::default() };
        recovery.orphans = inner.on_each_volume(|volume| crate::recover::sweep(&volume.dir))?.iter().sum();
        if !left.index_is_valid {
            recovery.rebuilt = true;
            recovery.rehashed = !left.suspect.is_empty();
            recovery.damaged = inner.rebuild_index(&left.suspect)?;
            inner.on_each_volume(|volume| {
                if left.suspect.contains(&volume.number) {
                    volume.opened()?.lock.mark_open(options.durability)?;
                    note_failed(&inner.book, volume, false)?;
                }
                Ok(())
            })?;
        }
        recovery.resumable = inner.load_stagings()?;
        recovery.files = inner.load_figures()?;
        inner.load_pins()?;
        inner.load_spares()?;
        inner.load_incomplete_pins()?;
        if has_had_others(&inner.book)? {
            inner.note_incomplete_pins();
        }
        inner.watch_volumes()?;
        // A volume may have failed since it was opened.
        drop(inner.change()?);
        Ok((Self(inner), recovery))
    }

    /// Flushes the index and records a clean shutdown, so that the next start need not rebuild it. Later
    /// writes fail with [`StoreError::Closed`]. Transfers resume at the next start.
    ///
    /// # Errors
    /// [`StoreError::Io`], [`StoreError::Database`]: the next start then recovers.
    pub fn close(&self) -> Result<(), StoreError> {
        let inner = &self.0;
        let mut in_use = lock(&inner.changing);
        if inner.closed.swap(true, Relaxed) {
            return Ok(());
        }
        inner.retire_failed(&mut in_use)?;
        inner.note_lost(inner.references.take_lost());
        let used: Vec<(BlobId, u64)> = inner.files.used().into_iter().collect();
        inner.index.touch(&used)?;
        inner.index.flush()?;
        inner.files.clear();
        if inner.durability == Durability::Process {
            // Commits were not flushed, and the next start will trust them.
            for volume in in_use.iter() {
                if let Err(error) = inner.flush_committed(volume) {
                    note_failed(&inner.book, volume, true)?;
                    volume.opened()?.lock.mark_suspect(inner.durability)?;
                    return Err(error);
                }
            }
        }
        if inner.differing.load(Relaxed) {
            tracing::warn!("an operation failed midway: the next start rebuilds the index");
            return Ok(());
        }
        Volumes::mark_clean(&in_use, inner.durability)
    }

    /// Returns the metadata database.
    pub fn metadata(&self) -> &MetadataDb {
        &self.0.book
    }

    /// Returns the counters since the store was opened.
    pub fn counters(&self) -> Counters {
        let counts = &self.0.shared.counts;
        Counters {
            ingested_bytes: counts.ingested_bytes.load(Relaxed),
            received_pieces: counts.received_pieces.load(Relaxed),
            duplicate_pieces: counts.duplicate_pieces.load(Relaxed),
            committed: counts.committed.load(Relaxed),
            evicted: counts.evicted.load(Relaxed),
            evicted_bytes: counts.evicted_bytes.load(Relaxed),
            quarantined: counts.quarantined.load(Relaxed),
            lost: counts.lost.load(Relaxed),
            rechecked_bytes: counts.rechecked_bytes.load(Relaxed),
            scrub_bytes: counts.scrub_bytes.load(Relaxed),
            scrub_damaged: counts.scrub_damaged.load(Relaxed),
            scrub_passes: counts.scrub_passes.load(Relaxed),
            full: self.0.shared.volumes.refused.load(Relaxed),
        }
    }

    /// The state of each of [`StoreOptions::content_dirs`], or of the store's own directory if there are none.
    pub fn disks(&self) -> Vec<DiskUsage> {
        self.0.shared.volumes.usage()
    }

    /// Reads and validates the table of a stored tree.
    ///
    /// # Errors
    /// [`StoreError::NotFound`], [`StoreError::Tree`] if the blob is not a tree, [`StoreError::Damaged`].
    pub fn tree(&self, id: &BlobId) -> Result<Tree<Vec<u8>>, StoreError> {
        self.0.tree(id)
    }
}

impl Drop for Inner {
    /// Releases the lock files, because transfers and threads may keep the volumes alive for a while.
    fn drop(&mut self) {
        self.shared.volumes.all().iter().for_each(|volume| volume.close());
    }
}

impl Inner {
    /// Fails if the store is closed.
    pub fn writable(&self) -> Result<(), StoreError> {
        if self.closed.load(Relaxed) { Err(StoreError::Closed) } else { Ok(()) }
    }

    /// Takes the lock, retires failed volumes and retries failed deletions. Fails once the store is closed,
    /// because the index is marked as clean then.
    pub fn change(&self) -> Result<MutexGuard<'_, Vec<Arc<Volume>>>, StoreError> {
        let mut in_use = lock(&self.changing);
        self.writable()?;
        self.retire_failed(&mut in_use)?;
        in_use.iter().for_each(|volume| self.delete_leftovers(volume));
        self.references.delete_leftovers();
        Ok(in_use)
    }

    /// The volume that has a file.
    pub fn volume(&self, record: &FileRecord) -> &Arc<Volume> {
        self.shared.volumes.get(record.volume)
    }

    /// The path of a complete blob or pack.
    pub fn path(&self, id: &BlobId, record: &FileRecord) -> PathBuf {
        self.volume(record).dir.file(id, record.kind)
    }

    pub fn outboard_path(&self, id: &BlobId, record: &FileRecord) -> PathBuf {
        self.volume(record).dir.outboard(id, record.kind)
    }

    /// Runs a recovery step on each working volume. An error of the home volume or of a database is returned.
    /// Any other error marks its volume as failed.
    pub fn on_each_volume<T>(
        &self,
        mut step: impl FnMut(&Arc<Volume>) -> Result<T, StoreError>,
    ) -> Result<Vec<T>, StoreError> {
        let mut done = Vec::new();
        for volume in self.shared.volumes.working() {
            match step(volume) {
                Ok(result) => done.push(result),
                Err(error) if volume.number == HOME || matches!(error, StoreError::Database { .. }) => {
                    return Err(error);
                }
                Err(error) => volume.fail(error.to_string()),
            }
        }
        Ok(done)
    }

    /// Makes the next start rebuild the index, because it may no longer match the files.
    pub fn differs(&self) {
        self.differing.store(true, Relaxed);
    }

    /// A pass over a file that is ingested.
    pub fn pass(&self, threads: usize) -> Pass<'_> {
        Pass { threads, buffers: &self.buffers, read: &self.shared.counts.ingested_bytes }
    }

    pub fn count_ingested(&self, bytes: u64) {
        self.shared.counts.ingested_bytes.fetch_add(bytes, Relaxed);
    }

    pub fn next_put(&self) -> u64 {
        self.next_put.fetch_add(1, Relaxed)
    }

    pub fn tree(&self, id: &BlobId) -> Result<Tree<Vec<u8>>, StoreError> {
        let bytes = self.read_whole(id)?;
        if BlobId::of(&bytes) != *id {
            return Err(StoreError::Damaged(*id));
        }
        Tree::parse(bytes).map_err(|error| StoreError::Tree { tree: *id, error })
    }
}
