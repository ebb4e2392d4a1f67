//! Parameters of a swarm simulation, and the lower bound of its duration.

use std::collections::BTreeSet;
use std::sync::Arc;

use velo_object::PIECE_BYTES;
use velo_swarm::Limits;

use super::content::Content;
use super::fault::Fault;

/// One gigabit per second, in bytes per second.
pub const GBIT: f64 = 1e9 / 8.0;

/// Parameters of one node.
#[derive(Debug, Clone, Copy)]
pub struct NodeSpec {
    /// Index of the node's zone.
    pub zone: u8,
    /// Uplink bandwidth, in bytes per second.
    pub up: f64,
    /// Downlink bandwidth, in bytes per second.
    pub down: f64,
    /// Whether the node is a seeder, which starts with the complete content.
    pub full: bool,
    /// Whether the node neither crashes nor is slowed. Only healthy nodes count for the lower bound.
    pub healthy: bool,
}

/// Links between zones: one for each ordered pair.
#[derive(Debug, Clone, Copy)]
pub struct Wan {
    /// Bandwidth, in bytes per second.
    pub rate: f64,
    /// One-way latency.
    pub latency_us: u64,
}

/// Parameters of a simulation.
#[derive(Debug, Clone)]
pub struct Scenario {
    /// Seed of all random choices.
    pub seed: u64,
    /// Size of the blob.
    pub size_bytes: u64,
    /// Unit of transfer: a piece, or more if single pieces would take too long to simulate. The planner sees
    /// each unit as one piece.
    pub unit_bytes: u64,
    /// The nodes.
    pub nodes: Vec<NodeSpec>,
    /// The links between zones.
    pub wan: Wan,
    /// One-way latency within a zone.
    pub latency_us: u64,
    /// Maximum number of requested but unverified units per node.
    pub in_flight: u64,
    /// The time of a node's serial engine for each received GB. The benchmark `coordination` measures it.
    pub engine_s_per_gb: f64,
    /// The factor for the planner's timeouts. They are made for pieces, and a large unit on a slow link would
    /// exceed them.
    pub timeout_factor: u64,
    /// The shortest time between two announcements of a node's new pieces.
    pub announce_interval_us: u64,
    /// Maximum delay of a planner's announcements and deadline. Both are processed whenever one of its reads
    /// ends. Zero means no delay, as in velod.
    pub delay_us: u64,
    /// Real bytes to verify. Units must then be pieces.
    pub content: Option<Arc<Content>>,
    /// The faults, with their times in microseconds.
    pub faults: Vec<(u64, Fault)>,
}

impl Scenario {
    /// Returns one seeder and `pullers` other nodes in one zone, all with `rate` bytes per second.
    pub fn one_zone(seed: u64, size_bytes: u64, pullers: usize, rate: f64) -> Self {
        let node = NodeSpec { zone: 0, up: rate, down: rate, full: false, healthy: true };
        let mut nodes = vec![node; pullers + 1];
        nodes[0].full = true;
        Self {
            seed,
            size_bytes,
            unit_bytes: PIECE_BYTES,
            nodes,
            wan: Wan { rate: 10.0 * GBIT, latency_us: 30_000 },
            latency_us: 50,
            in_flight: 256,
            engine_s_per_gb: 0.02,
            timeout_factor: 1,
            announce_interval_us: velo_swarm::ANNOUNCE_INTERVAL_US,
            delay_us: 0,
            content: None,
            faults: Vec::new(),
        }
    }

    /// Spreads the nodes over three zones, with the seeder in the first.
    pub fn three_zones(mut self) -> Self {
        for (at, node) in self.nodes.iter_mut().enumerate().skip(1) {
            node.zone = (at % 3) as u8;
        }
        self
    }

    /// Crashes a tenth of the pullers one by one during the transfer, half of them silently. Slows a
    /// twentieth to a tenth of their bandwidth.
    pub fn with_failures(mut self) -> Self {
        let count = self.nodes.len() as u64 - 1;
        let total_us = self.bound_s() * 1e6;
        for at in 1..=count {
            let node = &mut self.nodes[at as usize];
            if at % 10 == 3 {
                node.healthy = false;
                let when = total_us * (0.05 + 0.8 * at as f64 / count as f64);
                self.faults.push((when as u64, Fault::Crash { node: at as u32, silent: at % 20 == 3 }));
            } else if at % 20 == 5 {
                (node.healthy, node.up, node.down) = (false, node.up / 10.0, node.down / 10.0);
            }
        }
        self
    }

    /// Sets the size of a unit and the number of units in flight.
    pub fn in_units_of(mut self, unit_bytes: u64, in_flight: u64) -> Self {
        (self.unit_bytes, self.in_flight) = (unit_bytes, in_flight);
        self
    }

    /// Batches announcements and timers, which dominate the cost of a long run. Planners then react later
    /// than in velod.
    pub fn with_delayed_announcements(mut self, announce_interval_us: u64, delay_us: u64) -> Self {
        (self.announce_interval_us, self.delay_us) = (announce_interval_us, delay_us);
        self
    }

    /// Returns the planner limits, with only as much memory for have-maps as this content needs.
    pub fn limits(&self) -> Limits {
        let usual = Limits::default();
        Limits {
            stall_us: self.timeout_factor * usual.stall_us,
            puller_timeout_us: self.timeout_factor * usual.puller_timeout_us,
            queued_us: self.timeout_factor * usual.queued_us,
            bytes_in_flight: self.in_flight * PIECE_BYTES,
            map_words_per_source: 4 * self.units().div_ceil(64) as usize,
            ..usual
        }
    }

    /// Number of units in the blob.
    pub fn units(&self) -> u64 {
        self.size_bytes.div_ceil(self.unit_bytes)
    }

    /// Lower bound of the time for all healthy nodes, in seconds. The bottleneck is the seeders, the links
    /// into a zone, a downlink, or the sum of all uplinks.
    pub fn bound_s(&self) -> f64 {
        let size = self.size_bytes as f64;
        let full = || self.nodes.iter().filter(|node| node.full);
        let pullers = || self.nodes.iter().filter(|node| !node.full && node.healthy);
        let source: f64 = full().map(|node| node.up).sum();
        let zones: BTreeSet<u8> = full().map(|node| node.zone).collect();
        // A zone receives over one link from each other zone, and the seeders' zones send over as many.
        let links = self.nodes.iter().map(|node| node.zone).collect::<BTreeSet<u8>>().len() - 1;
        let is_crossing = pullers().any(|node| !zones.contains(&node.zone));
        let wan = if is_crossing { size / (links as f64 * self.wan.rate) } else { 0.0 };
        let down = pullers().map(|node| size / node.down).fold(0.0, f64::max);
        let up: f64 = source + pullers().map(|node| node.up).sum::<f64>();
        (size / source).max(wan).max(down).max(size * pullers().count() as f64 / up)
    }
}
