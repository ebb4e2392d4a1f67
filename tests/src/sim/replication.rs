//! Simulates replication under lost disks, zone outages, partitions and constant eviction.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use velo_object::{BlobId, NodeId, ObjectId, ObjectKind};
use velo_proto::replication::{Candidate, Keeper, Policies, Policy, Reconciler, Seen, Step, Wanted};

use super::members::signer;
use super::queue::Queue;

const CLUSTER: [u8; 32] = [7; 32];
const BEGIN_MS: u64 = 1_800_000_000_000;
/// Interval at which a node checks its members and its store.
const TICK: Duration = Duration::from_secs(1);
const ASK_TIMEOUT: Duration = Duration::from_secs(5);
/// One-way latency between two nodes.
const DELAY: Duration = Duration::from_millis(5);
/// Time until a node detects a failure.
const KNOWN: std::ops::Range<Duration> = Duration::from_secs(4)..Duration::from_secs(10);
/// Grace period before the copies of a failed member are replaced.
const PATIENCE: Duration = Duration::from_secs(300);
/// Bytes per second of a fetch: 10 Gbit/s.
const RATE: u64 = 1_250_000_000;
const EVICTS: Duration = Duration::from_secs(20);
/// Capacity of a store, in bytes.
const CAPACITY: u64 = 100_000_000_000_000;

/// Parameters of a simulation.
#[derive(Debug, Clone, Copy)]
pub struct Setting {
    /// Nodes in each of three zones.
    pub per_zone: usize,
    /// Number of ids, each with a policy.
    pub ids: usize,
    /// Seed of all random choices.
    pub seed: u64,
}

#[derive(Debug, Clone, Default)]
struct Held {
    done_bytes: u64,
    /// Whether the content was put on this node, which pins it.
    put: bool,
}

struct Node {
    id: NodeId,
    zone: usize,
    alive: bool,
    side: u8,
    /// Members that this node considers alive.
    knows: BTreeSet<usize>,
    reconciler: Reconciler,
    keeper: Keeper,
    store: BTreeMap<ObjectId, Held>,
    evicts: Instant,
    /// Advertised free space.
    room_bytes: u64,
    /// Whether all fetches of this node fail.
    broken: bool,
    /// Whether the node ignores requests, although gossip reports it alive.
    mute: bool,
}

enum Event {
    Tick(usize),
    /// The first node learns whether the second is alive.
    Learn(usize, usize, bool),
    Found(usize, BTreeMap<ObjectId, Vec<NodeId>>),
    Look(usize, usize, Vec<ObjectId>),
    Seen(usize, usize, Option<Vec<Option<Seen>>>),
    Order(usize, Vec<ObjectId>, Vec<ObjectId>),
    Fetched(usize, ObjectId),
}

/// Range of the number of complete, pinned copies on live nodes, over all ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Copies {
    /// Smallest number of copies.
    pub fewest: usize,
    /// Largest number of copies.
    pub most: usize,
}

/// A cluster in virtual time.
pub struct World {
    base: Instant,
    queue: Queue<Event>,
    rng: StdRng,
    nodes: Vec<Node>,
    places: BTreeMap<NodeId, usize>,
    policies: Policies,
    sizes: BTreeMap<ObjectId, u64>,
    moved_bytes: u64,
    /// Number of evictions that took an id below the copies that its policy requires.
    below: usize,
    evicted: usize,
}

