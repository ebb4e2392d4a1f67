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
use velo_proto::directory::{Delivery, Directory, Indexer, Key, Lookup, Refusal, TableCounts};
use velo_proto::signed::{Signed, Signer};

use super::members::signer;
use super::queue::Queue;

const CLUSTER: [u8; 32] = [7; 32];
/// The wall clock when a run begins.
const BEGIN_MS: u64 = 1_800_000_000_000;
/// Interval at which a node refreshes its member list, as in velo-control.
const TICK: Duration = Duration::from_secs(1);
/// Request timeout, as in velo-control.
const ASK_TIMEOUT: Duration = Duration::from_millis(1500);
/// Maximum one-way latency. The minimum is a tenth of it.
const DELAY_MAX: Duration = Duration::from_millis(30);
/// Time until a node detects a failure.
const KNOWN: std::ops::Range<Duration> = Duration::from_secs(4)..Duration::from_secs(10);
/// Maximum number of holders in an indexer's response.
const NAMED: usize = 32;

/// Parameters of a simulation.
#[derive(Debug, Clone, Copy)]
pub struct Setting {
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
pub struct Figures {
    /// The simulated scenario.
    pub setting: Setting,
    /// Bytes that a node sent, on average, until everything was announced.
    pub sent_bytes: f64,
    /// Entries in a node's index, on average.
    pub entries: f64,
    /// Entries in the fullest index.
    pub most_entries: usize,
    /// Growth of resident memory per node, including the simulator's own state.
    pub memory_bytes: f64,
    /// Ids that still have a live holder after the failures.
    pub living: usize,
    /// Number of these ids that the first lookup after the failures found.
    pub found_at_once: usize,
    /// Time from the failures until all of these ids were found.
    pub all_found: Duration,
    /// Time from the joining of the replacement nodes until all ids were found.
    pub all_found_after_coming: Duration,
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
    began: Duration,
    directory: Directory,
    alive: bool,
    /// For each member, whether this node considers it alive.
    knows: Vec<bool>,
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
    places: HashMap<NodeId, usize>,
    ids: Vec<(Key, Vec<usize>)>,
}

/// Returns the resident memory of this process.
fn resident_bytes() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages = statm.split(' ').nth(1).and_then(|pages| pages.parse::<u64>().ok());
    pages.unwrap_or(0) * rustix::param::page_size() as u64
}

impl World {
    fn new(setting: Setting) -> Self {
        let mut world = Self {
            base: Instant::now(),
            queue: Queue::default(),
            tickets: 0,
            rng: StdRng::seed_from_u64(setting.seed),
            nodes: Vec::new(),
            places: HashMap::new(),
            ids: Vec::new(),
        };
        for place in 0..setting.nodes {
            world.add(setting, place as u64);
        }
        for number in 0..setting.ids {
            let key = Key::of(&BlobId::from_bytes(world.rng.random()));
            let holders = sample(&mut world.rng, setting.nodes, 1 + number % 2).into_vec();
            world.ids.push((key, holders));
        }
        world
    }

    /// Adds a node. All members learn of it immediately.
    fn add(&mut self, setting: Setting, key: u64) {
        let place = self.nodes.len();
        let signer = signer(setting.seed, key);
        let (id, zone) = (signer.public(), format!("zone-{}", place % setting.zones));
        let directory = Directory::new(self.at(), id, &zone, &CLUSTER, self.rng.random());
        let knows = self.nodes.iter().map(|node| node.alive).collect();
        self.places.insert(id, place);
        self.nodes.push(Node {
            signer,
            id,
            zone,
            began: self.queue.now(),
            directory,
            alive: true,
            knows,
            changed: true,
            wakes: None,
            sent_bytes: 0,
            tickets: HashMap::new(),
        });
        for node in &mut self.nodes {
            node.knows.push(true);
            node.changed = true;
        }
        let after = self.rng.random_range(Duration::ZERO..TICK);
        self.queue.push(after, Event::Tick(place));
    }

    fn at(&self) -> Instant {
        self.base + self.queue.now()
    }

    fn wall_ms(&self) -> u64 {
        BEGIN_MS + self.queue.now().as_millis() as u64
    }

