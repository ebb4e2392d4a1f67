//! The table of transfers, with exclusive access to the files of each.
//!
//! Creating or loading a transfer can take minutes, because existing data is hashed. A thread therefore marks
//! the slot as busy and unlocks the table, so that only threads that need the same transfer wait.
//!
//! A transfer is *idle* if only this table refers to it. Its pieces are then cache. Old idle transfers are *parked*: they
//! keep their pieces, but no descriptors.

use std::collections::{HashMap, VecDeque};
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use velo_object::BlobId;

use crate::StoreError;
use crate::catalog::Catalog;
use crate::dir::{Part, staged_ids};
use crate::shared::Shared;
use crate::staging::Staging;
use crate::volumes::reservation::Reservation;
use crate::volumes::volume::{Volume, remove_staged};

/// Number of recently opened transfers that are not parked. Each keeps up to four descriptors open.
const MAX_RECENT: usize = 256;

/// The state of a transfer. `Parked` is on disk but not loaded. `Busy` is claimed by one thread. `Active` is open.
#[derive(Debug, Clone)]
pub(crate) enum Slot {
    Parked(Arc<Parked>),
    Busy,
    Active(Arc<Staging>),
}

/// A transfer without descriptors.
#[derive(Debug)]
pub(crate) struct Parked {
    /// The space of its pieces.
    pub reservation: Reservation,
    /// See [`Staging::last_used`].
    pub last_used: u64,
    /// Whether this process has had it open, so that loading it hashes nothing.
    pub is_verified: bool,
}

/// An idle transfer in the store.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IdleTransfer {
    pub id: BlobId,
    pub volume: u8,
    pub stored_bytes: u64,
    /// See [`Staging::last_used`].
    pub last_used: u64,
}

impl Slot {
    fn as_idle(&self, id: BlobId) -> Option<IdleTransfer> {
        let (volume, stored_bytes, last_used) = match self {
            Self::Parked(parked) => {
                (parked.reservation.volume.number, parked.reservation.written_bytes(), parked.last_used)
            }
            // Further references come only from the table.
            Self::Active(staging) if Arc::strong_count(staging) == 1 => {
                (staging.volume()?.number, staging.written_bytes(), staging.last_used())
            }
            Self::Active(_) | Self::Busy => return None,
        };
        Some(IdleTransfer { id, volume, stored_bytes, last_used })
    }
}

/// Exclusive access to a slot. Dropping it sets the slot to `next`, or removes it.
#[derive(Debug)]
pub(crate) struct Claim<'a> {
    slots: &'a TransferSlots,
    id: BlobId,
    next: Option<Slot>,
}

/// The result of claiming a slot.
#[derive(Debug)]
pub(crate) enum ClaimResult<'a> {
    Present(Arc<Staging>),
    /// No transfer is open, and the caller may open or create one.
    Vacant(Claim<'a>),
}

impl Claim<'_> {
    /// Returns the parked transfer of this blob.
    pub fn parked(&self) -> Option<Arc<Parked>> {
        if let Some(Slot::Parked(parked)) = &self.next { Some(parked.clone()) } else { None }
    }

    /// Records that the parked transfer no longer exists.
    pub fn clear(&mut self) {
        self.next = None;
    }

    /// Releases the claim and stores the transfer in the slot.
    pub fn activate(mut self, staging: &Arc<Staging>) {
        self.next = Some(Slot::Active(staging.clone()));
        self.slots.park_oldest(self.id);
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let mut slots = self.slots.table.lock();
        match self.next.take() {
            Some(slot) => drop(slots.insert(self.id, slot)),
            None => drop(slots.remove(&self.id)),
        }
        drop(slots);
        self.slots.released.notify_all();
        self.slots.shared.notifier.notify();
    }
}

/// The transfers by blob id.
#[derive(Debug)]
pub(crate) struct TransferSlots {
    table: Mutex<HashMap<BlobId, Slot>>,
    /// The ids that were opened, the oldest first. Their transfers may have ended.
    recent: Mutex<VecDeque<BlobId>>,
    /// Notified when a slot is no longer busy.
    released: Condvar,
    shared: Arc<Shared>,
    catalog: Arc<Catalog>,
}

