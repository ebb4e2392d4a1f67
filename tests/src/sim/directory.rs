//! Simulates the directory: nodes announce their content, a tenth of them fail together, and lookups
//! continue.
//!
//! Each node detects a failure independently after 4 to 10 s, as measured by [`members`](super::members).
//! There is no broadcast fallback: an id counts as found only if its indexers return a live holder.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::index::sample;
use rand::{RngExt as _, SeedableRng as _};
use velo_object::{BlobId, NodeId};
use velo_peers::directory::{Delivery, Directory, Indexer, Key, Lookup, Refusal, TableCounts};
use velo_peers::signed::{Signed, Signer};

use super::members::signer;
use super::queue::Queue;

const CLUSTER: [u8; 32] = [7; 32];
/// The wall clock when a run begins.
const BEGIN_MS: u64 = 1_800_000_000_000;
/// Interval at which a node refreshes its member list, as in velo-control.
const TICK: Duration = Duration::from_secs(1);
/// Request timeout, as in velo-control.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);
/// Maximum one-way latency. The minimum is a tenth of it.
const DELAY_MAX: Duration = Duration::from_millis(30);
/// Time until a node detects a failure.
const DETECTION_TIME: std::ops::Range<Duration> = Duration::from_secs(4)..Duration::from_secs(10);
/// Maximum number of holders in an indexer's response.
const MAX_HOLDERS: usize = 32;

/// Parameters of a simulation.
#[derive(Debug, Clone, Copy)]
pub struct Scenario {
    /// Number of nodes.
    pub nodes: usize,
    /// Number of ids. Half of them have one holder, and the rest two.
    pub ids: usize,
    /// Number of zones.
    pub zones: usize,
    /// Seed of all random choices.
    pub seed: u64,
}

/// Results of a simulation.
#[derive(Debug, Clone, Copy)]
pub struct Results {
    /// The simulated scenario.
    pub scenario: Scenario,
    /// Bytes that a node sent, on average, until everything was announced.
    pub sent_bytes: f64,
    /// Entries in a node's index, on average.
    pub entries: f64,
    /// Entries in the fullest index.
    pub max_entries: usize,
    /// Growth of resident memory per node, including the simulator's own state.
    pub memory_bytes: f64,
    /// Ids that still have a live holder after the failures.
    pub live_ids: usize,
    /// Number of these ids that the first lookup after the failures found.
    pub found_immediately: usize,
    /// Time from the failures until all of these ids were found.
    pub all_found: Duration,
    /// Time from the joining of the replacement nodes until all ids were found.
    pub all_found_after_joins: Duration,
    /// Mean bytes that a live node sent because of the failures and joins.
    pub moved_bytes: f64,
}

enum Event {
    Wake(usize),
    Tick(usize),
    Death(usize, usize),
    Announcement { from: usize, to: usize, signed: Signed },
    Verdict { from: usize, to: usize, delivery: Delivery },
}

struct Node {
    signer: Signer,
    id: NodeId,
    zone: String,
    started_at: Duration,
    directory: Directory,
    alive: bool,
    /// For each member, whether this node considers it alive.
    live_members: Vec<bool>,
    changed: bool,
    wakes: Option<Duration>,
    sent_bytes: u64,
    /// Sender of each pending announcement, by ticket.
    tickets: HashMap<u64, usize>,
}

struct World {
    base: Instant,
    queue: Queue<Event>,
    tickets: u64,
    rng: StdRng,
    nodes: Vec<Node>,
    indexes: HashMap<NodeId, usize>,
    ids: Vec<(Key, Vec<usize>)>,
}

/// Returns the resident memory of this process.
fn resident_bytes() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages = statm.split(' ').nth(1).and_then(|pages| pages.parse::<u64>().ok());
    pages.unwrap_or(0) * rustix::param::page_size() as u64
}

impl World {
    fn new(scenario: Scenario) -> Self {
        let mut world = Self {
            base: Instant::now(),
            queue: Queue::default(),
            tickets: 0,
            rng: StdRng::seed_from_u64(scenario.seed),
            nodes: Vec::new(),
            indexes: HashMap::new(),
            ids: Vec::new(),
        };
        for node_index in 0..scenario.nodes {
            world.add(scenario, node_index as u64);
        }
        for number in 0..scenario.ids {
            let key = Key::of(&BlobId::from_bytes(world.rng.random()));
            let holders = sample(&mut world.rng, scenario.nodes, 1 + number % 2).into_vec();
            world.ids.push((key, holders));
        }
        world
    }

    /// Adds a node. All members learn of it immediately.
    fn add(&mut self, scenario: Scenario, key: u64) {
        let node_index = self.nodes.len();
        let signer = signer(scenario.seed, key);
        let id = signer.public();
        let zone = format!("zone-{}", node_index % scenario.zones);
        let directory = Directory::new(self.instant(), id, &zone, &CLUSTER, self.rng.random());
        let knows = self.nodes.iter().map(|node| node.alive).collect();
        self.indexes.insert(id, node_index);
        self.nodes.push(Node {
            signer,
            id,
            zone,
            started_at: self.queue.now(),
            directory,
            alive: true,
            live_members: knows,
            changed: true,
            wakes: None,
            sent_bytes: 0,
            tickets: HashMap::new(),
        });
        for node in &mut self.nodes {
            node.live_members.push(true);
            node.changed = true;
        }
        let after = self.rng.random_range(Duration::ZERO..TICK);
        self.queue.push(after, Event::Tick(node_index));
    }

