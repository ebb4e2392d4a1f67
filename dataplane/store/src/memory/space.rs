//! The budget of the memory tier: reserves space, and evicts in LRU order.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use velo_files::stamp::is_open_elsewhere;
use velo_object::{BlobId, Pieces};

use crate::catalog::Catalog;
use crate::change_lock::ChangeLock;
use crate::pins::Pins;
use crate::remove::Remover;
use crate::shared::Shared;
use crate::slots::{IdleTransfer, TransferSlots};
use crate::volumes::reservation::Reservation;
use crate::volumes::volume::{MEMORY, Volume};
use crate::{MemoryUsage, StoreError};

/// Maximum number of complete files. Each has a descriptor and a mapping.
const MAX_FILES: usize = 4096;

/// Grants reservations on the memory volume.
#[derive(Debug)]
pub(crate) struct MemorySpace {
    /// Held from checking the budget until it is reserved.
    budget_lock: Mutex<()>,
    shared: Arc<Shared>,
    catalog: Arc<Catalog>,
    pins: Arc<Pins>,
    slots: Arc<TransferSlots>,
    change_lock: Arc<ChangeLock>,
    remover: Arc<Remover>,
}

/// Something that can leave the memory.
enum Victim {
    File(BlobId),
    Transfer(BlobId),
}

impl MemorySpace {
    pub fn new(
        shared: &Arc<Shared>,
        catalog: &Arc<Catalog>,
        pins: &Arc<Pins>,
        slots: &Arc<TransferSlots>,
        change_lock: &Arc<ChangeLock>,
        remover: &Arc<Remover>,
    ) -> Arc<Self> {
        Arc::new(Self {
            budget_lock: Mutex::default(),
            shared: shared.clone(),
            catalog: catalog.clone(),
            pins: pins.clone(),
            slots: slots.clone(),
            change_lock: change_lock.clone(),
            remover: remover.clone(),
        })
    }

    /// Implements [`crate::Store::memory_usage`].
    pub fn usage(&self) -> MemoryUsage {
        let Some(volume) = self.shared.volumes.memory() else { return MemoryUsage::default() };
        let capacity_bytes = self.shared.volumes.memory_bytes;
        let used_bytes = self.catalog.memory.usage().1 + volume.space.reserved_bytes.load(Relaxed);
        MemoryUsage {
            capacity_bytes,
            used_bytes,
            unwritten_bytes: self
                .catalog
                .memory
                .select(|file| !file.is_copy)
                .iter()
                .map(|(_, bytes)| bytes)
                .sum(),
            problem: problem_of(volume, capacity_bytes, used_bytes),
        }
    }

    /// Reserves the space for a file, by evicting only what was unused for `min_idle`. Returns `None` if it does not fit.
    pub fn reserve(&self, bytes: u64, min_idle: Duration) -> Option<Reservation> {
        self.reserve_start(bytes, bytes, min_idle)
    }

    /// Reserves the first `bytes` of a file, if all of it could fit now.
    pub fn reserve_start(&self, size_bytes: u64, bytes: u64, min_idle: Duration) -> Option<Reservation> {
        let volume = self.shared.volumes.memory().filter(|_| Pieces::new(size_bytes).count() > 1)?;
        if volume.failure().is_some() || volume.recent_write_error().is_some() {
            return None;
        }
        self.reserve_part(volume, size_bytes, bytes, min_idle)
    }

    /// Reserves more space for a transfer.
    pub fn extend(&self, volume: &Arc<Volume>, bytes: u64) -> Result<Reservation, StoreError> {
        self.reserve_part(volume, bytes, bytes, Duration::ZERO)
            .ok_or_else(|| self.shared.volumes.uncounted_full_error(bytes))
    }

    fn reserve_part(
        &self,
        volume: &Arc<Volume>,
        size_bytes: u64,
        bytes: u64,
        min_idle: Duration,
    ) -> Option<Reservation> {
        let _reserving = self.budget_lock.lock();
        let victims = self.victims_for(volume, size_bytes, min_idle);
        // Evict nothing for a file that cannot fit anyway.
        let can_fit =
            victims.iter().map(|(_, bytes)| bytes).sum::<u64>() >= self.shortfall(volume, size_bytes);
        (can_fit && self.evict(volume, bytes, victims)).then(|| Reservation::new(volume, bytes))
    }

    /// Frees the pages of deleted files, and evicts what exceeds a budget that was lowered.
    pub fn trim(&self) {
        if let Some(volume) = self.shared.volumes.memory() {
            let _reserving = self.budget_lock.lock();
            self.evict(volume, 0, self.victims_for(volume, 0, Duration::ZERO));
        }
    }

