//! Which transfers there are, and whose turn it is with the files of one.
//!
//! To make, to open or to delete the files of a transfer may take minutes, as what is there is hashed. Whoever does it
//! marks the slot as busy and lets the lock go: only who wants the same transfer waits.

use std::ops::Range;
use std::sync::{Arc, PoisonError};

use velo_object::BlobId;

use crate::StoreError;
use crate::stage::Staging;
use crate::store::{Inner, Slot, Store, lock};
use crate::volume::Volume;

/// Exclusive access to a slot. Dropping it sets the slot to `next`, or removes it.
#[derive(Debug)]
pub(crate) struct Claim<'a> {
    inner: &'a Inner,
    id: BlobId,
    leave: Option<Slot>,
}

/// The result of claiming a slot.
#[derive(Debug)]
pub(crate) enum Claimed<'a> {
    Present(Arc<Staging>),
    /// No transfer is open, and the caller may open or create one.
    Vacant(Claim<'a>),
}

impl Claim<'_> {
    /// Releases the claim and stores the transfer in the slot.
    pub fn settle(mut self, staging: &Arc<Staging>) {
        self.leave = Some(Slot::Active(staging.clone()));
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let mut slots = lock(&self.inner.stagings);
        match self.leave.take() {
            Some(slot) => drop(slots.insert(self.id, slot)),
            None => drop(slots.remove(&self.id)),
        }
        drop(slots);
        self.inner.settled.notify_all();
        self.inner.shared.arrivals.announce();
    }
}

impl Store {
    /// Returns the running or resumable transfer of `id`. Loading one from disk can be slow after a reboot.
    /// An unreadable transfer is logged and treated as absent.
    pub fn staging(&self, id: &BlobId) -> Option<Arc<Staging>> {
        match self.0.claim(id) {
            Ok(Claimed::Present(staging)) => Some(staging),
            Ok(Claimed::Vacant(_)) => None,
            Err(error) => {
                tracing::warn!(blob = %id, %error, "cannot read the data of an earlier transfer");
                None
            }
        }
    }

    /// Like [`Self::staging`], but returns `None` while another thread has claimed the slot.
    pub(crate) fn staging_unless_busy(&self, id: &BlobId) -> Option<Arc<Staging>> {
        let found = lock(&self.0.stagings).get(id).cloned();
        match found {
            Some(Slot::Active(staging)) => Some(staging),
            Some(Slot::Parked(_)) => self.staging(id),
            Some(Slot::Busy) | None => None,
        }
    }

    /// Whether a range of the file from [`Self::open_blob`] may be read. A transfer takes precedence over
    /// other copies, because the reader may have its file open.
    pub(crate) fn is_here(&self, id: &BlobId, range: &Range<u64>) -> Result<bool, StoreError> {
        match lock(&self.0.stagings).get(id) {
            Some(Slot::Active(staging)) if !staging.is_sink() => return Ok(staging.covers(range.clone())),
            Some(Slot::Busy | Slot::Parked(_)) => return Ok(false),
            _ => {}
        }
        if let Some(located) = self.0.locate(id)? {
            let in_file = |at: u64| located.offset_bytes + at.min(located.size_bytes);
            if self.0.verify_range(&located, in_file(range.start)..in_file(range.end))?.is_some() {
                return Ok(true);
            }
        }
        self.has(id)
    }
}

impl Inner {
    /// The transfer of `id` if it is open; never waits.
    pub fn open_staging(&self, id: &BlobId) -> Option<Arc<Staging>> {
        match lock(&self.stagings).get(id) {
            Some(Slot::Active(staging)) => Some(staging.clone()),
            _ => None,
        }
    }

    /// The transfer of `id`, opened if it is only on disk; where there is none, the right to make it.
    pub fn claim(self: &Arc<Self>, id: &BlobId) -> Result<Claimed<'_>, StoreError> {
        let mut slots = lock(&self.stagings);
        let parked = loop {
            match slots.get(id) {
                Some(Slot::Active(staging)) if staging.has_failed_disk() => break None,
                Some(Slot::Active(staging)) => return Ok(Claimed::Present(staging.clone())),
                Some(Slot::Busy) => {
                    slots = self.settled.wait(slots).unwrap_or_else(PoisonError::into_inner);
                }
                Some(Slot::Parked(volume)) => break Some(*volume),
                None => break None,
            }
        };
        slots.insert(*id, Slot::Busy);
        drop(slots);
        let mut claim = Claim { inner: self, id: *id, leave: parked.map(Slot::Parked) };
        let Some(volume) = parked.map(|number| self.shared.volumes.get(number)) else {
            return Ok(Claimed::Vacant(claim));
        };
        let loaded = match volume.usable().and_then(|()| self.load_staging(volume, *id)) {
            Err(_) if volume.check().is_err() => None,
            loaded => loaded?,
        };
        match loaded {
            Some(made) => {
                let staging = Staging::new(self, made);
                claim.settle(&staging);
                Ok(Claimed::Present(staging))
            }
            None => {
                claim.leave = None;
                Ok(Claimed::Vacant(claim))
            }
        }
    }

    /// Ends the transfer of a blob that was committed from another file.
    pub fn supersede(&self, id: &BlobId) -> Result<(), StoreError> {
        let mut slots = lock(&self.stagings);
        let found = slots.get(id).cloned();
        match found {
            Some(Slot::Active(staging)) => {
                drop(slots);
                staging.supersede()
            }
            Some(Slot::Parked(volume)) => {
                slots.insert(*id, Slot::Busy);
                drop(slots);
                let _claim = Claim { inner: self, id: *id, leave: None };
                remove_staged(self.shared.volumes.get(volume), id)
            }
            Some(Slot::Busy) | None => Ok(()),
        }
    }

    /// Claims the slot of an ending transfer. Returns `None` if the slot no longer belongs to it.
    pub fn reclaim(&self, staging: &Staging) -> Option<Claim<'_>> {
        let id = staging.id();
        let mut slots = lock(&self.stagings);
        match slots.get(&id) {
            Some(Slot::Active(present)) if std::ptr::eq(Arc::as_ptr(present), staging) => {
                slots.insert(id, Slot::Busy);
                Some(Claim { inner: self, id, leave: None })
            }
            _ => None,
        }
    }
}

/// Deletes the files of a transfer. On a failed disk they stay.
pub(crate) fn remove_staged(volume: &Volume, id: &BlobId) -> Result<(), StoreError> {
    match volume.discard_staged(id) {
        Err(_) if volume.check().is_err() => Ok(()),
        removed => removed,
    }
}