impl TransferSlots {
    pub fn new(shared: &Arc<Shared>, catalog: &Arc<Catalog>) -> Arc<Self> {
        Arc::new(Self {
            table: Mutex::default(),
            recent: Mutex::default(),
            released: Condvar::new(),
            shared: shared.clone(),
            catalog: catalog.clone(),
        })
    }

    /// Registers the transfers on disk as parked, and returns their number.
    pub fn load(&self) -> Result<u64, StoreError> {
        let mut slots = self.table.lock();
        self.shared.volumes.on_each_volume(|volume| {
            for id in staged_ids(&volume.dir)? {
                let committed = self.catalog.index.file(&id)?.map(|record| self.catalog.path(&id, &record));
                // The blob was committed, or another disk has a transfer of it.
                if committed.is_some_and(|path| path.exists()) || slots.contains_key(&id) {
                    remove_staged(volume, &id)?;
                    continue;
                }
                let data = volume.dir.staged_path(&id, Part::Data).metadata().ok();
                let reservation = Reservation::new(volume, 0);
                reservation.record_piece(data.as_ref().map_or(0, |data| data.blocks() * 512), false);
                let last_used = data.map_or(0, |data| data.mtime().max(0) as u64 * 1_000_000);
                slots.insert(
                    id,
                    Slot::Parked(Arc::new(Parked { reservation, last_used, is_verified: false })),
                );
            }
            Ok(())
        })?;
        Ok(slots.len() as u64)
    }

    pub fn count(&self) -> u64 {
        self.table.lock().len() as u64
    }

    /// Returns the ids for which `matches` holds, in any order.
    pub fn ids(&self, matches: impl Fn(&BlobId) -> bool) -> Vec<BlobId> {
        self.table.lock().keys().copied().filter(matches).collect()
    }

    /// Records that a transfer is opened, and parks old idle ones. Checking two for each new one shortens the queue.
    fn park_oldest(&self, opened: BlobId) {
        let mut slots = self.table.lock();
        let mut recent = self.recent.lock();
        recent.push_back(opened);
        for _ in 0..recent.len().saturating_sub(MAX_RECENT).min(2) {
            let Some(id) = recent.pop_front() else { return };
            let Some(slot @ Slot::Active(staging)) = slots.get(&id) else { continue };
            if slot.as_idle(id).is_none() || staging.has_pages_in_use() {
                recent.push_back(id);
            } else if let Some(reservation) = staging.take_reservation() {
                reservation.release_unwritten();
                let parked = Parked { reservation, last_used: staging.last_used(), is_verified: true };
                slots.insert(id, Slot::Parked(Arc::new(parked)));
            }
        }
    }

    /// Returns the idle transfers without a hold.
    pub fn idle(&self) -> Vec<IdleTransfer> {
        let mut idle: Vec<_> = self.table.lock().iter().filter_map(|(id, slot)| slot.as_idle(*id)).collect();
        idle.retain(|transfer| self.catalog.files.is_idle(&transfer.id));
        idle
    }

    /// Returns the open drafts that have had no owner for `age`.
    pub fn old_drafts(&self, age: Duration) -> Vec<BlobId> {
        let is_old = |staging: &Staging| staging.idle_since().is_some_and(|since| since.elapsed() > age);
        let slots = self.table.lock();
        let old = slots.iter().filter(|(_, slot)| matches!(slot, Slot::Active(staging) if is_old(staging)));
        old.map(|(id, _)| *id).collect()
    }

    /// Releases the space of the missing pieces of a transfer, if it is idle.
    pub fn release_if_idle(&self, id: &BlobId) {
        if let Some(slot @ Slot::Active(staging)) = self.table.lock().get(id)
            && slot.as_idle(*id).is_some()
        {
            staging.release_unwritten();
        }
    }