    fn delay(&mut self) -> Duration {
        self.rng.random_range(DELAY_MAX / 10..DELAY_MAX)
    }

    /// Passes each node's content to its directory.
    fn hold(&mut self) {
        let mut held: Vec<Vec<Key>> = self.nodes.iter().map(|_| Vec::new()).collect();
        for (key, holders) in &self.ids {
            holders.iter().for_each(|holder| held[*holder].push(*key));
        }
        let now = self.at();
        for (place, keys) in held.into_iter().enumerate().filter(|(_, keys)| !keys.is_empty()) {
            self.nodes[place].directory.handle_holdings(now, keys);
            self.settle(place);
        }
    }

    fn run(&mut self, how_long: Duration) {
        let end = self.queue.now() + how_long;
        while let Some(event) = self.queue.pop_until(end) {
            self.happen(event);
        }
    }

    /// Runs until no announcement is pending.
    fn run_until_said(&mut self) {
        let began = self.queue.now();
        self.run(TICK * 3);
        while self.nodes.iter().any(|node| node.alive && node.directory.unsaid() > 0) {
            assert!(self.queue.now() - began < Duration::from_secs(600), "it is never all said");
            self.run(TICK);
        }
    }

    fn happen(&mut self, event: Event) {
        let now = self.at();
        let place = match event {
            Event::Wake(place) => {
                self.nodes[place].wakes = None;
                self.nodes[place].directory.handle_timeout(now);
                place
            }
            Event::Tick(place) => {
                if self.nodes[place].alive {
                    self.queue.push(TICK, Event::Tick(place));
                    self.tell_members(place);
                }
                place
            }
            Event::Death(place, dead) => {
                self.nodes[place].knows[dead] = false;
                self.nodes[place].changed = true;
                return;
            }
            Event::Announcement { from, to, signed } => {
                self.tickets += 1;
                let (ticket, sender) = (self.tickets, self.nodes[from].id);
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
        self.settle(place);
    }

    fn tell_members(&mut self, place: usize) {
        if !std::mem::take(&mut self.nodes[place].changed) {
            return;
        }
        let now = self.at();
        let known = self.nodes.iter().zip(&self.nodes[place].knows).filter(|(_, known)| **known);
        let members: Vec<Indexer> = known
            .map(|(node, _)| Indexer {
                node: node.id,
                zone: node.zone.clone(),
                started_ms: BEGIN_MS + node.began.as_millis() as u64,
            })
            .collect();
        self.nodes[place].directory.handle_members(now, members);
    }

    /// Sends a node's pending messages and schedules its next timeout.
    fn settle(&mut self, place: usize) {
        if !self.nodes[place].alive {
            return;
        }
        let (now, wall_ms) = (self.at(), self.wall_ms());
        while let Some((ticket, verdict)) = self.nodes[place].directory.poll_verdict() {
            let Some(to) = self.nodes[place].tickets.remove(&ticket) else { continue };
            let delivery = match verdict {
                Ok(()) => Delivery::Taken,
                Err(Refusal::TooFast(pause)) => Delivery::Later(pause),
                Err(refusal) => panic!("node {to} was refused: {refusal}"),
            };
            let after = self.delay();
            self.queue.push(after, Event::Verdict { from: place, to, delivery });
        }
        while let Some((node, announcement)) = self.nodes[place].directory.poll_transmit(now, wall_ms) {
            let signed = self.nodes[place].signer.sign(&announcement);
            self.nodes[place].sent_bytes += signed.encoded_bytes() as u64;
            let to = self.places[&node];
            let event = if self.nodes[to].alive {
                (self.delay(), Event::Announcement { from: place, to, signed })
            } else {
                let delivery = Delivery::Later(Duration::ZERO);
                (ASK_TIMEOUT, Event::Verdict { from: to, to: place, delivery })
            };
            self.queue.push(event.0, event.1);
        }
        let due = self.nodes[place]
            .directory
            .poll_timeout()
            .saturating_duration_since(self.base)
            .max(self.queue.now());
        if self.nodes[place].wakes.is_none_or(|wakes| due < wakes) {
            self.nodes[place].wakes = Some(due);
            self.queue.push_at(due, Event::Wake(place));
        }
    }

    fn leave(&mut self, place: usize) {
        self.nodes[place].alive = false;
        for other in 0..self.nodes.len() {
            let after = self.rng.random_range(KNOWN);
            self.queue.push(after, Event::Death(other, place));
        }
    }

    /// Looks up an id from a random live node. Returns the duration, or `None` if no live holder was found.
    fn look(&mut self, id: usize) -> Option<Duration> {
        let asker = loop {
            let asker = self.rng.random_range(0..self.nodes.len());
            if self.nodes[asker].alive {
                break asker;
            }
        };
        let key = self.ids[id].0;
        let mut lookup = Lookup::new([(key, self.nodes[asker].directory.indexers(key))]);
        let (mut took, now, asked_by) = (Duration::ZERO, self.at(), self.nodes[asker].id);
        loop {
            let (indexer, _) = lookup.next(|_| true, false).pop_first()?;
            let indexer = self.places[&indexer];
            if !self.nodes[indexer].alive {
                took += ASK_TIMEOUT;
                continue;
            }
            took += if indexer == asker { Duration::ZERO } else { DELAY_MAX * 2 };
            let named = self.nodes[indexer].directory.find(now, key, asked_by, false, NAMED);
            let has = |node: &NodeId| {
                let place = self.places[node];
                self.nodes[place].alive && self.ids[id].1.contains(&place)
            };
            // The requester itself may be the holder.
            if named.iter().any(has) || has(&asked_by) {
                return Some(took + DELAY_MAX * 2);
            }
        }
    }

    /// Repeats lookups until every id with a live holder is found. Returns the number of these ids, the
    /// number found at the first attempt, and the total time.
    fn look_for_all(&mut self) -> (usize, usize, Duration) {
        let lives = |(_, holders): &(Key, Vec<usize>)| holders.iter().any(|holder| self.nodes[*holder].alive);
        let mut left: Vec<usize> = (0..self.ids.len()).filter(|id| lives(&self.ids[*id])).collect();
        let (began, living, mut at_once, mut last) = (self.queue.now(), left.len(), 0, Duration::ZERO);
        while !left.is_empty() {
            let waited = self.queue.now() - began;
            assert!(waited < Duration::from_secs(300), "{} ids are never found again", left.len());
            left.retain(|id| match self.look(*id) {
                Some(took) => {
                    last = last.max(waited + took);
                    at_once += usize::from(waited.is_zero());
                    false
                }
                None => true,
            });
            self.run(Duration::from_millis(500));
        }
        (living, at_once, last)
    }

    fn counts(&self) -> impl Iterator<Item = TableCounts> {
        self.nodes.iter().filter(|node| node.alive).map(|node| node.directory.counts())
    }
}

/// Announces all content, fails a tenth of the nodes together, and adds as many new ones.
///
/// # Panics
/// If the content of a live node is not found again.
pub fn run(setting: Setting) -> Figures {
    let before = resident_bytes();
    let mut world = World::new(setting);
    world.run(TICK * 3);
    world.hold();
    world.run_until_said();
    let nodes = setting.nodes as f64;
    let sent: u64 = world.nodes.iter().map(|node| node.sent_bytes).sum();
    let entries: usize = world.counts().map(|counts| counts.entries).sum();
    let most_entries = world.counts().map(|counts| counts.entries).max().unwrap_or_default();
    let memory_bytes = resident_bytes().saturating_sub(before) as f64 / nodes;

    let leaving = sample(&mut world.rng, setting.nodes, setting.nodes / 10).into_vec();
    leaving.iter().for_each(|place| world.leave(*place));
    let (living, found_at_once, all_found) = world.look_for_all();
    world.run_until_said();
    for new in 0..leaving.len() {
        world.add(setting, (setting.nodes + new) as u64);
    }
    let (_, _, all_found_after_coming) = world.look_for_all();
    world.run_until_said();
    let moved: u64 = world.nodes.iter().filter(|node| node.alive).map(|node| node.sent_bytes).sum();
    Figures {
        setting,
        sent_bytes: sent as f64 / nodes,
        entries: entries as f64 / nodes,
        most_entries,
        memory_bytes,
        living,
        found_at_once,
        all_found,
        all_found_after_coming,
        moved_bytes: moved.saturating_sub(sent * 9 / 10) as f64 / nodes,
    }
}
