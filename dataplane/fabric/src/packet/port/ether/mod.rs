//! Datagrams in Ethernet frames. [`Ether`] adds headers, address resolution and checks to a [`FramePort`], so
//! that a device only moves frames.

pub(super) mod checksum;
mod discovery;
mod frame;
mod header;
mod kernel;
mod neighbours;
pub(crate) mod netlink;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::BorrowedFd;
use std::time::Instant;

pub use frame::{ChecksumRequest, ChecksumStatus, FrameCaps, FramePort, Mac, RxFrame, TxFrame};

use self::discovery::DiscoveryFrame;
use self::header::{Headers, ParsedFrame};
use self::kernel::KernelResolver;
use self::neighbours::Neighbours;
use self::netlink::Netlink;
use super::{Port, PortCaps, PortCounters, RxDatagram, TxDatagram};
use crate::packet::limits;

/// Maximum number of queued discovery frames. Further requests get no reply.
const MAX_DISCOVERY_FRAMES: usize = 16;
/// Maximum number of undeliverable datagrams in one burst.
const MAX_DROPS_PER_BURST: u32 = 64;

/// The method of address resolution.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resolution {
    /// Use the kernel's routes and neighbours, and let the kernel reply to requests. For a device that is
    /// shared with the kernel.
    Kernel {
        /// The index of the interface that has the local address.
        interface: u32,
    },
    /// Run ARP and neighbour discovery in this process. On a shared device ([`FrameCaps::interface`]) those
    /// frames go to the kernel, so [`Ether`] uses [`KernelResolver`](Self::Kernel) instead.
    Own {
        /// The prefix length of the local subnet.
        prefix_bits: u8,
        /// The router for destinations outside the subnet.
        gateway: Option<IpAddr>,
    },
}

/// Options of an [`Ether`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EtherOptions {
    /// The local address and UDP port. Only peers of the same address family are reachable.
    pub local: SocketAddr,
    /// The VLAN id for tagged frames.
    pub vlan: Option<u16>,
    /// The method of address resolution.
    pub resolution: Resolution,
    /// Whether datagrams over IPv4 carry a UDP checksum. It is optional, because the protocol has stronger
    /// checks. IPv6 always requires it.
    pub ipv4_checksum: bool,
}

/// An error of [`Ether::new`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EtherError {
    /// The local address is not a unicast address with a port.
    #[error("{local} cannot be the address of a frame port: give one address of the interface, and a port")]
    Local {
        /// The invalid address.
        local: SocketAddr,
    },
    /// The VLAN id is out of range.
    #[error("VLAN {vlan} is out of range: use 1 to 4094")]
    Vlan {
        /// The invalid id.
        vlan: u16,
    },
    /// The prefix is too long, or the gateway is outside the subnet.
    #[error("{gateway:?} cannot be the gateway of {local} with a prefix of {prefix_bits} bits")]
    Gateway {
        /// The local address.
        local: IpAddr,
        /// The length of the prefix.
        prefix_bits: u8,
        /// The gateway.
        gateway: Option<IpAddr>,
    },
    /// The MTU is below the minimum of the protocol.
    #[error("frames of {frame_max_bytes} bytes are too short: the MTU must be at least 1280")]
    Mtu {
        /// The longest frame.
        frame_max_bytes: usize,
    },
    /// The device is shared with a kernel interface that does not have the local address.
    #[error(
        "{local} is not one of the addresses of the interface that the device is shared with ({}): use one of them",
        if .addresses.is_empty() { "it has none".to_owned() }
        else { .addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ") }
    )]
    NotShared {
        /// The local address.
        local: IpAddr,
        /// The addresses of the interface.
        addresses: Vec<IpAddr>,
    },
    /// The kernel's tables cannot be read.
    #[error("cannot monitor the kernel's route and neighbour tables: {0}")]
    Kernel(io::Error),
}

enum Resolver {
    Kernel(KernelResolver),
    InProcess { prefix_bits: u8, gateway: Option<IpAddr> },
}

/// A [`Port`] over a [`FramePort`].
pub struct Ether<F> {
    frames: F,
    headers: Headers,
    datagram_max_bytes: usize,
    resolver: Resolver,
    neighbours: Neighbours,
    discovery_queue: VecDeque<DiscoveryFrame>,
    started: Instant,
    counters: PortCounters,
}