impl World {
    /// Nodes in three zones, on which ids of 0.1 to 1 GB were put, each with a policy.
    pub fn new(setting: Setting, wanted: &Wanted) -> Self {
        let base = Instant::now();
        let mut world = Self {
            base,
            queue: Queue::default(),
            rng: StdRng::seed_from_u64(setting.seed),
            nodes: Vec::new(),
            places: BTreeMap::new(),
            policies: Policies::default(),
            sizes: BTreeMap::new(),
            moved_bytes: 0,
            below: 0,
            evicted: 0,
        };
        let count = 3 * setting.per_zone;
        for place in 0..count {
            let id = signer(setting.seed, place as u64).public();
            world.places.insert(id, place);
            world.nodes.push(Node {
                id,
                zone: place % 3,
                alive: true,
                side: 0,
                knows: (0..count).collect(),
                reconciler: Reconciler::new(base, BEGIN_MS, id, PATIENCE),
                keeper: Keeper::default(),
                store: BTreeMap::new(),
                evicts: base,
                room_bytes: CAPACITY,
                broken: false,
                mute: false,
            });
            let after = world.rng.random_range(Duration::ZERO..TICK);
            world.queue.push(after, Event::Tick(place));
        }
        let writer = signer(setting.seed, u64::MAX);
        for _ in 0..setting.ids {
            let id = ObjectId { kind: ObjectKind::Blob, blob: BlobId::from_bytes(world.rng.random()) };
            let size = world.rng.random_range(100_000_000..1_000_000_000);
            world.sizes.insert(id, size);
            let place = world.rng.random_range(0..count);
            world.nodes[place].store.insert(id, Held { done_bytes: size, put: true });
            let policy: Policy = world
                .policies
                .set(CLUSTER, id, Some(wanted.clone()), &writer, BEGIN_MS + 5000)
                .expect("there is room");
            world.policies.merge(policy);
        }
        world
    }

    /// The name of a zone.
    pub fn zone(number: usize) -> String {
        format!("zone-{number}")
    }

    fn at(&self) -> Instant {
        self.base + self.queue.now()
    }

    fn wall_ms(&self) -> u64 {
        BEGIN_MS + self.queue.now().as_millis() as u64
    }

    /// Bytes that were moved so far.
    pub fn moved_bytes(&self) -> u64 {
        self.moved_bytes
    }

    /// Returns the number of evictions, and of those that violated a policy.
    pub fn evictions(&self) -> (usize, usize) {
        (self.evicted, self.below)
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        let (a, b) = (&self.nodes[from], &self.nodes[to]);
        a.alive && b.alive && a.side == b.side
    }

    fn is_complete(&self, place: usize, id: &ObjectId) -> bool {
        self.nodes[place].store.get(id).is_some_and(|held| held.done_bytes == self.sizes[id])
    }

    /// Returns whether a node's copy is complete and protected from eviction.
    fn is_pinned(&self, place: usize, id: &ObjectId) -> bool {
        let node = &self.nodes[place];
        self.is_complete(place, id) && (node.keeper.is_kept(id) == Some(true) || node.store[id].put)
    }

    /// Counts the copies that live nodes keep for policies.
    pub fn copies(&self) -> Copies {
        let of = |id: &ObjectId| {
            let keeps = |place: &usize| {
                self.nodes[*place].alive
                    && self.nodes[*place].keeper.is_kept(id) == Some(true)
                    && self.is_complete(*place, id)
            };
            (0..self.nodes.len()).filter(keeps).count()
        };
        let counts: Vec<usize> = self.sizes.keys().map(of).collect();
        Copies { fewest: *counts.iter().min().expect("ids"), most: *counts.iter().max().expect("ids") }
    }

    /// Returns the number of ids with a reported deficit, and one of the reports.
    pub fn deficits(&self) -> (usize, Option<String>) {
        let lacking = |id: &ObjectId| {
            let reports =
                self.nodes.iter().filter(|node| node.alive).filter_map(|node| node.reconciler.report(id));
            reports.filter(|report| !report.deficit.is_empty()).map(|report| report.deficit.join("; ")).next()
        };
        let found: Vec<String> = self.sizes.keys().filter_map(lacking).collect();
        (found.len(), found.into_iter().next())
    }

