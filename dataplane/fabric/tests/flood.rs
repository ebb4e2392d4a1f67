//! A flood of random and mutated packets at a live port, in the middle of an honest transfer: no panic, no
//! growth, the right bytes. `VELO_FULL` makes it fifty times as long. What is left of the goodput is printed
//! here and measured by `velo-benches fabrics`.

#[path = "fabric/pair.rs"]
mod pair;
#[path = "fabric/support.rs"]
mod support;

use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use pair::{Pair, options, udp};
use support::{MIB, ended, noise};
use velo_fabric::packet::PacketFabric;
use velo_fabric::packet::protocol::seal::Protection;
use velo_fabric::{Completion, Fabric};
use velo_simulation::flood::{Flooder, Recording, RecordingPort};

/// Packets in a round. Short rounds alternate between the closed and the live port, so that both see the same
/// machine load.
const ROUND: u64 = 20_000;

fn resident_bytes() -> u64 {
    let text = std::fs::read_to_string("/proc/self/statm").unwrap();
    text.split(' ').nth(1).unwrap().parse::<u64>().unwrap() * 4096
}

/// Runs one iteration of a worker, which spins briefly before it sleeps, as in velod.
fn step(
    fabric: &mut PacketFabric<RecordingPort>,
    done: &mut Vec<Completion>,
    idle_since: &mut Option<Instant>,
) {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    let now = Instant::now();
    if fabric.poll(now, done) > 0 {
        *idle_since = None;
    } else if now.duration_since(*idle_since.get_or_insert(now)) < Duration::from_micros(30) {
        std::hint::spin_loop();
    } else if fabric.arm(now) {
        let until = fabric.next_deadline().map(|at| at.saturating_duration_since(now));
        let until = until.map_or(Duration::from_millis(10), |until| until.min(Duration::from_millis(10)));
        let mut fds = [PollFd::from_borrowed_fd(fabric.descriptor().unwrap(), PollFlags::IN)];
        let _ = poll(&mut fds, Some(&Timespec { tv_sec: 0, tv_nsec: until.subsec_nanos().into() }));
    }
}

#[test]
fn a_flood_does_no_harm() {
    let full = std::env::var_os("VELO_FULL").is_some();
    let rounds = if full { 10_000_000 / ROUND } else { 200_000 / ROUND };
    let recording = Recording::default();
    let port = || RecordingPort::new(udp("127.0.0.1:0"), recording.clone());
    let mut pair = Pair::over(port(), port(), Protection::Trusted, options());
    let content = noise(1, 24 * MIB);
    let blob = pair.b_source.add(&content, &[]);
    pair.connect(1);
    let to_a = pair.a.local();
    let pool = pair.pool.clone();
    let Pair { mut a, mut b, mut a_done, mut b_done, .. } = pair;
    let read = |tag: u64| {
        let buffer = pool.take().unwrap();
        velo_fabric::Read {
            tag,
            blob,
            read_kind: velo_fabric::ReadKind::Blob,
            offset_bytes: tag % 24 * MIB as u64,
            len: MIB as u32,
            buffer,
        }
    };
    let closed_port = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut idle_since = None;
            while !stop.load(Ordering::Relaxed) {
                step(&mut b, &mut b_done, &mut idle_since);
            }
        });
        let mut next = 0;
        while next < 24 {
            a.post_read(1, read(next)).unwrap();
            next += 1;
        }
        let mut checked = 0u64;
        let mut idle_since = None;
        // Reads and verifies pieces until `until` returns true. Returns bytes per second.
        let mut read_until = |until: &dyn Fn() -> bool| {
            let start = Instant::now();
            let mut bytes = 0u64;
            while !until() {
                assert!(start.elapsed() < Duration::from_mins(5), "the flood does not end");
                step(&mut a, &mut a_done, &mut idle_since);
                for completion in &a_done {
                    let Completion::Read { tag, .. } = completion else { panic!("{completion:?}") };
                    let (piece, result) = ended(&a_done, *tag).unwrap();
                    assert_eq!(result, Ok(MIB as u32));
                    assert!(piece == &content[*tag as usize % 24 * MIB..][..MIB], "piece {tag} differs");
                    bytes += MIB as u64;
                    checked += 1;
                }
                for _ in 0..a_done.drain(..).count() {
                    a.post_read(1, read(next)).unwrap();
                    next += 1;
                }
            }
            bytes as f64 / start.elapsed().as_secs_f64()
        };
        let start = Instant::now();
        read_until(&|| start.elapsed() > Duration::from_millis(500) && recording.is_complete());
        let mut flooder = Flooder::new(&recording);
        flooder.flood(closed_port, |sent| sent < ROUND);
        let before = resident_bytes();
        let mut closed = 0.0;
        let mut live = 0.0;
        let flooded = Instant::now();
        for _ in 0..rounds {
            for (to, goodput) in [(closed_port, &mut closed), (to_a, &mut live)] {
                let over = AtomicBool::new(false);
                thread::scope(|flooding| {
                    flooding.spawn(|| {
                        flooder.flood(to, |sent| sent < ROUND);
                        over.store(true, Ordering::Relaxed);
                    });
                    *goodput += read_until(&|| over.load(Ordering::Relaxed));
                });
            }
        }
        let seconds = flooded.elapsed().as_secs_f64();
        let grown = resident_bytes().saturating_sub(before);
        stop.store(true, Ordering::Relaxed);
        let counters = a.endpoint_counters();
        println!(
            "{} packets at a live port, {:.0} in a second: {:.2} of the goodput under the same flood at a closed one \
             ({:.2} GB/s); {} KiB more memory; {checked} pieces; {counters:?} {:?}",
            rounds * ROUND,
            (2 * rounds * ROUND) as f64 / seconds,
            live / closed,
            closed / rounds as f64 / 1e9,
            grown >> 10,
            a.port_counters(),
        );
        assert!(grown < 8 << 20, "{grown} bytes more");
        assert!(counters.rejected > 0 && counters.unknown > 0 && checked > 0, "{counters:?}");
        assert_eq!((counters.fabric.protocol_errors, counters.moves, counters.fabric.stalls), (0, 0, 0));
    });
}
