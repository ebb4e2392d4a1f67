//! One queue of an interface: a socket, its rings and its memory. This file alone decides who owns a chunk:
//!
//! - The kernel owns a chunk for receiving from the moment it is in the fill ring until it comes back in the receive ring.
//! - The kernel owns a group for sending from the moment it is in the send ring until all its chunks are in the completion ring.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use super::XdpError;
use super::ring::{CONTINUED, Descriptor};
use super::socket::{Rings, Socket};
use super::umem::{CHUNK_BYTES, Umem};
use crate::packet::port::PortCounters;
use crate::packet::port::ether::{FrameArrival, FrameDeparture, Verdict};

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
    pub(super) fragments: bool,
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
    free: Vec<u32>,
    /// Number of descriptors in flight for each group.
    on_the_way: Box<[u32]>,
    frame_max_bytes: usize,
    joining: Joining,
    pub(super) counters: PortCounters,
}

impl Queue {
    /// A queue that is not bound yet.
    pub(super) fn new(size: QueueSize) -> Result<Self, XdpError> {
        let QueueSize { receive_chunks, send_frames, frame_max_bytes, fragments } = size;
        let socket = Socket::new().map_err(|error| XdpError::of_call("socket", error))?;
        let chunks = receive_chunks as usize + send_frames as usize * frame_max_bytes.div_ceil(CHUNK_BYTES);
        let umem = Umem::new(receive_chunks, send_frames, frame_max_bytes)
            .map_err(|error| XdpError::Memory { bytes: chunks * CHUNK_BYTES, error })?;
        umem.register(socket.as_fd()).map_err(|error| match error.raw_os_error() {
            Some(libc::ENOBUFS) => XdpError::LockedMemory { bytes: umem.bytes() },
            _ => XdpError::Memory { bytes: umem.bytes(), error },
        })?;
        let descriptors = (send_frames * umem.chunks_per_group()).next_power_of_two();
        let mut rings = socket
            .rings(receive_chunks, descriptors)
            .map_err(|error| XdpError::of_call("setting up its rings", error))?;
        for chunk in umem.receive_chunks() {
            rings.fill.push(chunk);
        }
        rings.fill.submit();
        Ok(Self {
            rings,
            socket,
            umem,
            free: (0..send_frames).rev().collect(),
            on_the_way: vec![0; send_frames as usize].into(),
            frame_max_bytes,
            joining: Joining::new(if fragments { frame_max_bytes } else { 0 }),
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
    pub(super) fn has_arrivals(&mut self) -> bool {
        self.rings.receive.look() > 0
    }

    pub(super) fn receive(&mut self, each: &mut dyn FnMut(FrameArrival<'_>)) -> io::Result<usize> {
        let available = self.rings.receive.available();
        if available == 0 {
            return Ok(0);
        }
        let (taken, mut frames) = (available.min(BURST), 0);
        for ahead in 0..taken {
            let piece = self.rings.receive.peek(ahead);
            let goes_on = piece.options & CONTINUED != 0;
            let bytes = self.umem.bytes_mut(piece.address, piece.len as usize);
            let frame = if goes_on || self.joining.has_begun() {
                self.joining.add(bytes.as_deref(), goes_on)
            } else {
                bytes.map_or(Joined::Damaged, Joined::Whole)
            };
            match frame {
                Joined::Begun => {}
                Joined::Whole(frame) => {
                    self.counters.rx_datagrams += 1;
                    self.counters.rx_bytes += frame.len() as u64;
                    each(FrameArrival { frame, checksum: Verdict::Unknown });
                    frames += 1;
                }
                Joined::Damaged => self.counters.rx_dropped += 1,
            }
            if let Some(chunk) = self.umem.receive_chunk_of(piece.address) {
                // The fill ring can hold all chunks: see `Socket::rings`.
                self.rings.fill.push(chunk);
            }
        }
        self.rings.receive.release(taken);
        if self.rings.fill.submit() && self.rings.fill.needs_wakeup() {
            self.counters.calls += 1;
            self.socket.wake_receiver()?;
        }
        Ok(frames)
    }

    pub(super) fn send(
        &mut self,
        fill: &mut dyn FnMut(&mut [u8]) -> Option<FrameDeparture>,
    ) -> io::Result<usize> {
        self.reap();
        let mut frames = 0;
        while frames < BURST {
            let Some(group) = self.free.last().copied() else {
                self.counters.tx_full += 1;
                break;
            };
            if !self.rings.send.has_room(self.umem.chunks_per_group()) {
                self.counters.tx_full += 1;
                break;
            }
            let start = self.umem.group_address(group);
            let Some(space) = self.umem.bytes_mut(start, self.frame_max_bytes) else { break };
            let Some(departure) = fill(space) else { break };
            if departure.len == 0 || departure.len > self.frame_max_bytes {
                self.counters.tx_dropped += 1;
                continue;
            }
            self.free.pop();
            self.on_the_way[group as usize] = self.push(start, departure.len);
            self.counters.tx_datagrams += 1;
            self.counters.tx_bytes += departure.len as u64;
            frames += 1;
        }
        self.rings.send.submit();
        self.flush()?;
        Ok(frames as usize)
    }

    /// Adds one descriptor for each chunk of a frame to the send ring, and returns their number.
    fn push(&mut self, start: u64, len: usize) -> u32 {
        let pieces = len.div_ceil(CHUNK_BYTES);
        for piece in 0..pieces {
            let done = piece * CHUNK_BYTES;
            self.rings.send.push(Descriptor {
                address: start + done as u64,
                len: (len - done).min(CHUNK_BYTES) as u32,
                options: if piece + 1 < pieces { CONTINUED } else { 0 },
            });
        }
        pieces as u32
    }

    /// Wakes the kernel if it needs that to process the send ring.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        let mut waiting = self.rings.send.waiting();
        for _ in 0..CALLS_PER_BURST {
            if waiting == 0 || !self.rings.send.needs_wakeup() {
                break;
            }
            self.counters.calls += 1;
            self.socket.wake_sender()?;
            let before = waiting;
            waiting = self.rings.send.waiting();
            if waiting == before {
                break;
            }
        }
        Ok(())
    }

    /// Reclaims the groups whose transmission has completed.
    fn reap(&mut self) {
        let done = self.rings.completion.look();
        for i in 0..done {
            let address = self.rings.completion.peek(i);
            if let Some(group) = self.umem.group_of(address)
                && let Some(pieces) = self.on_the_way.get_mut(group as usize)
                && *pieces > 0
            {
                *pieces -= 1;
                if *pieces == 0 {
                    self.free.push(group);
                }
            }
        }
        if done > 0 {
            self.rings.completion.release(done);
        }
    }

    /// Whether a transmit group is free.
    pub(super) fn has_room(&mut self) -> bool {
        self.reap();
        !self.free.is_empty()
    }
}

impl AsFd for Queue {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Reassembles multi-buffer frames incrementally. If the ring is full, a driver may deliver only the first
/// buffers of a frame, so reception must never wait for the rest.
struct Joining {
    bytes: Box<[u8]>,
    /// Length of the partial frame, if there is one.
    len: Option<usize>,
    /// Whether the frame is too long or had an invalid descriptor.
    damaged: bool,
}

/// The state of a frame after adding a buffer.
#[derive(Debug, PartialEq, Eq)]
enum Joined<'a> {
    Begun,
    Whole(&'a mut [u8]),
    Damaged,
}

impl Joining {
    fn new(frame_max_bytes: usize) -> Self {
        Self { bytes: vec![0; frame_max_bytes].into(), len: None, damaged: false }
    }

    fn has_begun(&self) -> bool {
        self.len.is_some()
    }

    /// Adds the next buffer. `None` stands for an invalid descriptor.
    fn add(&mut self, piece: Option<&[u8]>, goes_on: bool) -> Joined<'_> {
        let start = self.len.unwrap_or(0);
        let space = piece.and_then(|piece| Some((piece, self.bytes.get_mut(start..start + piece.len())?)));
        match space {
            Some((piece, space)) => {
                space.copy_from_slice(piece);
                self.len = Some(start + piece.len());
            }
            None => (self.len, self.damaged) = (Some(start), true),
        }
        if goes_on {
            return Joined::Begun;
        }
        let len = self.len.take().unwrap_or(0);
        if std::mem::take(&mut self.damaged) {
            Joined::Damaged
        } else {
            Joined::Whole(&mut self.bytes[..len])
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_is_joined_whenever_its_pieces_come() {
        let mut joining = Joining::new(10);
        for _ in 0..2 {
            assert_eq!(joining.add(Some(&[1; 4]), true), Joined::Begun);
            assert!(joining.has_begun());
            assert_eq!(joining.add(Some(&[2; 4]), true), Joined::Begun);
            assert_eq!(joining.add(Some(&[3; 2]), false), Joined::Whole(&mut [1, 1, 1, 1, 2, 2, 2, 2, 3, 3]));
            assert!(!joining.has_begun());
        }
    }

    #[test]
    fn a_frame_without_its_end_costs_the_next_one_and_no_more() {
        let mut joining = Joining::new(10);
        assert_eq!(joining.add(Some(&[1; 4]), true), Joined::Begun);
        // The rest of the first frame never arrives.
        assert_eq!(joining.add(Some(&[2; 4]), true), Joined::Begun);
        assert_eq!(joining.add(Some(&[2; 4]), false), Joined::Damaged);
        assert_eq!(joining.add(Some(&[3; 4]), true), Joined::Begun);
        assert_eq!(joining.add(None, true), Joined::Begun);
        assert_eq!(joining.add(Some(&[3; 4]), false), Joined::Damaged);
        assert_eq!(joining.add(Some(&[4; 3]), true), Joined::Begun);
        assert_eq!(joining.add(Some(&[4; 3]), false), Joined::Whole(&mut [4; 6]));
    }
}