impl<F: FramePort> Ether<F> {
    /// Creates a datagram port on top of `frames`.
    ///
    /// # Errors
    /// [`EtherError`].
    pub fn new(frames: F, options: EtherOptions) -> Result<Self, EtherError> {
        let EtherOptions { local, vlan, resolution, ipv4_checksum } = options;
        if local.ip().is_unspecified() || local.ip().is_multicast() || local.port() == 0 {
            return Err(EtherError::Local { local });
        }
        if let Some(vlan) = vlan
            && !(1..=4094).contains(&vlan)
        {
            return Err(EtherError::Vlan { vlan });
        }
        let caps = frames.caps();
        let headers = Headers { mac: caps.mac, vlan, local, ipv4_checksum, checksum_offload: caps.checksums };
        let datagram_max_bytes =
            caps.frame_max_bytes.saturating_sub(headers.total_len()).min(limits::DATAGRAM_MAX_BYTES);
        if datagram_max_bytes < limits::DATAGRAM_MIN_BYTES {
            return Err(EtherError::Mtu { frame_max_bytes: caps.frame_max_bytes });
        }
        let resolution = match (resolution, caps.interface) {
            (Resolution::Own { .. }, Some(interface)) => {
                let addresses = Netlink::open().and_then(|mut netlink| netlink.all_addresses(interface));
                let addresses = addresses.map_err(EtherError::Kernel)?;
                if !addresses.contains(&local.ip()) {
                    return Err(EtherError::NotShared { local: local.ip(), addresses });
                }
                Resolution::Kernel { interface }
            }
            (resolution, _) => resolution,
        };
        let resolver = match resolution {
            Resolution::Kernel { interface } => {
                Resolver::Kernel(KernelResolver::start(interface, local.ip()).map_err(EtherError::Kernel)?)
            }
            Resolution::Own { prefix_bits, gateway } => {
                let max_prefix_bits = if local.is_ipv4() { 32 } else { 128 };
                let reachable = gateway.is_none_or(|gateway| {
                    is_on_link(local.ip(), prefix_bits, gateway) && gateway != local.ip()
                });
                if prefix_bits > max_prefix_bits || !reachable {
                    return Err(EtherError::Gateway { local: local.ip(), prefix_bits, gateway });
                }
                Resolver::InProcess { prefix_bits, gateway }
            }
        };
        Ok(Self {
            frames,
            headers,
            datagram_max_bytes,
            resolver,
            neighbours: Neighbours::new(),
            discovery_queue: VecDeque::with_capacity(MAX_DISCOVERY_FRAMES),
            started: Instant::now(),
            counters: PortCounters::default(),
        })
    }

    /// Returns the underlying frame port.
    pub fn frames(&self) -> &F {
        &self.frames
    }

    /// Returns the underlying frame port mutably.
    pub fn frames_mut(&mut self) -> &mut F {
        &mut self.frames
    }

    /// Sends as many queued discovery frames as the device accepts.
    fn flush_discovery(&mut self) -> io::Result<()> {
        let discovery_queue = &mut self.discovery_queue;
        self.frames.tx_burst(&mut |buffer| {
            discovery_queue.pop_front().map(|discovery_frame| write_discovery(buffer, &discovery_frame))
        })?;
        Ok(())
    }

    fn poll_resolver(&mut self, now_ms: u64) {
        if let Resolver::Kernel(kernel) = &mut self.resolver {
            while let Some(response) = kernel.poll_response() {
                match response.mac {
                    Some(mac) => self.neighbours.learn(now_ms, response.destination, mac, true),
                    None => self.neighbours.invalidate(response.destination),
                }
            }
        }
    }
}

