//! State and event loop of the cold-start simulation.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use velo_object::{BlobId, NodeId, PIECE_BYTES, PieceSet};
use velo_peers::drafts::{Board, Participant, Peers, Reply, Report};
use velo_peers::readers::SpotCheckSampler;
use velo_swarm::{BlobSpec, Failure, Known, Limits, Planner};

use super::distribution::Transfer;
use super::{Outcome, Scenario};
use crate::sim::queue::Queue;

/// Nodes begin within this time of each other.
const BEGIN_NS: u64 = 100_000_000;
/// One-way latency between two nodes.
pub(super) const LATENCY_NS: u64 = 50_000;
/// Time until a node detects a crash, as measured by the membership simulation.
const DETECTION_NS: Range<u64> = 4_000_000_000..10_000_000_000;
/// Maximum number of outstanding units per node.
const IN_FLIGHT: u64 = 32;

#[derive(Debug)]
pub(super) enum Event {
    /// A node's next report may be due.
    ReportDue(u32),
    /// The host of the board receives a report.
    Report {
        node: u32,
        host: u32,
        report: Box<Report<()>>,
    },
    /// A node receives the reply.
    Reply {
        node: u32,
        reply: Box<Reply<()>>,
    },
    /// The host of the board sends its new notes through the relays.
    Segments(u32),
    /// A report gets no reply.
    NoReply {
        node: u32,
        host: u32,
    },
    /// A run has arrived from the origin, and has been cross-checked.
    Run {
        node: u32,
        run: Range<u64>,
        started_ns: u64,
    },
    /// A transfer from another node completes.
    Arrived(Transfer),
    Failed(Transfer, Failure),
    /// A node announces its new pieces.
    Announce(u32),
    /// A planner's deadline.
    Wake(u32),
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

#[derive(Debug)]
pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) alive: bool,
    /// Whether the node crashed without resetting its connections.
    pub(super) silent: bool,
    pub(super) died_ns: u64,
    pub(super) have: PieceSet,
    pub(super) from_peers: u64,
    pub(super) planner: Planner,
    /// The nodes that it exchanges have-maps with.
    pub(super) neighbours: BTreeSet<u32>,
    pub(super) up_free_ns: u64,
    pub(super) down_free_ns: u64,
    pub(super) wakes_ns: u64,
    pub(super) new_pieces: Vec<(u64, bool)>,
    pub(super) next_announce_ns: u64,
    pub(super) participant: Participant<()>,
    pub(super) peers: Peers,
    /// The board, if this node has been its host.
    pub(super) board: Option<Board<()>>,
    pub(super) is_sending_segments: bool,
    pub(super) reported_ns: u64,
    /// The time of the next report, or `None` while one is under way.
    pub(super) report_due_ns: Option<u64>,
    pub(super) reading: Vec<Range<u64>>,
    pub(super) spot_check: SpotCheckSampler,
    /// The nodes that it knows to have failed.
    pub(super) gone: BTreeSet<u32>,
    pub(super) finished_ns: Option<u64>,
}

/// A simulated cluster and its origin. The board and the planners see one piece for each unit of the file.
pub struct World {
    pub(super) scenario: Scenario,
    base: Instant,
    pub(super) now: u64,
    queue: Queue<Event>,
    pub(super) rng: StdRng,
    pub(super) nodes: Vec<Node>,
    pub(super) indexes: HashMap<NodeId, u32>,
    /// The nodes in the order in which they host the board.
    pub(super) hosts: Vec<u32>,
    pub(super) draft: BlobId,
    pub(super) units: u64,
    pub(super) origin_free_ns: u64,
    pub(super) origin_bytes: u64,
    pub(super) reads: u64,
    unfinished: usize,
    trace: u64,
}

impl World {
    /// Creates the nodes, and schedules their starts and crashes.
    pub fn new(scenario: Scenario) -> Self {
        let mut rng = StdRng::seed_from_u64(scenario.seed);
        let draft = BlobId::from_bytes(rng.random());
        let units = scenario.size_bytes.div_ceil(scenario.unit_bytes);
        let limits = Limits { bytes_in_flight: IN_FLIGHT * PIECE_BYTES, ..Limits::default() };
        let mut node = |_| {
            let id = NodeId::from_bytes(rng.random());
            let mut planner = Planner::new(id, limits.clone(), rng.random());
            planner.add_blob(
                0,
                BlobSpec { blob: draft, known: Known::Draft(units * PIECE_BYTES), have: None, priority: 1 },
            );
            Node {
                id,
                alive: true,
                silent: false,
                died_ns: u64::MAX,
                have: PieceSet::new(units),
                from_peers: 0,
                planner,
                neighbours: BTreeSet::new(),
                up_free_ns: 0,
                down_free_ns: 0,
                wakes_ns: u64::MAX,
                new_pieces: Vec::new(),
                next_announce_ns: 0,
                participant: Participant::default(),
                peers: Peers::new(id),
                board: None,
                is_sending_segments: false,
                reported_ns: 0,
                report_due_ns: Some(rng.random_range(0..BEGIN_NS)),
                reading: Vec::new(),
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
            hosts: Vec::new(),
            draft,
            units,
            origin_free_ns: 0,
            origin_bytes: 0,
            reads: 0,
            trace: 0,
            rng,
            scenario,
        };
        world.rank_hosts();
        for node in 0..world.nodes.len() {
            world.push(world.nodes[node].report_due_ns.unwrap_or(0), Event::ReportDue(node as u32));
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
        while self.unfinished > 0 {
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
            Event::ReportDue(node) => self.send_report(node),
            Event::Report { node, host, report } => self.handle_report(node, host, *report),
            Event::Reply { node, reply } => self.handle_reply(node, &reply),
            Event::Segments(host) => self.send_segments(host),
            Event::NoReply { node, host } => self.replace_host(node, host),
            Event::Run { node, run, started_ns } => self.handle_run(node, run, started_ns),
            Event::Arrived(transfer) => self.arrived(transfer),
            Event::Failed(transfer, failure) => self.transfer_failed(transfer, failure),
            Event::Announce(node) => self.announce(node),
            Event::Wake(node) => {
                if self.nodes[node as usize].wakes_ns <= self.now {
                    self.nodes[node as usize].wakes_ns = u64::MAX;
                    self.poll_planner(node);
                }
            }
            Event::Crash(number) => self.crash(number),
            Event::Lost { node, peer } => self.lost(node, peer),
            Event::Gone { node, peer } => {
                self.nodes[node as usize].gone.insert(peer);
                self.lost(node, peer);
            }
        }
    }

    /// Records that a node has the whole file.
    pub(super) fn finish(&mut self, node_index: u32) {
        self.nodes[node_index as usize].finished_ns = Some(self.now);
        self.unfinished -= 1;
        let mixed = (self.trace ^ self.now ^ u64::from(node_index) << 40).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.trace = mixed ^ mixed >> 29;
    }

    fn crash(&mut self, number: usize) {
        let (_, node_index, silent) = self.scenario.crashes[number];
        let node = &mut self.nodes[node_index as usize];
        (node.alive, node.silent, node.died_ns) = (false, silent, self.now);
        self.unfinished -= usize::from(node.finished_ns.is_none());
        for other in (0..self.nodes.len() as u32).filter(|other| *other != node_index) {
            if !silent {
                self.push(self.now + LATENCY_NS, Event::Lost { node: other, peer: node_index });
            }
            let known = self.now + self.rng.random_range(DETECTION_NS);
            self.push(known, Event::Gone { node: other, peer: node_index });
        }
    }
}
