//! Scenarios with documented results: goodput under loss, many senders to one receiver, and flows that share
//! a link.

use std::time::Duration;

use velo_fabric::packet::limits::READS_PER_PATH;
use velo_fabric::packet::protocol::EndpointOptions;

use super::outcome::Outcome;
use super::reno::{RenoFlow, RenoOutcome};
use super::settings::Transfer;
use super::world::World;
use crate::network::Link;

/// A network for comparing goodput with and without loss.
#[derive(Debug, Clone, Copy)]
pub struct NetworkProfile {
    /// Its name in reports.
    pub name: &'static str,
    /// The rate of every link.
    pub rate_bytes_per_s: u64,
    /// The round trip of the empty network.
    pub rtt: Duration,
    /// The size of the transfer.
    pub bytes: u64,
    /// The largest datagram.
    pub datagram_max_bytes: usize,
}

/// A datacentre with jumbo frames, one with ordinary frames, and a wide-area network.
pub const NETWORK_PROFILES: [NetworkProfile; 3] = [
    NetworkProfile {
        name: "datacentre",
        rate_bytes_per_s: 3_125_000_000,
        rtt: Duration::from_micros(50),
        bytes: 64 << 20,
        datagram_max_bytes: 8_972,
    },
    NetworkProfile {
        name: "datacentre, 1500",
        rate_bytes_per_s: 3_125_000_000,
        rtt: Duration::from_micros(50),
        bytes: 64 << 20,
        datagram_max_bytes: 1_472,
    },
    NetworkProfile {
        name: "WAN",
        rate_bytes_per_s: 125_000_000,
        rtt: Duration::from_millis(40),
        bytes: 256 << 20,
        datagram_max_bytes: 1_472,
    },
];

impl NetworkProfile {
    /// A transfer in this network that loses this fraction of all datagrams.
    pub fn transfer(&self, seed: u64, loss: f64) -> Transfer {
        let mut transfer = Transfer::new(seed, self.bytes, self.rate_bytes_per_s, self.rtt).with_loss(loss);
        transfer.datagram_max_bytes = self.datagram_max_bytes;
        transfer
    }
}

/// A transfer with velod's settings over one long path, whose bottleneck queues a quarter of the round trip.
pub fn long_path(seed: u64, bytes: u64, rate_bytes_per_s: u64, rtt: Duration) -> Transfer {
    let mut transfer = Transfer::new(seed, bytes, rate_bytes_per_s, rtt);
    transfer.sender = Link::new(4 * rate_bytes_per_s, transfer.sender.delay_ns);
    (transfer.reads, transfer.buffers) = (READS_PER_PATH, READS_PER_PATH);
    let defaults = EndpointOptions::default();
    (transfer.queue_target, transfer.stall_timeout) = (defaults.queue_target, defaults.stall_timeout);
    transfer
}

/// The receiver's line rate in [`incast`].
pub const INCAST_RATE: u64 = 1_250_000_000;

/// 32 senders to one receiver that knows its line rate.
pub fn incast(seed: u64) -> Outcome {
    let mut transfer = Transfer::new(seed, 8 << 20, INCAST_RATE, Duration::from_micros(100));
    transfer.senders = 32;
    transfer.reads = 8;
    transfer.paced = true;
    // A long queue: the result must not depend on drops.
    transfer.down.queue_bytes = INCAST_RATE / 1_000;
    transfer.run()
}

/// Two flows that share one link.
#[derive(Debug, Clone, Copy)]
pub struct TwoFlows {
    /// The random seed.
    pub seed: u64,
    /// The rate of the shared link.
    pub rate_bytes_per_s: u64,
    /// The round trip of the empty network.
    pub rtt: Duration,
    /// When the second flow begins.
    pub second_start: Duration,
    /// The duration of the measurement. A warm-up of a third of this time precedes it.
    pub duration: Duration,
}

impl TwoFlows {
    /// Returns the bytes per second of each flow, and the longest queue at the link.
    pub fn run(&self) -> (Vec<f64>, u64) {
        let mut transfer = Transfer::new(self.seed, 1 << 40, self.rate_bytes_per_s, self.rtt);
        transfer.reads = 16;
        let mut world = World::new(self.seed, transfer.datagram_max_bytes);
        let shared = world.network.add_link(transfer.down.clone());
        let fast = || Link::new(4 * self.rate_bytes_per_s, transfer.sender.delay_ns);
        for flow in 0..2 {
            let [up, uplink, downlink] = [(); 3].map(|()| world.network.add_link(fast()));
            let receiver = world.add_station(up, shared, &transfer, None);
            let sender = world.add_station(uplink, downlink, &transfer, None);
            if flow == 1 {
                world.run_until(self.second_start.as_nanos() as u64);
            }
            world.connect(receiver, sender, &transfer);
            world.fetch(receiver, sender, transfer.bytes, transfer.reads);
        }
        let begin = (self.second_start + self.duration / 3).as_nanos() as u64;
        world.run_until(begin);
        let before = world.fetched();
        world.run_until(begin + self.duration.as_nanos() as u64);
        let rate = |(now, before): (u64, u64)| (now - before) as f64 / self.duration.as_secs_f64();
        let rates = world.fetched().into_iter().zip(before).map(rate).collect();
        (rates, world.network.counters(shared).queue_max_bytes)
    }
}

/// Velo and TCP share one link of this rate for 20 seconds. TCP begins half a second later. Returns the bytes
/// per second of Velo, and the result of TCP.
pub fn compete_with_tcp(seed: u64, rate_bytes_per_s: u64, rtt: Duration) -> (f64, RenoOutcome) {
    let mut transfer = Transfer::new(seed, 1 << 40, rate_bytes_per_s, rtt);
    transfer.reads = 16;
    let mut world = World::new(seed, transfer.datagram_max_bytes);
    let shared = world.network.add_link(transfer.down.clone());
    let mut fast = || world.network.add_link(Link::new(4 * rate_bytes_per_s, transfer.sender.delay_ns));
    let [up, uplink, downlink, a, b, c] = [(); 6].map(|()| fast());
    let receiver = world.add_station(up, shared, &transfer, None);
    let sender = world.add_station(uplink, downlink, &transfer, None);
    world.connect(receiver, sender, &transfer);
    world.fetch(receiver, sender, transfer.bytes, transfer.reads);
    let tcp = world.add_reno((a, b), (c, shared), RenoFlow { start_ns: 500_000_000, window_max: 2_000.0 });
    world.run_until(20_000_000_000);
    (world.fetched()[0] as f64 / 20.0, world.reno_outcome(tcp))
}
