//! Tests the UDP port on loopback: datagrams arrive intact and in order, over IPv4 and IPv6, with and without
//! offloads.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use rustix::event::epoll::EventFlags;

use super::*;
use crate::packet::port::Ecn;

type ReceivedDatagram = (SocketAddr, Vec<u8>, Ecn);

const V4: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const V6: IpAddr = IpAddr::V6(Ipv6Addr::LOCALHOST);

fn port(ip: IpAddr, options: &UdpOptions) -> Udp {
    Udp::bind((ip, 0).into(), options).unwrap()
}

fn datagram(number: usize, len: usize) -> Vec<u8> {
    (0..len).map(|i| (i * 7 + number * 13) as u8).collect()
}

/// Sends the datagrams in order, and returns the number that the port accepted.
fn send(from: &mut Udp, datagrams: &[(SocketAddr, Vec<u8>, Ecn)]) -> usize {
    let mut next = 0;
    let mut accepted = 0;
    while next < datagrams.len() {
        accepted += from
            .tx_burst(&mut |buffer| {
                let (to, bytes, ecn) = datagrams.get(next)?;
                buffer[..bytes.len()].copy_from_slice(bytes);
                next += 1;
                Some(TxDatagram { to: *to, len: bytes.len(), ecn: *ecn, probe: false })
            })
            .unwrap();
    }
    accepted
}

/// Receives `count` datagrams, or fewer after a timeout.
fn receive(port: &mut Udp, count: usize) -> Vec<ReceivedDatagram> {
    let mut delivered = Vec::new();
    let end = Instant::now() + Duration::from_secs(5);
    while delivered.len() < count && Instant::now() < end {
        port.rx_burst(&mut |rx_datagram| {
            delivered.push((rx_datagram.from, rx_datagram.datagram.to_vec(), rx_datagram.ecn))
        })
        .unwrap();
    }
    delivered
}

#[test]
fn datagrams_of_every_size_arrive_in_order_and_whole() {
    for ip in [V4, V6] {
        for offload in [true, false] {
            let options = UdpOptions { offload, ..UdpOptions::default() };
            let mut a = port(ip, &options);
            let mut b = port(ip, &options);
            let from = a.local();
            let to = b.local();
            // Mixes runs of equal size with shorter, longer and maximum-size datagrams.
            let mut sizes = vec![1472; 100];
            sizes.extend([500, 1472, 1472, 1473, 16, 1, 20, DATAGRAM_MAX_BYTES, DATAGRAM_MAX_BYTES, 9000]);
            sizes.extend([8972; 30]);
            sizes.extend([32; 200]);
            let sent: Vec<_> =
                sizes.iter().enumerate().map(|(i, &len)| (to, datagram(i, len), Ecn::Capable)).collect();
            assert_eq!(send(&mut a, &sent), sent.len());
            let delivered = receive(&mut b, sent.len());
            assert_eq!(delivered.len(), sent.len(), "{ip} {offload} {:?} {:?}", a.counters(), b.counters());
            for (i, (sent, delivered)) in sent.iter().zip(&delivered).enumerate() {
                assert_eq!(delivered.0, from);
                assert!(delivered.1 == sent.1, "{ip} {offload}: datagram {i} differs");
                assert_eq!(delivered.2, Ecn::Capable);
            }
            let bytes: usize = sizes.iter().sum();
            let a = a.counters();
            let b = b.counters();
            assert_eq!((a.tx_datagrams, a.tx_bytes), (sent.len() as u64, bytes as u64));
            assert_eq!((b.rx_datagrams, b.rx_bytes), (sent.len() as u64, bytes as u64));
            assert_eq!((a.gso_refused, a.tx_dropped, b.rx_dropped), (0, 0, 0));
        }
    }
}

#[test]
fn ecn_marks_round_trip() {
    for ip in [V4, V6] {
        let options = UdpOptions::default();
        let mut a = port(ip, &options);
        let mut b = port(ip, &options);
        let marks = [Ecn::NotCapable, Ecn::Capable, Ecn::Congested, Ecn::Congested, Ecn::Capable];
        let sent: Vec<_> = marks.iter().map(|&ecn| (b.local(), datagram(1, 100), ecn)).collect();
        send(&mut a, &sent);
        let delivered: Vec<_> =
            receive(&mut b, marks.len()).into_iter().map(|delivered| delivered.2).collect();
        assert_eq!(delivered, marks);
    }
}

