//! Tests headers against reference implementations and malformed frames, and two ports on an in-memory link.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use proptest::prelude::*;

use super::*;
use crate::packet::port::Ecn;

const LOCAL_MAC: Mac = Mac([2, 0, 0, 0, 0, 1]);
const OTHER_MAC: Mac = Mac([2, 0, 0, 0, 0, 2]);

fn headers(local: &str, mac: Mac, vlan: Option<u16>) -> Headers {
    Headers { mac, vlan, local: local.parse().unwrap(), ipv4_checksum: true, checksum_offload: false }
}

/// Returns the headers of two hosts with the same address family.
fn header_pair(ipv6: bool, vlan: Option<u16>) -> (Headers, Headers) {
    let (a, b) = if ipv6 { ("[fd00::1]:4000", "[fd00::2]:4001") } else { ("10.0.0.1:4000", "10.0.0.2:4001") };
    (headers(a, LOCAL_MAC, vlan), headers(b, OTHER_MAC, vlan))
}

fn frame(from: &Headers, to: &Headers, payload: &[u8], ecn: Ecn) -> Vec<u8> {
    let mut frame = vec![0xee; from.total_len() + payload.len()];
    frame[from.total_len()..].copy_from_slice(payload);
    let tx_datagram = TxDatagram { to: to.local, len: payload.len(), ecn, probe: false };
    let sent = from.write(&mut frame, to.mac, &tx_datagram).unwrap();
    assert_eq!(sent, TxFrame { len: frame.len(), checksum: None });
    frame
}

/// The reference checksum of RFC 1071 over the concatenation of `parts`.
fn naive_sum(parts: &[&[u8]]) -> u16 {
    let bytes = parts.concat();
    let mut sum = 0u64;
    for pair in bytes.chunks(2) {
        sum += u64::from(pair[0]) << 8 | pair.get(1).map_or(0, |low| u64::from(*low));
    }
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}

fn ecns() -> impl Strategy<Value = Ecn> {
    prop::sample::select(vec![Ecn::NotCapable, Ecn::Capable, Ecn::Congested])
}

#[test]
fn an_ipv4_datagram_matches_the_wire_format() {
    let (mut a, b) = header_pair(false, None);
    a.ipv4_checksum = false;
    let frame = frame(&a, &b, b"velo", Ecn::Capable);
    let expected: [u8; 46] = [
        2, 0, 0, 0, 0, 2, 2, 0, 0, 0, 0, 1, 0x08, 0x00, // Ethernet
        0x45, 0x02, 0, 32, 0, 0, 0x40, 0, 64, 17, 0x26, 0xc9, 10, 0, 0, 1, 10, 0, 0, 2, // IPv4
        0x0f, 0xa0, 0x0f, 0xa1, 0, 12, 0, 0, // UDP
        b'v', b'e', b'l', b'o',
    ];
    assert_eq!(frame, expected);
}

#[test]
fn a_vlan_tagged_ipv6_datagram_matches_the_wire_format() {
    let (a, b) = header_pair(true, Some(7));
    let frame = frame(&a, &b, b"velo", Ecn::Congested);
    assert_eq!(frame[12..18], [0x81, 0x00, 0, 7, 0x86, 0xdd]);
    assert_eq!(frame[18..26], [0x60, 0x30, 0, 0, 0, 12, 17, 64]);
    assert_eq!(frame[26..42], "fd00::1".parse::<std::net::Ipv6Addr>().unwrap().octets());
    assert_eq!(frame[58..64], [0x0f, 0xa0, 0x0f, 0xa1, 0, 12]);
    assert_eq!(naive_sum(&[&frame[26..58], &[0, 0, 0, 12, 0, 0, 0, 17], &frame[58..]]), 0xffff);
}

