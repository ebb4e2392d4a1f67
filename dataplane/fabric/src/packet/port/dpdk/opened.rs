//! An open DPDK device: its capabilities, link state and statistics.
#![allow(unsafe_code)]

use std::fmt;

use super::device::Device;
use super::table::{
    LinkAnswer, OFFLOAD_FILLS, PortAnswer, PortHandle, STEERING_FLOW, STEERING_HASH, Statistics, Table,
};
use crate::packet::port::ether::Mac;

/// How a device sorts what arrives into its queues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Steering {
    /// One queue; or, of shared memory, what the peer puts into its queue of the same number.
    Paired,
    /// By flow rules: queue k gets the UDP port `udp_port + k`.
    Flow,
    /// By a hash over addresses and ports.
    Hash,
}

/// A device's link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Link {
    /// Whether it is up.
    pub up: bool,
    /// Its rate, where the device knows one.
    pub rate_bytes_per_s: Option<u64>,
}

/// A device that is open. Closed with the last of its ports.
pub struct OpenedDevice {
    pub(super) port: *mut PortHandle,
    pub(super) answer: PortAnswer,
    pub(super) device: Device,
    pub(super) frame_max_bytes: usize,
    pub(super) interface: Option<u32>,
    pub(super) table: &'static Table,
}

// SAFETY: the plugin's functions of a port may be called from any thread at any time; only queues have one owner.
unsafe impl Send for OpenedDevice {}
// SAFETY: as above.
unsafe impl Sync for OpenedDevice {}

impl fmt::Debug for OpenedDevice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OpenedDevice").field("device", &self.device).field("answer", &self.answer).finish()
    }
}

impl OpenedDevice {
    /// What it was configured as.
    pub fn device(&self) -> &Device {
        &self.device
    }

    /// Its hardware address.
    pub fn mac(&self) -> Mac {
        Mac(self.answer.mac)
    }

    /// The largest frame.
    pub fn frame_max_bytes(&self) -> usize {
        self.frame_max_bytes
    }

    /// The kernel's number of the interface that the device is shared with, if it is.
    pub fn interface(&self) -> Option<u32> {
        self.interface
    }

    /// Whether it fills in checksums of what departs.
    pub fn fills_checksums(&self) -> bool {
        self.answer.offloads & OFFLOAD_FILLS != 0
    }

    /// How it sorts what arrives into queues.
    pub fn steering(&self) -> Steering {
        match self.answer.steering {
            STEERING_FLOW => Steering::Flow,
            STEERING_HASH => Steering::Hash,
            _ => Steering::Paired,
        }
    }

    /// Its NUMA node, where it has one.
    pub fn numa_node(&self) -> Option<u32> {
        u32::try_from(self.answer.numa_node).ok()
    }

    /// Its link, now.
    pub fn link(&self) -> Link {
        let mut answer = LinkAnswer::default();
        // SAFETY: the port is open.
        unsafe { (self.table.link)(self.port, &mut answer) };
        // Virtual devices name a rate that means nothing.
        let known = matches!(self.device, Device::Pci { .. }) && answer.megabits_per_s != 0;
        let rate_bytes_per_s = known.then(|| u64::from(answer.megabits_per_s) * 1_000_000 / 8);
        Link { up: answer.up != 0, rate_bytes_per_s }
    }

    /// Its own counters.
    pub fn statistics(&self) -> Statistics {
        let mut answer = Statistics::default();
        // SAFETY: the port is open.
        unsafe { (self.table.statistics)(self.port, &mut answer) };
        answer
    }
}

impl Drop for OpenedDevice {
    fn drop(&mut self) {
        // SAFETY: made by `open`; every queue's owner holds this value, and has given its mbufs back.
        unsafe { (self.table.close)(self.port) };
    }
}
