//! Writes and validates Ethernet, IPv4, IPv6 and UDP headers. This module has no state.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::Range;

use zerocopy::byteorder::network_endian::{U16, U32};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::checksum::Sum;
use super::{ChecksumRequest, ChecksumStatus, Mac, TxFrame};
use crate::packet::port::{Ecn, TxDatagram};

pub(super) const ETHERNET_BYTES: usize = size_of::<Ethernet>();
pub(super) const VLAN_BYTES: usize = size_of::<Vlan>();
pub(super) const IPV4_BYTES: usize = size_of::<Ipv4>();
pub(super) const IPV6_BYTES: usize = size_of::<Ipv6>();
pub(super) const UDP_BYTES: usize = size_of::<Udp>();

pub(super) const TYPE_IPV4: u16 = 0x0800;
pub(super) const TYPE_ARP: u16 = 0x0806;
const TYPE_VLAN: u16 = 0x8100;
pub(super) const TYPE_IPV6: u16 = 0x86dd;

const PROTOCOL_UDP: u8 = 17;
pub(super) const PROTOCOL_ICMPV6: u8 = 58;

const TTL: u8 = 64;
const DO_NOT_FRAGMENT: u16 = 0x4000;
/// The more-fragments flag and the fragment offset.
const FRAGMENT_MASK: u16 = 0x3fff;

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(super) struct Ethernet {
    pub(super) destination: [u8; 6],
    pub(super) source: [u8; 6],
    pub(super) ether_type: U16,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Vlan {
    control: U16,
    ether_type: U16,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Ipv4 {
    version_ihl: u8,
    tos: u8,
    total_bytes: U16,
    identification: U16,
    fragment: U16,
    ttl: u8,
    protocol: u8,
    checksum: U16,
    source: [u8; 4],
    destination: [u8; 4],
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(super) struct Ipv6 {
    pub(super) version_class_flow: U32,
    pub(super) payload_bytes: U16,
    pub(super) next_header: u8,
    pub(super) hop_limit: u8,
    pub(super) source: [u8; 16],
    pub(super) destination: [u8; 16],
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Udp {
    source: U16,
    destination: U16,
    bytes: U16,
    checksum: U16,
}

/// A valid frame for this port. Ranges are offsets into the frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ParsedFrame {
    /// A datagram for our port.
    Datagram { from: SocketAddr, payload: Range<usize>, ecn: Ecn },
    /// An ARP packet.
    Arp { packet: Range<usize> },
    /// An ICMPv6 message from the local link (hop limit 255) with a valid checksum.
    Icmpv6 { source: Ipv6Addr, message: Range<usize> },
}

/// The local addresses and checksum options, which determine outgoing headers and filter incoming frames.
#[derive(Debug, Clone, Copy)]
pub(super) struct Headers {
    pub(super) mac: Mac,
    pub(super) vlan: Option<u16>,
    pub(super) local: SocketAddr,
    /// Whether datagrams over IPv4 carry the optional UDP checksum.
    pub(super) ipv4_checksum: bool,
    /// Whether the device writes checksums.
    pub(super) checksum_offload: bool,
}

impl Headers {
    fn l2_len(&self) -> usize {
        ETHERNET_BYTES + if self.vlan.is_some() { VLAN_BYTES } else { 0 }
    }

    fn l3_len(&self) -> usize {
        if self.local.is_ipv4() { IPV4_BYTES } else { IPV6_BYTES }
    }

    /// Returns the total length of the headers.
    pub(super) fn total_len(&self) -> usize {
        self.l2_len() + self.l3_len() + UDP_BYTES
    }

    /// Writes the Ethernet header and the VLAN tag. Returns the offset of the payload.
    pub(super) fn write_ethernet(&self, frame: &mut [u8], destination: Mac, kind: u16) -> Option<usize> {
        let (ethernet, rest) = Ethernet::mut_from_prefix(frame).ok()?;
        ethernet.destination = destination.0;
        ethernet.source = self.mac.0;
        ethernet.ether_type = kind.into();
        if let Some(id) = self.vlan {
            ethernet.ether_type = TYPE_VLAN.into();
            let (tag, _) = Vlan::mut_from_prefix(rest).ok()?;
            *tag = Vlan { control: id.into(), ether_type: kind.into() };
        }
        Some(self.l2_len())
    }

    /// Writes the headers in front of a datagram. Returns `None` if the datagram is too long, or if its
    /// destination has port 0 or another address family.
    pub(super) fn write(&self, frame: &mut [u8], next_hop: Mac, tx_datagram: &TxDatagram) -> Option<TxFrame> {
        if tx_datagram.to.port() == 0 {
            return None;
        }
        let len = self.total_len().checked_add(tx_datagram.len)?;
        let frame = frame.get_mut(..len)?;
        let udp_bytes = u16::try_from(UDP_BYTES + tx_datagram.len).ok()?;
        let (kind, pseudo) = match (self.local.ip(), tx_datagram.to.ip()) {
            (IpAddr::V4(source), IpAddr::V4(destination)) => {
                let packet = frame.get_mut(self.l2_len()..)?;
                write_ipv4(packet, source, destination, udp_bytes, tx_datagram.ecn)?;
                (
                    TYPE_IPV4,
                    pseudo_header_sum(&source.octets(), &destination.octets(), PROTOCOL_UDP, udp_bytes),
                )
            }
            (IpAddr::V6(source), IpAddr::V6(destination)) => {
                let packet = frame.get_mut(self.l2_len()..)?;
                let addresses = (source, destination);
                write_ipv6(packet, addresses, PROTOCOL_UDP, (TTL, tx_datagram.ecn), udp_bytes)?;
                (
                    TYPE_IPV6,
                    pseudo_header_sum(&source.octets(), &destination.octets(), PROTOCOL_UDP, udp_bytes),
                )
            }
            _ => return None,
        };
        self.write_ethernet(frame, next_hop, kind)?;
        let segment = frame.get_mut(self.l2_len() + self.l3_len()..)?;
        let (udp, _) = Udp::mut_from_prefix(segment).ok()?;
        *udp = Udp {
            source: self.local.port().into(),
            destination: tx_datagram.to.port().into(),
            bytes: udp_bytes.into(),
            checksum: 0.into(),
        };
        let ipv4 = kind == TYPE_IPV4;
        if ipv4 && !self.ipv4_checksum {
            return Some(TxFrame { len, checksum: None });
        }
        if self.checksum_offload {
            udp.checksum = pseudo.folded().into();
            if ipv4 {
                let (header, _) = Ipv4::mut_from_prefix(frame.get_mut(self.l2_len()..)?).ok()?;
                header.checksum = 0.into();
            }
            let checksum =
                ChecksumRequest { ipv4, l2_len: self.l2_len() as u16, l3_len: self.l3_len() as u16 };
            return Some(TxFrame { len, checksum: Some(checksum) });
        }
        let checksum = pseudo.add(segment).udp_checksum();
        let (udp, _) = Udp::mut_from_prefix(segment).ok()?;
        udp.checksum = checksum.into();
        Some(TxFrame { len, checksum: None })
    }

    /// Parses a frame. Returns `None` if it is malformed, fragmented or not addressed to this port.
    pub(super) fn read(&self, frame: &[u8], checksum_status: ChecksumStatus) -> Option<ParsedFrame> {
        if checksum_status == ChecksumStatus::Bad {
            return None;
        }
        let (ethernet, rest) = Ethernet::ref_from_prefix(frame).ok()?;
        let destination = Mac(ethernet.destination);
        if destination != self.mac && !destination.is_multicast() {
            return None;
        }
        let mut kind = ethernet.ether_type.get();
        let mut offset = ETHERNET_BYTES;
        if kind == TYPE_VLAN {
            let (tag, _) = Vlan::ref_from_prefix(rest).ok()?;
            // VLAN id 0 only carries a priority, and counts as untagged.
            if tag.control.get() & 0xfff != self.vlan.unwrap_or(0) {
                return None;
            }
            kind = tag.ether_type.get();
            offset += VLAN_BYTES;
        } else if self.vlan.is_some() {
            return None;
        }
        let packet = frame.get(offset..)?;
        match (kind, self.local.ip()) {
            (TYPE_ARP, IpAddr::V4(_)) => Some(ParsedFrame::Arp { packet: offset..frame.len() }),
            (TYPE_IPV4, IpAddr::V4(local)) if destination == self.mac => {
                self.read_ipv4(packet, offset, local, checksum_status)
            }
            (TYPE_IPV6, IpAddr::V6(local)) => {
                self.read_ipv6(packet, offset, local, destination == self.mac, checksum_status)
            }
            _ => None,
        }
    }

    fn read_ipv4(
        &self,
        packet: &[u8],
        offset: usize,
        local: Ipv4Addr,
        checksum_status: ChecksumStatus,
    ) -> Option<ParsedFrame> {
        let (header, _) = Ipv4::ref_from_prefix(packet).ok()?;
        let header_bytes = usize::from(header.version_ihl & 0xf) * 4;
        let packet = packet.get(..usize::from(header.total_bytes.get()))?;
        let segment = packet.get(header_bytes..)?;
        let source = Ipv4Addr::from(header.source);
        if header.version_ihl >> 4 != 4
            || header_bytes < IPV4_BYTES
            || header.fragment.get() & FRAGMENT_MASK != 0
            || header.protocol != PROTOCOL_UDP
            || header.destination != local.octets()
            || source.is_multicast()
            || source.is_broadcast()
            || source.is_unspecified()
        {
            return None;
        }
        if checksum_status == ChecksumStatus::Unknown
            && Sum::default().add(&packet[..header_bytes]).folded() != 0xffff
        {
            return None;
        }
        let sum = |bytes| pseudo_header_sum(&header.source, &header.destination, PROTOCOL_UDP, bytes);
        let (port, payload) = self.read_udp(segment, sum, true, checksum_status)?;
        Some(ParsedFrame::Datagram {
            from: SocketAddr::new(source.into(), port),
            payload: payload.start + offset + header_bytes..payload.end + offset + header_bytes,
            ecn: decode_ecn(header.tos),
        })
    }

    fn read_ipv6(
        &self,
        packet: &[u8],
        offset: usize,
        local: Ipv6Addr,
        unicast: bool,
        checksum_status: ChecksumStatus,
    ) -> Option<ParsedFrame> {
        let (header, rest) = Ipv6::ref_from_prefix(packet).ok()?;
        let payload = rest.get(..usize::from(header.payload_bytes.get()))?;
        let source = Ipv6Addr::from(header.source);
        if header.version_class_flow.get() >> 28 != 6 || source.is_multicast() {
            return None;
        }
        let offset = offset + IPV6_BYTES;
        // Extension headers, and therefore fragments, are not supported.
        match header.next_header {
            PROTOCOL_UDP => {
                if !unicast || header.destination != local.octets() || source.is_unspecified() {
                    return None;
                }
                let sum = |bytes| pseudo_header_sum(&header.source, &header.destination, PROTOCOL_UDP, bytes);
                let (port, range) = self.read_udp(payload, sum, false, checksum_status)?;
                Some(ParsedFrame::Datagram {
                    from: SocketAddr::new(source.into(), port),
                    payload: range.start + offset..range.end + offset,
                    ecn: decode_ecn((header.version_class_flow.get() >> 20) as u8),
                })
            }
            PROTOCOL_ICMPV6 => {
                let bytes = header.payload_bytes.get();
                let sum = pseudo_header_sum(&header.source, &header.destination, PROTOCOL_ICMPV6, bytes)
                    .add(payload);
                (header.hop_limit == 255 && sum.folded() == 0xffff)
                    .then_some(ParsedFrame::Icmpv6 { source, message: offset..offset + payload.len() })
            }
            _ => None,
        }
    }

    /// Validates a UDP header. Returns the source port and the range of the payload within `segment`.
    fn read_udp(
        &self,
        segment: &[u8],
        pseudo: impl Fn(u16) -> Sum,
        checksum_optional: bool,
        checksum_status: ChecksumStatus,
    ) -> Option<(u16, Range<usize>)> {
        let (udp, _) = Udp::ref_from_prefix(segment).ok()?;
        let bytes = udp.bytes.get();
        let segment = segment.get(..usize::from(bytes))?;
        if segment.len() < UDP_BYTES || udp.destination.get() != self.local.port() || udp.source.get() == 0 {
            return None;
        }
        let checksum = udp.checksum.get();
        if checksum == 0 && !checksum_optional {
            return None;
        }
        if checksum != 0 && checksum_status == ChecksumStatus::Unknown {
            let pseudo = pseudo(bytes);
            // Also accept the bare pseudo-header sum: on a veth, no device completes an offloaded checksum.
            if checksum != pseudo.folded() && pseudo.add(segment).folded() != 0xffff {
                return None;
            }
        }
        Some((udp.source.get(), UDP_BYTES..segment.len()))
    }
}

fn write_ipv4(
    packet: &mut [u8],
    source: Ipv4Addr,
    destination: Ipv4Addr,
    payload_bytes: u16,
    ecn: Ecn,
) -> Option<()> {
    let (header, _) = Ipv4::mut_from_prefix(packet).ok()?;
    *header = Ipv4 {
        version_ihl: 0x45,
        tos: encode_ecn(ecn),
        total_bytes: payload_bytes.checked_add(IPV4_BYTES as u16)?.into(),
        // Unfragmentable packets need no identification (RFC 6864).
        identification: 0.into(),
        fragment: DO_NOT_FRAGMENT.into(),
        ttl: TTL,
        protocol: PROTOCOL_UDP,
        checksum: 0.into(),
        source: source.octets(),
        destination: destination.octets(),
    };
    header.checksum = Sum::default().add(header.as_bytes()).checksum().into();
    Some(())
}

/// Writes an IPv6 header. `addresses` are the source and the destination.
pub(super) fn write_ipv6(
    packet: &mut [u8],
    addresses: (Ipv6Addr, Ipv6Addr),
    next: u8,
    (hop_limit, ecn): (u8, Ecn),
    payload_bytes: u16,
) -> Option<()> {
    let (header, _) = Ipv6::mut_from_prefix(packet).ok()?;
    *header = Ipv6 {
        version_class_flow: (6 << 28 | u32::from(encode_ecn(ecn)) << 20).into(),
        payload_bytes: payload_bytes.into(),
        next_header: next,
        hop_limit,
        source: addresses.0.octets(),
        destination: addresses.1.octets(),
    };
    Some(())
}

/// Returns the sum of the pseudo-header. The wider length field of IPv6 does not change the sum.
pub(super) fn pseudo_header_sum(source: &[u8], destination: &[u8], protocol: u8, payload_bytes: u16) -> Sum {
    Sum::default().add(source).add(destination).add_word(u16::from(protocol)).add_word(payload_bytes)
}

fn encode_ecn(ecn: Ecn) -> u8 {
    match ecn {
        Ecn::NotCapable => 0b00,
        Ecn::Capable => 0b10,
        Ecn::Congested => 0b11,
    }
}

fn decode_ecn(traffic_class: u8) -> Ecn {
    match traffic_class & 0b11 {
        0b00 => Ecn::NotCapable,
        0b11 => Ecn::Congested,
        _ => Ecn::Capable,
    }
}