#[test]
fn checksums_are_offloaded_to_the_device() {
    for ipv6 in [false, true] {
        let (mut a, b) = header_pair(ipv6, None);
        a.checksum_offload = true;
        let mut frame = vec![7; a.total_len() + 5];
        let tx_datagram = TxDatagram { to: b.local, len: 5, ecn: Ecn::NotCapable, probe: false };
        let sent = a.write(&mut frame, b.mac, &tx_datagram).unwrap();
        let network_bytes = if ipv6 { 40 } else { 20 };
        assert_eq!(sent.checksum, Some(ChecksumRequest { ipv4: !ipv6, l2_len: 14, l3_len: network_bytes }));
        if !ipv6 {
            assert_eq!(frame[24..26], [0, 0], "the device fills this in");
            // Emulate the device.
            let sum = !naive_sum(&[&frame[14..34]]);
            frame[24..26].copy_from_slice(&sum.to_be_bytes());
        }
        // The frame is accepted both before and after the device completes the checksum.
        assert!(b.read(&frame, ChecksumStatus::Unknown).is_some());
        let udp = 14 + usize::from(network_bytes);
        let sum = !naive_sum(&[&frame[udp..]]);
        frame[udp + 6..udp + 8].copy_from_slice(&sum.to_be_bytes());
        assert!(b.read(&frame, ChecksumStatus::Unknown).is_some());
        frame[udp + 9] ^= 1;
        assert!(b.read(&frame, ChecksumStatus::Unknown).is_none());
        assert!(b.read(&frame, ChecksumStatus::Good).is_some());
        assert!(b.read(&frame, ChecksumStatus::Bad).is_none());
    }
}

#[test]
fn rejects_fragments_and_bad_headers_but_accepts_ipv4_options() {
    let (a, b) = header_pair(false, None);
    let intact = frame(&a, &b, b"velo", Ecn::NotCapable);
    let parse_modified = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut frame = intact.clone();
        change(&mut frame);
        frame[24..26].fill(0);
        let header = 14 + usize::from(frame[14] & 0xf) * 4;
        let sum = !naive_sum(&[&frame[14..header.clamp(26, frame.len())]]);
        frame[24..26].copy_from_slice(&sum.to_be_bytes());
        b.read(&frame, ChecksumStatus::Unknown)
    };
    let Some(ParsedFrame::Datagram { payload, .. }) = parse_modified(&|_| {}) else {
        panic!("an intact frame must parse")
    };
    assert_eq!(&intact[payload], b"velo");
    assert_eq!(parse_modified(&|f| f[20] = 0x20), None, "the first of several fragments");
    assert_eq!(parse_modified(&|f| f[21] = 1), None, "a later fragment");
    assert_eq!(parse_modified(&|f| f[23] = 6), None, "TCP");
    assert_eq!(parse_modified(&|f| f[14] = 0x44), None, "a header that is too short");
    assert_eq!(parse_modified(&|f| f[14] = 0x4f), None, "a header that is longer than the packet");
    assert_eq!(parse_modified(&|f| f[14] = 0x65), None, "another version");
    assert_eq!(parse_modified(&|f| f[26] = 224), None, "multicast source");
    let options = parse_modified(&|f| {
        f.splice(34..34, [1, 1, 1, 1]);
        (f[14], f[17]) = (0x46, f[17] + 4);
    });
    assert!(matches!(options, Some(ParsedFrame::Datagram { payload, .. }) if payload == (46..50)), "options");

    let (a, b) = header_pair(true, None);
    let mut intact = frame(&a, &b, b"velo", Ecn::NotCapable);
    assert!(b.read(&intact, ChecksumStatus::Good).is_some());
    intact[20] = 44;
    assert_eq!(b.read(&intact, ChecksumStatus::Good), None, "a fragment over IPv6");
    intact[20] = 17;
    intact[60..62].fill(0);
    assert_eq!(b.read(&intact, ChecksumStatus::Good), None, "UDP over IPv6 has a checksum");
}

