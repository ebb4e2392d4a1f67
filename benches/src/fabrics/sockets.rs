//! Compares the UDP and TCP fabrics with iperf3, with one thread per side: on loopback, and between two
//! network namespaces with an MTU of 1500.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use velo_fabric::packet::limits::DATAGRAM_MAX_BYTES;
use velo_fabric::packet::protocol::seal::Protection;
use velo_tests::namespaces::{End, Link};

use super::region::{self, COLD, Extent, Region, Target, WARM};
use super::{median, median_ratio, packets, port_loop, tcp};
use crate::report::{Report, Thresholds};
use crate::tools;

/// Network location of the server or the reader.
#[derive(Clone, Copy)]
pub(super) struct Side<'a> {
    pub(super) ip: IpAddr,
    /// Network namespace, or `None` for that of this process.
    end: Option<&'a End>,
}

impl<'a> Side<'a> {
    /// On loopback.
    pub(super) fn loopback() -> Self {
        Self { ip: [127, 0, 0, 1].into(), end: None }
    }

    /// Runs `work` in this side's network namespace.
    pub(super) fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        match self.end {
            Some(end) => end.run(work),
            None => work(),
        }
    }

    /// Returns the address and the namespace name, for external programs.
    fn location(self) -> (IpAddr, Option<&'a str>) {
        (self.ip, self.end.map(End::name))
    }
}

/// One fabric in one setting.
struct Contender {
    name: &'static str,
    /// Protection and maximum datagram size. `None` selects TCP.
    packets: Option<(Protection, usize)>,
    extent: Extent,
    /// Minimum ratio to iperf3.
    floor: Option<f64>,
}

const TCP: Contender = Contender { name: "tcp plain", packets: None, extent: COLD, floor: None };

const fn packets(name: &'static str, protection: Protection, datagram_bytes: usize) -> Contender {
    Contender { name, packets: Some((protection, datagram_bytes)), extent: COLD, floor: None }
}

impl Contender {
    /// Returns a variant that uses warm memory like iperf3, and must match its speed.
    const fn warm(self, name: &'static str) -> Self {
        Self { name, extent: WARM, floor: Some(1.0), ..self }
    }
}

/// Datagram size that fits one Ethernet frame.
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

/// Measures on loopback and on virtual Ethernet.
pub(super) fn rows(report: &mut Report, rounds: usize, quick: bool) -> anyhow::Result<()> {
    measure_link(report, "loopback", &ON_LOOPBACK, [Side::loopback(); 2], rounds, quick)?;
    match Link::new(1_500) {
        Ok(link) => {
            let sides = [&link.a, &link.b].map(|end| Side { ip: end.v4.into(), end: Some(end) });
            measure_link(report, "veth of MTU 1500", &ON_ETHERNET, sides, rounds, quick)
        }
        Err(missing) => {
            report.note(format!("udp and tcp over veth are not measured: {missing}"));
            Ok(())
        }
    }
}

/// Per-round rates of a contender and of iperf3, in Gbit/s.
struct Measured {
    name: String,
    floor: Option<f64>,
    rates: Vec<f64>,
    baseline: Vec<f64>,
}

fn measure_link(
    report: &mut Report,
    link_name: &str,
    contenders: &[Contender],
    [a, b]: [Side<'_>; 2],
    rounds: usize,
    quick: bool,
) -> anyhow::Result<()> {
    let name = |contender: &Contender| format!("{}, region to region, {link_name}", contender.name);
    let contenders: Vec<_> =
        contenders.iter().filter(|contender| report.is_selected(&name(contender))).collect();
    if contenders.is_empty() {
        return Ok(());
    }
    let bytes: u64 = if quick { 1 << 30 } else { 4 << 30 };
    let cold = Arc::new(Region::new(COLD));
    let warm = Arc::new(Region::new(WARM));
    let mut target = Target::new(COLD)?;
    let mut warm_target = Target::new(WARM)?;
    // Find the write size with which iperf3 is faster here.
    let iperf3 = |write_bytes| tools::iperf3([a.location(), b.location()], write_bytes, 1);
    let mut small = Vec::new();
    let mut large = Vec::new();
    for _ in 0..3 {
        small.push(iperf3(None)?);
        large.push(iperf3(Some("1M"))?);
    }
    let small = median(small);
    let large = median(large);
    let write_bytes = (large > small).then_some("1M");
    let against = |baseline: &[f64]| {
        let rate = median(baseline.to_vec());
        let [best, other] = if large > small { ["-l 1M", "its default"] } else { ["its default", "-l 1M"] };
        format!(
            "iperf3 TCP, {best}, {rate:.1} Gbit/s ({other}: {:.2} of that)",
            small.min(large) / small.max(large)
        )
    };
    let sizes: BTreeSet<usize> = contenders.iter().filter_map(|it| Some(it.packets?.1)).collect();
    // Run iperf3 before and after each contender, because the machine's speed changes within seconds.
    let mut all: Vec<Measured> = Vec::new();
    let mut last = iperf3(write_bytes)?;
    for round in 0..rounds {
        let mut at = 0;
        let mut record = |name: String, floor: Option<f64>, rate: f64| {
            let next = iperf3(write_bytes)?;
            if round == 0 {
                all.push(Measured { name, floor, rates: Vec::new(), baseline: Vec::new() });
            }
            all[at].rates.push(rate);
            all[at].baseline.push((std::mem::replace(&mut last, next) + next) / 2.0);
            at += 1;
            Ok::<_, anyhow::Error>(())
        };
        for size in &sizes {
            let mut from = packets::udp(a)?;
            let mut to = packets::udp(b)?;
            let rate = port_loop::between(&mut from, &mut to, *size, Duration::from_secs(1))?;
            let name = "cold data copied in and out";
            record(
                format!("udp, the bare loop, datagrams of {size}, {name}, {link_name}"),
                None,
                rate.gbit_per_s,
            )?;
        }
        for contender in &contenders {
            let (region, target) = match contender.extent == WARM {
                true => (&warm, &mut warm_target),
                false => (&cold, &mut target),
            };
            let seconds = match contender.packets {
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
            record(name(contender), contender.floor, bytes as f64 * 8e-9 / seconds)?;
        }
    }
    for Measured { name, floor, rates, baseline } in all {
        let ratio = median_ratio(&rates, &baseline);
        report.ratio(
            &name,
            (median(rates), "Gbit/s"),
            against(&baseline),
            ratio,
            Thresholds { floor, goal: None },
        );
    }
    let (misses, requests) = target.misses();
    if requests == 0 {
        return Ok(());
    }
    let hits = 1.0 - misses as f64 / requests as f64;
    report.ratio(
        &format!("buffers that the pool had when a transfer over {link_name} asked"),
        (hits * 100.0, "%"),
        format!("{requests} asked for"),
        hits,
        Thresholds { floor: Some(0.99), goal: None },
    );
    Ok(())
}
