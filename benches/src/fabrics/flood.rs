//! Measures throughput under a flood of unauthenticated packets. It should be nearly as high as when the same
//! flood hits a closed port.

use std::net::UdpSocket;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use velo_fabric::packet::protocol::seal::Protection;
use velo_tests::flood::{Flooder, PACKETS_PER_S, Recording, RecordingPort};

use super::region::{self, COLD, Region, Target};
use super::sockets::Side;
use super::{median, packets};
use crate::report::{Report, Thresholds};

/// Datagram size that fits one Ethernet frame, like the flood's packets.
const DATAGRAM_BYTES: usize = 1_472;

pub(super) fn row(report: &mut Report, rounds: usize, quick: bool) -> anyhow::Result<()> {
    const NAME: &str = "udp trusted, under a flood of a stranger's packets";
    if !report.is_selected(NAME) {
        return Ok(());
    }
    let bytes: u64 = if quick { 1 << 30 } else { 4 << 30 };
    let region = Arc::new(Region::new(COLD));
    let mut target = Target::new(COLD)?;
    let captured = Recording::default();
    let port = || packets::udp(Side::loopback()).map(|port| RecordingPort::new(port, captured.clone()));
    let (mut server, mut reader) =
        packets::pair(port()?, port()?, &region, Protection::Trusted, DATAGRAM_BYTES)?;
    let live = reader.local();
    let stop = AtomicBool::new(false);
    let mut at_closed = Vec::new();
    let mut at_live = Vec::new();
    let mut ratios = Vec::new();
    let mut sent = 0;
    thread::scope(|scope| {
        scope.spawn(|| region::serve_until(&mut server, &stop));
        let mut measure = || -> anyhow::Result<()> {
            while !captured.is_complete() {
                region::read_all(&mut reader, &[packets::PATH], 64 << 20, &mut target)?;
            }
            let mut flooder = Flooder::new(&captured);
            let closed = UdpSocket::bind("127.0.0.1:0")?.local_addr()?;
            let mut rate_under_flood = |to| -> anyhow::Result<f64> {
                let finished = AtomicBool::new(false);
                thread::scope(|scope| {
                    let flooding = scope.spawn(|| flooder.flood(to, |_| !finished.load(Ordering::Relaxed)));
                    let seconds = region::read_all(&mut reader, &[packets::PATH], bytes, &mut target);
                    finished.store(true, Ordering::Relaxed);
                    sent += flooding.join().expect("the flood gets no response");
                    Ok(bytes as f64 * 8e-9 / seconds?)
                })
            };
            for _ in 0..rounds {
                let quiet = rate_under_flood(closed)?;
                let loud = rate_under_flood(live)?;
                at_closed.push(quiet);
                at_live.push(loud);
                ratios.push(loud / quiet);
            }
            Ok(())
        };
        let measured = measure();
        stop.store(true, Ordering::Relaxed);
        measured
    })?;
    report.ratio(
        NAME,
        (median(at_live), "Gbit/s"),
        format!(
            "the same flood at a closed port, {:.1} Gbit/s; {sent} packets, {PACKETS_PER_S} in a second",
            median(at_closed)
        ),
        median(ratios),
        Thresholds { floor: Some(0.8), goal: None },
    );
    Ok(())
}
