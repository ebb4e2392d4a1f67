//! Tests the UDP port on loopback: datagrams arrive intact and in order, over IPv4 and IPv6, with and without
//! offloads.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use rustix::event::epoll::EventFlags;

use super::*;
use crate::packet::port::Ecn;

type Heard = (SocketAddr, Vec<u8>, Ecn);

const V4: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const V6: IpAddr = IpAddr::V6(Ipv6Addr::LOCALHOST);

fn port(ip: IpAddr, options: &UdpOptions) -> Udp {
    Udp::bind((ip, 0).into(), options).unwrap()
}

fn datagram(number: usize, len: usize) -> Vec<u8> {
    (0..len).map(|i| (i * 7 + number * 13) as u8).collect()
}

/// Sends the datagrams in order, and returns the number that the port accepted.
fn send(from: &mut Udp, what: &[(SocketAddr, Vec<u8>, Ecn)]) -> usize {
    let (mut next, mut taken) = (0, 0);
    while next < what.len() {
        taken += from
            .tx_burst(&mut |space| {
                let (to, bytes, ecn) = what.get(next)?;
                space[..bytes.len()].copy_from_slice(bytes);
                next += 1;
                Some(Departure { to: *to, len: bytes.len(), ecn: *ecn, probe: false })
            })
            .unwrap();
    }
    taken
}

/// Receives `count` datagrams, or fewer after a timeout.
fn hear(port: &mut Udp, count: usize) -> Vec<Heard> {
    let mut heard = Vec::new();
    let end = Instant::now() + Duration::from_secs(5);
    while heard.len() < count && Instant::now() < end {
        port.rx_burst(&mut |arrival| heard.push((arrival.from, arrival.datagram.to_vec(), arrival.ecn)))
            .unwrap();
    }
    heard
}

#[test]
fn datagrams_of_every_size_arrive_in_order_and_whole() {
    for ip in [V4, V6] {
        for offload in [true, false] {
            let options = UdpOptions { offload, ..UdpOptions::default() };
            let (mut a, mut b) = (port(ip, &options), port(ip, &options));
            let (from, to) = (a.local(), b.local());
            // Runs of one size, a shorter end, a longer one after it, single ones, and the largest.
            let mut sizes = vec![1472; 100];
            sizes.extend([500, 1472, 1472, 1473, 16, 1, 20, DATAGRAM_MAX_BYTES, DATAGRAM_MAX_BYTES, 9000]);
            sizes.extend([8972; 30]);
            sizes.extend([32; 200]);
            let sent: Vec<_> =
                sizes.iter().enumerate().map(|(i, &len)| (to, datagram(i, len), Ecn::Capable)).collect();
            assert_eq!(send(&mut a, &sent), sent.len());
            let heard = hear(&mut b, sent.len());
            assert_eq!(heard.len(), sent.len(), "{ip} {offload} {:?} {:?}", a.counters(), b.counters());
            for (i, (sent, heard)) in sent.iter().zip(&heard).enumerate() {
                assert_eq!(heard.0, from);
                assert!(heard.1 == sent.1, "{ip} {offload}: datagram {i} differs");
                assert_eq!(heard.2, Ecn::Capable);
            }
            let bytes: usize = sizes.iter().sum();
            let (a, b) = (a.counters(), b.counters());
            assert_eq!((a.tx_datagrams, a.tx_bytes), (sent.len() as u64, bytes as u64));
            assert_eq!((b.rx_datagrams, b.rx_bytes), (sent.len() as u64, bytes as u64));
            assert_eq!((a.gso_refused, a.tx_dropped, b.rx_dropped), (0, 0, 0));
        }
    }
}

#[test]
fn marks_of_congestion_are_written_and_read() {
    for ip in [V4, V6] {
        let options = UdpOptions::default();
        let (mut a, mut b) = (port(ip, &options), port(ip, &options));
        let marks = [Ecn::NotCapable, Ecn::Capable, Ecn::Congested, Ecn::Congested, Ecn::Capable];
        let sent: Vec<_> = marks.iter().map(|&ecn| (b.local(), datagram(1, 100), ecn)).collect();
        send(&mut a, &sent);
        let heard: Vec<_> = hear(&mut b, marks.len()).into_iter().map(|heard| heard.2).collect();
        assert_eq!(heard, marks);
    }
}