impl<F: FramePort> Port for Ether<F> {
    fn name(&self) -> &'static str {
        self.frames.name()
    }

    fn caps(&self) -> PortCaps {
        let caps = self.frames.caps();
        PortCaps {
            datagram_max_bytes: self.datagram_max_bytes,
            lossless: caps.lossless,
            line_rate_bytes_per_s: caps.line_rate_bytes_per_s,
            gathers: false,
            // Only shared memory, which is lossless, can do without the protocol's payload checksum. On a
            // physical link, IPv4 datagrams may have no UDP checksum, and computing one would cost CPU time
            // too.
            checksums: caps.lossless,
            wakes: caps.wakes,
        }
    }

    fn local(&self) -> SocketAddr {
        self.headers.local
    }

    fn rx_burst(&mut self, callback: &mut dyn FnMut(RxDatagram<'_>)) -> io::Result<usize> {
        let Self { frames, headers, resolver, neighbours, discovery_queue, started, counters, .. } = self;
        let resolves_in_process = matches!(resolver, Resolver::InProcess { .. });
        let received = frames.rx_burst(&mut |rx_frame| {
            let RxFrame { frame, checksum } = rx_frame;
            let outcome = match headers.read(frame, checksum) {
                Some(ParsedFrame::Datagram { from, payload, ecn }) => {
                    counters.rx_datagrams += 1;
                    counters.rx_bytes += payload.len() as u64;
                    callback(RxDatagram { from, datagram: &mut frame[payload], ecn });
                    return;
                }
                Some(ParsedFrame::Arp { packet }) if resolves_in_process => {
                    discovery::handle_arp(headers, &frame[packet])
                }
                Some(ParsedFrame::Icmpv6 { source, message }) if resolves_in_process => {
                    discovery::handle_icmpv6(headers, source, &frame[message])
                }
                _ => None,
            };
            let Some(outcome) = outcome else {
                counters.rx_dropped += 1;
                return;
            };
            if let Some((address, mac, replace)) = outcome.learned {
                neighbours.learn(started.elapsed().as_millis() as u64, address, mac, replace);
            }
            if let Some(response) = outcome.response {
                if discovery_queue.len() < MAX_DISCOVERY_FRAMES {
                    discovery_queue.push_back(response);
                } else {
                    counters.rx_dropped += 1;
                }
            }
        })?;
        if !self.discovery_queue.is_empty() {
            self.flush_discovery()?;
        }
        Ok(received)
    }

    fn tx_burst(&mut self, fill: &mut dyn FnMut(&mut [u8]) -> Option<TxDatagram>) -> io::Result<usize> {
        let now_ms = self.started.elapsed().as_millis() as u64;
        self.poll_resolver(now_ms);
        let Self {
            frames, headers, resolver, neighbours, discovery_queue, counters, datagram_max_bytes, ..
        } = self;
        let payload_range = headers.total_len()..headers.total_len() + *datagram_max_bytes;
        let mut datagrams = 0;
        let mut dropped = 0;
        frames.tx_burst(&mut |buffer| {
            loop {
                if let Some(discovery_frame) = discovery_queue.pop_front() {
                    return Some(write_discovery(buffer, &discovery_frame));
                }
                if dropped >= MAX_DROPS_PER_BURST {
                    return None;
                }
                let tx_datagram = fill(&mut buffer[payload_range.clone()])?;
                let sent =
                    next_hop_mac(resolver, neighbours, headers, discovery_queue, now_ms, tx_datagram.to.ip())
                        .and_then(|mac| headers.write(buffer, mac, &tx_datagram));
                if let Some(sent) = sent {
                    datagrams += 1;
                    counters.tx_datagrams += 1;
                    counters.tx_bytes += tx_datagram.len as u64;
                    return Some(sent);
                }
                counters.tx_dropped += 1;
                dropped += 1;
            }
        })?;
        Ok(datagrams)
    }

    fn arm(&mut self) -> io::Result<bool> {
        if !self.discovery_queue.is_empty() {
            self.flush_discovery()?;
        }
        self.frames.arm()
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.frames.descriptor()
    }

    fn counters(&self) -> PortCounters {
        let frames = self.frames.counters();
        PortCounters {
            rx_dropped: self.counters.rx_dropped + frames.rx_dropped,
            tx_dropped: self.counters.tx_dropped + frames.tx_dropped,
            tx_full: frames.tx_full,
            calls: frames.calls,
            ..self.counters
        }
    }
}

/// Returns the MAC address of the next hop to `destination`, and starts a resolution if one is due.
fn next_hop_mac(
    resolver: &mut Resolver,
    neighbours: &mut Neighbours,
    headers: &Headers,
    discovery_queue: &mut VecDeque<DiscoveryFrame>,
    now_ms: u64,
    destination: IpAddr,
) -> Option<Mac> {
    if destination.is_ipv4() != headers.local.is_ipv4()
        || destination.is_multicast()
        || destination.is_unspecified()
    {
        return None;
    }
    match resolver {
        Resolver::Kernel(kernel) => {
            let cached = neighbours.lookup(now_ms, destination);
            if cached.needs_request {
                kernel.request(destination);
            }
            cached.mac
        }
        Resolver::InProcess { prefix_bits, gateway } => {
            let hop = if is_on_link(headers.local.ip(), *prefix_bits, destination) {
                destination
            } else {
                (*gateway)?
            };
            let cached = neighbours.lookup(now_ms, hop);
            if cached.needs_request
                && discovery_queue.len() < MAX_DISCOVERY_FRAMES
                && let Some(solicitation) = discovery::build_request(headers, hop)
            {
                discovery_queue.push_back(solicitation);
            }
            cached.mac
        }
    }
}

fn write_discovery(buffer: &mut [u8], discovery_frame: &DiscoveryFrame) -> TxFrame {
    let bytes = discovery_frame.as_bytes();
    buffer[..bytes.len()].copy_from_slice(bytes);
    TxFrame { len: bytes.len(), checksum: None }
}

/// Whether `other` is in the local subnet or is an IPv6 link-local address.
fn is_on_link(local: IpAddr, prefix_bits: u8, other: IpAddr) -> bool {
    match (local, other) {
        (IpAddr::V4(local), IpAddr::V4(other)) => {
            let common_prefix_bits = (local.to_bits() ^ other.to_bits()).leading_zeros();
            common_prefix_bits >= u32::from(prefix_bits)
        }
        (IpAddr::V6(local), IpAddr::V6(other)) => {
            let common_prefix_bits = (local.to_bits() ^ other.to_bits()).leading_zeros();
            common_prefix_bits >= u32::from(prefix_bits) || other.is_unicast_link_local()
        }
        _ => false,
    }
}
