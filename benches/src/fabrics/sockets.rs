//! The fabrics over the kernel's sockets beside iperf3, one thread a side: on loopback, and between two network namespaces whose
//! Ethernet carries packets of 1500 bytes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use velo_fabric::packet::limits::DATAGRAM_MAX_BYTES;
use velo_fabric::packet::protocol::seal::Protection;
use velo_tests::namespaces::{End, Link};

use super::region::{self, COLD, Extent, Region, Target, WARM};
use super::{median, median_ratio, packets, port_loop, tcp};
use crate::report::{Bars, Report};
use crate::tools;

/// Where one of the sides is.
#[derive(Clone, Copy)]
pub(super) struct Side<'a> {
    /// Its address.
    pub(super) ip: IpAddr,
    /// Its network namespace; none is this process's own.
    end: Option<&'a End>,
}

impl<'a> Side<'a> {
    /// On loopback.
    pub(super) fn here() -> Self {
        Self { ip: [127, 0, 0, 1].into(), end: None }
    }

    /// Runs `work` where sockets must be made.
    pub(super) fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        match self.end {
            Some(end) => end.run(work),
            None => work(),
        }
    }

    /// Its address and its namespace, as other programs are told them.
    fn place(self) -> (IpAddr, Option<&'a str>) {
        (self.ip, self.end.map(End::name))
    }
}

/// One fabric in one setting.
struct Contender {
    name: &'static str,
    /// Of packets, how they are protected and how large they may be; of the others nothing.
    packets: Option<(Protection, usize)>,
    extent: Extent,
    /// The ratio to iperf3 that it must reach.
    floor: Option<f64>,
}

const TCP: Contender = Contender { name: "tcp plain", packets: None, extent: COLD, floor: None };

const fn packets(name: &'static str, protection: Protection, datagram_bytes: usize) -> Contender {
    Contender { name, packets: Some((protection, datagram_bytes)), extent: COLD, floor: None }
}

impl Contender {
    /// With memory that is as warm as that of iperf3, which it must be as fast as.
    const fn warm(self, name: &'static str) -> Self {
        Self { name, extent: WARM, floor: Some(1.0), ..self }
    }
}

/// Datagrams of one Ethernet packet.
const SMALL: usize = 1_472;
const LARGEST: Contender =
    packets("udp trusted, the datagrams that the path carries", Protection::Trusted, DATAGRAM_MAX_BYTES);
const SEGMENTED: Contender = packets("udp trusted, GSO", Protection::Trusted, SMALL);
const ON_LOOPBACK: [Contender; 6] = [
    TCP,
    packets("udp trusted, GSO of 1472-byte datagrams", Protection::Trusted, SMALL),
    LARGEST,
    LARGEST.warm("udp trusted, the datagrams that the path carries, memory as warm as iperf3's"),
    packets("udp sealed, GSO of 1472-byte datagrams", packets::SEALED, SMALL),
    packets("udp sealed, the datagrams that the path carries", packets::SEALED, DATAGRAM_MAX_BYTES),
];
const ON_ETHERNET: [Contender; 4] = [
    TCP,
    SEGMENTED,
    SEGMENTED.warm("udp trusted, GSO, memory as warm as iperf3's"),
    packets("udp sealed, GSO", packets::SEALED, SMALL),
];

/// Both places.
pub(super) fn rows(report: &mut Report, rounds: usize, quick: bool) -> anyhow::Result<()> {
    place(report, "loopback", &ON_LOOPBACK, [Side::here(); 2], rounds, quick)?;
    match Link::new(1_500) {
        Ok(link) => {
            let sides = [&link.a, &link.b].map(|end| Side { ip: end.v4.into(), end: Some(end) });
            place(report, "veth of MTU 1500", &ON_ETHERNET, sides, rounds, quick)
        }
        Err(missing) => {
            report.note(format!("udp and tcp over veth are not measured: {missing}"));
            Ok(())
        }
    }
}

/// What each round gave, in Gbit/s, and iperf3 beside it.
struct Measured {
    name: String,
    floor: Option<f64>,
    rates: Vec<f64>,
    beside: Vec<f64>,
}