proptest! {
    #[test]
    fn formatting_and_parsing_round_trip(
        payload in prop::collection::vec(any::<u8>(), 0..2000),
        ipv6: bool, tagged: bool, checksum: bool, padding in 0usize..60, ecn in ecns(),
    ) {
        let (mut a, b) = header_pair(ipv6, tagged.then_some(5));
        a.ipv4_checksum = checksum;
        let mut frame = frame(&a, &b, &payload, ecn);
        frame.resize(frame.len() + padding, 0);
        let parsed = b.read(&frame, ChecksumStatus::Unknown);
        let start = a.total_len();
        prop_assert_eq!(parsed, Some(ParsedFrame::Datagram { from: a.local, payload: start..start + payload.len(), ecn }));
        prop_assert_eq!(&frame[start..start + payload.len()], &payload[..]);
        // Verify the IPv4 and UDP checksums with the reference implementation.
        let ip = start - 8 - if ipv6 { 40 } else { 20 };
        let udp_bytes = ((8 + payload.len()) as u32).to_be_bytes();
        let segment = &frame[start - 8..start + payload.len()];
        if !ipv6 { prop_assert_eq!(naive_sum(&[&frame[ip..start - 8]]), 0xffff); }
        if ipv6 || checksum {
            let addresses = if ipv6 { ip + 8..ip + 40 } else { ip + 12..ip + 20 };
            prop_assert_eq!(naive_sum(&[&frame[addresses], &udp_bytes, &[0, 17], segment]), 0xffff);
        } else {
            prop_assert_eq!(&segment[6..8], &[0, 0]);
        }
        // Receivers with another MAC address, VLAN, port or IP address reject the frame.
        for other in [
            Headers { mac: LOCAL_MAC, ..b },
            Headers { vlan: Some(6), ..b },
            Headers { local: SocketAddr::new(b.local.ip(), 1), ..b },
            Headers { local: SocketAddr::new(a.local.ip(), b.local.port()), ..b },
        ] {
            prop_assert_eq!(other.read(&frame, ChecksumStatus::Unknown), None);
        }
        for cut in (0..start + payload.len()).rev().take(200).chain(0..start) {
            prop_assert_eq!(b.read(&frame[..cut], ChecksumStatus::Unknown), None);
        }
    }

    #[test]
    fn detects_a_single_bit_flip(payload in prop::collection::vec(any::<u8>(), 1..300), ipv6: bool, bit: prop::sample::Index) {
        let (a, b) = header_pair(ipv6, None);
        let good = frame(&a, &b, &payload, Ecn::Capable);
        let bit = bit.index(good.len() * 8);
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        // One in 65,536 frames looks like one with an offloaded checksum. The protocol has its own check for
        // those.
        let start = b.total_len();
        let addresses = if ipv6 { start - 40..start - 8 } else { start - 16..start - 8 };
        let udp_bytes = u32::from(u16::from_be_bytes([bad[start - 4], bad[start - 3]])).to_be_bytes();
        let partial = naive_sum(&[&bad[addresses], &udp_bytes, &[0, 17]]);
        prop_assume!(bad[start - 2..start] != partial.to_be_bytes());
        let read = b.read(&bad, ChecksumStatus::Unknown);
        // No checksum covers the source MAC address, or the traffic class, flow label and hop limit of IPv6.
        let uncovered = (6..12).contains(&(bit / 8)) || (ipv6 && (14..18).contains(&(bit / 8)) && bit / 4 != 28 + 1) || (ipv6 && bit / 8 == 21);
        if uncovered {
            let from_a = matches!(read, Some(ParsedFrame::Datagram { from, .. }) if from == a.local);
            prop_assert!(from_a);
        } else {
            prop_assert_eq!(read, None);
        }
    }

    #[test]
    fn malformed_frames_never_yield_out_of_bounds_ranges(
        noise in prop::collection::vec(any::<u8>(), 0..200),
        edits in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..8),
        ipv6: bool, tagged: bool, cut: prop::sample::Index,
    ) {
        let (a, b) = header_pair(ipv6, tagged.then_some(5));
        let mut mutated = frame(&a, &b, &noise, Ecn::NotCapable);
        for (at, byte) in edits { let at = at.index(mutated.len()); mutated[at] = byte; }
        mutated.truncate(cut.index(mutated.len() + 1));
        for frame in [&noise, &mutated] {
            for verdict in [ChecksumStatus::Unknown, ChecksumStatus::Good] {
                match b.read(frame, verdict) {
                    Some(ParsedFrame::Datagram { payload, .. }) => prop_assert!(payload.end <= frame.len() && payload.start <= payload.end),
                    Some(ParsedFrame::Arp { packet }) => prop_assert!(packet.end <= frame.len()),
                    Some(ParsedFrame::Icmpv6 { message, .. }) => prop_assert!(message.end <= frame.len()),
                    None => {}
                }
            }
        }
    }
}