#[test]
fn an_ipv6_socket_is_dual_stack() {
    let options = UdpOptions::default();
    let mut dual_stack = Udp::bind((Ipv6Addr::UNSPECIFIED, 0).into(), &options).unwrap();
    let mut ipv4_only = port(V4, &options);
    let dual_stack_address = SocketAddr::from((V4, dual_stack.local().port()));
    let run: Vec<_> = (0..20).map(|i| (dual_stack_address, datagram(i, 700), Ecn::Congested)).collect();
    send(&mut ipv4_only, &run);
    let delivered = receive(&mut dual_stack, 20);
    assert!(
        delivered.iter().zip(&run).all(|(delivered, sent)| delivered.1 == sent.1 && delivered.2 == sent.2)
    );
    // The reported address works for replies, with ECN and GSO.
    assert_eq!(delivered[0].0, ipv4_only.local());
    let replies: Vec<_> = (0..20).map(|i| (delivered[0].0, datagram(i, 900), Ecn::Capable)).collect();
    send(&mut dual_stack, &replies);
    let delivered = receive(&mut ipv4_only, 20);
    assert!(
        delivered.len() == 20
            && delivered.iter().zip(&replies).all(|(delivered, sent)| delivered.1 == sent.1)
    );
    assert!(
        delivered.iter().all(|delivered| delivered.2 == Ecn::Capable && delivered.0 == dual_stack_address)
    );
}

#[test]
fn a_group_shares_a_port_and_each_worker_gets_its_paths() {
    for ip in [V4, V6] {
        let options = UdpOptions::default();
        let mut group = Udp::bind_group((ip, 0).into(), 3, &options).unwrap();
        let to = group[0].local();
        assert!(group.iter().all(|port| port.local() == to));
        let mut sender = port(ip, &options);
        let mut sent = Vec::new();
        for i in 0..120usize {
            let mut bytes = datagram(i, 200);
            bytes[4..8].copy_from_slice(&(((i as u32 / 7) << 8) | ((i as u32 / 5) % 3)).to_le_bytes());
            sent.push((to, bytes, Ecn::Capable));
        }
        send(&mut sender, &sent);
        for (worker, port) in group.iter_mut().enumerate() {
            let delivered = receive(port, 40);
            let expected = sent.iter().filter(|sent| usize::from(sent.1[4]) == worker);
            assert!(
                delivered.iter().map(|delivered| &delivered.1).eq(expected.map(|sent| &sent.1)),
                "worker {worker}"
            );
        }
        // Datagrams that are too short, or that select a missing worker, cause no error.
        send(&mut sender, &[(to, vec![1, 2], Ecn::NotCapable), (to, vec![0xff; 60], Ecn::NotCapable)]);
        for port in &mut group {
            port.rx_burst(&mut |_| {}).unwrap();
        }
    }
    assert!(matches!(Udp::bind_group((V4, 0).into(), 0, &UdpOptions::default()), Err(UdpError::Workers(0))));
    assert!(matches!(
        Udp::bind_group((V4, 0).into(), 257, &UdpOptions::default()),
        Err(UdpError::Workers(257))
    ));
}

#[test]
fn unsendable_datagrams_are_counted_and_skipped() {
    let options = UdpOptions::default();
    let mut a = port(V4, &options);
    let mut b = port(V4, &options);
    // An IPv4 socket cannot send to an IPv6 address.
    let unroutable = SocketAddr::from((V6, b.local().port()));
    let good = |i| (b.local(), datagram(i, 300), Ecn::Capable);
    let bad = |i| (unroutable, datagram(i, 300), Ecn::Capable);
    let sent = [good(0), bad(1), bad(2), good(3), bad(4), good(5)];
    send(&mut a, &sent);
    let delivered: Vec<_> = receive(&mut b, 3).into_iter().map(|delivered| delivered.1).collect();
    assert_eq!(delivered, [datagram(0, 300), datagram(3, 300), datagram(5, 300)]);
    assert_eq!((a.counters().tx_datagrams, a.counters().tx_dropped), (3, 3));
}

