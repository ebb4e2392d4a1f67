//! The change lock, which serialises all changes to the index and to the pins, and the shutdown.
//!
//! Taking the lock also runs deferred work. Any thread can flag a volume as failed without a lock. The next
//! holder *retires* it: its files leave the index, its transfers end, and pins that lost content are
//! recorded. Nothing on the volume is changed. If it works at the next start, its files are hashed and used
//! again.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{FairMutex, FairMutexGuard};

use crate::catalog::Catalog;
use crate::catalog::memory::MemoryFile;
use crate::error::At as _;
use crate::metadata::MetadataDb;
use crate::pins::Pins;
use crate::pins::incomplete::IncompletePins;
use crate::references::References;
use crate::shared::Shared;
use crate::slots::TransferSlots;
use crate::volumes::Volumes;
use crate::volumes::registry::record_failure;
use crate::volumes::volume::{HOME, Leftover, Volume};
use crate::{Durability, StoreError};

/// Interval between health checks of a disk.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The store's writer lock and its closed flag.
#[derive(Debug)]
pub(crate) struct ChangeLock {
    /// The volumes whose files are in the index. The lock is fair, so that other changes run between the steps of a long one.
    in_use: FairMutex<Vec<Arc<Volume>>>,
    closed: AtomicBool,
    shared: Arc<Shared>,
    references: Arc<References>,
    metadata_db: Arc<MetadataDb>,
    catalog: Arc<Catalog>,
    pins: Arc<Pins>,
    incomplete: Arc<IncompletePins>,
    slots: Arc<TransferSlots>,
}

/// Holds the change lock, and counts the time.
pub(crate) struct ChangeGuard<'a> {
    _in_use: FairMutexGuard<'a, Vec<Arc<Volume>>>,
    acquired_at: Instant,
    held_ns: &'a AtomicU64,
}

impl Drop for ChangeGuard<'_> {
    fn drop(&mut self) {
        self.held_ns.fetch_add(self.acquired_at.elapsed().as_nanos() as u64, Relaxed);
    }
}

impl ChangeLock {
    pub fn new(
        shared: &Arc<Shared>,
        references: &Arc<References>,
        metadata_db: &Arc<MetadataDb>,
        catalog: &Arc<Catalog>,
        pins: &Arc<Pins>,
        incomplete: &Arc<IncompletePins>,
        slots: &Arc<TransferSlots>,
    ) -> Arc<Self> {
        Arc::new(Self {
            in_use: FairMutex::new(shared.volumes.working().cloned().collect()),
            closed: AtomicBool::new(false),
            shared: shared.clone(),
            references: references.clone(),
            metadata_db: metadata_db.clone(),
            catalog: catalog.clone(),
            pins: pins.clone(),
            incomplete: incomplete.clone(),
            slots: slots.clone(),
        })
    }

    /// Fails if the store is closed.
    pub fn ensure_open(&self) -> Result<(), StoreError> {
        if self.closed.load(Relaxed) { Err(StoreError::Closed) } else { Ok(()) }
    }

