//! Simulates replication under lost disks, zone outages, partitions and constant eviction.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use velo_object::{BlobId, NodeId, ObjectId, ObjectKind};
use velo_peers::replication::{Candidate, CopyRequirement, CopyState, Keeper, Policies, Reconciler, Step};

use super::members::signer;
use super::queue::Queue;

const CLUSTER: [u8; 32] = [7; 32];
const BEGIN_MS: u64 = 1_800_000_000_000;
/// Interval at which a node checks its members and its store.
const TICK: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// One-way latency between two nodes.
const DELAY: Duration = Duration::from_millis(5);
/// Time until a node detects a failure.
const DETECTION_TIME: std::ops::Range<Duration> = Duration::from_secs(4)..Duration::from_secs(10);
/// Grace period before the copies of a failed member are replaced.
const GRACE_PERIOD: Duration = Duration::from_secs(300);
/// Bytes per second of a fetch: 10 Gbit/s.
const RATE: u64 = 1_250_000_000;
const EVICTION_INTERVAL: Duration = Duration::from_secs(20);
/// Capacity of a store, in bytes.
const CAPACITY: u64 = 100_000_000_000_000;

/// Parameters of a simulation.
#[derive(Debug, Clone, Copy)]
pub struct Scenario {
    /// Nodes in each of three zones.
    pub per_zone: usize,
    /// Number of ids, each with a policy.
    pub ids: usize,
    /// Seed of all random choices.
    pub seed: u64,
}

#[derive(Debug, Clone, Default)]
struct StoredCopy {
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
    live_members: BTreeSet<usize>,
    reconciler: Reconciler,
    keeper: Keeper,
    store: BTreeMap<ObjectId, StoredCopy>,
    next_eviction: Instant,
    /// Advertised free space.
    free_bytes: u64,
    /// Whether all fetches of this node fail.
    broken: bool,
    /// Whether the node ignores requests, although gossip reports it alive.
    unresponsive: bool,
}

enum Event {
    Tick(usize),
    /// The first node learns whether the second is alive.
    Learn(usize, usize, bool),
    Found(usize, BTreeMap<ObjectId, Vec<NodeId>>),
    StatusRequest(usize, usize, Vec<ObjectId>),
    StatusResponse(usize, usize, Option<Vec<Option<CopyState>>>),
    Order(usize, Vec<ObjectId>, Vec<ObjectId>),
    Fetched(usize, ObjectId),
}

/// Range of the number of complete, pinned copies on live nodes, over all ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Copies {
    /// Smallest number of copies.
    pub min: usize,
    /// Largest number of copies.
    pub max: usize,
}

/// A cluster in virtual time.
pub struct World {
    base: Instant,
    queue: Queue<Event>,
    rng: StdRng,
    nodes: Vec<Node>,
    indexes: BTreeMap<NodeId, usize>,
    policies: Policies,
    sizes: BTreeMap<ObjectId, u64>,
    moved_bytes: u64,
    /// Number of evictions that took an id below the copies that its policy requires.
    policy_violations: usize,
    evicted: usize,
}

impl World {
    /// Nodes in three zones, on which ids of 0.1 to 1 GB were put, each with a policy.
    pub fn new(scenario: Scenario, wanted: &CopyRequirement) -> Self {
        let base = Instant::now();
        let mut world = Self {
            base,
            queue: Queue::default(),
            rng: StdRng::seed_from_u64(scenario.seed),
            nodes: Vec::new(),
            indexes: BTreeMap::new(),
            policies: Policies::default(),
            sizes: BTreeMap::new(),
            moved_bytes: 0,
            policy_violations: 0,
            evicted: 0,
        };
        let count = 3 * scenario.per_zone;
        for node_index in 0..count {
            let id = signer(scenario.seed, node_index as u64).public();
            world.indexes.insert(id, node_index);
            world.nodes.push(Node {
                id,
                zone: node_index % 3,
                alive: true,
                side: 0,
                live_members: (0..count).collect(),
                reconciler: Reconciler::new(base, BEGIN_MS, id, GRACE_PERIOD),
                keeper: Keeper::default(),
                store: BTreeMap::new(),
                next_eviction: base,
                free_bytes: CAPACITY,
                broken: false,
                unresponsive: false,
            });
            let after = world.rng.random_range(Duration::ZERO..TICK);
            world.queue.push(after, Event::Tick(node_index));
        }
        let writer = signer(scenario.seed, u64::MAX);
        for _ in 0..scenario.ids {
            let id = ObjectId { kind: ObjectKind::Blob, blob: BlobId::from_bytes(world.rng.random()) };
            let size = world.rng.random_range(100_000_000..1_000_000_000);
            world.sizes.insert(id, size);
            let node_index = world.rng.random_range(0..count);
            world.nodes[node_index].store.insert(id, StoredCopy { done_bytes: size, put: true });
            let policy = world
                .policies
                .sign(CLUSTER, id, Some(wanted.clone()), &writer, BEGIN_MS + 5000)
                .expect("there is room");
            world.policies.insert(policy);
        }
        world
    }