#[test]
fn failed_gso_falls_back_to_single_datagrams() {
    let options = UdpOptions::default();
    let mut a = port(V4, &options);
    let mut b = port(V4, &options);
    let to = b.local();
    let sent: Vec<_> = (0..10).map(|i| datagram(i, 1000)).collect();
    for (i, bytes) in sent.iter().enumerate() {
        a.tx[i * 1000..][..1000].copy_from_slice(bytes);
    }
    let message = TxMessage {
        to,
        range: 0..10_000,
        segment: 1000,
        count: 10,
        ecn: Ecn::Capable,
        path: 0,
        probe: false,
    };
    a.outgoing.push(message);
    assert!(!a.handle_send_error(Errno::IO.into()).unwrap());
    let delivered: Vec<_> = receive(&mut b, 10).into_iter().map(|delivered| delivered.1).collect();
    assert_eq!(delivered, sent);
    assert_eq!((a.counters().gso_refused, a.counters().tx_datagrams, a.counters().tx_dropped), (1, 10, 0));

    // GSO is now disabled for this destination. Others still use it, and need fewer calls.
    let mut other = port(V4, &options);
    let run = |to| (0..100).map(|i| (to, datagram(i, 500), Ecn::Capable)).collect::<Vec<_>>();
    let mut calls = Vec::new();
    for to in [&mut b, &mut other] {
        let before = a.counters().calls;
        let sent = run(to.local());
        let mut source = TestSource::new(to.local(), &[(700, 600); 50]);
        send(&mut a, &sent);
        while source.next < source.datagrams.len() {
            a.tx_gather(&mut source).unwrap();
        }
        let delivered: Vec<_> = receive(to, 150).into_iter().map(|delivered| delivered.1).collect();
        let gathered = source.datagrams.into_iter().map(|(bytes, _)| bytes);
        assert!(delivered.into_iter().eq(sent.into_iter().map(|sent| sent.1).chain(gathered)));
        calls.push(a.counters().calls - before);
    }
    assert!(calls[0] >= 150 / TX_MESSAGES as u64 && calls[1] < calls[0], "{calls:?}");
    assert_eq!((a.counters().gso_refused, a.counters().tx_dropped), (1, 0));
}

#[test]
fn blocked_datagrams_are_sent_before_new_ones() {
    let options = UdpOptions::default();
    let mut a = port(V4, &options);
    let mut b = port(V4, &options);
    let to = b.local();
    a.tx[..5].copy_from_slice(b"first");
    a.outgoing.push(TxMessage {
        to,
        range: 0..5,
        segment: 5,
        count: 1,
        ecn: Ecn::Capable,
        path: 0,
        probe: false,
    });
    assert!(a.handle_send_error(Errno::AGAIN.into()).unwrap());
    assert_eq!((a.counters().tx_full, a.sent, a.outgoing.len()), (1, 0, 1));
    assert!(a.arm().unwrap() && a.epoll_events == Some(EventFlags::IN | EventFlags::OUT));
    send(&mut a, &[(to, b"second".to_vec(), Ecn::Capable)]);
    let delivered: Vec<_> = receive(&mut b, 2).into_iter().map(|delivered| delivered.1).collect();
    assert_eq!(delivered, [b"first".to_vec(), b"second".to_vec()]);
    assert!(a.arm().unwrap() && a.epoll_events == Some(EventFlags::IN));
}

#[test]
fn the_descriptor_is_readable_when_a_datagram_is_queued() {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    let options = UdpOptions::default();
    let mut a = port(V4, &options);
    let mut b = port(V4, &options);
    let readable = |port: &mut Udp, wait_ms: i64| {
        assert!(port.arm().unwrap());
        let mut fds = [PollFd::from_borrowed_fd(port.descriptor().unwrap(), PollFlags::IN)];
        let timeout = Timespec { tv_sec: 0, tv_nsec: wait_ms * 1_000_000 };
        poll(&mut fds, Some(&timeout)).unwrap() == 1
    };
    assert!(!readable(&mut b, 0));
    send(&mut a, &[(b.local(), vec![1; 10], Ecn::Capable)]);
    assert!(readable(&mut b, 900));
    assert_eq!(receive(&mut b, 1).len(), 1);
    assert!(!readable(&mut b, 0));
    // A busy thread gets no wake-ups until it arms the port again.
    for _ in 0..BUSY_CALLS {
        assert!(b.epoll_events.is_some());
        send(&mut a, &[(b.local(), vec![1; 10], Ecn::Capable)]);
        assert_eq!(receive(&mut b, 1).len(), 1);
    }
    assert!(b.epoll_events.is_none());
    send(&mut a, &[(b.local(), vec![1; 10], Ecn::Capable)]);
    assert!(readable(&mut b, 0), "a datagram queued before arming must wake");
    assert_eq!(receive(&mut b, 1).len(), 1);
    assert!(!readable(&mut b, 0));
}

