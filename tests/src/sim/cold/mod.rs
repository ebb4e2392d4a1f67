//! Simulates a cold start: all nodes request one large file that only the origin has.
//!
//! The product's `velo_peers::drafts` hands out runs of pieces, relays their values and replaces failed readers.
//! velod's planner distributes the pieces between nodes.
//!
//! The origin serves ranges one at a time, in request order. Each node has its own uplink and downlink, as in
//! [`super::swarm`].

mod distribution;
mod origin;
mod world;

use velo_object::PIECE_BYTES;

pub use world::World;

/// Parameters of a simulation.
#[derive(Debug, Clone)]
pub struct Scenario {
    /// Seed of all random choices.
    pub seed: u64,
    /// Size of the file.
    pub size_bytes: u64,
    /// Number of nodes.
    pub nodes: usize,
    /// Bandwidth of the origin, in bytes per second.
    pub origin_rate: f64,
    /// Bandwidth of each uplink and downlink, in bytes per second.
    pub node_rate: f64,
    /// Unit of transfer between nodes: a piece, or more if single pieces would take too long to simulate.
    pub unit_bytes: u64,
    /// Crashes: the time in microseconds, the node, and whether the crash is silent (no connection is reset).
    pub crashes: Vec<(u64, u32, bool)>,
}

impl Scenario {
    /// Returns a scenario without faults.
    pub fn new(seed: u64, size_bytes: u64, nodes: usize, origin_rate: f64, node_rate: f64) -> Self {
        let unit_bytes = PIECE_BYTES;
        let crashes = Vec::new();
        Self { seed, size_bytes, nodes, origin_rate, node_rate, unit_bytes, crashes }
    }

    /// Crashes a tenth of the nodes one by one during the transfer, half of them silently.
    pub fn with_crashes(mut self) -> Self {
        let total_us = self.bound_s() * 1e6;
        let lost = (0..self.nodes as u32).filter(|node| node % 10 == 3);
        let when = |node: u32| (total_us * (0.05 + 0.85 * f64::from(node) / self.nodes as f64)) as u64;
        self.crashes = lost.map(|node| (when(node), node, node % 20 == 3)).collect();
        self
    }

    /// Lower bound of the transfer time, in seconds.
    pub fn bound_s(&self) -> f64 {
        self.size_bytes as f64 / self.origin_rate.min(self.node_rate)
    }
}

/// Result of a simulation.
#[derive(Debug, Clone, PartialEq)]
pub struct Outcome {
    /// Seconds until the last surviving node was complete. `None` if one never completed.
    pub makespan_s: Option<f64>,
    /// Bytes that the origin sent, divided by the file size.
    pub amplification: f64,
    /// Number of runs that were requested from the origin, including repeated ones.
    pub reads: u64,
    /// Hash of the run, equal for equal seeds.
    pub trace: u64,
}