    /// Bytes of the copies that a node keeps.
    pub fn kept_bytes(&self, place: usize) -> u64 {
        let kept = self.sizes.iter().filter(|(id, _)| self.is_complete(place, id));
        kept.filter(|(id, _)| self.nodes[place].keeper.is_kept(id) == Some(true)).map(|(_, size)| size).sum()
    }

    /// The nodes of a zone.
    pub fn of_zone(&self, zone: usize) -> Vec<usize> {
        (0..self.nodes.len()).filter(|place| self.nodes[*place].zone == zone).collect()
    }

    /// Erases the store of a running node.
    pub fn lose_disk(&mut self, place: usize) {
        let (now, wall_ms) = (self.at(), self.wall_ms());
        let node = &mut self.nodes[place];
        node.store.clear();
        node.keeper = Keeper::default();
        node.reconciler = Reconciler::new(now, wall_ms, node.id, PATIENCE);
    }

    /// Sets a node's free space to zero.
    pub fn fill(&mut self, place: usize) {
        self.nodes[place].room_bytes = 0;
    }

    /// Restores a node's free space.
    pub fn make_room(&mut self, place: usize) {
        self.nodes[place].room_bytes = CAPACITY;
    }

    /// Makes all further fetches of a node fail.
    pub fn break_fetches(&mut self, place: usize) {
        self.nodes[place].broken = true;
    }

    /// Sets whether a node ignores requests while it still takes part in gossip.
    pub fn set_mute(&mut self, place: usize, mute: bool) {
        self.nodes[place].mute = mute;
    }

    /// Crashes a node, or restarts it with its previous content.
    pub fn set_alive(&mut self, place: usize, alive: bool) {
        self.nodes[place].alive = alive;
        if alive {
            let (now, wall_ms) = (self.at(), self.wall_ms());
            let node = &mut self.nodes[place];
            node.reconciler = Reconciler::new(now, wall_ms, node.id, PATIENCE);
            let kept: Vec<ObjectId> =
                node.keeper.ids().filter(|id| node.keeper.is_kept(id) == Some(true)).copied().collect();
            node.keeper = Keeper::default();
            kept.into_iter().for_each(|id| node.keeper.restore(id));
            self.queue.push(TICK, Event::Tick(place));
        }
        self.tell();
    }

    /// Isolates a zone from the others. `None` ends the partition.
    pub fn cut(&mut self, zone: Option<usize>) {
        for node in &mut self.nodes {
            node.side = u8::from(Some(node.zone) == zone);
        }
        self.tell();
    }

    /// Schedules each node's detection of changes in reachability.
    fn tell(&mut self) {
        for place in 0..self.nodes.len() {
            for other in 0..self.nodes.len() {
                let lives = place == other || self.reaches(place, other);
                if self.nodes[place].alive && lives != self.nodes[place].knows.contains(&other) {
                    let after = self.rng.random_range(KNOWN);
                    self.queue.push(after, Event::Learn(place, other, lives));
                }
            }
        }
    }

    /// Advances virtual time.
    pub fn run(&mut self, how_long: Duration) {
        let end = self.queue.now() + how_long;
        while let Some(event) = self.queue.pop_until(end) {
            self.happen(event);
        }
    }

    /// Runs until the copies of every id are within `wanted`, and returns the elapsed time.
    ///
    /// # Panics
    /// If that takes more than a day.
    pub fn run_until(&mut self, wanted: Copies) -> Duration {
        let began = self.queue.now();
        while !(self.copies().fewest >= wanted.fewest && self.copies().most <= wanted.most) {
            assert!(
                self.queue.now() - began < Duration::from_secs(86_400),
                "{:?}, {:?}",
                self.copies(),
                self.deficits()
            );
            self.run(Duration::from_secs(5));
        }
        self.queue.now() - began
    }