    /// Takes the lock, retires failed volumes and retries failed deletions. Fails once the store is closed,
    /// because the index is marked as clean then.
    pub fn acquire(&self) -> Result<ChangeGuard<'_>, StoreError> {
        let mut in_use = self.in_use.lock();
        let acquired_at = Instant::now();
        self.ensure_open()?;
        self.retire_failed(&mut in_use)?;
        in_use.iter().for_each(|volume| self.delete_leftovers(volume));
        self.references.delete_leftovers();
        Ok(ChangeGuard { _in_use: in_use, acquired_at, held_ns: &self.shared.counts.change_lock_ns })
    }

    /// Implements [`crate::Store::close`].
    pub fn close(&self) -> Result<(), StoreError> {
        let mut in_use = self.in_use.lock();
        if self.closed.swap(true, Relaxed) {
            return Ok(());
        }
        self.retire_failed(&mut in_use)?;
        self.incomplete.record_lost(self.references.take_lost());
        self.catalog.close()?;
        if self.shared.volumes.durability == Durability::Process {
            // Commits were not flushed, and the next start will trust them.
            for volume in in_use.iter() {
                if let Err(error) = self.catalog.flush_committed(volume) {
                    record_failure(&self.metadata_db, volume, true)?;
                    volume.handles()?.lock.mark_suspect(self.shared.volumes.durability)?;
                    return Err(error);
                }
            }
        }
        if self.catalog.is_stale() {
            tracing::warn!("an operation failed midway: the next start rebuilds the index");
            return Ok(());
        }
        Volumes::mark_clean(&in_use, self.shared.volumes.durability)
    }

    /// Starts the health check threads.
    pub fn watch_volumes(self: &Arc<Self>) -> Result<(), StoreError> {
        for volume in self.shared.volumes.working().filter(|volume| volume.number != HOME) {
            let volume = volume.clone();
            let change_lock = Arc::downgrade(self);
            let thread = std::thread::Builder::new().name("velo-disk".into());
            thread.spawn(move || monitor_volume(&volume, &change_lock)).at("a thread")?;
        }
        Ok(())
    }

    /// Retires the volumes that have failed since the last call.
    fn retire_failed(&self, in_use: &mut Vec<Arc<Volume>>) -> Result<(), StoreError> {
        while let Some(at) = in_use.iter().position(|volume| volume.failure().is_some()) {
            self.retire(&in_use[at])?;
            in_use.remove(at);
        }
        Ok(())
    }

    fn retire(&self, volume: &Volume) -> Result<(), StoreError> {
        record_failure(&self.metadata_db, volume, true)?;
        let removed_files = self.catalog.index.remove_volume(volume.number)?;
        removed_files.iter().for_each(|id| self.catalog.files.close(id));
        let is_lost = |file: &MemoryFile| volume.is_memory() || file.is_copy;
        for (id, _) in self.catalog.memory.select(is_lost) {
            if volume.is_memory() || self.catalog.index.file(&id)?.is_none() {
                let _ = self.catalog.delete_from_memory(&id);
            }
        }
        self.slots.remove_volume(volume);
        self.pins.handle_lost(&removed_files.iter().copied().collect());
        self.incomplete.suspect_all();
        self.shared.counts.lost.fetch_add(removed_files.len() as u64, Relaxed);
        self.shared.notifier.notify();
        Ok(())
    }

    /// Deletes the leftovers of a volume, until one deletion fails.
    fn delete_leftovers(&self, volume: &Volume) {
        let leftovers = volume.take_leftovers();
        let mut has_failed = false;
        for leftover in leftovers {
            let deleted = match &leftover {
                _ if has_failed => None,
                Leftover::Put(path) => Some(volume.space.remove(path)),
                Leftover::Staged(id) => {
                    self.slots.with_slot(id, |slot| slot.is_none().then(|| volume.delete_staged(id)))
                }
                // A new transfer may have written its outboard already.
                Leftover::Unindexed(id, _) if self.slots.with_slot(id, |slot| slot.is_some()) => None,
                Leftover::Unindexed(id, kind) => Some(self.catalog.delete_unindexed(volume, id, *kind)),
            };
            has_failed |= matches!(deleted, Some(Err(_)));
            if !matches!(deleted, Some(Ok(()))) {
                volume.delete_later(leftover);
            }
        }
    }
}

/// Checks a volume until it fails or the store is dropped. Each volume has its own thread, because a check
/// may hang.
fn monitor_volume(volume: &Volume, change_lock: &Weak<ChangeLock>) {
    while volume.sleep_while_open(CHECK_INTERVAL) && volume.check_health().is_ok() {}
    while let Some(change_lock) = volume.failure().and_then(|_| change_lock.upgrade()) {
        // Acquiring the lock retires the volume.
        match change_lock.acquire().map(drop) {
            Ok(()) | Err(StoreError::Closed) => return,
            Err(error) => {
                tracing::warn!(%error, "cannot remove the files of a failed disk from the index yet")
            }
        }
        drop(change_lock);
        std::thread::sleep(CHECK_INTERVAL);
    }
}
