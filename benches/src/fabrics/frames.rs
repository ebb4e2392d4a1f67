//! Measures sealing and opening frames in the L2 cache, without a port, and the cost of a datagram in the
//! simulated network.

use std::hint::black_box;
use std::net::SocketAddr;
use std::time::Instant;

use velo_fabric::packet::limits::DATA_OVERHEAD_BYTES;
use velo_fabric::packet::port::{Ecn, TxDatagram};
use velo_fabric::packet::protocol::Timestamp;
use velo_fabric::packet::protocol::frame::{Credit, Data, Message};
use velo_fabric::packet::protocol::seal::{Cipher, Frame, PathKeys, PathName, PathSecret, Protection, Role};
use velo_simulation::network::{Link, Network};

use crate::report::Report;

/// Frames per batch, few enough to stay in the L2 cache.
const BATCH: usize = 64;

/// Measures data frames of each size and a credit frame, with each kind of protection.
pub(super) fn rows(report: &mut Report) {
    let protections = [
        ("trusted", Protection::Trusted),
        ("AES-128-GCM", Protection::Sealed(Cipher::Aes128Gcm)),
        ("ChaCha20-Poly1305", Protection::Sealed(Cipher::ChaCha20Poly1305)),
    ];
    for (name, protection) in protections {
        for datagram in [1_472, 8_972, 65_487] {
            let row = |operation| format!("a data frame of {datagram}, {name}, {operation}");
            if report.is_selected(&row("made")) || report.is_selected(&row("opened")) {
                let (seal, open) = data(protection, datagram);
                report.info(&row("made"), seal, "ns");
                report.info(&row("opened"), open, "ns");
            }
        }
        let row = |operation| format!("a frame with a credit, {name}, {operation}");
        if report.is_selected(&row("made")) || report.is_selected(&row("opened")) {
            let (seal, open) = control(protection);
            report.info(&row("made"), seal, "ns");
            report.info(&row("opened"), open, "ns");
        }
    }
    const NETWORK: &str = "a datagram through the simulated network";
    if report.is_selected(NETWORK) {
        report.info(NETWORK, network(), "ns");
    }
}

fn pair(protection: Protection) -> (PathKeys, PathKeys) {
    let name = PathName { fabric: "udp", dialler: 1, accepter: 2 };
    let keys = |role| PathKeys::derive(&PathSecret([1; 32]), &name, role, protection);
    (keys(Role::Dialler), keys(Role::Accepter))
}

/// Returns the nanoseconds to seal and to open one data frame.
fn data(protection: Protection, datagram: usize) -> (f64, f64) {
    let (mut from, mut to) = pair(protection);
    let payload = vec![7u8; datagram - DATA_OVERHEAD_BYTES];
    let mut frames = vec![vec![0u8; datagram]; BATCH];
    let mut destination = vec![0u8; payload.len()];
    let fields = Data { slot: 1, segment: 2, read: 3, len: 1 << 20, credit: 5, echo: 6, held: 7 };
    let mut seal = u128::MAX;
    let mut open = u128::MAX;
    // Take the fastest batch, to exclude other load on the machine.
    for _ in 0..(1 << 23) / datagram {
        let start = Instant::now();
        for frame in &mut frames {
            assert!(from.sealer.data(black_box(frame), &fields, black_box(&payload)).is_some());
        }
        seal = seal.min(start.elapsed().as_nanos());
        let start = Instant::now();
        for frame in &mut frames {
            let opened = to.opener.open(black_box(frame)).expect("just made");
            let Frame::Data(_, bytes) = opened.frame else { unreachable!("data were made") };
            bytes.copy_to(black_box(&mut destination)).expect("just made");
        }
        open = open.min(start.elapsed().as_nanos());
    }
    (seal as f64 / BATCH as f64, open as f64 / BATCH as f64)
}

/// Returns the nanoseconds to seal and to open one control frame.
fn control(protection: Protection) -> (f64, f64) {
    let (mut from, mut to) = pair(protection);
    let mut frames = vec![vec![0u8; 200]; BATCH];
    let credit = Message::Credit(Credit { slot: 1, read: 2, number: 3, stamp: 4, first: 5, mask: 6 });
    let mut seal = u128::MAX;
    let mut open = u128::MAX;
    for _ in 0..2_000 {
        let start = Instant::now();
        let mut len = 0;
        for frame in &mut frames {
            len =
                from.sealer.control(frame, |body| assert!(body.push(black_box(&credit)))).unwrap_or_default();
        }
        seal = seal.min(start.elapsed().as_nanos());
        let start = Instant::now();
        for frame in &mut frames {
            let opened = to.opener.open(&mut frame[..len]).expect("just made");
            let Frame::Control(messages) = opened.frame else { unreachable!("messages were made") };
            black_box(messages.fold(0, |len, message| len + black_box(message).len_bytes()));
        }
        open = open.min(start.elapsed().as_nanos());
    }
    (seal as f64 / BATCH as f64, open as f64 / BATCH as f64)
}

/// Returns the nanoseconds per datagram with thousands in flight. Payloads are neither written nor read.
fn network() -> f64 {
    const COUNT: u64 = 1_000_000;
    let address = |host| SocketAddr::from(([10, 0, 0, host], 1));
    let mut network = Network::new(1, 1_472);
    let links: Vec<_> = (0..2)
        .map(|_| network.add_link(Link { loss: 0.01, ..Link::new(1_250_000_000, 10_000_000) }))
        .collect();
    let from = network.add_host(address(1), links[0], links[1]);
    network.add_host(address(2), links[0], links[1]);
    let start = Instant::now();
    for _ in 0..COUNT {
        let now = network.writable_at(from).max(network.now());
        while network.poll(now).is_some() {}
        network.send(now, from, |_| {
            Some(TxDatagram { to: address(2), len: 1_472, ecn: Ecn::NotCapable, probe: false })
        });
    }
    while network.poll(Timestamp(u64::MAX)).is_some() {}
    start.elapsed().as_nanos() as f64 / COUNT as f64
}