#[test]
fn a_capped_receive_buffer_is_reported() {
    let oversized = UdpOptions { receive_buffer_bytes: 1 << 40, ..UdpOptions::default() };
    let port = port(V4, &oversized);
    let warning = port.receive_buffer_warning(&oversized).unwrap();
    assert!(warning.contains("net.core.rmem_max"), "{warning}");
    let small = UdpOptions { receive_buffer_bytes: 64 << 10, ..UdpOptions::default() };
    assert_eq!(port.receive_buffer_warning(&small), None);
}

#[test]
fn an_address_in_use_is_reported() {
    let first = port(V4, &UdpOptions::default());
    let error = Udp::bind(first.local(), &UdpOptions::default()).err().unwrap();
    assert!(error.to_string().contains("another process"), "{error}");
}

/// A source of datagrams, some of which have gathered payloads.
struct TestSource {
    to: SocketAddr,
    /// Each datagram, with the length of its gathered payload.
    datagrams: Vec<(Vec<u8>, usize)>,
    /// All gathered payloads, concatenated.
    payload_refs: Vec<u8>,
    next: usize,
    next_tail: usize,
}

impl TestSource {
    fn new(to: SocketAddr, sizes: &[(usize, usize)]) -> Self {
        let datagrams: Vec<_> = sizes
            .iter()
            .enumerate()
            .map(|(i, &(len, payload_len))| (datagram(i, len), payload_len))
            .collect();
        let payload_refs = datagrams
            .iter()
            .flat_map(|(bytes, payload_len)| bytes[bytes.len() - payload_len..].to_vec())
            .collect();
        Self { to, datagrams, payload_refs, next: 0, next_tail: 0 }
    }
}

impl DatagramSource for TestSource {
    fn next(&mut self, buffer: &mut [u8], max: usize) -> Option<(TxDatagram, Option<PayloadRef>)> {
        let (len, payload_ref) =
            self.datagrams.get(self.next).map(|(bytes, payload_ref)| (bytes.len(), *payload_ref))?;
        let rest = self.datagrams[self.next..].iter().take(if payload_ref > 0 {
            max.min(buffer.len() / len)
        } else {
            1
        });
        let run = rest.take_while(|(bytes, other)| (bytes.len(), *other) == (len, payload_ref));
        let mut count = 0;
        for ((bytes, _), to) in run.zip(buffer.chunks_mut(len)) {
            // The bytes in the gap must not be sent.
            to.fill(0xee);
            to[..len - payload_ref].copy_from_slice(&bytes[..len - payload_ref]);
            count += 1;
        }
        let offset = self.next_tail as u32;
        let payload_refs = payload_ref * count;
        self.next += count;
        self.next_tail += payload_refs;
        let payload_ref = (payload_ref > 0).then_some(PayloadRef {
            buffer_id: 0,
            offset,
            len: payload_refs as u32,
            stride: payload_ref as u32,
        });
        Some((TxDatagram { to: self.to, len, ecn: Ecn::Capable, probe: false }, payload_ref))
    }

    fn payload_ref(&self, payload_ref: &PayloadRef) -> &[u8] {
        &self.payload_refs[payload_ref.offset as usize..][..payload_ref.len as usize]
    }
}

