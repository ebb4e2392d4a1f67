//! Divides the buffers among the devices that pieces are written to.
//!
//! A piece keeps its buffer until it is written. So each device has its own budget, and may take only a part of the
//! buffers that the others have left. A device that stops then holds up no other.

use std::collections::BTreeMap;

use velo_object::PIECE_BYTES;

/// Identifies a device. The planner only compares these numbers.
pub type DeviceId = u64;

/// A device leaves 1/n of the available buffers for the next one.
const RESERVE_SHARE: u64 = 16;

#[derive(Debug, Default)]
struct Use {
    blobs: usize,
    bytes: u64,
}

#[derive(Debug, Default)]
pub(crate) struct DeviceShares {
    devices: BTreeMap<DeviceId, Use>,
    total_bytes: u64,
    /// The limits of all devices together, and of each.
    pool_bytes: u64,
    pub(crate) budget_bytes: u64,
    pub(crate) stalled: Vec<DeviceId>,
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

    pub(crate) fn take(&mut self, device: DeviceId, bytes: u64) {
        self.total_bytes += bytes;
        self.change(device, |used| used.bytes += bytes);
    }

    pub(crate) fn release(&mut self, device: DeviceId, bytes: u64) {
        self.total_bytes -= bytes;
        self.change(device, |used| used.bytes -= bytes);
    }

    fn change(&mut self, device: DeviceId, change: impl FnOnce(&mut Use)) {
        let used = self.devices.entry(device).or_default();
        change(used);
        if used.blobs == 0 && used.bytes == 0 {
            self.devices.remove(&device);
        }
    }

    /// Returns the bytes that are requested and not yet written.
    pub(crate) fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    /// Whether a device may get another piece.
    pub(crate) fn allows(&self, device: DeviceId) -> bool {
        let own = self.devices.get(&device).map_or(0, |used| used.bytes);
        let available = self.pool_bytes.saturating_sub(self.total_bytes - own);
        let limit =
            if own == 0 { available } else { self.budget_bytes.min(available - available / RESERVE_SHARE) };
        (self.total_bytes == 0 || own + PIECE_BYTES <= limit) && !self.stalled.contains(&device)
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
            std::iter::from_fn(|| shares.allows(device).then(|| shares.take(device, PIECE_BYTES))).count()
        });
        assert_eq!(taken, [480, 30, 1]);
        shares.release(1, 480 * PIECE_BYTES);
        assert!(shares.allows(3));
    }
}
