//! An open DPDK device: its capabilities, link state and statistics.
#![allow(unsafe_code)]

use std::fmt;

use super::device::Device;
use super::table::{
    LinkInfo, OFFLOAD_TX_CHECKSUM, PortHandle, PortInfo, STEERING_FLOW, STEERING_HASH, Statistics, Table,
};
use crate::packet::port::ether::Mac;

/// The method by which a device distributes received frames to its queues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Steering {
    /// There is one queue, or each shared-memory queue is paired with the peer's queue of the same index.
    Paired,
    /// Flow rules: queue k receives the UDP port `udp_port + k`.
    Flow,
    /// A hash of addresses and ports (RSS).
    Hash,
}

/// A device's link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Link {
    /// Whether it is up.
    pub up: bool,
    /// The link speed, if known.
    pub rate_bytes_per_s: Option<u64>,
}

/// An open device. It is closed when its last port is dropped.
pub struct OpenedDevice {
    pub(super) port: *mut PortHandle,
    pub(super) info: PortInfo,
    pub(super) device: Device,
    pub(super) frame_max_bytes: usize,
    pub(super) interface: Option<u32>,
    pub(super) table: &'static Table,
}

// SAFETY: the plugin's port functions are thread-safe. Only queues need exclusive access.
unsafe impl Send for OpenedDevice {}
// SAFETY: as above.
unsafe impl Sync for OpenedDevice {}

impl fmt::Debug for OpenedDevice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OpenedDevice").field("device", &self.device).field("answer", &self.info).finish()
    }
}

impl OpenedDevice {
    /// Returns the configuration of the device.
    pub fn device(&self) -> &Device {
        &self.device
    }

    /// Its hardware address.
    pub fn mac(&self) -> Mac {
        Mac(self.info.mac)
    }

    /// The largest frame.
    pub fn frame_max_bytes(&self) -> usize {
        self.frame_max_bytes
    }

    /// Returns the index of the kernel interface that shares the device, if any.
    pub fn interface(&self) -> Option<u32> {
        self.interface
    }

    /// Whether transmit checksum offload is enabled.
    pub fn offloads_checksums(&self) -> bool {
        self.info.offloads & OFFLOAD_TX_CHECKSUM != 0
    }

    /// Returns the method that distributes received frames to queues.
    pub fn steering(&self) -> Steering {
        match self.info.steering {
            STEERING_FLOW => Steering::Flow,
            STEERING_HASH => Steering::Hash,
            _ => Steering::Paired,
        }
    }

    /// Returns the NUMA node, if known.
    pub fn numa_node(&self) -> Option<u32> {
        u32::try_from(self.info.numa_node).ok()
    }

    /// Returns the current link state.
    pub fn link(&self) -> Link {
        let mut info = LinkInfo::default();
        // SAFETY: the port is open.
        unsafe { (self.table.link)(self.port, &mut info) };
        // The speed that virtual devices report is meaningless.
        let has_speed = matches!(self.device, Device::Pci { .. }) && info.megabits_per_s != 0;
        let rate_bytes_per_s = has_speed.then(|| u64::from(info.megabits_per_s) * 1_000_000 / 8);
        Link { up: info.up != 0, rate_bytes_per_s }
    }

    /// Returns the device's counters.
    pub fn statistics(&self) -> Statistics {
        let mut info = Statistics::default();
        // SAFETY: the port is open.
        unsafe { (self.table.statistics)(self.port, &mut info) };
        info
    }
}

impl Drop for OpenedDevice {
    fn drop(&mut self) {
        // SAFETY: the handle came from `open`. Every `DpdkPort` holds a reference to this device, so all have
        // been dropped and have freed their mbufs.
        unsafe { (self.table.close)(self.port) };
    }
}
