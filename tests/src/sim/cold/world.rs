//! State and event loop of the cold-start simulation.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use velo_object::{BlobId, NodeId, PIECE_BYTES, PieceSet};
use velo_proto::readers::{
    Key, READ_AHEAD_SEGMENTS, ReaderState, ReaderTracker, SpotCheckSampler, segment_bytes,
};
use velo_swarm::{Failure, Limits, Planner};

use super::distribution::Transfer;
use super::origin::Read;
use super::{Outcome, Scenario};
use crate::sim::queue::Queue;

/// Nodes begin within this time of each other.
const BEGIN_NS: u64 = 100_000_000;
/// One-way latency between two nodes.
pub(super) const LATENCY_NS: u64 = 50_000;
/// Time until a node detects a crash, as measured by the membership simulation.
const DETECTION_NS: std::ops::Range<u64> = 4_000_000_000..10_000_000_000;
/// Maximum number of outstanding units per node.
const IN_FLIGHT: u64 = 32;

#[derive(Debug)]
pub(super) enum Event {
    Begin(u32),
    /// A node sends a request to the reader of a segment.
    SendRequest {
        node: u32,
        segment: usize,
    },
    /// The reader receives the request.
    Request {
        node: u32,
        by: u32,
        segment: usize,
    },
    /// The requester receives the reader's progress, or `None` if the segment is available.
    Response {
        node: u32,
        segment: usize,
        progress: Option<ReaderState>,
    },
    /// A range arrives from the origin.
    Range {
        node: u32,
        segment: usize,
    },
    /// A segment has been read and spot-checked.
    Read {
        node: u32,
        segment: usize,
    },
    /// A transfer from another node completes.
    Arrived(Transfer),
    Failed(Transfer, Failure),
    /// A node announces its new pieces.
    Announce(u32),
    /// A planner's deadline.
    Wake(u32),
    /// A node checks whether a segment has stalled.
    CheckStall {
        node: u32,
        segment: usize,
    },
    Crash(usize),
    /// A node has lost its session with another one.
    Lost {
        node: u32,
        peer: u32,
    },
    /// A node detects that a peer has crashed.
    Gone {
        node: u32,
        peer: u32,
    },
}

/// State of a segment on a node that needs it.
#[derive(Debug)]
pub(super) enum SegmentState {
    /// Waits for the reader. Keeps the pieces that arrived before an earlier holder crashed.
    Requesting(ReaderTracker, PieceSet),
    /// Fetches the segment from other nodes.
    Fetching { have: PieceSet, outboard: bool, progress_ns: u64 },
}

#[derive(Debug)]
pub(super) struct Segment {
    pub(super) key: Key,
    pub(super) blob: BlobId,
    pub(super) bytes: u64,
    pub(super) units: u64,
    /// Number of live nodes with a complete copy.
    pub(super) holders: u32,
    /// For each node, its neighbours for this segment.
    pub(super) neighbours: Vec<Vec<u32>>,
}

impl Segment {
    /// Size as the planners see it, with one piece for each unit.
    pub(super) fn planned_bytes(&self) -> u64 {
        self.units * PIECE_BYTES
    }
}

#[derive(Debug)]
pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) alive: bool,
    /// Whether the node crashed without resetting its connections.
    pub(super) silent: bool,
    pub(super) died_ns: u64,
    pub(super) planner: Planner,
    /// Sources that were added to the planner.
    pub(super) sources: BTreeSet<u32>,
    pub(super) up_free_ns: u64,
    pub(super) down_free_ns: u64,
    pub(super) wakes_ns: u64,
    pub(super) new_pieces: Vec<(usize, u64)>,
    pub(super) next_announce_ns: u64,
    pub(super) parts: BTreeMap<usize, SegmentState>,
    /// The first incomplete segment.
    first: usize,
    next_segment: usize,
    pub(super) stored: Vec<bool>,
    /// For each segment, whether the node knows its id.
    pub(super) mapped: Vec<bool>,
    complete: Vec<bool>,
    pub(super) reads: BTreeMap<usize, Read>,
    /// Segment reads that wait for a free slot.
    pub(super) queued: VecDeque<usize>,
    pub(super) read_bytes: u64,
    pub(super) spot_check: SpotCheckSampler,
    pub(super) gone: BTreeSet<u32>,
    finished_ns: Option<u64>,
}