    fn happen(&mut self, event: Event) {
        let now = self.at();
        match event {
            Event::Tick(place) if self.nodes[place].alive => {
                self.queue.push(TICK, Event::Tick(place));
                self.tick(place);
            }
            Event::Tick(_) => {}
            Event::Learn(place, other, lives) => {
                if lives == self.reaches(place, other) {
                    let knows = &mut self.nodes[place].knows;
                    if lives {
                        knows.insert(other)
                    } else {
                        knows.remove(&other)
                    };
                }
            }
            Event::Found(place, found) => {
                self.nodes[place].reconciler.handle_found(now, &found);
                self.settle(place);
            }
            Event::Look(from, to, ids) => {
                let seen = ids.iter().map(|id| self.seen(to, id)).collect();
                self.queue.push(DELAY, Event::Seen(from, to, Some(seen)));
            }
            Event::Seen(place, of, seen) => {
                let of = self.nodes[of].id;
                self.nodes[place].reconciler.handle_seen(now, of, seen.as_deref());
                self.settle(place);
            }
            Event::Order(place, keep, release) => {
                let node = &mut self.nodes[place];
                keep.into_iter().for_each(|id| _ = node.keeper.keep(now, id));
                release.iter().for_each(|id| _ = node.keeper.release(id));
            }
            Event::Fetched(place, id) => self.fetched(place, id),
        }
    }

    fn tick(&mut self, place: usize) {
        let (now, wall_ms) = (self.at(), self.wall_ms());
        let lives = self.nodes[place].knows.iter().map(|other| &self.nodes[*other]);
        let places: Vec<Candidate> = lives
            .map(|node| Candidate { node: node.id, zone: Self::zone(node.zone), free_bytes: node.room_bytes })
            .collect();
        let node = &mut self.nodes[place];
        node.reconciler.handle_members(now, wall_ms, places, &self.policies);
        node.reconciler.handle_timeout(now);
        self.settle(place);
        while let Some(id) = self.nodes[place].keeper.poll_fetch(now) {
            let left = if self.is_complete(place, &id) { 0 } else { self.sizes[&id] };
            self.nodes[place].store.entry(id).or_default();
            self.queue.push(Duration::from_secs_f64(left as f64 / RATE as f64), Event::Fetched(place, id));
        }
        if now >= self.nodes[place].evicts {
            self.nodes[place].evicts = now + EVICTS;
            self.evict(place);
        }
    }

    /// Evicts each unpinned copy of a node with a probability of one half.
    fn evict(&mut self, place: usize) {
        let may = |id: &ObjectId| {
            self.is_complete(place, id)
                && !self.is_pinned(place, id)
                && self.nodes[place].keeper.is_kept(id).is_none()
        };
        let ids: Vec<ObjectId> = self.nodes[place].store.keys().filter(|id| may(id)).copied().collect();
        for id in ids {
            if self.rng.random_bool(0.5) {
                let living = (0..self.nodes.len())
                    .filter(|place| self.nodes[*place].alive && self.is_complete(*place, &id));
                let before = living.count();
                let wanted = self.policies.get(&id).and_then(|policy| policy.record.wanted.as_ref());
                self.below += usize::from(wanted.is_some_and(|wanted| before == usize::from(wanted.copies)));
                self.evicted += 1;
                self.nodes[place].store.remove(&id);
            }
        }
    }

    fn fetched(&mut self, place: usize, id: ObjectId) {
        let now = self.at();
        let whole = self.is_complete(place, &id);
        let source = (0..self.nodes.len())
            .any(|from| self.reaches(from, place) && from != place && self.is_complete(from, &id));
        let done = self.nodes[place].alive && (whole || source && !self.nodes[place].broken);
        if done && !whole {
            self.moved_bytes += self.sizes[&id];
            self.nodes[place].store.entry(id).or_default().done_bytes = self.sizes[&id];
        }
        self.nodes[place].keeper.handle_done(now, &id, done);
    }

