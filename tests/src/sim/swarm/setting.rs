//! What is simulated, and the least time that it can take.

use std::collections::BTreeSet;
use std::sync::Arc;

use velo_object::PIECE_BYTES;
use velo_swarm::Limits;

use super::content::Content;
use super::fault::Fault;

/// A gigabit a second, in bytes a second.
pub const GBIT: f64 = 1e9 / 8.0;

/// One node.
#[derive(Debug, Clone, Copy)]
pub struct NodeSetting {
    /// Its datacentre.
    pub zone: u8,
    /// What it sends and receives at most, in bytes a second.
    pub up: f64,
    /// The same for what it receives.
    pub down: f64,
    /// Whether it has all from the beginning.
    pub full: bool,
    /// Whether it lives and is as fast as the others: only such a node counts in the bound.
    pub healthy: bool,
}

/// Links between zones: one for each ordered pair.
#[derive(Debug, Clone, Copy)]
pub struct Wan {
    /// Bytes a second.
    pub rate: f64,
    /// One way.
    pub latency_us: u64,
}

/// What is simulated.
#[derive(Debug, Clone)]
pub struct Setting {
    /// What is drawn.
    pub seed: u64,
    /// The content, one blob.
    pub size_bytes: u64,
    /// What is planned, sent and verified as one: a piece, or more where there are so many nodes that pieces would take too long to
    /// simulate. Rates and bounds in bytes are the planner's in these units.
    pub unit_bytes: u64,
    /// Who takes part.
    pub nodes: Vec<NodeSetting>,
    /// Between zones.
    pub wan: Wan,
    /// One way, within a zone.
    pub latency_us: u64,
    /// Units that a node may have asked for and not verified.
    pub in_flight: u64,
    /// The factor for the planner's timeouts. They are made for pieces, and a large unit on a slow link would exceed them.
    pub timeout_factor: u64,
    /// The shortest time between two announcements of a node's new pieces.
    pub news_us: u64,
    /// How long a planner may wait for announcements and for its deadline. It gets both whenever one of its reads ends. Zero gives them at once, as
    /// velod does.
    pub late_us: u64,
    /// Where bytes are sent and checked, not only counted: what; then a unit is a piece.
    pub content: Option<Arc<Content>>,
    /// What happens, and when, in microseconds.
    pub faults: Vec<(u64, Fault)>,
}

impl Setting {
    /// One full node and `pullers` others in one zone, all of `rate` bytes a second.
    pub fn one_zone(seed: u64, size_bytes: u64, pullers: usize, rate: f64) -> Self {
        let node = NodeSetting { zone: 0, up: rate, down: rate, full: false, healthy: true };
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
            timeout_factor: 1,
            news_us: 20_000,
            late_us: 0,
            content: None,
            faults: Vec::new(),
        }
    }

    /// The same over three zones, the full node in the first, with 10 Gbit/s and 30 ms between each two.
    pub fn three_zones(mut self) -> Self {
        for (at, node) in self.nodes.iter_mut().enumerate().skip(1) {
            node.zone = (at % 3) as u8;
        }
        self
    }

    /// The same with a tenth of the pullers lost, one after another while the transfer goes on, half of them with their machines, and a
    /// twentieth at a tenth of the speed.
    pub fn with_failures(mut self) -> Self {
        let (count, whole_us) = (self.nodes.len() as u64 - 1, self.bound_s() * 1e6);
        for at in 1..=count {
            let node = &mut self.nodes[at as usize];
            if at % 10 == 3 {
                node.healthy = false;
                let when = whole_us * (0.05 + 0.8 * at as f64 / count as f64);
                self.faults.push((when as u64, Fault::Crash { node: at as u32, silent: at % 20 == 3 }));
            } else if at % 20 == 5 {
                (node.healthy, node.up, node.down) = (false, node.up / 10.0, node.down / 10.0);
            }
        }
        self
    }

    /// The same with so much scheduled as one.
    pub fn in_units_of(mut self, unit_bytes: u64, in_flight: u64) -> Self {
        (self.unit_bytes, self.in_flight) = (unit_bytes, in_flight);
        self
    }

    /// The same with fewer announcements and timers, which cost most of the time in a long run. Planners learn everything later than in velod.
    pub fn with_late_news(mut self, news_us: u64, late_us: u64) -> Self {
        (self.news_us, self.late_us) = (news_us, late_us);
        self
    }

    /// Of each node's planner: it may keep no more have-maps than this content needs.
    pub fn limits(&self) -> Limits {
        let usual = Limits::default();
        Limits {
            stall_us: self.timeout_factor * usual.stall_us,
            patience_us: self.timeout_factor * usual.patience_us,
            bytes_in_flight: self.in_flight * PIECE_BYTES,
            map_words_per_source: 4 * self.units().div_ceil(64) as usize,
            ..usual
        }
    }

    /// Pieces, or larger units.
    pub fn units(&self) -> u64 {
        self.size_bytes.div_ceil(self.unit_bytes)
    }

    /// The least time in seconds that the healthy nodes can need: the longest of what the source, a link between zones, a downlink and
    /// all uplinks together take.
    pub fn bound_s(&self) -> f64 {
        let size = self.size_bytes as f64;
        let full = || self.nodes.iter().filter(|node| node.full);
        let pullers = || self.nodes.iter().filter(|node| !node.full && node.healthy);
        let source: f64 = full().map(|node| node.up).sum();
        let zones: BTreeSet<u8> = full().map(|node| node.zone).collect();
        let wan = if pullers().any(|node| !zones.contains(&node.zone)) { size / self.wan.rate } else { 0.0 };
        let down = pullers().map(|node| size / node.down).fold(0.0, f64::max);
        let up: f64 = source + pullers().map(|node| node.up).sum::<f64>();
        (size / source).max(wan).max(down).max(size * pullers().count() as f64 / up)
    }
}