#[test]
fn a_socket_of_ipv6_speaks_ipv4_too() {
    let options = UdpOptions::default();
    let mut both = Udp::bind((Ipv6Addr::UNSPECIFIED, 0).into(), &options).unwrap();
    let mut old = port(V4, &options);
    let to_both = SocketAddr::from((V4, both.local().port()));
    let run: Vec<_> = (0..20).map(|i| (to_both, datagram(i, 700), Ecn::Congested)).collect();
    send(&mut old, &run);
    let heard = hear(&mut both, 20);
    assert!(heard.iter().zip(&run).all(|(heard, sent)| heard.1 == sent.1 && heard.2 == sent.2));
    // The reported address works for replies, with ECN and GSO.
    assert_eq!(heard[0].0, old.local());
    let back: Vec<_> = (0..20).map(|i| (heard[0].0, datagram(i, 900), Ecn::Capable)).collect();
    send(&mut both, &back);
    let heard = hear(&mut old, 20);
    assert!(heard.len() == 20 && heard.iter().zip(&back).all(|(heard, sent)| heard.1 == sent.1));
    assert!(heard.iter().all(|heard| heard.2 == Ecn::Capable && heard.0 == to_both));
}

#[test]
fn a_group_shares_a_port_and_each_worker_gets_its_paths() {
    for ip in [V4, V6] {
        let options = UdpOptions::default();
        let mut group = Udp::group((ip, 0).into(), 3, &options).unwrap();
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
            let heard = hear(port, 40);
            let expected = sent.iter().filter(|sent| usize::from(sent.1[4]) == worker);
            assert!(heard.iter().map(|heard| &heard.1).eq(expected.map(|sent| &sent.1)), "worker {worker}");
        }
        // Datagrams that are too short, or that select a missing worker, cause no error.
        send(&mut sender, &[(to, vec![1, 2], Ecn::NotCapable), (to, vec![0xff; 60], Ecn::NotCapable)]);
        for port in &mut group {
            port.rx_burst(&mut |_| {}).unwrap();
        }
    }
    assert!(matches!(Udp::group((V4, 0).into(), 0, &UdpOptions::default()), Err(UdpError::Workers(0))));
    assert!(matches!(Udp::group((V4, 0).into(), 257, &UdpOptions::default()), Err(UdpError::Workers(257))));
}

#[test]
fn what_cannot_be_sent_is_counted_and_the_rest_goes() {
    let options = UdpOptions::default();
    let (mut a, mut b) = (port(V4, &options), port(V4, &options));
    // An IPv4 socket cannot send to an IPv6 address.
    let nowhere = SocketAddr::from((V6, b.local().port()));
    let good = |i| (b.local(), datagram(i, 300), Ecn::Capable);
    let bad = |i| (nowhere, datagram(i, 300), Ecn::Capable);
    let sent = [good(0), bad(1), bad(2), good(3), bad(4), good(5)];
    send(&mut a, &sent);
    let heard: Vec<_> = hear(&mut b, 3).into_iter().map(|heard| heard.1).collect();
    assert_eq!(heard, [datagram(0, 300), datagram(3, 300), datagram(5, 300)]);
    assert_eq!((a.counters().tx_datagrams, a.counters().tx_dropped), (3, 3));
}

#[test]
fn a_message_that_the_kernel_will_not_cut_goes_datagram_by_datagram() {
    let options = UdpOptions::default();
    let (mut a, mut b) = (port(V4, &options), port(V4, &options));
    let to = b.local();
    let sent: Vec<_> = (0..10).map(|i| datagram(i, 1000)).collect();
    for (i, bytes) in sent.iter().enumerate() {
        a.tx[i * 1000..][..1000].copy_from_slice(bytes);
    }
    let whole =
        Outgoing { to, range: 0..10_000, segment: 1000, count: 10, ecn: Ecn::Capable, path: 0, probe: false };
    a.outgoing.push(whole);
    assert!(!a.refused(Errno::IO.into()).unwrap());
    let heard: Vec<_> = hear(&mut b, 10).into_iter().map(|heard| heard.1).collect();
    assert_eq!(heard, sent);
    assert_eq!((a.counters().gso_refused, a.counters().tx_datagrams, a.counters().tx_dropped), (1, 10, 0));

    // GSO is now disabled for this destination. Others still use it, and need fewer calls.
    let mut other = port(V4, &options);
    let run = |to| (0..100).map(|i| (to, datagram(i, 500), Ecn::Capable)).collect::<Vec<_>>();
    let mut calls = Vec::new();
    for to in [&mut b, &mut other] {
        let before = a.counters().calls;
        let sent = run(to.local());
        let mut departures = Tailed::new(to.local(), &[(700, 600); 50]);
        send(&mut a, &sent);
        while departures.next < departures.what.len() {
            a.tx_gather(&mut departures).unwrap();
        }
        let heard: Vec<_> = hear(to, 150).into_iter().map(|heard| heard.1).collect();
        let tailed = departures.what.into_iter().map(|(bytes, _)| bytes);
        assert!(heard.into_iter().eq(sent.into_iter().map(|sent| sent.1).chain(tailed)));
        calls.push(a.counters().calls - before);
    }
    assert!(calls[0] >= 150 / TX_MESSAGES as u64 && calls[1] < calls[0], "{calls:?}");
    assert_eq!((a.counters().gso_refused, a.counters().tx_dropped), (1, 0));
}

