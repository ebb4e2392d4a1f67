//! The operations of a [`Staging`] that only drafts need: space that follows the wanted pieces, and idle times.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use velo_object::PieceSet;

use super::{Phase, Staging};
use crate::StoreError;
use crate::volumes::volume::Volume;

impl Staging {
    /// Returns the writable file. Fails if the transfer has ended or its disk has failed.
    pub(crate) fn writable_file(&self) -> Result<&File, StoreError> {
        self.volume.as_ref().map_or(Ok(()), |volume| volume.ensure_usable())?;
        self.file.as_ref().filter(|_| *self.phase.lock() == Phase::Open).ok_or(StoreError::Ended(self.id))
    }

    pub(crate) fn shared_volume(&self) -> Option<Arc<Volume>> {
        self.volume.clone()
    }

    /// Makes sure that `bytes` more can be written. A draft in memory always has the space for all its pieces.
    pub(crate) fn reserve(&self, bytes: u64) -> Result<(), StoreError> {
        let reserved_bytes = self.reservation.lock().as_ref().map_or(0, |held| held.unwritten_bytes());
        let Some(volume) = self.volume.as_ref().filter(|_| bytes > reserved_bytes && !self.is_in_memory())
        else {
            return Ok(());
        };
        let additional =
            self.owner.upgrade().ok_or(StoreError::Closed)?.reserve(volume, bytes - reserved_bytes)?;
        if let Some(reservation) = &*self.reservation.lock() {
            reservation.merge(additional);
        }
        Ok(())
    }

    /// Marks all pieces but `kept` as missing. Their data stays in the file.
    pub(crate) fn retain(&self, kept: &PieceSet) -> Result<(), StoreError> {
        self.dirty.store(true, Relaxed);
        let mut state = self.state.lock();
        let dropped: Vec<u64> = state.have.iter().filter(|index| !kept.contains(*index)).collect();
        for index in &dropped {
            state.have.remove(*index);
            state.holes.remove(*index);
            // The piece is counted again when it is confirmed or replaced.
            if let Some(held) = self.reservation.lock().as_ref().filter(|_| !self.is_in_memory()) {
                held.uncount(self.pieces.len(*index));
            }
        }
        self.map
            .as_ref()
            .map_or(Ok(()), |map| map.clear(&dropped))
            .map_err(|error| self.write_error(error, 0))
    }

    /// Protects the draft from [`Self::abandon_if_idle`].
    pub(crate) fn mark_in_use(&self) {
        *self.idle_since.lock() = None;
    }

    /// Releases the space of the missing pieces. The others become cache.
    pub(crate) fn mark_idle(&self) {
        if let Some(held) = self.reservation.lock().as_ref().filter(|_| !self.is_in_memory()) {
            held.release(held.unwritten_bytes());
        }
        *self.idle_since.lock() = Some(Instant::now());
    }

    pub(crate) fn idle_since(&self) -> Option<Instant> {
        *self.idle_since.lock()
    }

    /// Deletes a draft that nobody has open. An idle draft never waits for the reservation lock, so the caller may hold it.
    pub(crate) fn abandon_if_idle(&self) -> Result<(), StoreError> {
        let idle_since = self.idle_since.lock();
        if idle_since.is_some() { self.abandon() } else { Ok(()) }
    }
}
