//! One queue of an interface: a socket, its rings and its memory. This file alone decides who owns a chunk:
//!
//! - The kernel owns a chunk for receiving from the moment it is in the fill ring until it comes back in the
//!   receive ring.
//! - The kernel owns a group for sending from the moment it is in the send ring until all its chunks are in
//!   the completion ring.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use super::XdpError;
use super::ring::{CONTINUED, Descriptor};
use super::socket::{Rings, Socket};
use super::umem::{CHUNK_BYTES, Umem};
use crate::packet::port::PortCounters;
use crate::packet::port::ether::{ChecksumStatus, RxFrame, TxFrame};

/// Frames in one burst.
const BURST: u32 = 64;
/// Maximum system calls to send one burst. In copy mode, the kernel takes at least 32 descriptors in each.
const CALLS_PER_BURST: u32 = 8;

/// The dimensions of a queue.
#[derive(Debug, Clone, Copy)]
pub(super) struct QueueSize {
    pub(super) receive_chunks: u32,
    pub(super) send_frames: u32,
    pub(super) frame_max_bytes: usize,
    /// Whether a frame may be in several chunks.
    pub(super) multi_buffer: bool,
}

/// Returns the pinned memory of `queues` queues, of which only the first sends.
pub(super) fn pinned_bytes(
    queues: u32,
    receive_chunks: u32,
    send_frames: u32,
    frame_max_bytes: usize,
) -> u64 {
    let group = frame_max_bytes.div_ceil(CHUNK_BYTES) as u64;
    let queues = u64::from(queues);
    (queues * u64::from(receive_chunks) + (queues - 1 + u64::from(send_frames)) * group) * CHUNK_BYTES as u64
}

pub(super) struct Queue {
    rings: Rings,
    socket: Socket,
    umem: Umem,
    /// Unused transmit groups.
    free_groups: Vec<u32>,
    /// Number of descriptors in flight for each group.
    in_flight: Box<[u32]>,
    frame_max_bytes: usize,
    reassembly: Reassembly,
    pub(super) counters: PortCounters,
}

impl Queue {
    /// A queue that is not bound yet.
    pub(super) fn new(size: QueueSize) -> Result<Self, XdpError> {
        let QueueSize { receive_chunks, send_frames, frame_max_bytes, multi_buffer } = size;
        let socket = Socket::new().map_err(|error| XdpError::from_call("socket", error))?;
        let chunks = receive_chunks as usize + send_frames as usize * frame_max_bytes.div_ceil(CHUNK_BYTES);
        let umem = Umem::new(receive_chunks, send_frames, frame_max_bytes)
            .map_err(|error| XdpError::Memory { bytes: chunks * CHUNK_BYTES, error })?;
        umem.register(socket.as_fd()).map_err(|error| match error.raw_os_error() {
            Some(libc::ENOBUFS) => XdpError::LockedMemory { bytes: umem.bytes() },
            _ => XdpError::Memory { bytes: umem.bytes(), error },
        })?;
        let descriptors = (send_frames * umem.chunks_per_group()).next_power_of_two();
        let mut rings = socket
            .create_rings(receive_chunks, descriptors)
            .map_err(|error| XdpError::from_call("setting up its rings", error))?;
        for chunk in umem.receive_chunks() {
            rings.fill.push(chunk);
        }
        rings.fill.submit();
        Ok(Self {
            rings,
            socket,
            umem,
            free_groups: (0..send_frames).rev().collect(),
            in_flight: vec![0; send_frames as usize].into(),
            frame_max_bytes,
            reassembly: Reassembly::new(if multi_buffer { frame_max_bytes } else { 0 }),
            counters: PortCounters::default(),
        })
    }

    pub(super) fn socket(&self) -> &Socket {
        &self.socket
    }

    pub(super) fn is_huge(&self) -> bool {
        self.umem.is_huge()
    }

    /// Whether the receive ring has entries.
    pub(super) fn has_rx_pending(&mut self) -> bool {
        self.rings.receive.refresh() > 0
    }

