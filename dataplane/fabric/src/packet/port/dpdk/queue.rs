//! One queue of a device as a [`FramePort`]. Each burst of frames is one call of the plugin.
//!
//! Payloads are copied into the device's frames. Attaching them as external buffers would need multi-segment
//! frames, which the memif driver of DPDK 22.11 corrupts.
#![allow(unsafe_code)]

use std::fmt;
use std::io;
use std::os::fd::BorrowedFd;
use std::slice;
use std::sync::Arc;

use super::device::Device;
use super::opened::OpenedDevice;
use super::table::{
    ARRIVED_BAD, ARRIVED_GOOD, BURST, FILL_CHECKSUM, FILL_IPV4, Frame, LINK_BYTES_SHIFT, NETWORK_BYTES_SHIFT,
    QueueHandle, Table,
};
use crate::packet::port::PortCounters;
use crate::packet::port::ether::{ChecksumRequest, ChecksumStatus, FrameCaps, FramePort, RxFrame, TxFrame};

/// Target size of a burst. Software drivers copy it, so it should fit into the L2 cache.
const BURST_BYTES: usize = 256 << 10;
/// Minimum number of frames in a burst, regardless of their size.
const BURST_MIN: usize = 4;
/// Vectorised drivers receive frames in groups of this size, and none if fewer are requested.
const RX_GROUP: usize = 8;
const _: () = assert!(BURST.is_multiple_of(RX_GROUP));

/// One queue of a device, in both directions. Owned by one worker.
pub struct DpdkPort {
    table: &'static Table,
    queue: *mut QueueHandle,
    /// The transmit mbufs. The filled ones come first and wait for space in the device. The others are empty.
    tx_batch: Batch,
    tx_pending: usize,
    /// Number of frames that the next receive burst requests.
    rx_burst_size: usize,
    counters: PortCounters,
    caps: FrameCaps,
    device: Arc<OpenedDevice>,
}

// SAFETY: a queue may be used from any thread, by one at a time: its methods need `&mut self`.
unsafe impl Send for DpdkPort {}

/// Mbufs that this port owns.
struct Batch {
    frames: [Frame; BURST],
    len: usize,
}

/// Frees received mbufs on drop, so that a panic does not leak them.
struct RxGuard<'a> {
    table: &'static Table,
    queue: *mut QueueHandle,
    frames: &'a mut [Frame],
}

impl Drop for RxGuard<'_> {
    fn drop(&mut self) {
        // SAFETY: the frames came from this queue and have no other owner.
        unsafe { (self.table.free)(self.queue, self.frames.as_mut_ptr(), self.frames.len() as u32) };
    }
}

impl fmt::Debug for DpdkPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DpdkPort").field("device", &self.device).field("counters", &self.counters).finish()
    }
}

impl DpdkPort {
    pub(super) fn new(table: &'static Table, queue: *mut QueueHandle, device: Arc<OpenedDevice>) -> Self {
        let caps = FrameCaps {
            mac: device.mac(),
            frame_max_bytes: device.frame_max_bytes(),
            lossless: device.device().lossless(),
            line_rate_bytes_per_s: device.link().rate_bytes_per_s,
            wakes: false,
            checksums: device.offloads_checksums(),
            interface: device.interface(),
        };
        let tx_batch = Batch { frames: [Frame::NONE; BURST], len: 0 };
        Self {
            table,
            queue,
            tx_batch,
            tx_pending: 0,
            rx_burst_size: BURST,
            counters: PortCounters::default(),
            caps,
            device,
        }
    }

    /// Returns the device that this queue belongs to.
    pub fn device(&self) -> &Arc<OpenedDevice> {
        &self.device
    }

    /// Passes as many filled mbufs to the device as it accepts.
    fn flush(&mut self) {
        if self.tx_pending == 0 {
            return;
        }
        let frames = &mut self.tx_batch.frames;
        // SAFETY: this port owns the filled frames at the start of the batch.
        let sent = unsafe { (self.table.tx_burst)(self.queue, frames.as_mut_ptr(), self.tx_pending as u32) }
            as usize;
        self.counters.tx_datagrams += sent as u64;
        self.counters.tx_bytes += frames[..sent].iter().map(|frame| u64::from(frame.len)).sum::<u64>();
        frames.copy_within(sent..self.tx_batch.len, 0);
        self.tx_batch.len -= sent;
        self.tx_pending -= sent;
    }
}