    /// The name of a zone.
    pub fn zone(number: usize) -> String {
        format!("zone-{number}")
    }

    fn instant(&self) -> Instant {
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
        (self.evicted, self.policy_violations)
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        let (a, b) = (&self.nodes[from], &self.nodes[to]);
        a.alive && b.alive && a.side == b.side
    }

    fn is_complete(&self, node_index: usize, id: &ObjectId) -> bool {
        self.nodes[node_index].store.get(id).is_some_and(|stored| stored.done_bytes == self.sizes[id])
    }

    /// Returns whether a node's copy is complete and protected from eviction.
    fn is_pinned(&self, node_index: usize, id: &ObjectId) -> bool {
        let node = &self.nodes[node_index];
        self.is_complete(node_index, id) && (node.keeper.is_kept(id) == Some(true) || node.store[id].put)
    }

    /// Counts the copies that live nodes keep for policies.
    pub fn copies(&self) -> Copies {
        let of = |id: &ObjectId| {
            let keeps = |node_index: &usize| {
                self.nodes[*node_index].alive
                    && self.nodes[*node_index].keeper.is_kept(id) == Some(true)
                    && self.is_complete(*node_index, id)
            };
            (0..self.nodes.len()).filter(keeps).count()
        };
        let counts: Vec<usize> = self.sizes.keys().map(of).collect();
        Copies { min: *counts.iter().min().expect("ids"), max: *counts.iter().max().expect("ids") }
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
    pub fn kept_bytes(&self, node_index: usize) -> u64 {
        let kept = self.sizes.iter().filter(|(id, _)| self.is_complete(node_index, id));
        kept.filter(|(id, _)| self.nodes[node_index].keeper.is_kept(id) == Some(true))
            .map(|(_, size)| size)
            .sum()
    }

    /// The nodes of a zone.
    pub fn of_zone(&self, zone: usize) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node_index| self.nodes[*node_index].zone == zone).collect()
    }

    /// Erases the store of a running node.
    pub fn lose_disk(&mut self, node_index: usize) {
        let (now, wall_ms) = (self.instant(), self.wall_ms());
        let node = &mut self.nodes[node_index];
        node.store.clear();
        node.keeper = Keeper::default();
        node.reconciler = Reconciler::new(now, wall_ms, node.id, GRACE_PERIOD);
    }

    /// Sets a node's free space to zero.
    pub fn fill(&mut self, node_index: usize) {
        self.nodes[node_index].free_bytes = 0;
    }

    /// Restores a node's free space.
    pub fn restore_space(&mut self, node_index: usize) {
        self.nodes[node_index].free_bytes = CAPACITY;
    }

    /// Makes all further fetches of a node fail.
    pub fn break_fetches(&mut self, node_index: usize) {
        self.nodes[node_index].broken = true;
    }

    /// Sets whether a node ignores requests while it still takes part in gossip.
    pub fn set_unresponsive(&mut self, node_index: usize, mute: bool) {
        self.nodes[node_index].unresponsive = mute;
    }

    /// Crashes a node, or restarts it with its previous content.
    pub fn set_alive(&mut self, node_index: usize, alive: bool) {
        self.nodes[node_index].alive = alive;
        if alive {
            let (now, wall_ms) = (self.instant(), self.wall_ms());
            let node = &mut self.nodes[node_index];
            node.reconciler = Reconciler::new(now, wall_ms, node.id, GRACE_PERIOD);
            let kept: Vec<ObjectId> =
                node.keeper.ids().filter(|id| node.keeper.is_kept(id) == Some(true)).copied().collect();
            node.keeper = Keeper::default();
            kept.into_iter().for_each(|id| node.keeper.restore(id));
            self.queue.push(TICK, Event::Tick(node_index));
        }
        self.schedule_detection();
    }

    /// Isolates a zone from the others. `None` ends the partition.
    pub fn cut(&mut self, zone: Option<usize>) {
        for node in &mut self.nodes {
            node.side = u8::from(Some(node.zone) == zone);
        }
        self.schedule_detection();
    }

    /// Schedules each node's detection of changes in reachability.
    fn schedule_detection(&mut self) {
        for node_index in 0..self.nodes.len() {
            for other in 0..self.nodes.len() {
                let alive = node_index == other || self.reaches(node_index, other);
                if self.nodes[node_index].alive
                    && alive != self.nodes[node_index].live_members.contains(&other)
                {
                    let after = self.rng.random_range(DETECTION_TIME);
                    self.queue.push(after, Event::Learn(node_index, other, alive));
                }
            }
        }
    }

    /// Advances virtual time.
    pub fn run(&mut self, duration: Duration) {
        let end = self.queue.now() + duration;
        while let Some(event) = self.queue.pop_until(end) {
            self.handle_event(event);
        }
    }

    /// Runs until the copies of every id are within `wanted`, and returns the elapsed time.
    ///
    /// # Panics
    /// If that takes more than a day.
    pub fn run_until(&mut self, wanted: Copies) -> Duration {
        let started_at = self.queue.now();
        while !(self.copies().min >= wanted.min && self.copies().max <= wanted.max) {
            assert!(
                self.queue.now() - started_at < Duration::from_secs(86_400),
                "{:?}, {:?}",
                self.copies(),
                self.deficits()
            );
            self.run(Duration::from_secs(5));
        }
        self.queue.now() - started_at
    }

    fn handle_event(&mut self, event: Event) {
        let now = self.instant();
        match event {
            Event::Tick(node_index) if self.nodes[node_index].alive => {
                self.queue.push(TICK, Event::Tick(node_index));
                self.tick(node_index);
            }
            Event::Tick(_) => {}
            Event::Learn(node_index, other, alive) => {
                if alive == self.reaches(node_index, other) {
                    let knows = &mut self.nodes[node_index].live_members;
                    if alive {
                        knows.insert(other)
                    } else {
                        knows.remove(&other)
                    };
                }
            }
            Event::Found(node_index, found) => {
                self.nodes[node_index].reconciler.handle_found(now, &found);
                self.drain_outputs(node_index);
            }
            Event::StatusRequest(from, to, ids) => {
                let replicas = ids.iter().map(|id| self.copy_status(to, id)).collect();
                self.queue.push(DELAY, Event::StatusResponse(from, to, Some(replicas)));
            }
            Event::StatusResponse(node_index, of, replicas) => {
                let of = self.nodes[of].id;
                self.nodes[node_index].reconciler.handle_copy_states(now, of, replicas.as_deref());
                self.drain_outputs(node_index);
            }
            Event::Order(node_index, keep, release) => {
                let node = &mut self.nodes[node_index];
                keep.into_iter().for_each(|id| _ = node.keeper.keep(now, id));
                release.iter().for_each(|id| _ = node.keeper.release(id));
            }
            Event::Fetched(node_index, id) => self.fetched(node_index, id),
        }
    }

    fn tick(&mut self, node_index: usize) {
        let (now, wall_ms) = (self.instant(), self.wall_ms());
        let alive = self.nodes[node_index].live_members.iter().map(|other| &self.nodes[*other]);
        let candidates: Vec<Candidate> = alive
            .map(|node| Candidate { node: node.id, zone: Self::zone(node.zone), free_bytes: node.free_bytes })
            .collect();
        let node = &mut self.nodes[node_index];
        node.reconciler.handle_members(now, wall_ms, candidates, &self.policies);
        node.reconciler.handle_timeout(now);
        self.drain_outputs(node_index);
        while let Some(id) = self.nodes[node_index].keeper.poll_fetch(now) {
            let left = if self.is_complete(node_index, &id) { 0 } else { self.sizes[&id] };
            self.nodes[node_index].store.entry(id).or_default();
            self.queue
                .push(Duration::from_secs_f64(left as f64 / RATE as f64), Event::Fetched(node_index, id));
        }
        if now >= self.nodes[node_index].next_eviction {
            self.nodes[node_index].next_eviction = now + EVICTION_INTERVAL;
            self.evict(node_index);
        }
    }

    /// Evicts each unpinned copy of a node with a probability of one half.
    fn evict(&mut self, node_index: usize) {
        let is_evictable = |id: &ObjectId| {
            self.is_complete(node_index, id)
                && !self.is_pinned(node_index, id)
                && self.nodes[node_index].keeper.is_kept(id).is_none()
        };
        let ids: Vec<ObjectId> =
            self.nodes[node_index].store.keys().filter(|id| is_evictable(id)).copied().collect();
        for id in ids {
            if self.rng.random_bool(0.5) {
                let living = (0..self.nodes.len())
                    .filter(|node_index| self.nodes[*node_index].alive && self.is_complete(*node_index, &id));
                let before = living.count();
                let wanted = self.policies.get(&id);
                self.policy_violations +=
                    usize::from(wanted.is_some_and(|wanted| before == usize::from(wanted.copies)));
                self.evicted += 1;
                self.nodes[node_index].store.remove(&id);
            }
        }
    }

    fn fetched(&mut self, node_index: usize, id: ObjectId) {
        let now = self.instant();
        let complete = self.is_complete(node_index, &id);
        let source = (0..self.nodes.len())
            .any(|from| self.reaches(from, node_index) && from != node_index && self.is_complete(from, &id));
        let done = self.nodes[node_index].alive && (complete || source && !self.nodes[node_index].broken);
        if done && !complete {
            self.moved_bytes += self.sizes[&id];
            self.nodes[node_index].store.entry(id).or_default().done_bytes = self.sizes[&id];
        }
        self.nodes[node_index].keeper.handle_done(now, &id, done);
    }

    fn copy_status(&self, node_index: usize, id: &ObjectId) -> Option<CopyState> {
        let node = &self.nodes[node_index];
        let (stored, kept) = (node.store.get(id), node.keeper.is_kept(id));
        let complete = self.is_complete(node_index, id);
        (complete || kept.is_some()).then(|| CopyState {
            complete,
            kept: complete && kept == Some(true),
            moving: kept == Some(false) && !node.keeper.is_failing(id),
            failed: node.keeper.is_failing(id),
            done_bytes: stored.map_or(0, |stored| stored.done_bytes),
            total_bytes: self.sizes[id],
        })
    }

    /// Executes the steps of a node's reconciler.
    fn drain_outputs(&mut self, node_index: usize) {
        while let Some(step) = self.nodes[node_index].reconciler.poll_step() {
            match step {
                Step::Find(ids) => {
                    // The directory lists all nodes with any part of the id, including undetected failed
                    // ones.
                    let has = |id: &ObjectId| {
                        let names = |other: &usize| self.nodes[*other].store.contains_key(id);
                        let known = self.nodes[node_index].live_members.iter().copied().filter(names);
                        (*id, known.map(|other| self.nodes[other].id).collect())
                    };
                    let found = ids.iter().map(has).collect();
                    self.queue.push(DELAY * 2, Event::Found(node_index, found));
                }
                Step::Query(node, ids) => {
                    let to = self.indexes[&node];
                    if self.reaches(node_index, to) && !self.nodes[to].unresponsive {
                        self.queue.push(DELAY, Event::StatusRequest(node_index, to, ids));
                    } else {
                        self.queue.push(REQUEST_TIMEOUT, Event::StatusResponse(node_index, to, None));
                    }
                }
                Step::Order { node, keep, release } => {
                    let to = self.indexes[&node];
                    if self.reaches(node_index, to) && !self.nodes[to].unresponsive {
                        self.queue.push(DELAY, Event::Order(to, keep, release));
                    }
                }
            }
        }
    }
}

