//! The [`Port`] trait for sending and receiving datagrams in bursts, and its implementations. A port is
//! independent of the protocol above UDP.

use std::io;
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;

use crate::counters::counters;

pub mod dpdk;
pub mod ether;
pub mod udp;
pub mod xdp;

/// Explicit congestion notification (RFC 3168) of one datagram.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Ecn {
    /// The sender does not support ECN (Not-ECT).
    #[default]
    NotCapable,
    /// The sender supports ECN, and the datagram is not marked (ECT).
    Capable,
    /// Congestion experienced (CE).
    Congested,
}

/// A received datagram. It borrows the port's memory until the callback returns.
#[derive(Debug)]
pub struct RxDatagram<'a> {
    /// The source address.
    pub from: SocketAddr,
    /// The bytes, which the receiver may decrypt in place.
    pub datagram: &'a mut [u8],
    /// The ECN mark.
    pub ecn: Ecn,
}

/// A datagram that has been written into the port's memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TxDatagram {
    /// The destination address.
    pub to: SocketAddr,
    /// Its length.
    pub len: usize,
    /// Whether the network may mark it instead of dropping it.
    pub ecn: Ecn,
    /// Whether this is a path MTU probe, which is never fragmented and may be dropped even by a lossless
    /// port.
    pub probe: bool,
}

/// A reference to the contiguous payloads of consecutive datagrams, which a port sends without copying them
/// (gather I/O).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PayloadRef {
    /// Identifies the buffer. Opaque to the port.
    pub buffer_id: u64,
    /// Offset of the first payload within the buffer.
    pub offset: u32,
    /// Total length of the payloads.
    pub len: u32,
    /// Length of each payload. The last one may be shorter.
    pub stride: u32,
}

impl PayloadRef {
    /// Returns the number of datagrams.
    pub fn datagrams(&self) -> usize {
        self.len.div_ceil(self.stride) as usize
    }
}

/// Produces datagrams for a port that supports gather I/O.
pub trait DatagramSource {
    /// Writes the next datagram to the start of `buffer`.
    ///
    /// If a [`PayloadRef`] is returned, only headers are written, for up to `max` consecutive datagrams, each
    /// followed by a gap for its payload. The returned length includes the payload, and applies to all
    /// datagrams but the last.
    fn next(&mut self, buffer: &mut [u8], max: usize) -> Option<(TxDatagram, Option<PayloadRef>)>;

    /// Resolves a payload reference that [`next`](Self::next) returned.
    fn payload_ref(&self, payload_ref: &PayloadRef) -> &[u8];
}

/// The final destination of the next expected payloads, into which a port can receive directly (scatter I/O).
#[derive(Debug)]
pub struct ScatterTarget<'a> {
    /// Length of the header before each payload.
    pub head_bytes: usize,
    /// Length of each payload. The last one may be shorter.
    pub payload_bytes: usize,
    /// Memory for consecutive payloads. The port may overwrite it freely: a range becomes valid only when its
    /// expected datagram is delivered.
    pub buffer: &'a mut [u8],
}

/// Consumes received datagrams, and may predict the destination of the next payloads.
pub trait DatagramSink {
    /// Returns the predicted destination. It does not change until a datagram is delivered.
    fn scatter_target(&mut self) -> Option<ScatterTarget<'_>>;

    /// Whether `head` is the header of the `nth` expected datagram. The caller checks that the datagram is
    /// not too long.
    fn is_expected(&self, nth: usize, head: &[u8]) -> bool;

    /// Delivers consecutive datagrams of `stride` bytes, of which the last may be shorter. The payloads of
    /// the first `scattered` datagrams are already at their destination, and left gaps in the buffer.
    fn deliver(&mut self, rx_datagram: RxDatagram<'_>, stride: usize, scattered: usize);
}

/// The constant capabilities of a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortCaps {
    /// Maximum datagram size, without IP and UDP headers.
    pub datagram_max_bytes: usize,
    /// Whether the port applies backpressure instead of dropping datagrams.
    pub lossless: bool,
    /// The link speed, if known.
    pub line_rate_bytes_per_s: Option<u64>,
    /// Whether [`Port::tx_gather`] avoids a copy.
    pub gathers: bool,
    /// Whether the protocol can omit its payload checksum, because the port checksums all datagrams end to
    /// end or uses shared memory.
    pub checksums: bool,
    /// Whether a descriptor becomes readable after [`Port::arm`]; otherwise it must be polled.
    pub wakes: bool,
}