#[test]
fn what_waits_for_room_goes_before_anything_new() {
    let options = UdpOptions::default();
    let (mut a, mut b) = (port(V4, &options), port(V4, &options));
    let to = b.local();
    a.tx[..5].copy_from_slice(b"first");
    a.outgoing.push(Outgoing {
        to,
        range: 0..5,
        segment: 5,
        count: 1,
        ecn: Ecn::Capable,
        path: 0,
        probe: false,
    });
    assert!(a.refused(Errno::AGAIN.into()).unwrap());
    assert_eq!((a.counters().tx_full, a.sent, a.outgoing.len()), (1, 0, 1));
    assert!(a.arm().unwrap() && a.listens == Some(EventFlags::IN | EventFlags::OUT));
    send(&mut a, &[(to, b"second".to_vec(), Ecn::Capable)]);
    let heard: Vec<_> = hear(&mut b, 2).into_iter().map(|heard| heard.1).collect();
    assert_eq!(heard, [b"first".to_vec(), b"second".to_vec()]);
    assert!(a.arm().unwrap() && a.listens == Some(EventFlags::IN));
}

#[test]
fn the_descriptor_is_readable_when_something_has_come() {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    let options = UdpOptions::default();
    let (mut a, mut b) = (port(V4, &options), port(V4, &options));
    let readable = |port: &mut Udp, wait_ms: i64| {
        assert!(port.arm().unwrap());
        let mut fds = [PollFd::from_borrowed_fd(port.descriptor().unwrap(), PollFlags::IN)];
        let timeout = Timespec { tv_sec: 0, tv_nsec: wait_ms * 1_000_000 };
        poll(&mut fds, Some(&timeout)).unwrap() == 1
    };
    assert!(!readable(&mut b, 0));
    send(&mut a, &[(b.local(), vec![1; 10], Ecn::Capable)]);
    assert!(readable(&mut b, 900));
    assert_eq!(hear(&mut b, 1).len(), 1);
    assert!(!readable(&mut b, 0));
    // A busy thread gets no wake-ups until it arms the port again.
    for _ in 0..BUSY_CALLS {
        assert!(b.listens.is_some());
        send(&mut a, &[(b.local(), vec![1; 10], Ecn::Capable)]);
        assert_eq!(hear(&mut b, 1).len(), 1);
    }
    assert!(b.listens.is_none());
    send(&mut a, &[(b.local(), vec![1; 10], Ecn::Capable)]);
    assert!(readable(&mut b, 0), "it came before");
    assert_eq!(hear(&mut b, 1).len(), 1);
    assert!(!readable(&mut b, 0));
}

#[test]
fn buffers_that_the_kernel_cuts_are_reported() {
    let greedy = UdpOptions { receive_buffer_bytes: 1 << 40, ..UdpOptions::default() };
    let port = port(V4, &greedy);
    let warning = port.receive_buffer_warning(&greedy).unwrap();
    assert!(warning.contains("net.core.rmem_max"), "{warning}");
    let modest = UdpOptions { receive_buffer_bytes: 64 << 10, ..UdpOptions::default() };
    assert_eq!(port.receive_buffer_warning(&modest), None);
}

#[test]
fn an_address_in_use_is_said_to_be() {
    let first = port(V4, &UdpOptions::default());
    let error = Udp::bind(first.local(), &UdpOptions::default()).err().unwrap();
    assert!(error.to_string().contains("another process"), "{error}");
}

/// A source of datagrams, some of which have gathered payloads.
struct Tailed {
    to: SocketAddr,
    /// Each datagram, with the length of its gathered payload.
    what: Vec<(Vec<u8>, usize)>,
    /// All gathered payloads, concatenated.
    tails: Vec<u8>,
    next: usize,
    next_tail: usize,
}

