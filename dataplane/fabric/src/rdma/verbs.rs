//! [`Verbs`]: the interface between the RDMA fabric and a device. It covers messages, READs and memory leases
//! on connected queue pairs.
//!
//! Each worker has its own implementation. Its calls do not block and, after the first ones, do not allocate.
//! Slow operations (creating, connecting and destroying queue pairs, registering memory) happen on other
//! threads.

#![forbid(unsafe_code)]

use std::io;
use std::os::fd::BorrowedFd;
use std::time::Instant;

use crate::pool::Buffer;

/// A queue pair number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct QueuePair(pub u32);

/// A range of leased remote memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    /// The start in the server's address space.
    pub address: u64,
    /// The remote key.
    pub rkey: u32,
    /// The length in bytes.
    pub len: u32,
}

/// The mechanism that revokes leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum LeaseMode {
    /// Each lease is a type 2 memory window, which can be invalidated individually.
    Windows,
    /// Access only ends when the queue pair is destroyed. Until then the peer can read the whole pool, which
    /// only holds verified pieces.
    WholePool,
}

/// The error of a work request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum WorkError {
    /// The queue pair had failed, or was being destroyed.
    #[error("work request flushed: the queue pair is in the error state")]
    Flushed,
    /// The peer's device does not respond.
    #[error("the peer's device is unreachable")]
    Unreachable,
    /// The peer's device denied access: the lease had ended, or the key is wrong.
    #[error("the peer's device refused access: the lease had ended, or the key is wrong")]
    RemoteAccess,
    /// The peer's device failed.
    #[error("the operation failed on the peer's device")]
    Remote,
    /// The local device rejected the request, because of a bug or a fault.
    #[error("the local device rejected the work request (status {0})")]
    Local(u32),
}

/// An event of a device.
#[derive(Debug)]
pub enum Event<'a> {
    /// A message was received.
    Received {
        /// The queue pair.
        qp: QueuePair,
        /// Its bytes.
        bytes: &'a [u8],
    },
    /// A READ has completed. Reported exactly once for each one that [`Verbs::read`] accepted.
    Read {
        /// The queue pair.
        qp: QueuePair,
        /// Its tag.
        tag: u32,
        /// The destination buffer.
        buffer: Buffer,
        /// The outcome.
        result: Result<(), WorkError>,
    },
    /// A lease no longer gives access. Reported exactly once for each accepted [`Verbs::revoke`], unless the
    /// queue pair is [`Destroyed`](Self::Destroyed) first.
    Revoked {
        /// The queue pair.
        qp: QueuePair,
        /// Its tag.
        tag: u32,
    },
    /// A queue pair has failed and must be [retired](Verbs::retire).
    Failed {
        /// The queue pair.
        qp: QueuePair,
        /// The first error.
        error: WorkError,
    },
    /// A retired queue pair was destroyed. All its READs have been reported, and all its leases have ended.
    Destroyed {
        /// The queue pair.
        qp: QueuePair,
        /// Whether the destruction failed. The peer may then still read the leased memory, which must never
        /// be reused.
        leaked: bool,
    },
    /// The port is down or the device was removed. Its queue pairs must still be retired.
    DeviceFailed {
        /// The error.
        error: io::Error,
    },
}

/// One port of a device, for one worker.
pub trait Verbs: Send {
    /// The device's name and port, for logs and the status.
    fn name(&self) -> &str;

    /// Returns the mechanism that revokes leases.
    fn lease_mode(&self) -> LeaseMode;

    /// Returns the link speed, if known.
    fn rate_bytes_per_s(&self) -> Option<u64>;

    /// Whether a READ can fill this buffer: its pool is registered.
    fn is_registered(&self, buffer: &Buffer) -> bool;

    /// Sends a message of at most [`super::limits::MESSAGE_BYTES`]. Returns false if the send queue is full.
    fn send(&mut self, qp: QueuePair, message: &[u8]) -> bool;

    /// Reads remote memory into the start of a buffer.
    ///
    /// # Errors
    /// Returns the buffer if the send queue is full.
    fn read(&mut self, qp: QueuePair, tag: u32, from: Span, to: Buffer) -> Result<(), Buffer>;

    /// Lets the peer read the first `len` bytes of a buffer, until the lease is revoked or the queue pair is
    /// destroyed. The lease takes effect before any later message arrives. Returns `None` if the send queue
    /// is full.
    fn grant_lease(&mut self, qp: QueuePair, tag: u32, memory: &Buffer, len: u32) -> Option<Span>;

    /// Revokes a lease. With [`LeaseMode::WholePool`], the peer must have ended it. Returns false if the send
    /// queue is full.
    fn revoke(&mut self, qp: QueuePair, tag: u32) -> bool;

    /// Submits all posted work to the device in batches.
    fn flush(&mut self);

    /// Destroys a queue pair asynchronously.
    fn retire(&mut self, qp: QueuePair);

    /// Passes a bounded number of events to the callback, and returns that number. Each event has a timestamp
    /// taken after it occurred. The start time of the poll could be too early, because the worker may be
    /// descheduled.
    fn poll(&mut self, callback: &mut dyn FnMut(Instant, Event<'_>)) -> usize;

    /// Makes [`descriptor`](Self::descriptor) readable on the next event. Call [`poll`](Self::poll)
    /// afterwards to get earlier events.
    ///
    /// # Errors
    /// Fails if the device was removed.
    fn arm(&mut self) -> io::Result<()>;

    /// Returns the descriptor to wait on.
    fn descriptor(&self) -> Option<BorrowedFd<'_>>;
}