fn tx_offload_flags(request: Option<ChecksumRequest>) -> u32 {
    request.map_or(0, |request| {
        FILL_CHECKSUM
            | if request.ipv4 { FILL_IPV4 } else { 0 }
            | u32::from(request.l2_len) << LINK_BYTES_SHIFT
            | u32::from(request.l3_len) << NETWORK_BYTES_SHIFT
    })
}

impl FramePort for DpdkPort {
    fn name(&self) -> &'static str {
        "dpdk"
    }

    fn caps(&self) -> FrameCaps {
        self.caps
    }

    fn rx_burst(&mut self, callback: &mut dyn FnMut(RxFrame<'_>)) -> io::Result<usize> {
        let mut frames = [Frame::NONE; BURST];
        // SAFETY: `frames` has `BURST` entries, and the requested count is at most `BURST`.
        let count =
            unsafe { (self.table.rx_burst)(self.queue, frames.as_mut_ptr(), self.rx_burst_size as u32) }
                as usize;
        if count == 0 {
            return Ok(0);
        }
        let bytes: usize = frames[..count].iter().map(|frame| frame.len as usize).sum();
        self.rx_burst_size = (BURST_BYTES * count / bytes.max(1)).clamp(BURST_MIN, BURST);
        if matches!(self.device.device(), Device::Pci { .. }) {
            self.rx_burst_size = self.rx_burst_size.next_multiple_of(RX_GROUP);
        }
        let rx_guard = RxGuard { table: self.table, queue: self.queue, frames: &mut frames[..count] };
        for frame in &mut *rx_guard.frames {
            self.counters.rx_datagrams += 1;
            self.counters.rx_bytes += u64::from(frame.len);
            let checksum = match frame.flags {
                ARRIVED_GOOD => ChecksumStatus::Good,
                ARRIVED_BAD => ChecksumStatus::Bad,
                _ => ChecksumStatus::Unknown,
            };
            // SAFETY: this port owns the mbuf, which has `len` initialised bytes.
            let frame = unsafe { slice::from_raw_parts_mut(frame.data, frame.len as usize) };
            callback(RxFrame { frame, checksum });
        }
        drop(rx_guard);
        Ok(count)
    }

    fn tx_burst(&mut self, fill: &mut dyn FnMut(&mut [u8]) -> Option<TxFrame>) -> io::Result<usize> {
        self.flush();
        if self.tx_pending > 0 {
            self.counters.tx_full += 1;
            return Ok(0);
        }
        let mut filled = 0;
        let mut bytes = 0;
        while filled < BURST_MIN || bytes < BURST_BYTES {
            if self.tx_pending == self.tx_batch.len {
                if self.tx_pending == BURST {
                    break;
                }
                let empty = &mut self.tx_batch.frames[self.tx_pending..];
                // SAFETY: the pointer and the count describe one slice.
                let allocated =
                    unsafe { (self.table.alloc)(self.queue, empty.as_mut_ptr(), empty.len() as u32) };
                if allocated == 0 {
                    self.counters.tx_full += 1;
                    break;
                }
                debug_assert!(
                    empty[..allocated as usize]
                        .iter()
                        .all(|frame| frame.len as usize >= self.caps.frame_max_bytes)
                );
                self.tx_batch.len += allocated as usize;
            }
            let frame = &mut self.tx_batch.frames[self.tx_pending];
            // SAFETY: this port owns the mbuf, which holds a frame of maximum size. EAL has zeroed the
            // memory.
            let buffer = unsafe { slice::from_raw_parts_mut(frame.data, self.caps.frame_max_bytes) };
            let Some(tx_frame) = fill(buffer) else { break };
            frame.len = tx_frame.len.min(buffer.len()) as u32;
            frame.flags = tx_offload_flags(tx_frame.checksum);
            bytes += frame.len as usize;
            self.tx_pending += 1;
            filled += 1;
        }
        self.flush();
        Ok(filled)
    }

    fn arm(&mut self) -> io::Result<bool> {
        Ok(false)
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }

    fn counters(&self) -> PortCounters {
        let mut counters = self.counters;
        let statistics = self.device.statistics();
        counters.rx_dropped =
            statistics.rx_missed + statistics.rx_errors + statistics.rx_no_mbuf + statistics.rx_unjoined;
        counters.tx_dropped = statistics.tx_errors;
        counters
    }
}

impl Drop for DpdkPort {
    fn drop(&mut self) {
        let Batch { frames, len } = &mut self.tx_batch;
        // SAFETY: this port owns the first `len` frames.
        unsafe { (self.table.free)(self.queue, frames.as_mut_ptr(), *len as u32) };
    }
}