    pub(super) fn receive(&mut self, callback: &mut dyn FnMut(RxFrame<'_>)) -> io::Result<usize> {
        let available = self.rings.receive.available();
        if available == 0 {
            return Ok(0);
        }
        let count = available.min(BURST);
        let mut frames = 0;
        for index in 0..count {
            let fragment = self.rings.receive.peek(index);
            let continued = fragment.options & CONTINUED != 0;
            let bytes = self.umem.bytes_mut(fragment.address, fragment.len as usize);
            let frame = if continued || self.reassembly.in_progress() {
                self.reassembly.add(bytes.as_deref(), continued)
            } else {
                bytes.map_or(Reassembled::Damaged, Reassembled::Complete)
            };
            match frame {
                Reassembled::Partial => {}
                Reassembled::Complete(frame) => {
                    self.counters.rx_datagrams += 1;
                    self.counters.rx_bytes += frame.len() as u64;
                    callback(RxFrame { frame, checksum: ChecksumStatus::Unknown });
                    frames += 1;
                }
                Reassembled::Damaged => self.counters.rx_dropped += 1,
            }
            if let Some(chunk) = self.umem.receive_chunk_of(fragment.address) {
                // The fill ring can hold all chunks: see `Socket::rings`.
                self.rings.fill.push(chunk);
            }
        }
        self.rings.receive.release(count);
        if self.rings.fill.submit() && self.rings.fill.needs_wakeup() {
            self.counters.calls += 1;
            self.socket.wake_receiver()?;
        }
        Ok(frames)
    }

    pub(super) fn send(&mut self, fill: &mut dyn FnMut(&mut [u8]) -> Option<TxFrame>) -> io::Result<usize> {
        self.reap();
        let mut frames = 0;
        while frames < BURST {
            let Some(group) = self.free_groups.last().copied() else {
                self.counters.tx_full += 1;
                break;
            };
            if !self.rings.send.has_space(self.umem.chunks_per_group()) {
                self.counters.tx_full += 1;
                break;
            }
            let start = self.umem.group_address(group);
            let Some(buffer) = self.umem.bytes_mut(start, self.frame_max_bytes) else { break };
            let Some(tx_frame) = fill(buffer) else { break };
            if tx_frame.len == 0 || tx_frame.len > self.frame_max_bytes {
                self.counters.tx_dropped += 1;
                continue;
            }
            self.free_groups.pop();
            self.in_flight[group as usize] = self.push(start, tx_frame.len);
            self.counters.tx_datagrams += 1;
            self.counters.tx_bytes += tx_frame.len as u64;
            frames += 1;
        }
        self.rings.send.submit();
        self.flush()?;
        Ok(frames as usize)
    }

    /// Adds one descriptor for each chunk of a frame to the send ring, and returns their number.
    fn push(&mut self, start: u64, len: usize) -> u32 {
        let fragment_count = len.div_ceil(CHUNK_BYTES);
        for fragment in 0..fragment_count {
            let offset = fragment * CHUNK_BYTES;
            self.rings.send.push(Descriptor {
                address: start + offset as u64,
                len: (len - offset).min(CHUNK_BYTES) as u32,
                options: if fragment + 1 < fragment_count { CONTINUED } else { 0 },
            });
        }
        fragment_count as u32
    }

    /// Wakes the kernel if it needs that to process the send ring.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        let mut waiting = self.rings.send.unconsumed();
        for _ in 0..CALLS_PER_BURST {
            if waiting == 0 || !self.rings.send.needs_wakeup() {
                break;
            }
            self.counters.calls += 1;
            self.socket.wake_sender()?;
            let before = waiting;
            waiting = self.rings.send.unconsumed();
            if waiting == before {
                break;
            }
        }
        Ok(())
    }

