//! Divides the buffers among the devices that pieces are written to.
//!
//! A piece keeps its buffer until it is written. So each device has its own budget, and may take only a part of the
//! buffers that the others have left. A device that stops then holds up no other.

use std::collections::BTreeMap;

use velo_object::PIECE_BYTES;

use crate::blob::DeviceId;
use crate::requests::RequestKind;

/// A device leaves 1/n of the available buffers for the next one.
const RESERVE_SHARE: u64 = 16;
const MAX_HOLE_CHECKS: u32 = 32;

#[derive(Debug, Default)]
struct Use {
    blobs: usize,
    hole_checks: u32,
    bytes: u64,
}

#[derive(Debug, Default)]
pub(crate) struct DeviceShares {
    devices: BTreeMap<DeviceId, Use>,
    total_bytes: u64,
    /// The limits of all devices together, and of each.
    pool_bytes: u64,
    pub(crate) budget_bytes: u64,
    /// The bytes that each stalled device had when it stopped. Its queue keeps them even if their job ends.
    stalled: BTreeMap<DeviceId, u64>,
}

impl DeviceShares {
    pub(crate) fn new(pool_bytes: u64) -> Self {
        Self { pool_bytes, ..Self::default() }
    }

    pub(crate) fn add_blob(&mut self, device: DeviceId) {
        self.change(device, |used| used.blobs += 1);
    }

    pub(crate) fn remove_blob(&mut self, device: DeviceId) {
        self.change(device, |used| used.blobs -= 1);
    }

    pub(crate) fn take(&mut self, device: DeviceId, kind: RequestKind, bytes: u64) {
        self.total_bytes += bytes;
        self.change(device, |used| {
            used.bytes += bytes;
            used.hole_checks += u32::from(kind == RequestKind::Hole);
        });
    }

    pub(crate) fn release(&mut self, device: DeviceId, kind: RequestKind, bytes: u64) {
        self.total_bytes -= bytes;
        self.change(device, |used| {
            used.bytes -= bytes;
            used.hole_checks -= u32::from(kind == RequestKind::Hole);
        });
    }

    fn change(&mut self, device: DeviceId, change: impl FnOnce(&mut Use)) {
        let used = self.devices.entry(device).or_default();
        change(used);
        if used.blobs == 0 && used.bytes == 0 && used.hole_checks == 0 {
            self.devices.remove(&device);
        }
    }

    /// Returns the bytes that are requested and not yet written.
    pub(crate) fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    fn bytes_of(&self, device: DeviceId) -> u64 {
        self.devices.get(&device).map_or(0, |used| used.bytes)
    }

    pub(crate) fn set_stalled(&mut self, devices: &[DeviceId]) {
        let held = |device| self.stalled.get(&device).copied().unwrap_or_else(|| self.bytes_of(device));
        self.stalled = devices.iter().map(|device| (*device, held(*device))).collect();
    }

    /// Whether a device may get another hole, which needs no buffer.
    pub(crate) fn allows_hole(&self, device: DeviceId) -> bool {
        self.devices.get(&device).is_none_or(|used| used.hole_checks < MAX_HOLE_CHECKS)
    }

    /// Whether a device may get another piece.
    pub(crate) fn allows(&self, device: DeviceId) -> bool {
        let own = self.bytes_of(device);
        let orphaned: u64 =
            self.stalled.iter().map(|(device, held)| held.saturating_sub(self.bytes_of(*device))).sum();
        let available = self.pool_bytes.saturating_sub(self.total_bytes + orphaned - own);
        let limit =
            if own == 0 { available } else { self.budget_bytes.min(available - available / RESERVE_SHARE) };
        (self.total_bytes == 0 || own + PIECE_BYTES <= limit) && !self.stalled.contains_key(&device)
    }

    pub(crate) fn allows_any(&self) -> bool {
        self.devices.keys().any(|device| self.allows(*device))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_that_write_nothing_leave_buffers_for_the_next() {
        let mut shares = DeviceShares { budget_bytes: u64::MAX, ..DeviceShares::new(512 * PIECE_BYTES) };
        let taken = [1, 2, 3].map(|device| {
            std::iter::from_fn(|| {
                shares.allows(device).then(|| shares.take(device, RequestKind::Piece, PIECE_BYTES))
            })
            .count()
        });
        assert_eq!(taken, [480, 30, 1]);
        shares.set_stalled(&[1]);
        shares.release(1, RequestKind::Piece, 480 * PIECE_BYTES);
        assert!(!shares.allows(3), "the queue still has the buffers of the cancelled job");
        shares.set_stalled(&[]);
        assert!(shares.allows(3));
    }

    #[test]
    fn each_device_has_its_own_hole_checks() {
        let mut shares = DeviceShares::new(PIECE_BYTES);
        (0..MAX_HOLE_CHECKS).for_each(|_| shares.take(1, RequestKind::Hole, 0));
        assert!(!shares.allows_hole(1) && shares.allows_hole(2));
    }
}
