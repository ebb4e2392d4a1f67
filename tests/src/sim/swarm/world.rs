//! State, event loop and results of the swarm simulation.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use velo_object::{BlobId, NodeId, PIECE_BYTES};
use velo_swarm::{Counters, Failure, Usage};

use super::network::{Read, WanLinks};
use super::node::Node;
use super::scenario::Scenario;
use crate::sim::queue::Queue;

/// Nodes begin within this time of each other.
const BEGIN_US: u64 = 20_000;

pub(super) type Announcement = Rc<Vec<(u64, bool)>>;

#[derive(Debug, Clone)]
pub(super) enum Event {
    /// A node begins to pull.
    Begin(u32),
    /// The first node connects to the second.
    Session(u32, u32),
    /// A request arrives at its server.
    Request(Read),
    /// The uplink of a node may have finished a transmission.
    Sent(u32),
    /// Data from another zone reaches the reader's downlink.
    Crossed(Read),
    /// A read is complete.
    Arrived(Read),
    /// An announcement of new pieces arrives.
    Announcement { from: u32, to: Vec<u32>, announcement: Announcement },
    /// A node announces its new pieces.
    Announce(u32),
    /// A planner's deadline.
    Wake(u32),
    /// A read fails.
    Failed(Read, Failure),
    /// A node learns that a session has ended.
    Lost { at: u32, peer: u32 },
    /// The fault with this index in the scenario occurs.
    Fault(usize),
}

/// Final state of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FinalState {
    /// The node has all pieces.
    Complete,
    /// The node has crashed.
    Gone,
    /// The node lacks this many pieces, which no reachable, trusted node has intact. velod calls such a job
    /// waiting.
    Waiting(usize),
    /// The node lacks this many obtainable pieces, which is a bug in the planner.
    Stuck(usize),
}

/// Result of a simulation.
#[derive(Debug, Clone, PartialEq)]
pub struct Outcome {
    /// Completion time of each node in seconds, or `None` if it never completed.
    pub finished_s: Vec<Option<f64>>,
    /// Final state of each node.
    pub ends: Vec<FinalState>,
    /// Corrupt pieces that were accepted.
    pub bad_pieces: u64,
    /// Accusations against nodes that neither lied nor had corrupt pieces.
    pub false_accusations: u64,
    /// Bytes that each node sent.
    pub sent_bytes: Vec<u64>,
    /// Traffic on the busiest link between zones, in copies of the content.
    pub wan_copies: f64,
    /// Hash of the run, equal for equal seeds.
    pub trace: u64,
    /// Peak resource usage of any planner. Measured only in runs with real content.
    pub peak_usage: Usage,
    /// All nodes' counters, added up.
    pub counters: Counters,
    /// Events that were simulated.
    pub events: u64,
    /// Messages that announced pieces.
    pub announcements: u64,
}

/// A swarm in virtual time.
pub struct World {
    pub(super) scenario: Scenario,
    pub(super) now: u64,
    queue: Queue<Event>,
    events: u64,
    pub(super) announcements: u64,
    pub(super) rng: StdRng,
    pub(super) nodes: Vec<Node>,
    pub(super) wan_links: WanLinks,
    pub(super) blob: BlobId,
    /// Size as the planners see it, with one piece for each unit.
    pub(super) size: u64,
    pub(super) unfinished: usize,
    trace: u64,
    pub(super) faults_left: usize,
    pub(super) cut: Option<Vec<bool>>,
    pub(super) lossy: BTreeMap<(u32, u32), u32>,
    pub(super) bad_pieces: u64,
    pub(super) false_accusations: u64,
    pub(super) peak_usage: Usage,
}

