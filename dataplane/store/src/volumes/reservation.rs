//! Reservations of disk space for files that are being written.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use crate::volumes::volume::Volume;

/// Reserved space on a volume. Dropping it releases the space.
#[derive(Debug)]
pub(crate) struct Reservation {
    pub volume: Arc<Volume>,
    bytes: AtomicU64,
    unwritten: AtomicU64,
}

impl Reservation {
    /// Records a reservation. The caller has checked that the space is available.
    pub fn new(volume: &Arc<Volume>, bytes: u64) -> Self {
        volume.space.reserved_bytes.fetch_add(bytes, Relaxed);
        volume.space.unwritten_bytes.fetch_add(bytes, Relaxed);
        Self { volume: volume.clone(), bytes: AtomicU64::new(bytes), unwritten: AtomicU64::new(bytes) }
    }

    /// Returns the reserved bytes that are not written yet.
    pub fn unwritten_bytes(&self) -> u64 {
        self.unwritten.load(Relaxed)
    }

    /// Returns the bytes that are written.
    pub fn written_bytes(&self) -> u64 {
        self.bytes.load(Relaxed).saturating_sub(self.unwritten_bytes())
    }

    /// Records that `bytes` were written, and returns how many of them were reserved.
    pub fn record_written(&self, bytes: u64) -> u64 {
        let before =
            self.unwritten.try_update(Relaxed, Relaxed, |remaining| Some(remaining.saturating_sub(bytes)));
        let deducted = before.unwrap_or(0).min(bytes);
        self.volume.space.unwritten_bytes.fetch_sub(deducted, Relaxed);
        deducted
    }

    /// Records that a new piece has arrived, even beyond the reservation. A hole takes no space, except in memory,
    /// where reading it fills it.
    pub fn record_piece(&self, bytes: u64, is_hole: bool) {
        let covered_bytes = self.record_written(bytes);
        if is_hole && !self.volume.is_memory() {
            self.uncount(covered_bytes);
        } else {
            self.bytes.fetch_add(bytes - covered_bytes, Relaxed);
            self.volume.space.reserved_bytes.fetch_add(bytes - covered_bytes, Relaxed);
        }
    }

    /// Releases the space that is not written yet.
    pub fn release_unwritten(&self) {
        self.uncount(self.record_written(u64::MAX));
    }

    /// Releases `bytes` that were written.
    pub fn uncount(&self, bytes: u64) {
        let before =
            self.bytes.try_update(Relaxed, Relaxed, |remaining| Some(remaining.saturating_sub(bytes)));
        self.volume.space.reserved_bytes.fetch_sub(before.unwrap_or(0).min(bytes), Relaxed);
    }

    /// Merges another reservation on the same volume into this one.
    pub fn merge(&self, other: Self) {
        let bytes = other.bytes.swap(0, Relaxed);
        let unwritten = other.unwritten.swap(0, Relaxed);
        self.bytes.fetch_add(bytes, Relaxed);
        self.unwritten.fetch_add(unwritten, Relaxed);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.volume.space.reserved_bytes.fetch_sub(*self.bytes.get_mut(), Relaxed);
        self.volume.space.unwritten_bytes.fetch_sub(*self.unwritten.get_mut(), Relaxed);
    }
}