    fn instant(&self) -> Instant {
        self.base + self.queue.now()
    }

    fn wall_ms(&self) -> u64 {
        BEGIN_MS + self.queue.now().as_millis() as u64
    }

    fn delay(&mut self) -> Duration {
        self.rng.random_range(DELAY_MAX / 10..DELAY_MAX)
    }

    /// Passes each node's content to its directory.
    fn set_holdings(&mut self) {
        let mut holdings: Vec<Vec<Key>> = self.nodes.iter().map(|_| Vec::new()).collect();
        for (key, holders) in &self.ids {
            holders.iter().for_each(|holder| holdings[*holder].push(*key));
        }
        let now = self.instant();
        for (node_index, keys) in holdings.into_iter().enumerate().filter(|(_, keys)| !keys.is_empty()) {
            self.nodes[node_index].directory.handle_holdings(now, keys);
            self.drain_outputs(node_index);
        }
    }

    fn run(&mut self, duration: Duration) {
        let end = self.queue.now() + duration;
        while let Some(event) = self.queue.pop_until(end) {
            self.handle_event(event);
        }
    }

    /// Runs until no announcement is pending.
    fn run_until_announced(&mut self) {
        let started_at = self.queue.now();
        self.run(TICK * 3);
        while self.nodes.iter().any(|node| node.alive && node.directory.pending_announcements() > 0) {
            assert!(self.queue.now() - started_at < Duration::from_mins(10), "announcements never finish");
            self.run(TICK);
        }
    }

    fn handle_event(&mut self, event: Event) {
        let now = self.instant();
        let node_index = match event {
            Event::Wake(node_index) => {
                // An earlier deadline may have replaced this one.
                if self.nodes[node_index].wakes.take_if(|at| *at <= self.queue.now()).is_none() {
                    return;
                }
                self.nodes[node_index].directory.handle_timeout(now);
                node_index
            }
            Event::Tick(node_index) => {
                if self.nodes[node_index].alive {
                    self.queue.push(TICK, Event::Tick(node_index));
                    self.update_members(node_index);
                }
                node_index
            }
            Event::Death(node_index, dead) => {
                self.nodes[node_index].live_members[dead] = false;
                self.nodes[node_index].changed = true;
                return;
            }
            Event::Announcement { from, to, signed } => {
                self.tickets += 1;
                let ticket = self.tickets;
                let sender = self.nodes[from].id;
                self.nodes[to].tickets.insert(ticket, from);
                self.nodes[to].directory.receive(now, ticket, sender, signed);
                to
            }
            Event::Verdict { from, to, delivery } => {
                let index = self.nodes[from].id;
                self.nodes[to].directory.handle_delivery(now, index, delivery);
                to
            }
        };
        self.drain_outputs(node_index);
    }

    fn update_members(&mut self, node_index: usize) {
        if !std::mem::take(&mut self.nodes[node_index].changed) {
            return;
        }
        let now = self.instant();
        let known = self.nodes.iter().zip(&self.nodes[node_index].live_members).filter(|(_, known)| **known);
        let members: Vec<Indexer> = known
            .map(|(node, _)| Indexer {
                node: node.id,
                zone: node.zone.clone(),
                started_ms: BEGIN_MS + node.started_at.as_millis() as u64,
            })
            .collect();
        self.nodes[node_index].directory.handle_members(now, members);
    }

    /// Sends a node's pending messages and schedules its next timeout.
    fn drain_outputs(&mut self, node_index: usize) {
        if !self.nodes[node_index].alive {
            return;
        }
        let now = self.instant();
        let wall_ms = self.wall_ms();
        while let Some((ticket, verdict)) = self.nodes[node_index].directory.poll_verdict() {
            let Some(to) = self.nodes[node_index].tickets.remove(&ticket) else { continue };
            let delivery = match verdict {
                Ok(()) => Delivery::Accepted,
                Err(Refusal::TooFast(pause)) => Delivery::RetryAfter(pause),
                Err(refusal) => panic!("node {to} was refused: {refusal}"),
            };
            let after = self.delay();
            self.queue.push(after, Event::Verdict { from: node_index, to, delivery });
        }
        while let Some((node, announcement)) = self.nodes[node_index].directory.poll_transmit(now, wall_ms) {
            let signed = self.nodes[node_index].signer.sign(&announcement);
            self.nodes[node_index].sent_bytes += signed.encoded_bytes() as u64;
            let to = self.indexes[&node];
            let event = if self.nodes[to].alive {
                (self.delay(), Event::Announcement { from: node_index, to, signed })
            } else {
                let delivery = Delivery::RetryAfter(Duration::ZERO);
                (REQUEST_TIMEOUT, Event::Verdict { from: to, to: node_index, delivery })
            };
            self.queue.push(event.0, event.1);
        }
        let due = self.nodes[node_index]
            .directory
            .poll_timeout()
            .saturating_duration_since(self.base)
            .max(self.queue.now());
        if self.nodes[node_index].wakes.is_none_or(|wakes| due < wakes) {
            self.nodes[node_index].wakes = Some(due);
            self.queue.push_at(due, Event::Wake(node_index));
        }
    }

