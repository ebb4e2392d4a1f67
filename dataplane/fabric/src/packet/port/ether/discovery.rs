//! Address resolution: ARP (RFC 826) for IPv4 and neighbour discovery (RFC 4861) for IPv6. Covers requests
//! and replies for single addresses, but no routers, prefixes or redirects.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Range;

use zerocopy::byteorder::network_endian::{U16, U32};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::Mac;
use super::header::{
    Headers, IPV6_BYTES, PROTOCOL_ICMPV6, TYPE_ARP, TYPE_IPV6, VLAN_BYTES, pseudo_header_sum, write_ipv6,
};
use crate::packet::port::Ecn;

/// Maximum size of an outgoing discovery frame.
pub(super) const FRAME_MAX_BYTES: usize =
    super::header::ETHERNET_BYTES + VLAN_BYTES + IPV6_BYTES + size_of::<NeighbourMessage>();

const ARP_REQUEST: u16 = 1;
const ARP_REPLY: u16 = 2;
const ARP_ETHERNET: u16 = 1;

const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
const SOLICITED: u32 = 1 << 30;
const OVERRIDE: u32 = 1 << 29;
const OPTION_SOURCE: u8 = 1;
const OPTION_TARGET: u8 = 2;
const NEIGHBOUR_HOP_LIMIT: u8 = 255;

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Arp {
    hardware: U16,
    protocol: U16,
    hardware_bytes: u8,
    protocol_bytes: u8,
    operation: U16,
    sender_mac: [u8; 6],
    sender: [u8; 4],
    target_mac: [u8; 6],
    target: [u8; 4],
}

/// A neighbour solicitation or advertisement with a link-layer address option.
#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct NeighbourMessage {
    kind: u8,
    code: u8,
    checksum: U16,
    flags: U32,
    target: [u8; 16],
    option: LinkOption,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct LinkOption {
    kind: u8,
    /// In units of eight bytes.
    len: u8,
    mac: [u8; 6],
}

const NEIGHBOUR_FIXED_BYTES: usize = size_of::<NeighbourMessage>() - size_of::<LinkOption>();

/// An outgoing ARP or neighbour discovery frame.
#[derive(Debug, Clone, Copy)]
pub(super) struct DiscoveryFrame {
    bytes: [u8; FRAME_MAX_BYTES],
    len: usize,
}