/// A simulated cluster and its origin.
pub struct World {
    pub(super) scenario: Scenario,
    base: Instant,
    pub(super) now: u64,
    queue: Queue<Event>,
    pub(super) rng: StdRng,
    pub(super) nodes: Vec<Node>,
    pub(super) indexes: HashMap<NodeId, u32>,
    pub(super) segments: Vec<Segment>,
    pub(super) origin_free_ns: u64,
    pub(super) origin_bytes: u64,
    pub(super) reads: u64,
    unfinished: usize,
    failed: bool,
    trace: u64,
}

impl World {
    /// Creates the nodes, and schedules their starts and crashes.
    pub fn new(scenario: Scenario) -> Self {
        let mut rng = StdRng::seed_from_u64(scenario.seed);
        let segment = segment_bytes(scenario.size_bytes);
        let count = scenario.size_bytes.div_ceil(segment) as usize;
        let segments: Vec<Segment> = (0..count as u64)
            .map(|index| {
                let bytes = segment.min(scenario.size_bytes - index * segment);
                let key: Key = rng.random();
                let units = bytes.div_ceil(scenario.unit_bytes);
                let contacts = vec![Vec::new(); scenario.nodes];
                Segment { key, blob: BlobId::of(&key), bytes, units, holders: 0, neighbours: contacts }
            })
            .collect();
        let limits = Limits { bytes_in_flight: IN_FLIGHT * PIECE_BYTES, ..Limits::default() };
        let mut node = |_| {
            let id = NodeId::from_bytes(rng.random());
            Node {
                id,
                alive: true,
                silent: false,
                died_ns: u64::MAX,
                planner: Planner::new(id, limits.clone(), rng.random()),
                sources: BTreeSet::new(),
                up_free_ns: 0,
                down_free_ns: 0,
                wakes_ns: u64::MAX,
                new_pieces: Vec::new(),
                next_announce_ns: 0,
                parts: BTreeMap::new(),
                first: 0,
                next_segment: 0,
                stored: vec![false; count],
                mapped: vec![false; count],
                complete: vec![false; count],
                reads: BTreeMap::new(),
                queued: VecDeque::new(),
                read_bytes: 0,
                spot_check: SpotCheckSampler::default(),
                gone: BTreeSet::new(),
                finished_ns: None,
            }
        };
        let nodes: Vec<Node> = (0..scenario.nodes).map(&mut node).collect();
        let mut world = Self {
            base: Instant::now(),
            now: 0,
            queue: Queue::default(),
            indexes: nodes.iter().zip(0..).map(|(node, position)| (node.id, position)).collect(),
            unfinished: nodes.len(),
            nodes,
            segments,
            origin_free_ns: 0,
            origin_bytes: 0,
            reads: 0,
            failed: false,
            trace: 0,
            rng,
            scenario,
        };
        for node in 0..world.nodes.len() as u32 {
            let when = world.rng.random_range(0..BEGIN_NS);
            world.push(when, Event::Begin(node));
        }
        for number in 0..world.scenario.crashes.len() {
            world.push(world.scenario.crashes[number].0 * 1000, Event::Crash(number));
        }
        world
    }

    pub(super) fn push(&mut self, at_ns: u64, event: Event) {
        self.queue.push_at(Duration::from_nanos(at_ns), event);
    }

    pub(super) fn instant(&self) -> Instant {
        self.base + Duration::from_nanos(self.now)
    }