    /// Reclaims the groups whose transmission has completed.
    fn reap(&mut self) {
        let completed = self.rings.completion.refresh();
        for i in 0..completed {
            let address = self.rings.completion.peek(i);
            if let Some(group) = self.umem.group_of(address)
                && let Some(fragment_count) = self.in_flight.get_mut(group as usize)
                && *fragment_count > 0
            {
                *fragment_count -= 1;
                if *fragment_count == 0 {
                    self.free_groups.push(group);
                }
            }
        }
        if completed > 0 {
            self.rings.completion.release(completed);
        }
    }

    /// Whether a transmit group is free.
    pub(super) fn has_space(&mut self) -> bool {
        self.reap();
        !self.free_groups.is_empty()
    }
}

impl AsFd for Queue {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Reassembles multi-buffer frames incrementally. If the ring is full, a driver may deliver only the first
/// buffers of a frame, so reception must never wait for the rest.
struct Reassembly {
    bytes: Box<[u8]>,
    /// Length of the partial frame, if there is one.
    len: Option<usize>,
    /// Whether the frame is too long or had an invalid descriptor.
    damaged: bool,
}

/// The state of a frame after adding a buffer.
#[derive(Debug, PartialEq, Eq)]
enum Reassembled<'a> {
    Partial,
    Complete(&'a mut [u8]),
    Damaged,
}

impl Reassembly {
    fn new(frame_max_bytes: usize) -> Self {
        Self { bytes: vec![0; frame_max_bytes].into(), len: None, damaged: false }
    }

    fn in_progress(&self) -> bool {
        self.len.is_some()
    }

    /// Adds the next buffer. `None` stands for an invalid descriptor.
    fn add(&mut self, fragment: Option<&[u8]>, continued: bool) -> Reassembled<'_> {
        let start = self.len.unwrap_or(0);
        let buffer = fragment
            .and_then(|fragment| Some((fragment, self.bytes.get_mut(start..start + fragment.len())?)));
        match buffer {
            Some((fragment, buffer)) => {
                buffer.copy_from_slice(fragment);
                self.len = Some(start + fragment.len());
            }
            None => (self.len, self.damaged) = (Some(start), true),
        }
        if continued {
            return Reassembled::Partial;
        }
        let len = self.len.take().unwrap_or(0);
        if std::mem::take(&mut self.damaged) {
            Reassembled::Damaged
        } else {
            Reassembled::Complete(&mut self.bytes[..len])
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multi_buffer_frames_are_reassembled() {
        let mut reassembly = Reassembly::new(10);
        for _ in 0..2 {
            assert_eq!(reassembly.add(Some(&[1; 4]), true), Reassembled::Partial);
            assert!(reassembly.in_progress());
            assert_eq!(reassembly.add(Some(&[2; 4]), true), Reassembled::Partial);
            assert_eq!(
                reassembly.add(Some(&[3; 2]), false),
                Reassembled::Complete(&mut [1, 1, 1, 1, 2, 2, 2, 2, 3, 3])
            );
            assert!(!reassembly.in_progress());
        }
    }

    #[test]
    fn a_truncated_frame_damages_only_the_next_one() {
        let mut reassembly = Reassembly::new(10);
        assert_eq!(reassembly.add(Some(&[1; 4]), true), Reassembled::Partial);
        // The rest of the first frame never arrives.
        assert_eq!(reassembly.add(Some(&[2; 4]), true), Reassembled::Partial);
        assert_eq!(reassembly.add(Some(&[2; 4]), false), Reassembled::Damaged);
        assert_eq!(reassembly.add(Some(&[3; 4]), true), Reassembled::Partial);
        assert_eq!(reassembly.add(None, true), Reassembled::Partial);
        assert_eq!(reassembly.add(Some(&[3; 4]), false), Reassembled::Damaged);
        assert_eq!(reassembly.add(Some(&[4; 3]), true), Reassembled::Partial);
        assert_eq!(reassembly.add(Some(&[4; 3]), false), Reassembled::Complete(&mut [4; 6]));
    }
}