/// Returns more than one burst of sizes: without, with short and with long gathered payloads, GSO runs, and a
/// datagram without a header.
fn gather_sizes() -> Vec<(usize, usize)> {
    let mut sizes = vec![(1472, 1416); 300];
    sizes.extend([(100, 0), (DATAGRAM_MAX_BYTES, DATAGRAM_MAX_BYTES - 56), (9000, 8944), (700, 700)]);
    sizes.extend((0..200).map(|i| (900 + i % 3, if i % 5 == 0 { 0 } else { 800 })));
    sizes.extend([(DATAGRAM_MAX_BYTES, DATAGRAM_MAX_BYTES - 56); 6]);
    sizes
}

#[test]
fn gathered_payloads_arrive_intact() {
    for ip in [V4, V6] {
        for offload in [true, false] {
            let options = UdpOptions { offload, ..UdpOptions::default() };
            let mut a = port(ip, &options);
            let mut b = port(ip, &options);
            let mut source = TestSource::new(b.local(), &gather_sizes());
            while source.next < source.datagrams.len() {
                assert!(a.tx_gather(&mut source).unwrap() > 0);
            }
            let delivered = receive(&mut b, source.datagrams.len());
            assert_eq!(delivered.len(), source.datagrams.len(), "{ip} {offload} {:?}", a.counters());
            for (i, (delivered, sent)) in delivered.iter().zip(&source.datagrams).enumerate() {
                assert!(delivered.1 == sent.0, "{ip} {offload}: datagram {i} differs");
            }
            assert_eq!((a.counters().gso_refused, a.counters().tx_dropped), (0, 0));
        }
    }
}

#[test]
fn gathered_payloads_survive_a_full_send_buffer() {
    let mut a = port(V4, &UdpOptions::default());
    let mut b = port(V4, &UdpOptions::default());
    let mut source = TestSource::new(b.local(), &[(2000, 1900), (2000, 1900), (3000, 2900)]);
    let mut at = 0;
    while let Some((tx_datagram, payload_ref)) = source.next(&mut a.tx[at..], 4) {
        let payload_ref = payload_ref.unwrap();
        let gaps = GatheredRun { offset: at, head_bytes: 100, payload_ref };
        a.payload_refs.push(gaps);
        a.append(tx_datagram, 0, at, gaps.end());
        at = gaps.end();
    }
    a.copy_payloads(&source);
    assert!(a.handle_send_error(Errno::AGAIN.into()).unwrap() && a.payload_refs.is_empty());
    let sent: Vec<_> = source.datagrams.drain(..).map(|(bytes, _)| bytes).collect();
    // The source is exhausted, and the payloads were copied before.
    assert_eq!(a.tx_gather(&mut source).unwrap(), 0);
    let delivered: Vec<_> = receive(&mut b, 3).into_iter().map(|delivered| delivered.1).collect();
    assert_eq!(delivered, sent);
}

/// A sink that expects numbered datagrams with consecutive payloads of equal size.
struct TestSink {
    memory: Vec<u8>,
    payload_bytes: usize,
    next: usize,
    delivered: Vec<(Vec<u8>, bool)>,
}

const HEAD: usize = 56;

/// Returns a numbered datagram. All have the same path number, so that they can share a message.
fn numbered(number: usize, len: usize) -> Vec<u8> {
    let mut bytes = datagram(number, len);
    if let Some(path) = bytes.get_mut(socket::PATH_OFFSET) {
        *path = 1;
    }
    bytes
}

impl DatagramSink for TestSink {
    fn scatter_target(&mut self) -> Option<ScatterTarget<'_>> {
        let buffer = self.memory.get_mut(self.next * self.payload_bytes..)?;
        Some(ScatterTarget { head_bytes: HEAD, payload_bytes: self.payload_bytes, buffer })
    }

    fn is_expected(&self, nth: usize, head: &[u8]) -> bool {
        head == numbered(self.next + nth, HEAD)
    }

    fn deliver(&mut self, rx_datagram: RxDatagram<'_>, stride: usize, scattered: usize) {
        for (nth, received) in rx_datagram.datagram.chunks(stride).enumerate() {
            let mut bytes = received.to_vec();
            if nth < scattered {
                let payload = &self.memory[self.next * self.payload_bytes..][..bytes.len() - HEAD];
                bytes[HEAD..].copy_from_slice(payload);
            }
            // Skipped datagrams are no longer expected.
            let last = self.memory.len() / self.payload_bytes;
            if bytes.len() == HEAD + self.payload_bytes
                && let Some(number) = (self.next..last).find(|number| bytes == numbered(*number, bytes.len()))
            {
                self.next = number + 1;
            }
            self.delivered.push((bytes, nth < scattered));
        }
    }
}