    /// Runs until all live nodes are complete, for at most `limit_s` seconds.
    pub fn run(&mut self, limit_s: f64) -> Outcome {
        while self.unfinished > 0 && !self.failed {
            let Some(event) = self.queue.pop_until(Duration::from_secs_f64(limit_s)) else { break };
            self.now = self.queue.now().as_nanos() as u64;
            self.handle_event(event);
        }
        let mut finished = self.nodes.iter().filter(|node| node.alive).map(|node| node.finished_ns);
        let last = finished.try_fold(0, |last: u64, finished| Some(last.max(finished?)));
        Outcome {
            makespan_s: last.map(|ns| ns as f64 / 1e9),
            amplification: self.origin_bytes as f64 / self.scenario.size_bytes as f64,
            reads: self.reads,
            trace: self.trace,
        }
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Begin(node) => self.read_ahead(node),
            Event::SendRequest { node, segment } => self.send_request(node, segment),
            Event::Request { node, by, segment } => {
                let progress = self.handle_request(node, segment);
                self.push(self.now + LATENCY_NS, Event::Response { node: by, segment, progress });
            }
            Event::Response { node, segment, progress } => self.handle_response(node, segment, progress),
            Event::Range { node, segment } => self.handle_range(node, segment),
            Event::Read { node, segment } => {
                if self.nodes[node as usize].alive {
                    self.nodes[node as usize].reads.remove(&segment);
                    self.store(node, segment);
                }
            }
            Event::Arrived(transfer) => self.arrived(transfer),
            Event::Failed(transfer, failure) => self.transfer_failed(transfer, failure),
            Event::Announce(node) => self.announce(node),
            Event::Wake(node) => {
                if self.nodes[node as usize].wakes_ns <= self.now {
                    self.nodes[node as usize].wakes_ns = u64::MAX;
                    self.poll_planner(node);
                }
            }
            Event::CheckStall { node, segment } => self.check_stall(node, segment),
            Event::Crash(number) => self.crash(number),
            Event::Lost { node, peer } => self.lost(node, peer),
            Event::Gone { node, peer } => {
                self.nodes[node as usize].gone.insert(peer);
                self.lost(node, peer);
            }
        }
    }

    /// Starts all segments within the node's read-ahead window.
    fn read_ahead(&mut self, node_index: u32) {
        loop {
            let node = &mut self.nodes[node_index as usize];
            if !node.alive
                || node.next_segment == self.segments.len()
                || node.next_segment >= node.first + READ_AHEAD_SEGMENTS
            {
                return;
            }
            let segment = node.next_segment;
            node.next_segment += 1;
            self.start_request(node_index, segment, PieceSet::new(self.segments[segment].units));
        }
    }

    /// Marks a segment as complete on a node, and advances its window.
    pub(super) fn complete_segment(&mut self, node_index: u32, segment: usize) {
        let node = &mut self.nodes[node_index as usize];
        node.parts.remove(&segment);
        node.complete[segment] = true;
        while node.complete.get(node.first) == Some(&true) {
            node.first += 1;
        }
        if node.first == self.segments.len() && node.finished_ns.is_none() {
            node.finished_ns = Some(self.now);
            self.unfinished -= 1;
            let mixed =
                (self.trace ^ self.now ^ u64::from(node_index) << 40).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            self.trace = mixed ^ mixed >> 29;
        }
        self.read_ahead(node_index);
    }

    /// Fails the run, because a node has found no reader for a segment.
    pub(super) fn give_up(&mut self) {
        self.failed = true;
    }

    fn crash(&mut self, number: usize) {
        let (_, node_index, silent) = self.scenario.crashes[number];
        let node = &mut self.nodes[node_index as usize];
        (node.alive, node.silent, node.died_ns) = (false, silent, self.now);
        self.unfinished -= usize::from(node.finished_ns.is_none());
        for (segment, _) in node.stored.iter().enumerate().filter(|(_, stored)| **stored) {
            self.segments[segment].holders -= 1;
        }
        for other in (0..self.nodes.len() as u32).filter(|other| *other != node_index) {
            if !silent {
                self.push(self.now + LATENCY_NS, Event::Lost { node: other, peer: node_index });
            }
            let known = self.now + self.rng.random_range(DETECTION_NS);
            self.push(known, Event::Gone { node: other, peer: node_index });
        }
    }
}
