//! The table of transfers, with exclusive access to the files of each.
//!
//! Creating or loading a transfer can take minutes, because existing data is hashed. A thread therefore marks
//! the slot as busy and unlocks the table, so that only threads that need the same transfer wait.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};
use velo_object::BlobId;

use crate::catalog::Catalog;
use crate::dir::{Part, staged_ids};
use crate::shared::Shared;
use crate::staging::Staging;
use crate::volumes::volume::{Volume, remove_staged};
use crate::{StageKind, StoreError};

/// The state of a transfer. `Parked` is on disk but not loaded, and has the volume number. `Busy` is claimed
/// by one thread. `Active` is open.
#[derive(Debug, Clone)]
pub(crate) enum Slot {
    Parked(u8),
    Busy,
    Active(Arc<Staging>),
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
    /// Returns the number of the volume that has a parked transfer of this blob.
    pub fn parked_on(&self) -> Option<u8> {
        if let Some(Slot::Parked(volume)) = self.next { Some(volume) } else { None }
    }

    /// Records that the parked transfer no longer exists.
    pub fn clear(&mut self) {
        self.next = None;
    }

    /// Releases the claim and stores the transfer in the slot.
    pub fn activate(mut self, staging: &Arc<Staging>) {
        self.next = Some(Slot::Active(staging.clone()));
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
    /// Notified when a slot is no longer busy.
    released: Condvar,
    shared: Arc<Shared>,
    catalog: Arc<Catalog>,
}

impl TransferSlots {
    pub fn new(shared: &Arc<Shared>, catalog: &Arc<Catalog>) -> Arc<Self> {
        Arc::new(Self {
            table: Mutex::default(),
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
                slots.insert(id, Slot::Parked(volume.number));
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

    /// Returns the drafts that nobody has open, the longest idle first.
    pub fn idle_drafts(&self) -> Vec<Arc<Staging>> {
        let is_draft = |slot: &Slot| match slot {
            Slot::Active(staging) if staging.kind() == StageKind::Draft => Some(staging.clone()),
            _ => None,
        };
        let drafts: Vec<Arc<Staging>> = self.table.lock().values().filter_map(is_draft).collect();
        let mut idle: Vec<_> =
            drafts.into_iter().filter_map(|draft| Some((draft.idle_since()?, draft))).collect();
        idle.sort_by_key(|(since, _)| *since);
        idle.into_iter().map(|(_, draft)| draft).collect()
    }

    /// Deletes the transfer of `id` if no job or reader uses it, and returns the bytes of its pieces. Drafts have their
    /// own notion of use. This never waits for a transfer, so the caller may hold the reservation lock.
    pub fn remove_if_idle(&self, id: &BlobId) -> Result<Option<u64>, StoreError> {
        if !self.catalog.files.is_idle(id) {
            return Ok(None);
        }
        let mut slots = self.table.lock();
        let number = match slots.get(id) {
            Some(Slot::Parked(number)) => Some(*number),
            // Further references come only from this table.
            Some(Slot::Active(staging))
                if Arc::strong_count(staging) == 1 && staging.kind() != StageKind::Draft =>
            {
                staging.volume().map(|volume| volume.number)
            }
            _ => None,
        };
        let Some(volume) = number.map(|number| self.shared.volumes.get(number)) else { return Ok(None) };
        let removed = slots.insert(*id, Slot::Busy);
        drop(slots);
        let _claim = Claim { slots: self, id: *id, next: None };
        let bytes = match removed {
            Some(Slot::Active(staging)) => staging.stored_bytes(),
            _ => volume.dir.staged_path(id, Part::Data).metadata().map_or(0, |data| data.blocks() * 512),
        };
        remove_staged(volume, id).map(|()| Some(bytes))
    }

    /// Returns the number of the volume that has the transfer of `id`.
    pub fn volume_of(&self, id: &BlobId) -> Option<u8> {
        self.with_slot(id, |slot| match slot? {
            Slot::Parked(number) => Some(*number),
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
                Some(Slot::Parked(volume)) => break Some(*volume),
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
            Some(Slot::Parked(volume)) => {
                slots.insert(*id, Slot::Busy);
                drop(slots);
                let _claim = Claim { slots: self, id: *id, next: None };
                remove_staged(self.shared.volumes.get(volume), id)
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
            Slot::Parked(number) => *number != volume.number,
            Slot::Active(staging) => !staging.has_failed_disk(),
            Slot::Busy => true,
        });
    }
}