pub(super) fn node_id(node_index: usize) -> NodeId {
    let mut id = [0; 32];
    id[..8].copy_from_slice(&(node_index as u64).to_be_bytes());
    id[8..16].copy_from_slice(&(node_index as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes());
    NodeId::from_bytes(id)
}

pub(super) fn index_of(node: &NodeId) -> usize {
    u64::from_be_bytes(node.as_bytes()[..8].try_into().expect("eight bytes")) as usize
}

impl Outcome {
    /// Seconds until the last healthy node was complete. `None` if one never completed.
    pub fn makespan_s(&self, scenario: &Scenario) -> Option<f64> {
        let healthy = self.finished_s.iter().zip(&scenario.nodes).filter(|(_, node)| node.healthy);
        healthy.map(|(finished, _)| *finished).try_fold(0.0, |last: f64, finished| Some(last.max(finished?)))
    }

    /// Returns whether all planners stayed within their limits.
    pub fn keeps_limits(&self, scenario: &Scenario) -> bool {
        let limits = scenario.limits();
        let usage = self.peak_usage;
        usage.bytes_in_flight <= limits.bytes_in_flight
            && usage.reads_per_source <= limits.reads_per_source
            && usage.sources <= limits.sources
            && usage.map_words_per_source <= limits.map_words_per_source
    }
}

impl World {
    /// Creates the nodes, and schedules their starts and the faults.
    pub fn new(scenario: Scenario) -> Self {
        let mut rng = StdRng::seed_from_u64(scenario.seed);
        let exact = scenario.unit_bytes == PIECE_BYTES;
        let size = if exact { scenario.size_bytes } else { scenario.units() * PIECE_BYTES };
        let nodes: Vec<Node> =
            (0..scenario.nodes.len()).map(|at| Node::new(&scenario, at, &mut rng)).collect();
        let mut world = Self {
            now: 0,
            queue: Queue::default(),
            events: 0,
            announcements: 0,
            unfinished: scenario.nodes.iter().filter(|node| !node.full).count(),
            wan_links: WanLinks::new(&scenario),
            blob: match &scenario.content {
                Some(content) => content.outboard().id(),
                None => BlobId::of(&scenario.seed.to_le_bytes()),
            },
            size,
            nodes,
            trace: 0,
            faults_left: scenario.faults.len(),
            cut: None,
            lossy: BTreeMap::new(),
            bad_pieces: 0,
            false_accusations: 0,
            peak_usage: Usage::default(),
            rng,
            scenario,
        };
        for at in 0..world.nodes.len() {
            if !world.scenario.nodes[at].full {
                let when = world.rng.random_range(0..BEGIN_US * 1000);
                world.push(when, Event::Begin(at as u32));
            }
        }
        for number in 0..world.scenario.faults.len() {
            world.push(world.scenario.faults[number].0 * 1000, Event::Fault(number));
        }
        world
    }

    /// Schedules an event at a time in nanoseconds.
    pub(super) fn push(&mut self, at: u64, event: Event) {
        self.queue.push_at(Duration::from_nanos(at), event);
    }

    /// Runs until all faults have occurred and all live nodes are complete, for at most `limit_s` seconds.
    pub fn run(&mut self, limit_s: f64) -> Outcome {
        while self.unfinished > 0 || self.faults_left > 0 {
            let Some(event) = self.queue.pop_until(Duration::from_secs_f64(limit_s)) else { break };
            self.now = self.queue.now().as_nanos() as u64;
            self.events += 1;
            self.handle_event(event);
        }
        self.outcome()
    }

    pub(super) fn update_trace(&mut self, value: u64) {
        let mixed = (self.trace ^ self.now ^ value.rotate_left(32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.trace = mixed ^ mixed >> 29;
    }

    fn end(&self, at: usize) -> FinalState {
        let node = &self.nodes[at];
        if !node.alive {
            return FinalState::Gone;
        }
        if node.finished_ns.is_some() {
            return FinalState::Complete;
        }
        let missing = (0..node.have.len()).filter(|unit| !node.have.contains(*unit));
        let is_obtainable = |unit: &u64| {
            self.nodes.iter().enumerate().any(|(other, holder)| {
                let reached = holder.alive && !self.is_cut(at as u32, other as u32);
                let trusted = !node.banned.contains(&(other as u32));
                reached && trusted && holder.have.contains(*unit) && !holder.damaged.contains(unit)
            })
        };
        let (obtainable, lost): (Vec<u64>, Vec<u64>) = missing.partition(is_obtainable);
        if obtainable.is_empty() {
            FinalState::Waiting(lost.len())
        } else {
            FinalState::Stuck(obtainable.len())
        }
    }

    fn outcome(&self) -> Outcome {
        let mut counters = Counters::default();
        for node in &self.nodes {
            let of_node = node.planner.counters();
            counters.verified += of_node.verified;
            counters.duplicates += of_node.duplicates;
            counters.duplicate_bytes += of_node.duplicate_bytes;
            counters.retries += of_node.retries;
            counters.end_game += of_node.end_game;
            counters.accusations += of_node.accusations;
            counters.stalls += of_node.stalls;
            counters.fallback_reads += of_node.fallback_reads;
        }
        let scale = self.scenario.unit_bytes as f64 / PIECE_BYTES as f64;
        let crossed = self.wan_links.bytes.iter().max().copied().unwrap_or(0);
        Outcome {
            finished_s: self.nodes.iter().map(|node| node.finished_ns.map(|ns| ns as f64 / 1e9)).collect(),
            ends: (0..self.nodes.len()).map(|at| self.end(at)).collect(),
            bad_pieces: self.bad_pieces,
            false_accusations: self.false_accusations,
            sent_bytes: self.nodes.iter().map(|node| (node.links.sent_bytes as f64 * scale) as u64).collect(),
            wan_copies: crossed as f64 / self.size as f64,
            trace: self.trace,
            peak_usage: self.peak_usage,
            counters,
            events: self.events,
            announcements: self.announcements,
        }
    }
}