    /// Returns the bytes that must be freed before a file of `bytes` fits the budget and the file system.
    fn shortfall(&self, volume: &Volume, bytes: u64) -> u64 {
        let (count, used_bytes) = self.catalog.memory.usage();
        let wanted_bytes = used_bytes + volume.space.reserved_bytes.load(Relaxed) + bytes;
        let over_budget = wanted_bytes.saturating_sub(self.shared.volumes.memory_bytes);
        let over_limit = u64::from(bytes > 0 && count >= MAX_FILES);
        over_budget.max(bytes.saturating_sub(volume.space.available_bytes())).max(over_limit)
    }

    /// Returns whether `bytes` fit afterwards.
    fn evict(&self, volume: &Volume, bytes: u64, victims: Vec<(Victim, u64)>) -> bool {
        for (victim, _) in victims.into_iter().take_while(|_| self.shortfall(volume, bytes) > 0) {
            if let Err(error) = self.evict_one(&victim) {
                tracing::warn!(%error, "cannot evict from the memory tier");
            }
        }
        self.shortfall(volume, bytes) == 0
    }

    /// Returns what can be evicted, with its size, if anything must be. Copies, replaced versions and the pieces of reads
    /// go first, in LRU order, because they are little loss.
    fn victims_for(&self, volume: &Volume, bytes: u64, min_idle: Duration) -> Vec<(Victim, u64)> {
        if bytes > self.shared.volumes.memory_bytes || self.shortfall(volume, bytes) == 0 {
            return Vec::new();
        }
        let files = &self.catalog.files;
        let last_used = self.catalog.files.last_use_times();
        let used_before = files.tick().saturating_sub(min_idle.as_micros() as u64);
        let mut unused = Vec::new();
        for (id, bytes) in
            self.catalog.memory.select(|file| !file.awaits_write() || file.is_refused && min_idle.is_zero())
        {
            let recorded =
                || self.catalog.index.file(&id).ok().flatten().map_or(0, |record| record.last_used);
            let used = last_used.get(&id).copied().unwrap_or_else(recorded);
            let Some(file) =
                self.catalog.memory.get(&id).filter(|_| used < used_before && files.is_idle(&id))
            else {
                continue;
            };
            // The store itself keeps a file open that is no copy.
            if if file.is_copy { !is_open_elsewhere(file.mapped.file()) } else { !self.pins.protects(&id) } {
                unused.push((file.awaits_write(), used, Victim::File(id), bytes));
            }
        }
        let transfers = if min_idle.is_zero() { self.slots.idle() } else { Vec::new() };
        for IdleTransfer { id, stored_bytes, last_used, .. } in
            transfers.into_iter().filter(|transfer| transfer.volume == MEMORY)
        {
            self.slots.release_if_idle(&id);
            if !self.pins.protects(&id)
                && self.slots.active(&id).is_none_or(|staging| !staging.has_local_reader())
            {
                unused.push((last_used == 0, last_used, Victim::Transfer(id), stored_bytes));
            }
        }
        unused.sort_unstable_by_key(|(is_loss, used, ..)| (*is_loss, *used));
        unused.into_iter().map(|(.., victim, bytes)| (victim, bytes)).collect()
    }

    fn evict_one(&self, victim: &Victim) -> Result<(), StoreError> {
        match victim {
            Victim::File(id) if self.catalog.memory.get(id).is_some_and(|file| !file.is_copy) => {
                self.remover.remove_cached(&[*id]).map(drop)
            }
            Victim::File(id) => self.drop_copy(id),
            Victim::Transfer(id) => self.slots.remove_if_idle(id).map(drop),
        }
    }

    /// Deletes the file of a blob in memory if a disk has the blob too.
    pub fn drop_copy(&self, id: &BlobId) -> Result<(), StoreError> {
        let _guard = self.change_lock.acquire()?;
        if self.catalog.memory.get(id).is_some_and(|file| file.is_copy) {
            self.catalog.delete_from_memory(id)
        } else {
            Ok(())
        }
    }
}

fn problem_of(volume: &Volume, capacity_bytes: u64, used_bytes: u64) -> Option<String> {
    if let Some(failure) = volume.failure() {
        return Some(format!("it is off until the node restarts: {failure}"));
    }
    if let Some(error) = volume.recent_write_error() {
        return Some(format!("it takes no new files for ten minutes: {error}"));
    }
    // A tmpfs of exactly the size of the tier also holds outboards and a margin.
    let possible_bytes = used_bytes + volume.space.available_bytes();
    (possible_bytes < capacity_bytes - capacity_bytes / 8).then(|| {
        format!(
            "its tmpfs has space for only {} of {} MB: enlarge it, as `--shm-size` does in a container, or lower \
             `store.memory`",
            possible_bytes / 1_000_000,
            capacity_bytes / 1_000_000
        )
    })
}