/// Sends datagrams with the given numbers and lengths to a sink that expects `count` payloads. Returns for
/// each whether it was received at its destination.
fn run_scatter(ip: IpAddr, sent: &[(usize, usize)], payload_bytes: usize, count: usize) -> Vec<bool> {
    let options = UdpOptions::default();
    let mut a = port(ip, &options);
    let mut b = port(ip, &options);
    let memory = vec![0; count * payload_bytes];
    let mut sink = TestSink { memory, payload_bytes, next: 0, delivered: Vec::new() };
    let sent: Vec<_> =
        sent.iter().map(|&(number, len)| (b.local(), numbered(number, len), Ecn::Capable)).collect();
    send(&mut a, &sent);
    let end = Instant::now() + Duration::from_secs(5);
    while sink.delivered.len() < sent.len() && Instant::now() < end {
        b.rx_scatter(&mut sink).unwrap();
    }
    assert_eq!(sink.delivered.len(), sent.len());
    for (i, ((delivered, _), (_, sent, _))) in sink.delivered.iter().zip(&sent).enumerate() {
        assert!(delivered == sent, "{ip}: datagram {i} differs");
    }
    assert_eq!(b.counters().rx_datagrams, sent.len() as u64);
    sink.delivered.into_iter().map(|(_, scattered)| scattered).collect()
}

#[test]
fn expected_payloads_are_scattered_and_others_stay_intact() {
    const FULL_BYTES: usize = HEAD + 40_000;
    // An expected datagram, then unexpected ones: equal in length, truncated, shorter, longer, and a GRO
    // batch.
    let mut sent = vec![(0, FULL_BYTES), (90, FULL_BYTES), (1, 20), (2, HEAD), (3, 700), (1, FULL_BYTES)];
    sent.extend([(2, FULL_BYTES - 1), (2, DATAGRAM_MAX_BYTES), (2, FULL_BYTES + 1), (91, FULL_BYTES)]);
    sent.extend((0..60).map(|number| (number, 1_472)));
    sent.push((2, FULL_BYTES));
    for ip in [V4, V6] {
        let scattered = run_scatter(ip, &sent, 40_000, 3);
        assert!(scattered[0], "{ip}: the first payload must be scattered");
        for i in [1, 2, 3, 7, 8, 9] {
            assert!(!scattered[i], "{ip}: unexpected datagram {i} was scattered");
        }
    }
}

#[test]
fn gro_payloads_are_scattered() {
    const FULL_BYTES: usize = HEAD + 8_896;
    // Drop some datagrams, and insert unexpected ones of equal, shorter and longer size.
    let mut sent: Vec<_> =
        (0..90).filter(|i| ![20, 21, 40, 63].contains(i)).map(|i| (i, FULL_BYTES)).collect();
    sent.splice(30..30, [(200, FULL_BYTES)]);
    sent.splice(55..55, [(2, 300), (3, FULL_BYTES + 9)]);
    for ip in [V4, V6] {
        let scattered = run_scatter(ip, &sent, 8_896, 90);
        assert!(
            scattered[..14].iter().all(|scattered| *scattered),
            "{ip}: complete GRO messages must be scattered"
        );
        assert!(
            !scattered[30] && !scattered[55] && !scattered[56],
            "{ip}: unexpected datagrams were scattered"
        );
    }
}

#[test]
fn short_datagrams_do_not_disable_scatter_receive() {
    const FULL_BYTES: usize = HEAD + 40_000;
    // The last datagram of a read is usually short.
    let sent: Vec<_> = (0..20)
        .flat_map(|i| [(i, FULL_BYTES), (50, 700)].into_iter().take(1 + usize::from(i % 4 == 3)))
        .collect();
    for ip in [V4, V6] {
        let scattered = run_scatter(ip, &sent, 40_000, 20);
        let expected: Vec<_> = sent.iter().map(|(_, len)| *len == FULL_BYTES).collect();
        assert_eq!(scattered, expected, "{ip}");
    }
}