    fn seen(&self, place: usize, id: &ObjectId) -> Option<Seen> {
        let node = &self.nodes[place];
        let (held, kept) = (node.store.get(id), node.keeper.is_kept(id));
        let complete = self.is_complete(place, id);
        (complete || kept.is_some()).then(|| Seen {
            complete,
            kept: complete && kept == Some(true),
            moving: kept == Some(false) && !node.keeper.is_failing(id),
            failed: node.keeper.is_failing(id),
            done_bytes: held.map_or(0, |held| held.done_bytes),
            total_bytes: self.sizes[id],
        })
    }

    /// Executes the steps of a node's reconciler.
    fn settle(&mut self, place: usize) {
        while let Some(step) = self.nodes[place].reconciler.poll_step() {
            match step {
                Step::Find(ids) => {
                    // The directory lists all nodes with any part of the id, including undetected failed
                    // ones.
                    let has = |id: &ObjectId| {
                        let names = |other: &usize| self.nodes[*other].store.contains_key(id);
                        let known = self.nodes[place].knows.iter().copied().filter(names);
                        (*id, known.map(|other| self.nodes[other].id).collect())
                    };
                    let found = ids.iter().map(has).collect();
                    self.queue.push(DELAY * 2, Event::Found(place, found));
                }
                Step::Look(node, ids) => {
                    let to = self.places[&node];
                    if self.reaches(place, to) && !self.nodes[to].mute {
                        self.queue.push(DELAY, Event::Look(place, to, ids));
                    } else {
                        self.queue.push(ASK_TIMEOUT, Event::Seen(place, to, None));
                    }
                }
                Step::Order { node, keep, release } => {
                    let to = self.places[&node];
                    if self.reaches(place, to) && !self.nodes[to].mute {
                        self.queue.push(DELAY, Event::Order(to, keep, release));
                    }
                }
            }
        }
    }
}

/// Results of a simulation.
#[derive(Debug, Clone)]
pub struct Figures {
    /// The simulated scenario.
    pub setting: Setting,
    /// Bytes lost with the disk and the zone.
    pub lost_bytes: u64,
    /// Bytes transferred for the repairs and after the zone's return.
    pub repaired_bytes: u64,
    /// Time to replace the disk's copies.
    pub disk_repaired: Duration,
    /// Time to replace the zone's copies, including the grace period.
    pub zone_repaired: Duration,
    /// Time to release the surplus copies after the zone's return.
    pub settled: Duration,
    /// Number of evictions.
    pub evictions: usize,
    /// Number of evictions that violated a policy.
    pub below_minimum: usize,
}

/// Keeps three copies of each id while a disk is lost, and a zone fails and returns.
///
/// # Panics
/// If the number of copies does not return to three.
pub fn disk_and_zone(setting: Setting) -> Figures {
    let three = Copies { fewest: 3, most: 3 };
    let wanted = Wanted::new(3, BTreeMap::new()).expect("three copies");
    let mut world = World::new(setting, &wanted);
    world.run_until(three);
    world.run(Duration::from_secs(120));
    let begun = world.moved_bytes();

    let mut lost_bytes = world.kept_bytes(1);
    world.lose_disk(1);
    let disk_repaired = world.run_until(three);
    world.run(Duration::from_secs(120));

    let zone = world.of_zone(2);
    lost_bytes += zone.iter().map(|place| world.kept_bytes(*place)).sum::<u64>();
    zone.iter().for_each(|place| world.set_alive(*place, false));
    let zone_repaired = world.run_until(three);
    world.run(Duration::from_secs(120));
    zone.iter().for_each(|place| world.set_alive(*place, true));
    let settled = world.run_until(three);
    world.run(Duration::from_secs(900));
    assert_eq!(world.copies(), three, "they stay");
    let (evictions, below_minimum) = world.evictions();
    let repaired_bytes = world.moved_bytes() - begun;
    Figures {
        setting,
        lost_bytes,
        repaired_bytes,
        disk_repaired,
        zone_repaired,
        settled,
        evictions,
        below_minimum,
    }
}