/// The frames in flight in one direction.
type FrameQueue = Arc<Mutex<VecDeque<Vec<u8>>>>;

/// One end of a wire in memory.
struct Wire {
    mac: Mac,
    /// The kernel interface that the port reports as shared.
    interface: Option<u32>,
    rx: FrameQueue,
    tx: FrameQueue,
}

impl Wire {
    fn pair() -> (Self, Self) {
        let a = FrameQueue::default();
        let b = FrameQueue::default();
        (
            Self { mac: LOCAL_MAC, interface: None, rx: a.clone(), tx: b.clone() },
            Self { mac: OTHER_MAC, interface: None, rx: b, tx: a },
        )
    }
}

impl FramePort for Wire {
    fn name(&self) -> &'static str {
        "wire"
    }
    fn caps(&self) -> FrameCaps {
        FrameCaps {
            mac: self.mac,
            frame_max_bytes: 1514,
            lossless: true,
            line_rate_bytes_per_s: None,
            wakes: false,
            checksums: false,
            interface: self.interface,
        }
    }
    fn rx_burst(&mut self, callback: &mut dyn FnMut(RxFrame<'_>)) -> io::Result<usize> {
        let rx: Vec<_> = self.rx.lock().drain(..).collect();
        let count = rx.len();
        for mut frame in rx {
            callback(RxFrame { frame: &mut frame, checksum: ChecksumStatus::Unknown });
        }
        Ok(count)
    }
    fn tx_burst(&mut self, fill: &mut dyn FnMut(&mut [u8]) -> Option<TxFrame>) -> io::Result<usize> {
        let mut count = 0;
        while count < 32 {
            let mut buffer = vec![0xdd; 1514];
            let Some(sent) = fill(&mut buffer) else { break };
            buffer.truncate(sent.len);
            self.tx.lock().push_back(buffer);
            count += 1;
        }
        Ok(count)
    }
    fn arm(&mut self) -> io::Result<bool> {
        Ok(self.rx.lock().is_empty())
    }
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }
    fn counters(&self) -> PortCounters {
        PortCounters::default()
    }
}

fn in_process_options(local: &str, gateway: Option<&str>) -> EtherOptions {
    EtherOptions {
        local: local.parse().unwrap(),
        vlan: None,
        resolution: Resolution::Own {
            prefix_bits: if local.starts_with('[') { 64 } else { 24 },
            gateway: gateway.map(|gateway| gateway.parse().unwrap()),
        },
        ipv4_checksum: false,
    }
}

/// Sends one datagram. Returns whether it reached the device.
fn send(port: &mut impl Port, to: SocketAddr, bytes: &[u8]) -> bool {
    let mut unsent = Some(bytes);
    let sent = port.tx_burst(&mut |buffer| {
        let bytes = unsent.take()?;
        buffer[..bytes.len()].copy_from_slice(bytes);
        Some(TxDatagram { to, len: bytes.len(), ecn: Ecn::Capable, probe: false })
    });
    sent.unwrap() == 1
}

fn receive(port: &mut impl Port) -> Vec<(SocketAddr, Vec<u8>)> {
    let received = RefCell::new(Vec::new());
    port.rx_burst(&mut |rx_datagram| {
        received.borrow_mut().push((rx_datagram.from, rx_datagram.datagram.to_vec()))
    })
    .unwrap();
    received.into_inner()
}

