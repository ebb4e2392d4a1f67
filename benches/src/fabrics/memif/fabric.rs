//! Runs the packet fabric over a memif: memory-to-memory throughput, and the latency of a small read.

use std::sync::Arc;
use std::time::{Duration, Instant};

use velo_fabric::packet::PacketFabric;
use velo_fabric::packet::port::Port as _;
use velo_fabric::packet::port::dpdk::DpdkPort;
use velo_fabric::packet::port::ether::{Ether, EtherOptions, Resolution};
use velo_fabric::packet::protocol::EndpointOptions;
use velo_fabric::packet::protocol::seal::{Protection, Role};
use velo_fabric::pool::{BUFFER_BYTES, Pool};
use velo_fabric::source::InlineSource;
use velo_fabric::{Completion, Fabric as _, Read, ReadKind};

use super::super::packets::{PATH, SEALED, path};
use super::super::region::{COLD, REGION, Region, Target, read_all};
use super::{Measurement, WARM_UP, Workload, address};

const SMALL_BYTES: u32 = 64;

fn packet(port: DpdkPort, work: Workload, is_sender: bool) -> PacketFabric<Ether<DpdkPort>> {
    let (local, remote) = if is_sender { (address(1), address(2)) } else { (address(2), address(1)) };
    let neighbourhood = Resolution::Own { prefix_bits: 24, gateway: None };
    let ether =
        Ether::new(port, EtherOptions { local, vlan: None, resolution: neighbourhood, ipv4_checksum: false });
    let ether = ether.expect("an address and a prefix");
    let datagram_max_bytes = ether.caps().datagram_max_bytes;
    let region = Arc::new(Region::new(COLD));
    let options = EndpointOptions { seed: u64::from(is_sender), ..EndpointOptions::default() };
    let mut packet =
        PacketFabric::new(ether, Box::new(InlineSource::new(region)), options).expect("no descriptor");
    let protection = if work == Workload::Sealed { SEALED } else { Protection::Trusted };
    let role = if is_sender { Role::Accepter } else { Role::Dialler };
    packet.add_path(path(role, remote, protection, datagram_max_bytes)).expect("its first path");
    packet
}

/// Serves reads until the process is killed.
pub(super) fn serve(port: DpdkPort, work: Workload) -> Measurement {
    let mut packet = packet(port, work, true);
    let mut done = Vec::new();
    loop {
        packet.poll(Instant::now(), &mut done);
        done.clear();
    }
}

/// Polls until the path is proven.
fn prove(packet: &mut PacketFabric<Ether<DpdkPort>>, done: &mut Vec<Completion>) {
    while !done.iter().any(|done| matches!(done, Completion::PathValidated { .. })) {
        packet.poll(Instant::now(), done);
    }
    done.clear();
}

/// Reads pieces for about `duration`.
pub(super) fn receive(port: DpdkPort, work: Workload, duration: Duration) -> Measurement {
    let mut packet = packet(port, work, false);
    let mut done = Vec::new();
    prove(&mut packet, &mut done);
    let mut target = Target::new(COLD).expect("memory");
    let mut read = |bytes: u64| read_all(&mut packet, &[PATH], bytes, &mut target).expect("all pieces");
    // The warm-up fills caches and rings, and estimates how many bytes fit into `duration`.
    let warm = 256 << 20;
    let rate = warm as f64 / read(warm);
    let bytes = (rate * duration.as_secs_f64()) as u64 >> 20 << 20;
    let bytes = bytes.max(64 << 20);
    let seconds = read(bytes);
    Measurement { bytes, count: bytes / BUFFER_BYTES as u64, seconds, ..Measurement::default() }
}

/// Repeats a read of 64 bytes for `duration`.
pub(super) fn latency(port: DpdkPort, duration: Duration) -> Measurement {
    let mut packet = packet(port, Workload::Latency, false);
    let mut done = Vec::new();
    prove(&mut packet, &mut done);
    let pool = Pool::new(4 << 20).expect("memory");
    let mut buffer = pool.take();
    let mut latencies_ns: Vec<u32> = Vec::with_capacity(4 << 20);
    let started = Instant::now();
    let mut measurement = Measurement::default();
    let mut tag = 0;
    loop {
        let requested_at = Instant::now();
        let buffer_now = buffer.take().expect("the previous read returned the buffer");
        let mode = ReadKind::Blob;
        let read = Read {
            tag,
            blob: REGION,
            read_kind: mode,
            offset_bytes: 0,
            len: SMALL_BYTES,
            buffer: buffer_now,
        };
        packet.post_read(1, read).expect("no other read is outstanding");
        let mut now = requested_at;
        while done.is_empty() {
            packet.poll(now, &mut done);
            now = Instant::now();
        }
        let Some(Completion::Read { buffer: mut returned, result, .. }) = done.pop() else {
            panic!("{done:?}")
        };
        assert_eq!(result, Ok(SMALL_BYTES));
        returned.set_len(BUFFER_BYTES);
        buffer = Some(returned);
        tag += 1;
        if now - started > WARM_UP {
            latencies_ns.push((now - requested_at).as_nanos() as u32);
            measurement.bytes += u64::from(SMALL_BYTES);
        }
        if now - started > WARM_UP + duration || latencies_ns.len() == latencies_ns.capacity() {
            measurement.seconds = (now - started - WARM_UP).as_secs_f64();
            measurement.count = latencies_ns.len() as u64;
            latencies_ns.sort_unstable();
            measurement.median_ns = f64::from(latencies_ns[latencies_ns.len() / 2]);
            measurement.p99_ns = f64::from(latencies_ns[latencies_ns.len() * 99 / 100]);
            return measurement;
        }
    }
}