fn place(
    report: &mut Report,
    place: &str,
    contenders: &[Contender],
    [a, b]: [Side<'_>; 2],
    rounds: usize,
    quick: bool,
) -> anyhow::Result<()> {
    let name = |contender: &Contender| format!("{}, region to region, {place}", contender.name);
    let contenders: Vec<_> = contenders.iter().filter(|contender| report.wants(&name(contender))).collect();
    if contenders.is_empty() {
        return Ok(());
    }
    let bytes: u64 = if quick { 1 << 30 } else { 4 << 30 };
    let (cold, warm) = (Arc::new(Region::new(COLD)), Arc::new(Region::new(WARM)));
    let (mut target, mut warm_target) = (Target::new(COLD)?, Target::new(WARM)?);
    // What iperf3 writes at once, and is faster with here.
    let iperf3 = |write_bytes| tools::iperf3([a.place(), b.place()], write_bytes, 1);
    let (mut small, mut large) = (Vec::new(), Vec::new());
    for _ in 0..3 {
        small.push(iperf3(None)?);
        large.push(iperf3(Some("1M"))?);
    }
    let (small, large) = (median(small), median(large));
    let write_bytes = (large > small).then_some("1M");
    let against = |beside: &[f64]| {
        let rate = median(beside.to_vec());
        let [best, other] = if large > small { ["-l 1M", "its default"] } else { ["its default", "-l 1M"] };
        format!(
            "iperf3 TCP, {best}, {rate:.1} Gbit/s ({other}: {:.2} of that)",
            small.min(large) / small.max(large)
        )
    };
    let sizes: BTreeSet<usize> = contenders.iter().filter_map(|it| Some(it.packets?.1)).collect();
    // Each beside iperf3 right before and right after it: the machine's speed changes within seconds.
    let mut all: Vec<Measured> = Vec::new();
    let mut last = iperf3(write_bytes)?;
    for round in 0..rounds {
        let mut at = 0;
        let mut note = |name: String, floor: Option<f64>, rate: f64| {
            let next = iperf3(write_bytes)?;
            if round == 0 {
                all.push(Measured { name, floor, rates: Vec::new(), beside: Vec::new() });
            }
            all[at].rates.push(rate);
            all[at].beside.push((std::mem::replace(&mut last, next) + next) / 2.0);
            at += 1;
            Ok::<_, anyhow::Error>(())
        };
        for size in &sizes {
            let (mut from, mut to) = (packets::udp(a)?, packets::udp(b)?);
            let rate = port_loop::between(&mut from, &mut to, *size, Duration::from_secs(1))?;
            let name = "cold data copied in and out";
            note(format!("udp, the bare loop, datagrams of {size}, {name}, {place}"), None, rate.gbit_per_s)?;
        }
        for contender in &contenders {
            let (region, target) = match contender.extent == WARM {
                true => (&warm, &mut warm_target),
                false => (&cold, &mut target),
            };
            let taken = match contender.packets {
                None => {
                    let (mut server, mut reader) = tcp::pair(region, a, b)?;
                    region::between_threads(&mut server, &mut reader, &[packets::PATH], bytes, target)?
                }
                Some((protection, datagram_bytes)) => {
                    let (mut server, mut reader) =
                        packets::udp_pair(region, a, b, protection, datagram_bytes)?;
                    region::between_threads(&mut server, &mut reader, &[packets::PATH], bytes, target)?
                }
            };
            note(name(contender), contender.floor, bytes as f64 * 8e-9 / taken)?;
        }
    }
    for Measured { name, floor, rates, beside } in all {
        let ratio = median_ratio(&rates, &beside);
        report.ratio(&name, (median(rates), "Gbit/s"), against(&beside), ratio, Bars { floor, goal: None });
    }
    let (misses, asked) = target.misses();
    if asked == 0 {
        return Ok(());
    }
    let hits = 1.0 - misses as f64 / asked as f64;
    report.ratio(
        &format!("buffers that the pool had when a transfer over {place} asked"),
        (hits * 100.0, "%"),
        format!("{asked} asked for"),
        hits,
        Bars { floor: Some(0.99), goal: None },
    );
    Ok(())
}