/// Results of a simulation.
#[derive(Debug, Clone)]
pub struct Results {
    /// The simulated scenario.
    pub scenario: Scenario,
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
pub fn disk_and_zone(scenario: Scenario) -> Results {
    let three = Copies { min: 3, max: 3 };
    let wanted = CopyRequirement::new(3, BTreeMap::new()).expect("three copies");
    let mut world = World::new(scenario, &wanted);
    world.run_until(three);
    world.run(Duration::from_secs(120));
    let initial_bytes = world.moved_bytes();

    let mut lost_bytes = world.kept_bytes(1);
    world.lose_disk(1);
    let disk_repaired = world.run_until(three);
    world.run(Duration::from_secs(120));

    let zone = world.of_zone(2);
    lost_bytes += zone.iter().map(|node_index| world.kept_bytes(*node_index)).sum::<u64>();
    zone.iter().for_each(|node_index| world.set_alive(*node_index, false));
    let zone_repaired = world.run_until(three);
    world.run(Duration::from_secs(120));
    zone.iter().for_each(|node_index| world.set_alive(*node_index, true));
    let settled = world.run_until(three);
    world.run(Duration::from_secs(900));
    assert_eq!(world.copies(), three, "they stay");
    let (evictions, below_minimum) = world.evictions();
    let repaired_bytes = world.moved_bytes() - initial_bytes;
    Results {
        scenario,
        lost_bytes,
        repaired_bytes,
        disk_repaired,
        zone_repaired,
        settled,
        evictions,
        below_minimum,
    }
}