#[test]
fn ports_resolve_each_other() {
    for (a, b) in [("10.0.0.1:4000", "10.0.0.2:4001"), ("[fd00::1]:4000", "[fd00::2]:4001")] {
        let (wire_a, wire_b) = Wire::pair();
        let mut a = Ether::new(wire_a, in_process_options(a, None)).unwrap();
        let mut b = Ether::new(wire_b, in_process_options(b, None)).unwrap();
        assert!(!send(&mut a, b.local(), b"lost"), "the neighbour is not resolved yet");
        assert_eq!(a.counters().tx_dropped, 1);
        assert!(receive(&mut b).is_empty(), "a resolution request is not a datagram");
        assert!(receive(&mut a).is_empty(), "a resolution reply is not a datagram");
        assert!(send(&mut a, b.local(), b"found"));
        assert_eq!(receive(&mut b), [(a.local(), b"found".to_vec())]);
        assert!(!send(&mut b, a.local(), b"lost"), "a request must not create a neighbour entry");
        receive(&mut a);
        receive(&mut b);
        assert!(send(&mut b, a.local(), b"back"));
        assert_eq!(receive(&mut a), [(b.local(), b"back".to_vec())]);
        assert_eq!(a.counters().rx_datagrams, 1);
        assert_eq!((a.counters().tx_bytes, b.counters().rx_bytes, b.counters().rx_dropped), (5, 5, 0));
    }
}

#[test]
fn remote_destinations_use_the_gateway() {
    let remote: SocketAddr = "192.168.7.7:9".parse().unwrap();
    let (wire, other) = Wire::pair();
    let mut without_gateway = Ether::new(wire, in_process_options("10.0.0.1:4000", None)).unwrap();
    assert!(!send(&mut without_gateway, remote, b"x"));
    assert!(other.rx.lock().is_empty(), "no ARP request without a gateway");

    let (wire, other) = Wire::pair();
    let mut port = Ether::new(wire, in_process_options("10.0.0.1:4000", Some("10.0.0.2"))).unwrap();
    let mut gateway = Ether::new(other, in_process_options("10.0.0.2:4000", None)).unwrap();
    assert!(!send(&mut port, remote, b"x"));
    receive(&mut gateway);
    receive(&mut port);
    assert!(send(&mut port, remote, b"x"));
    let frame = gateway.frames.rx.lock().pop_front().unwrap();
    assert_eq!(frame[..6], OTHER_MAC.0);
    assert_eq!(frame[30..34], [192, 168, 7, 7]);
    assert!(!send(&mut port, "[fd00::2]:1".parse().unwrap(), b"x"), "address family mismatch");
}

#[test]
fn a_shared_device_needs_an_address_of_the_host() {
    let loopback = Netlink::open().unwrap().index("lo").unwrap();
    let wire = Wire { interface: Some(loopback), ..Wire::pair().0 };
    let error = Ether::new(wire, in_process_options("192.0.2.1:4000", None)).map(|_| ()).unwrap_err();
    assert!(matches!(error, EtherError::NotShared { .. }), "{error}");
}

#[test]
fn replies_to_an_arp_flood_are_bounded() {
    let (wire, other) = Wire::pair();
    let mut port = Ether::new(wire, in_process_options("10.0.0.1:4000", None)).unwrap();
    let requester = headers("10.0.0.2:1", OTHER_MAC, None);
    let solicitation = discovery::build_request(&requester, "10.0.0.1".parse().unwrap()).unwrap();
    for _ in 0..1000 {
        other.tx.lock().push_back(solicitation.as_bytes().to_vec());
    }
    receive(&mut port);
    assert_eq!(port.discovery_queue.len(), 0);
    assert_eq!(other.rx.lock().len(), MAX_DISCOVERY_FRAMES);
    assert_eq!(port.counters().rx_dropped, 1000 - MAX_DISCOVERY_FRAMES as u64);
}

#[test]
fn invalid_options_are_reported() {
    let error_message = |options| Ether::new(Wire::pair().0, options).map(|_| ()).unwrap_err().to_string();
    assert!(
        error_message(in_process_options("0.0.0.0:4000", None))
            .starts_with("0.0.0.0:4000 cannot be the address")
    );
    assert!(error_message(in_process_options("10.0.0.1:0", None)).contains("10.0.0.1:0"));
    assert!(
        error_message(EtherOptions { vlan: Some(4095), ..in_process_options("10.0.0.1:1", None) })
            .starts_with("VLAN 4095")
    );
    assert!(error_message(in_process_options("10.0.0.1:1", Some("10.0.1.1"))).contains("gateway"));
    let long = Resolution::Own { prefix_bits: 33, gateway: None };
    assert!(
        error_message(EtherOptions { resolution: long, ..in_process_options("10.0.0.1:1", None) })
            .contains("33 bits")
    );
}