    /// Deletes the transfer of `id` if it is idle and has no hold, and returns the bytes of its pieces. This never waits
    /// for a transfer, so the caller may hold the reservation lock.
    pub fn remove_if_idle(&self, id: &BlobId) -> Result<Option<u64>, StoreError> {
        if !self.catalog.files.is_idle(id) {
            return Ok(None);
        }
        let mut slots = self.table.lock();
        let Some(idle) = slots.get(id).and_then(|slot| slot.as_idle(*id)) else { return Ok(None) };
        let removed = slots.insert(*id, Slot::Busy);
        drop((slots, removed));
        let _claim = Claim { slots: self, id: *id, next: None };
        remove_staged(self.shared.volumes.get(idle.volume), id).map(|()| Some(idle.stored_bytes))
    }

    /// Returns the number of the volume that has the transfer of `id`.
    pub fn volume_of(&self, id: &BlobId) -> Option<u8> {
        self.with_slot(id, |slot| match slot? {
            Slot::Parked(parked) => Some(parked.reservation.volume.number),
            Slot::Active(staging) => Some(staging.volume()?.number),
            Slot::Busy => None,
        })
    }

    /// Calls `inspect` with the slot of `id`. No transfer can start or end meanwhile.
    pub fn with_slot<T>(&self, id: &BlobId, inspect: impl FnOnce(Option<&Slot>) -> T) -> T {
        inspect(self.table.lock().get(id))
    }

    /// The transfer of `id` if it is open; never waits.
    pub fn active(&self, id: &BlobId) -> Option<Arc<Staging>> {
        match self.table.lock().get(id) {
            Some(Slot::Active(staging)) => Some(staging.clone()),
            _ => None,
        }
    }

    /// Returns the open transfer of `id`, or claims its slot. Waits while the slot is busy.
    pub fn claim(&self, id: &BlobId) -> ClaimResult<'_> {
        let mut slots = self.table.lock();
        let parked = loop {
            match slots.get(id) {
                Some(Slot::Active(staging)) if staging.has_failed_disk() => break None,
                Some(Slot::Active(staging)) => return ClaimResult::Present(staging.clone()),
                Some(Slot::Busy) => self.released.wait(&mut slots),
                Some(Slot::Parked(parked)) => break Some(parked.clone()),
                None => break None,
            }
        };
        slots.insert(*id, Slot::Busy);
        ClaimResult::Vacant(Claim { slots: self, id: *id, next: parked.map(Slot::Parked) })
    }

    /// Ends the transfer of a blob that was committed from another file.
    pub fn supersede(&self, id: &BlobId) -> Result<(), StoreError> {
        let mut slots = self.table.lock();
        let slot = slots.get(id).cloned();
        match slot {
            Some(Slot::Active(staging)) => {
                drop(slots);
                staging.supersede()
            }
            Some(Slot::Parked(parked)) => {
                slots.insert(*id, Slot::Busy);
                drop(slots);
                let _claim = Claim { slots: self, id: *id, next: None };
                remove_staged(&parked.reservation.volume, id)
            }
            Some(Slot::Busy) | None => Ok(()),
        }
    }

    /// Claims the slot of an ending transfer. Returns `None` if the slot no longer belongs to it.
    pub fn claim_for_removal(&self, staging: &Staging) -> Option<Claim<'_>> {
        let id = staging.id();
        let mut slots = self.table.lock();
        match slots.get(&id) {
            Some(Slot::Active(active)) if std::ptr::eq(Arc::as_ptr(active), staging) => {
                slots.insert(id, Slot::Busy);
                Some(Claim { slots: self, id, next: None })
            }
            _ => None,
        }
    }

    /// Drops the transfers of a failed volume.
    pub fn remove_volume(&self, volume: &Volume) {
        self.table.lock().retain(|_, slot| match slot {
            Slot::Parked(parked) => parked.reservation.volume.number != volume.number,
            Slot::Active(staging) => !staging.has_failed_disk(),
            Slot::Busy => true,
        });
    }
}
