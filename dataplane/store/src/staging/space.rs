//! The space of a [`Staging`], and its use as cache.
//!
//! A transfer of a whole blob reserves all missing pieces, so that it fails before it evicts anything in vain. Any other
//! reserves each piece as it arrives.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use super::Staging;
use crate::StoreError;
use crate::open_files::wall_time_us;
use crate::volumes::reservation::Reservation;

impl Staging {
    /// Reserves the space of all missing pieces.
    ///
    /// # Errors
    /// [`StoreError::Full`], [`StoreError::Closed`].
    pub fn reserve_all(&self) -> Result<(), StoreError> {
        let have = self.have();
        let present_bytes: u64 = have.iter().map(|index| self.pieces.len(index)).sum();
        self.reserve(self.size_bytes() - present_bytes)
    }

    /// Makes sure that `bytes` more can be written.
    pub(crate) fn reserve(&self, bytes: u64) -> Result<(), StoreError> {
        let lacking_bytes = self.lacking_bytes(bytes);
        let Some(volume) = self.volume.as_ref().filter(|_| lacking_bytes > 0) else { return Ok(()) };
        let owner = self.owner.upgrade().ok_or(StoreError::Closed)?;
        let additional = owner.reserve(volume, lacking_bytes).inspect_err(|_| {
            self.has_outgrown_memory.store(volume.is_memory(), Relaxed);
            let _ = volume.check_health();
        })?;
        if let Some(reservation) = &*self.reservation.lock() {
            reservation.merge(additional);
        }
        Ok(())
    }

    pub(super) fn reserve_piece(&self, bytes: u64) -> Result<(), StoreError> {
        if self.lacking_bytes(bytes) == 0 {
            return Ok(());
        }
        self.check_share(bytes)?;
        self.record_use();
        self.reserve(bytes)
    }

    /// Limits a blob that can never be complete to half of the room. It then spares other cache, and its next file fits
    /// while readers still have this one open.
    pub(crate) fn check_share(&self, more_bytes: u64) -> Result<(), StoreError> {
        let Some(volume) = self.volume().filter(|volume| !volume.is_memory()) else { return Ok(()) };
        let room_bytes = self.shared.volumes.room_bytes(volume);
        if self.size_bytes() > room_bytes && self.written_bytes() + more_bytes > room_bytes / 2 {
            return Err(self.shared.volumes.uncounted_full_error(self.size_bytes()));
        }
        Ok(())
    }

    fn lacking_bytes(&self, bytes: u64) -> u64 {
        self.reservation.lock().as_ref().map_or(0, |held| {
            // Missing pieces in memory may have their pages already.
            let needed_bytes = bytes.min(self.size_bytes().saturating_sub(held.written_bytes()));
            needed_bytes.saturating_sub(held.unwritten_bytes())
        })
    }

    /// Returns the space that the pieces take on the volume.
    pub(crate) fn written_bytes(&self) -> u64 {
        self.reservation.lock().as_ref().map_or(0, Reservation::written_bytes)
    }

    /// Releases the space of the missing pieces.
    pub(crate) fn release_unwritten(&self) {
        if let Some(held) = &*self.reservation.lock() {
            held.release_unwritten();
        }
    }

    /// Gives up the reservation of a transfer that ends or is parked.
    pub(crate) fn take_reservation(&self) -> Option<Reservation> {
        self.reservation.lock().take()
    }

    /// Records that a reader has wanted pieces, which makes them ordinary cache.
    pub(crate) fn record_use(&self) {
        self.set_last_used(wall_time_us());
    }

    pub(crate) fn set_last_used(&self, time: u64) {
        self.last_used.store(time, Relaxed);
    }

    /// Returns the last use on the LRU clock. It is 0 for an interrupted transfer that has served no reader.
    pub(crate) fn last_used(&self) -> u64 {
        self.last_used.load(Relaxed)
    }

    /// Records that a draft has an owner.
    pub(crate) fn mark_in_use(&self) {
        *self.idle_since.lock() = None;
    }

    /// Records that a draft was closed.
    pub(crate) fn mark_idle(&self) {
        self.release_unwritten();
        *self.idle_since.lock() = Some(Instant::now());
    }

    pub(crate) fn idle_since(&self) -> Option<Instant> {
        *self.idle_since.lock()
    }
}