    fn leave(&mut self, node_index: usize) {
        self.nodes[node_index].alive = false;
        for other in 0..self.nodes.len() {
            let after = self.rng.random_range(DETECTION_TIME);
            self.queue.push(after, Event::Death(other, node_index));
        }
    }

    /// Looks up an id from a random live node. Returns the duration, or `None` if no live holder was found.
    fn lookup(&mut self, id: usize) -> Option<Duration> {
        let requester = loop {
            let requester = self.rng.random_range(0..self.nodes.len());
            if self.nodes[requester].alive {
                break requester;
            }
        };
        let key = self.ids[id].0;
        let mut lookup = Lookup::new([(key, self.nodes[requester].directory.indexers(key))]);
        let mut elapsed = Duration::ZERO;
        let now = self.instant();
        let requester_id = self.nodes[requester].id;
        loop {
            let (indexer, _) = lookup.next_requests(|_| true, false).pop_first()?;
            let indexer = self.indexes[&indexer];
            if !self.nodes[indexer].alive {
                elapsed += REQUEST_TIMEOUT;
                continue;
            }
            elapsed += if indexer == requester { Duration::ZERO } else { DELAY_MAX * 2 };
            let holders = self.nodes[indexer].directory.find(now, key, requester_id, false, MAX_HOLDERS);
            let has = |node: &NodeId| {
                let node_index = self.indexes[node];
                self.nodes[node_index].alive && self.ids[id].1.contains(&node_index)
            };
            // The requester itself may be the holder.
            if holders.iter().any(has) || has(&requester_id) {
                return Some(elapsed + DELAY_MAX * 2);
            }
        }
    }

    /// Repeats lookups until every id with a live holder is found. Returns the number of these ids, the
    /// number found at the first attempt, and the total time.
    fn lookup_all(&mut self) -> (usize, usize, Duration) {
        let lives = |(_, holders): &(Key, Vec<usize>)| holders.iter().any(|holder| self.nodes[*holder].alive);
        let mut left: Vec<usize> = (0..self.ids.len()).filter(|id| lives(&self.ids[*id])).collect();
        let started_at = self.queue.now();
        let living = left.len();
        let mut first_attempt = 0;
        let mut last = Duration::ZERO;
        while !left.is_empty() {
            let waited = self.queue.now() - started_at;
            assert!(waited < Duration::from_mins(5), "{} ids are never found again", left.len());
            left.retain(|id| match self.lookup(*id) {
                Some(elapsed) => {
                    last = last.max(waited + elapsed);
                    first_attempt += usize::from(waited.is_zero());
                    false
                }
                None => true,
            });
            self.run(Duration::from_millis(500));
        }
        (living, first_attempt, last)
    }

    fn counts(&self) -> impl Iterator<Item = TableCounts> {
        self.nodes.iter().filter(|node| node.alive).map(|node| node.directory.counts())
    }
}

/// Announces all content, fails a tenth of the nodes together, and adds as many new ones.
///
/// # Panics
/// If the content of a live node is not found again.
pub fn run(scenario: Scenario) -> Results {
    let before = resident_bytes();
    let mut world = World::new(scenario);
    world.run(TICK * 3);
    world.set_holdings();
    world.run_until_announced();
    let nodes = scenario.nodes as f64;
    let sent: u64 = world.nodes.iter().map(|node| node.sent_bytes).sum();
    let entries: usize = world.counts().map(|counts| counts.entries).sum();
    let max_entries = world.counts().map(|counts| counts.entries).max().unwrap_or_default();
    let memory_bytes = resident_bytes().saturating_sub(before) as f64 / nodes;

    let leaving = sample(&mut world.rng, scenario.nodes, scenario.nodes / 10).into_vec();
    leaving.iter().for_each(|node_index| world.leave(*node_index));
    let (living, found_at_once, all_found) = world.lookup_all();
    world.run_until_announced();
    for new in 0..leaving.len() {
        world.add(scenario, (scenario.nodes + new) as u64);
    }
    let (_, _, all_found_after_coming) = world.lookup_all();
    world.run_until_announced();
    let moved: u64 = world.nodes.iter().filter(|node| node.alive).map(|node| node.sent_bytes).sum();
    Results {
        scenario,
        sent_bytes: sent as f64 / nodes,
        entries: entries as f64 / nodes,
        max_entries,
        memory_bytes,
        live_ids: living,
        found_immediately: found_at_once,
        all_found,
        all_found_after_joins: all_found_after_coming,
        moved_bytes: moved.saturating_sub(sent * 9 / 10) as f64 / nodes,
    }
}