impl DiscoveryFrame {
    fn new() -> Self {
        Self { bytes: [0; FRAME_MAX_BYTES], len: 0 }
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// The result of handling an ARP or neighbour discovery message.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct DiscoveryOutcome {
    /// An address mapping, and whether it overrides an existing entry.
    pub(super) learned: Option<(IpAddr, Mac, bool)>,
    /// The reply, if the message requested the local address.
    pub(super) response: Option<DiscoveryFrame>,
}

/// Builds a request for the MAC address of `hop`.
pub(super) fn build_request(headers: &Headers, hop: IpAddr) -> Option<DiscoveryFrame> {
    match (headers.local.ip(), hop) {
        (IpAddr::V4(local), IpAddr::V4(hop)) => {
            build_arp(headers, Mac::BROADCAST, ARP_REQUEST, (local, headers.mac), (hop, Mac::default()))
        }
        (IpAddr::V6(local), IpAddr::V6(hop)) => {
            let group = solicited_node(hop);
            let to = (multicast_mac(group), group);
            build_neighbour_message(headers, to, (SOLICITATION, 0, OPTION_SOURCE), (local, hop))
        }
        _ => None,
    }
}

/// Handles an ARP packet.
pub(super) fn handle_arp(headers: &Headers, packet: &[u8]) -> Option<DiscoveryOutcome> {
    let IpAddr::V4(local) = headers.local.ip() else { return None };
    let (arp_packet, _) = Arp::ref_from_prefix(packet).ok()?;
    let sender = Ipv4Addr::from(arp_packet.sender);
    let mac = Mac(arp_packet.sender_mac);
    if arp_packet.hardware.get() != ARP_ETHERNET
        || arp_packet.protocol.get() != super::header::TYPE_IPV4
        || arp_packet.hardware_bytes != 6
        || arp_packet.protocol_bytes != 4
        || !is_unicast(mac)
        || sender == local
    {
        return None;
    }
    // An ARP probe has no sender address.
    let learned = (!sender.is_unspecified()).then_some((IpAddr::V4(sender), mac, true));
    match arp_packet.operation.get() {
        ARP_REQUEST if arp_packet.target == local.octets() => {
            let response = build_arp(headers, mac, ARP_REPLY, (local, headers.mac), (sender, mac));
            Some(DiscoveryOutcome { learned, response })
        }
        ARP_REQUEST | ARP_REPLY => Some(DiscoveryOutcome { learned, response: None }),
        _ => None,
    }
}

/// Handles an ICMPv6 message from `source`. The caller has checked its checksum and hop limit.
pub(super) fn handle_icmpv6(headers: &Headers, source: Ipv6Addr, message: &[u8]) -> Option<DiscoveryOutcome> {
    let IpAddr::V6(local) = headers.local.ip() else { return None };
    // The option may be missing, so parse the fixed part with zeros in its place.
    let mut padded = [0; size_of::<NeighbourMessage>()];
    let fixed = message.get(..NEIGHBOUR_FIXED_BYTES)?;
    padded[..NEIGHBOUR_FIXED_BYTES].copy_from_slice(fixed);
    let parsed = NeighbourMessage::read_from_bytes(&padded).ok()?;
    let target = Ipv6Addr::from(parsed.target);
    if parsed.code != 0 || target.is_multicast() {
        return None;
    }
    let options = &message[NEIGHBOUR_FIXED_BYTES..];
    match parsed.kind {
        SOLICITATION if target == local => {
            let requester = parse_link_option(options, OPTION_SOURCE)?;
            if source.is_unspecified() {
                // Duplicate address detection: reply to all nodes.
                let all_nodes = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
                let to = (multicast_mac(all_nodes), all_nodes);
                let response = build_neighbour_message(
                    headers,
                    to,
                    (ADVERTISEMENT, OVERRIDE, OPTION_TARGET),
                    (local, local),
                );
                return requester.is_none().then_some(DiscoveryOutcome { learned: None, response });
            }
            let mac = requester?;
            let flags = SOLICITED | OVERRIDE;
            let response = build_neighbour_message(
                headers,
                (mac, source),
                (ADVERTISEMENT, flags, OPTION_TARGET),
                (local, local),
            );
            Some(DiscoveryOutcome { learned: Some((source.into(), mac, true)), response })
        }
        ADVERTISEMENT if target != local => {
            let mac = parse_link_option(options, OPTION_TARGET)??;
            let replace = parsed.flags.get() & OVERRIDE != 0;
            Some(DiscoveryOutcome { learned: Some((target.into(), mac, replace)), response: None })
        }
        _ => None,
    }
}

/// Returns the unicast MAC address in the option `kind`, if any. The outer `None` means malformed options.
fn parse_link_option(mut options: &[u8], kind: u8) -> Option<Option<Mac>> {
    let mut link_address = None;
    while !options.is_empty() {
        let len = usize::from(*options.get(1)?) * 8;
        let option = options.get(..len).filter(|option| !option.is_empty())?;
        if option[0] == kind {
            let mac = Mac(LinkOption::ref_from_bytes(option).ok()?.mac);
            link_address = Some(mac).filter(|mac| is_unicast(*mac));
        }
        options = &options[len..];
    }
    Some(link_address)
}

fn is_unicast(mac: Mac) -> bool {
    !mac.is_multicast() && mac != Mac::default()
}

fn build_arp(
    headers: &Headers,
    to: Mac,
    operation: u16,
    sender: (Ipv4Addr, Mac),
    target: (Ipv4Addr, Mac),
) -> Option<DiscoveryFrame> {
    let packet = Arp {
        hardware: ARP_ETHERNET.into(),
        protocol: super::header::TYPE_IPV4.into(),
        hardware_bytes: 6,
        protocol_bytes: 4,
        operation: operation.into(),
        sender_mac: sender.1.0,
        sender: sender.0.octets(),
        target_mac: target.1.0,
        target: target.0.octets(),
    };
    let mut discovery_frame = DiscoveryFrame::new();
    let at = headers.write_ethernet(&mut discovery_frame.bytes, to, TYPE_ARP)?;
    packet.write_to_prefix(&mut discovery_frame.bytes[at..]).ok()?;
    discovery_frame.len = at + size_of::<Arp>();
    Some(discovery_frame)
}

/// Builds a neighbour solicitation or advertisement about `target`.
fn build_neighbour_message(
    headers: &Headers,
    to: (Mac, Ipv6Addr),
    (kind, flags, option): (u8, u32, u8),
    (local, target): (Ipv6Addr, Ipv6Addr),
) -> Option<DiscoveryFrame> {
    const BYTES: u16 = size_of::<NeighbourMessage>() as u16;
    let mut message = NeighbourMessage {
        kind,
        code: 0,
        checksum: 0.into(),
        flags: flags.into(),
        target: target.octets(),
        option: LinkOption { kind: option, len: 1, mac: headers.mac.0 },
    };
    let sum =
        pseudo_header_sum(&local.octets(), &to.1.octets(), PROTOCOL_ICMPV6, BYTES).add(message.as_bytes());
    message.checksum = sum.checksum().into();
    let mut discovery_frame = DiscoveryFrame::new();
    let at = headers.write_ethernet(&mut discovery_frame.bytes, to.0, TYPE_IPV6)?;
    let packet = &mut discovery_frame.bytes[at..];
    write_ipv6(packet, (local, to.1), PROTOCOL_ICMPV6, (NEIGHBOUR_HOP_LIMIT, Ecn::NotCapable), BYTES)?;
    let body: Range<usize> = IPV6_BYTES..IPV6_BYTES + size_of::<NeighbourMessage>();
    packet[body.clone()].copy_from_slice(message.as_bytes());
    discovery_frame.len = at + body.end;
    Some(discovery_frame)
}

/// Returns the solicited-node multicast address of `address` (RFC 4291, 2.7.1).
fn solicited_node(address: Ipv6Addr) -> Ipv6Addr {
    let [.., a, b, c] = address.octets();
    Ipv6Addr::from([0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, a, b, c])
}

/// Returns the MAC address of an IPv6 multicast group (RFC 2464, 7).
fn multicast_mac(group: Ipv6Addr) -> Mac {
    let [.., a, b, c, d] = group.octets();
    Mac([0x33, 0x33, a, b, c, d])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::ChecksumStatus;
    use super::super::header::ParsedFrame;
    use super::*;

    fn headers(local: &str, mac: u8, vlan: Option<u16>) -> Headers {
        Headers {
            mac: Mac([2, 0, 0, 0, 0, mac]),
            vlan,
            local: local.parse().unwrap(),
            ipv4_checksum: false,
            checksum_offload: false,
        }
    }

    fn receive(headers: &Headers, frame: &[u8]) -> Option<DiscoveryOutcome> {
        match headers.read(frame, ChecksumStatus::Unknown)? {
            ParsedFrame::Arp { packet } => handle_arp(headers, &frame[packet]),
            ParsedFrame::Icmpv6 { source, message } => handle_icmpv6(headers, source, &frame[message]),
            ParsedFrame::Datagram { .. } => None,
        }
    }

    #[test]
    fn request_and_reply_resolve_both_addresses() {
        for (a, b) in [("10.0.0.1:1", "10.0.0.2:2"), ("[fd00::1]:1", "[fd00::2:3]:2")] {
            for vlan in [None, Some(7)] {
                let a = headers(a, 1, vlan);
                let b = headers(b, 2, vlan);
                let solicitation = build_request(&a, b.local.ip()).unwrap();
                let outcome = receive(&b, solicitation.as_bytes()).unwrap();
                assert_eq!(outcome.learned.unwrap(), (a.local.ip(), a.mac, true));
                let response = outcome.response.unwrap();
                let outcome = receive(&a, response.as_bytes()).unwrap();
                assert_eq!(outcome.learned.unwrap(), (b.local.ip(), b.mac, true));
                assert!(outcome.response.is_none());
                let third = headers(if a.local.is_ipv4() { "10.0.0.9:1" } else { "[fd00::9]:1" }, 9, vlan);
                assert!(
                    receive(&third, solicitation.as_bytes()).is_none_or(|outcome| outcome.response.is_none())
                );
            }
        }
    }

    #[test]
    fn requests_match_the_wire_format() {
        let solicitation =
            build_request(&headers("10.0.0.1:1", 1, None), "10.0.0.2".parse().unwrap()).unwrap();
        let expected =
            hex("ffffffffffff0200000000010806 0001080006040001 020000000001 0a000001 000000000000 0a000002");
        assert_eq!(solicitation.as_bytes(), expected);
        // The checksum (bytes 56..58) is not compared here.
        let solicitation =
            build_request(&headers("[fd00::1]:1", 1, None), "fd00::2:3".parse().unwrap()).unwrap();
        assert_eq!(solicitation.as_bytes()[..14], hex("3333ff020003 020000000001 86dd"));
        assert_eq!(solicitation.as_bytes()[14..22], hex("60000000 0020 3aff"));
        assert_eq!(solicitation.as_bytes()[38..54], hex("ff020000000000000000 0001ff020003"));
        assert_eq!(solicitation.as_bytes()[54..56], [135, 0]);
        assert_eq!(
            solicitation.as_bytes()[58..],
            hex("00000000 fd000000000000000000000000020003 0101 020000000001")
        );
    }

    #[test]
    fn duplicate_address_detection_gets_a_multicast_reply() {
        let local_headers = headers("[fd00::1]:1", 1, None);
        let mut message = build_request(&headers("[fd00::2]:1", 2, None), local_headers.local.ip())
            .unwrap()
            .as_bytes()[54..]
            .to_vec();
        let unspecified = Ipv6Addr::UNSPECIFIED;
        assert!(
            handle_icmpv6(&local_headers, unspecified, &message).is_none(),
            "a DAD probe must not have a source link-layer option"
        );
        message.truncate(NEIGHBOUR_FIXED_BYTES);
        let outcome = handle_icmpv6(&local_headers, unspecified, &message).unwrap();
        assert!(outcome.learned.is_none());
        assert_eq!(outcome.response.unwrap().as_bytes()[..6], [0x33, 0x33, 0, 0, 0, 1]);
    }

    fn hex(text: &str) -> Vec<u8> {
        let digits: Vec<_> = text.bytes().filter(|b| *b != b' ').collect();
        digits
            .chunks(2)
            .map(|pair| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap())
            .collect()
    }

    proptest! {
        #[test]
        fn malformed_messages_cause_no_panic_and_no_multicast_entry(
            message in prop::collection::vec(any::<u8>(), 0..80),
            kind in prop::sample::select(vec![SOLICITATION, ADVERTISEMENT, 0, 200]),
            ours in any::<bool>(),
        ) {
            let mut message = message;
            let ipv6 = headers("[fd00::1]:1", 1, None);
            if message.len() >= NEIGHBOUR_FIXED_BYTES {
                (message[0], message[1]) = (kind, 0);
                if ours { message[8..24].copy_from_slice(&"fd00::1".parse::<Ipv6Addr>().unwrap().octets()); }
            }
            for outcome in [
                handle_icmpv6(&ipv6, "fe80::7".parse().unwrap(), &message),
                handle_arp(&headers("10.0.0.1:1", 1, None), &message),
            ].into_iter().flatten() {
                if let Some((_, mac, _)) = outcome.learned { prop_assert!(is_unicast(mac)); }
            }
        }
    }
}