counters! {
    /// Monotonic counters of one port.
    PortCounters {
        /// Datagrams received.
        rx_datagrams,
        /// Bytes received.
        rx_bytes,
        /// Datagrams sent.
        tx_datagrams,
        /// Bytes sent.
        tx_bytes,
        /// Received datagrams that were dropped: malformed, misaddressed, or without a free buffer.
        rx_dropped,
        /// Datagrams that could not be sent: no route, no neighbour, or refused by the device.
        tx_dropped,
        /// Times that the send queue was full.
        tx_full,
        /// Times that the kernel refused GSO, so that the datagrams were sent individually.
        gso_refused,
        /// System calls.
        calls,
    }
}

/// One queue of a device or one socket, owned by one worker. No method blocks, and none allocates after
/// warm-up.
pub trait Port: Send {
    /// Returns the name for logs and metrics: `udp`, `xdp` or `dpdk`.
    fn name(&self) -> &'static str;

    /// Returns the capabilities.
    fn caps(&self) -> PortCaps;

    /// The address that peers send to.
    fn local(&self) -> SocketAddr;

    /// Passes at most one burst of received datagrams to the callback. Returns the number taken from the
    /// device, including dropped ones.
    ///
    /// # Errors
    /// Fails only if the port is permanently unusable, for example because its device was removed.
    fn rx_burst(&mut self, callback: &mut dyn FnMut(RxDatagram<'_>)) -> io::Result<usize>;

    /// Like [`rx_burst`](Self::rx_burst), but receives payloads directly at their destination if the port
    /// supports that.
    ///
    /// # Errors
    /// As [`rx_burst`](Self::rx_burst).
    fn rx_scatter(&mut self, sink: &mut dyn DatagramSink) -> io::Result<usize> {
        self.rx_burst(&mut |rx_datagram| {
            let stride = rx_datagram.datagram.len().max(1);
            sink.deliver(rx_datagram, stride, 0);
        })
    }

    /// Sends one burst in order, and returns the number of datagrams.
    ///
    /// Calls `fill` with buffers of at least [`PortCaps::datagram_max_bytes`] until it returns `None`, or
    /// until the port or the burst is full. Every datagram that `fill` writes is either sent or counted as
    /// dropped.
    ///
    /// # Errors
    /// As for [`rx_burst`](Self::rx_burst). A single datagram that cannot be sent is only counted.
    fn tx_burst(&mut self, fill: &mut dyn FnMut(&mut [u8]) -> Option<TxDatagram>) -> io::Result<usize>;

    /// Like [`tx_burst`](Self::tx_burst), but takes payloads by reference. The port keeps no reference after
    /// it returns.
    ///
    /// # Errors
    /// As [`rx_burst`](Self::rx_burst).
    fn tx_gather(&mut self, source: &mut dyn DatagramSource) -> io::Result<usize> {
        self.tx_burst(&mut |buffer| {
            let (tx_datagram, payload_ref) = source.next(buffer, 1)?;
            if let Some(payload_ref) = payload_ref {
                let bytes = source.payload_ref(&payload_ref);
                buffer[tx_datagram.len - bytes.len()..tx_datagram.len].copy_from_slice(bytes);
            }
            Some(tx_datagram)
        })
    }

    /// Enables wake-ups through [`descriptor`](Self::descriptor) for received datagrams, and for free space
    /// if the last `tx_burst` found none. Returns false if the caller must poll again instead of sleeping.
    ///
    /// # Errors
    /// As [`rx_burst`](Self::rx_burst).
    fn arm(&mut self) -> io::Result<bool>;

    /// Returns the descriptor to wait on after [`arm`](Self::arm).
    fn descriptor(&self) -> Option<BorrowedFd<'_>>;

    /// Returns a snapshot of the counters.
    fn counters(&self) -> PortCounters;
}