impl Tailed {
    fn new(to: SocketAddr, sizes: &[(usize, usize)]) -> Self {
        let what: Vec<_> =
            sizes.iter().enumerate().map(|(i, &(len, tail))| (datagram(i, len), tail)).collect();
        let tails = what.iter().flat_map(|(bytes, tail)| bytes[bytes.len() - tail..].to_vec()).collect();
        Self { to, what, tails, next: 0, next_tail: 0 }
    }
}

impl Departures for Tailed {
    fn next(&mut self, space: &mut [u8], most: usize) -> Option<(Departure, Option<Tail>)> {
        let (len, tail) = self.what.get(self.next).map(|(bytes, tail)| (bytes.len(), *tail))?;
        let rest = self.what[self.next..].iter().take(if tail > 0 { most.min(space.len() / len) } else { 1 });
        let run = rest.take_while(|(bytes, other)| (bytes.len(), *other) == (len, tail));
        let mut count = 0;
        for ((bytes, _), to) in run.zip(space.chunks_mut(len)) {
            // The bytes in the gap must not be sent.
            to.fill(0xee);
            to[..len - tail].copy_from_slice(&bytes[..len - tail]);
            count += 1;
        }
        let (offset, tails) = (self.next_tail as u32, tail * count);
        self.next += count;
        self.next_tail += tails;
        let tail = (tail > 0).then_some(Tail { of: 0, offset, len: tails as u32, each: tail as u32 });
        Some((Departure { to: self.to, len, ecn: Ecn::Capable, probe: false }, tail))
    }

    fn tail(&self, tail: &Tail) -> &[u8] {
        &self.tails[tail.offset as usize..][..tail.len as usize]
    }
}

/// Returns more than one burst of sizes: without, with short and with long gathered payloads, GSO runs, and a
/// datagram without a header.
fn tailed_sizes() -> Vec<(usize, usize)> {
    let mut sizes = vec![(1472, 1416); 300];
    sizes.extend([(100, 0), (DATAGRAM_MAX_BYTES, DATAGRAM_MAX_BYTES - 56), (9000, 8944), (700, 700)]);
    sizes.extend((0..200).map(|i| (900 + i % 3, if i % 5 == 0 { 0 } else { 800 })));
    sizes.extend([(DATAGRAM_MAX_BYTES, DATAGRAM_MAX_BYTES - 56); 6]);
    sizes
}

#[test]
fn tails_are_sent_from_where_they_lie() {
    for ip in [V4, V6] {
        for offload in [true, false] {
            let options = UdpOptions { offload, ..UdpOptions::default() };
            let (mut a, mut b) = (port(ip, &options), port(ip, &options));
            let mut departures = Tailed::new(b.local(), &tailed_sizes());
            while departures.next < departures.what.len() {
                assert!(a.tx_gather(&mut departures).unwrap() > 0);
            }
            let heard = hear(&mut b, departures.what.len());
            assert_eq!(heard.len(), departures.what.len(), "{ip} {offload} {:?}", a.counters());
            for (i, (heard, sent)) in heard.iter().zip(&departures.what).enumerate() {
                assert!(heard.1 == sent.0, "{ip} {offload}: datagram {i} differs");
            }
            assert_eq!((a.counters().gso_refused, a.counters().tx_dropped), (0, 0));
        }
    }
}

#[test]
fn tails_are_kept_while_the_kernel_has_no_room() {
    let (mut a, mut b) = (port(V4, &UdpOptions::default()), port(V4, &UdpOptions::default()));
    let mut departures = Tailed::new(b.local(), &[(2000, 1900), (2000, 1900), (3000, 2900)]);
    let mut at = 0;
    while let Some((departure, tail)) = departures.next(&mut a.tx[at..], 4) {
        let tail = tail.unwrap();
        let gaps = Gaps { at, head_bytes: 100, tail };
        a.tails.push(gaps);
        a.append(departure, 0, at, gaps.end());
        at = gaps.end();
    }
    a.write_tails(&departures);
    assert!(a.refused(Errno::AGAIN.into()).unwrap() && a.tails.is_empty());
    let sent: Vec<_> = departures.what.drain(..).map(|(bytes, _)| bytes).collect();
    // The source is exhausted, and the payloads were copied before.
    assert_eq!(a.tx_gather(&mut departures).unwrap(), 0);
    let heard: Vec<_> = hear(&mut b, 3).into_iter().map(|heard| heard.1).collect();
    assert_eq!(heard, sent);
}

