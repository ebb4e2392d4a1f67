//! [`FramePort`]: a device queue for raw Ethernet frames that bypasses the kernel's network stack.
//! [`Ether`](super::Ether) adds headers, address resolution and validation.

use std::io;
use std::os::fd::BorrowedFd;

use crate::packet::port::PortCounters;

/// A hardware address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Mac(pub [u8; 6]);

impl Mac {
    /// The broadcast address.
    pub const BROADCAST: Self = Self([0xff; 6]);

    /// Whether this is a multicast or broadcast address.
    pub fn is_multicast(self) -> bool {
        self.0[0] & 1 == 1
    }
}

impl std::fmt::Display for Mac {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

/// The constant capabilities of a [`FramePort`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameCaps {
    /// The device's hardware address.
    pub mac: Mac,
    /// Maximum frame size, with the Ethernet header but without the check sequence: 1514 for an MTU of 1500.
    pub frame_max_bytes: usize,
    /// Whether the port applies backpressure instead of dropping frames.
    pub lossless: bool,
    /// The link speed, if known.
    pub line_rate_bytes_per_s: Option<u64>,
    /// Whether a descriptor becomes readable after [`FramePort::arm`]; otherwise it must be polled.
    pub wakes: bool,
    /// Whether the device supports checksum offload through [`TxFrame::checksum`].
    pub checksums: bool,
    /// The index of the kernel interface that shares the device, if any. The kernel's addresses, routes and
    /// neighbours then apply.
    pub interface: Option<u32>,
}

/// The result of receive checksum offload.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ChecksumStatus {
    /// The device did not verify the checksums.
    #[default]
    Unknown,
    /// The checksums are valid, or the frame never crossed a physical link.
    Good,
    /// A checksum is invalid.
    Bad,
}

/// A received frame. It borrows the port's memory until the callback returns.
#[derive(Debug)]
pub struct RxFrame<'a> {
    /// The frame, without its check sequence.
    pub frame: &'a mut [u8],
    /// The result of checksum offload.
    pub checksum: ChecksumStatus,
}

/// A frame that has been written into the port's memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TxFrame {
    /// Its length.
    pub len: usize,
    /// The checksums to offload. `Some` requires [`FrameCaps::checksums`].
    pub checksum: Option<ChecksumRequest>,
}

/// A request to offload the UDP checksum and the IPv4 header checksum. As devices expect, the IPv4 field must
/// be zero, and the UDP field must hold the uncomplemented sum of the pseudo-header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChecksumRequest {
    /// Whether it is IPv4; IPv6 otherwise.
    pub ipv4: bool,
    /// Length of the Ethernet header with its VLAN tag: 14 or 18.
    pub l2_len: u16,
    /// Length of the IP header: 20 or 40.
    pub l3_len: u16,
}

/// One queue of a device, owned by one worker. No method blocks, and none allocates after warm-up.
pub trait FramePort: Send {
    /// Returns the name for logs and metrics: `xdp` or `dpdk`.
    fn name(&self) -> &'static str;

    /// Returns the capabilities.
    fn caps(&self) -> FrameCaps;

    /// Passes at most one burst of received frames to the callback, and returns their number. Multi-buffer
    /// frames are reassembled first.
    ///
    /// # Errors
    /// Fails only if the port is permanently unusable, for example because its device was removed.
    fn rx_burst(&mut self, callback: &mut dyn FnMut(RxFrame<'_>)) -> io::Result<usize>;

    /// Sends one burst in order, and returns the number of frames.
    ///
    /// Calls `fill` with buffers of at least [`FrameCaps::frame_max_bytes`] until it returns `None`, or until
    /// the port or the burst is full. Every frame that `fill` writes is either sent or counted as dropped.
    ///
    /// # Errors
    /// As for [`rx_burst`](Self::rx_burst). A single frame that cannot be sent is only counted.
    fn tx_burst(&mut self, fill: &mut dyn FnMut(&mut [u8]) -> Option<TxFrame>) -> io::Result<usize>;

    /// Enables wake-ups through [`descriptor`](Self::descriptor) for received frames, and for free space if
    /// the last `tx_burst` found none. Returns false if the caller must poll again instead of sleeping.
    ///
    /// # Errors
    /// As [`rx_burst`](Self::rx_burst).
    fn arm(&mut self) -> io::Result<bool>;

    /// Returns the descriptor to wait on after [`arm`](Self::arm).
    fn descriptor(&self) -> Option<BorrowedFd<'_>>;

    /// Returns the counters, which count frames as datagrams.
    fn counters(&self) -> PortCounters;
}
