//! Ports: a device that is configured, and its queues.

use std::ffi::{CStr, c_int};
use std::sync::atomic::{AtomicU64, Ordering};

use velo_fabric::packet::port::dpdk::table::{LinkInfo, PortInfo, PortRequest, Statistics};

use crate::mempool::Mempool;
use crate::shim::{self, RteMempool};

/// `struct velo_queue`: the state of one queue for the burst functions, in its own cache line.
#[repr(C, align(64))]
pub(crate) struct Queue {
    mempool: *mut RteMempool,
    unjoined: AtomicU64,
    refused: AtomicU64,
    port: u16,
    index: u16,
}

/// A started device. Dropping it stops and closes it and frees its mempool.
pub(crate) struct Port {
    device: Device,
    queues: Box<[Queue]>,
    // Dropped after the device has released its mbufs.
    _mempool: Mempool,
}

/// A configured device, which is closed on drop.
struct Device {
    number: u16,
    started: bool,
}

impl Drop for Device {
    fn drop(&mut self) {
        // SAFETY: this value owns the device.
        unsafe { shim::velo_port_close(self.number, c_int::from(self.started)) };
    }
}

/// Stores a DPDK return code in `info` and converts it to a result.
fn check_status(rc: c_int, info: &mut PortInfo) -> Result<(), ()> {
    info.error = rc;
    if rc == 0 { Ok(()) } else { Err(()) }
}

impl Port {
    /// Configures and starts the device `name`. On failure, `info` has the error, and a configured device
    /// is closed.
    pub(crate) fn open(name: &CStr, request: &PortRequest, info: &mut PortInfo) -> Result<Self, ()> {
        *info = PortInfo { numa_node: -1, ..PortInfo::default() };
        let mut number = 0;
        // SAFETY: `name` is a C string, and the other pointers are valid.
        let rc = unsafe { shim::velo_port_configure(name.as_ptr(), request, info, &mut number) };
        check_status(rc, info)?;
        let device = Device { number, started: false };
        info.stage = STAGE_MEMPOOL;
        // SAFETY: the device is configured.
        let ring_mbufs = unsafe { shim::velo_port_mbufs(number, info) };
        let mbufs = mbufs_per_queue(request, ring_mbufs).saturating_mul(request.queues);
        let mempool = match Mempool::new(mbufs, request.data_bytes, info.numa_node) {
            Ok(mempool) => mempool,
            Err(error) => {
                info.error = error.min(-1);
                return Err(());
            }
        };
        let queue = |index| Queue {
            mempool: mempool.as_ptr(),
            unjoined: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            port: number,
            index,
        };
        let queues: Box<[Queue]> = (0..request.queues as u16).map(queue).collect();
        // Queues may hold mbufs from here on. Dropping `port` after a failure closes the device before it
        // frees the mempool.
        let mut port = Self { device, queues, _mempool: mempool };
        for queue in &port.queues {
            let mut stage = 0;
            // SAFETY: the device is configured and not started; the mempool outlives it.
            let rc = unsafe { shim::velo_port_queue(number, queue.index, info, queue.mempool, &mut stage) };
            info.stage = stage;
            check_status(rc, info)?;
        }
        // SAFETY: the device and all its queues are configured.
        let rc = unsafe { shim::velo_port_start(number, request, info) };
        check_status(rc, info)?;
        port.device.started = true;
        Ok(port)
    }

    pub(crate) fn queue(&self, index: usize) -> Option<&Queue> {
        self.queues.get(index)
    }

    pub(crate) fn link(&self) -> LinkInfo {
        let mut link = LinkInfo::default();
        // SAFETY: the device is open as long as `self` exists.
        unsafe { shim::velo_port_link(self.device.number, &mut link) };
        link
    }

    pub(crate) fn statistics(&self) -> Statistics {
        let mut statistics = Statistics::default();
        // SAFETY: as in `link`.
        unsafe { shim::velo_port_statistics(self.device.number, &mut statistics) };
        for queue in &self.queues {
            statistics.rx_unjoined += queue.unjoined.load(Ordering::Relaxed);
            statistics.tx_errors += queue.refused.load(Ordering::Relaxed);
        }
        statistics
    }
}

/// Returns the number of mbufs for each queue. The request covers two rings and the mbufs in flight. It is
/// raised if the driver's rings need more than assumed (`ring_mbufs`).
fn mbufs_per_queue(request: &PortRequest, ring_mbufs: u32) -> u32 {
    let in_flight = request.mbufs.saturating_sub(request.descriptors.saturating_mul(2));
    request.mbufs.max(ring_mbufs.saturating_add(in_flight))
}

/// Index into [`STAGES`](velo_fabric::packet::port::dpdk::table::STAGES).
const STAGE_MEMPOOL: u32 = 3;