/// A sink that expects numbered datagrams with consecutive payloads of equal size.
struct Waiting {
    memory: Vec<u8>,
    payload_bytes: usize,
    next: usize,
    heard: Vec<(Vec<u8>, bool)>,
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

impl Arrivals for Waiting {
    fn landing(&mut self) -> Option<Landing<'_>> {
        let space = self.memory.get_mut(self.next * self.payload_bytes..)?;
        Some(Landing { head_bytes: HEAD, payload_bytes: self.payload_bytes, space })
    }

    fn is_expected(&self, nth: usize, head: &[u8]) -> bool {
        head == numbered(self.next + nth, HEAD)
    }

    fn arrive(&mut self, arrival: Arrival<'_>, each: usize, landed: usize) {
        for (nth, received) in arrival.datagram.chunks(each).enumerate() {
            let mut bytes = received.to_vec();
            if nth < landed {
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
            self.heard.push((bytes, nth < landed));
        }
    }
}

/// Sends datagrams with the given numbers and lengths to a sink that expects `count` payloads. Returns for
/// each whether it was received at its destination.
fn scattered(ip: IpAddr, sent: &[(usize, usize)], payload_bytes: usize, count: usize) -> Vec<bool> {
    let options = UdpOptions::default();
    let (mut a, mut b) = (port(ip, &options), port(ip, &options));
    let memory = vec![0; count * payload_bytes];
    let mut waiting = Waiting { memory, payload_bytes, next: 0, heard: Vec::new() };
    let sent: Vec<_> =
        sent.iter().map(|&(number, len)| (b.local(), numbered(number, len), Ecn::Capable)).collect();
    send(&mut a, &sent);
    let end = Instant::now() + Duration::from_secs(5);
    while waiting.heard.len() < sent.len() && Instant::now() < end {
        b.rx_scatter(&mut waiting).unwrap();
    }
    assert_eq!(waiting.heard.len(), sent.len());
    for (i, ((heard, _), (_, sent, _))) in waiting.heard.iter().zip(&sent).enumerate() {
        assert!(heard == sent, "{ip}: datagram {i} differs");
    }
    assert_eq!(b.counters().rx_datagrams, sent.len() as u64);
    waiting.heard.into_iter().map(|(_, landed)| landed).collect()
}

#[test]
fn large_payloads_are_received_where_they_belong_and_others_come_whole() {
    const WHOLE: usize = HEAD + 40_000;
    // The expected one, others of its length, shorter than its head, shorter, longer, many in one message.
    let mut sent = vec![(0, WHOLE), (90, WHOLE), (1, 20), (2, HEAD), (3, 700), (1, WHOLE)];
    sent.extend([(2, WHOLE - 1), (2, DATAGRAM_MAX_BYTES), (2, WHOLE + 1), (91, WHOLE)]);
    sent.extend((0..60).map(|number| (number, 1_472)));
    sent.push((2, WHOLE));
    for ip in [V4, V6] {
        let landed = scattered(ip, &sent, 40_000, 3);
        assert!(landed[0], "{ip}: the first one is received where it belongs");
        for i in [1, 2, 3, 7, 8, 9] {
            assert!(!landed[i], "{ip}: nobody waits for {i}");
        }
    }
}

#[test]
fn payloads_that_the_kernel_joins_are_received_where_they_belong() {
    const WHOLE: usize = HEAD + 8_896;
    // Some are missing, and between the others come one of their length, a shorter and a longer one.
    let mut sent: Vec<_> = (0..90).filter(|i| ![20, 21, 40, 63].contains(i)).map(|i| (i, WHOLE)).collect();
    sent.splice(30..30, [(200, WHOLE)]);
    sent.splice(55..55, [(2, 300), (3, WHOLE + 9)]);
    for ip in [V4, V6] {
        let landed = scattered(ip, &sent, 8_896, 90);
        assert!(landed[..14].iter().all(|landed| *landed), "{ip}: whole messages");
        assert!(!landed[30] && !landed[55] && !landed[56], "{ip}: nobody waits for them");
    }
}

#[test]
fn a_short_datagram_between_long_ones_costs_them_nothing() {
    const WHOLE: usize = HEAD + 40_000;
    // The last datagram of a read is usually short.
    let sent: Vec<_> =
        (0..20).flat_map(|i| [(i, WHOLE), (50, 700)].into_iter().take(1 + usize::from(i % 4 == 3))).collect();
    for ip in [V4, V6] {
        let landed = scattered(ip, &sent, 40_000, 20);
        let expected: Vec<_> = sent.iter().map(|(_, len)| *len == WHOLE).collect();
        assert_eq!(landed, expected, "{ip}");
    }
}
