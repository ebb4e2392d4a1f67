//! Simulates replication under lost disks, zone outages, partitions and constant eviction.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use velo_object::{BlobId, Failure, NodeId, ObjectId, ObjectKind};
use velo_peers::membership::Tenure;
use velo_peers::replication::{
    CopyCount, CopyReport, CopyRequirement, Demand, Duty, Keeper, Member, Members, Presence, Purpose,
    Reviews, Urgency,
};

use super::members::signer;
use super::queue::Queue;

/// Interval at which a node checks its members and its store.
const TICK: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// One-way latency between two nodes.
const DELAY: Duration = Duration::from_millis(5);
/// Time until a node detects a failure.
const DETECTION_TIME: std::ops::Range<Duration> = Duration::from_secs(4)..Duration::from_secs(10);
/// Grace period before the copies of a failed member are replaced.
const GRACE_PERIOD: Duration = Duration::from_mins(5);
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
    /// The members that this node considers down, with the times at which it learned that.
    down: BTreeMap<usize, Instant>,
    members: Arc<Members>,
    reviews: Reviews,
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
    /// A count has ended. The flag tells whether the node had withdrawn its copy before it.
    Counted(usize, ObjectId, CopyCount, bool),
    Order(usize, ObjectId),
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
    demand: Demand,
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
            demand: Demand::of_id(wanted.clone(), Purpose::Policy),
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
                down: BTreeMap::new(),
                members: Arc::default(),
                reviews: Reviews::new(id, GRACE_PERIOD),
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
        for _ in 0..scenario.ids {
            let id = ObjectId { kind: ObjectKind::Blob, blob: BlobId::from_bytes(world.rng.random()) };
            let size = world.rng.random_range(100_000_000..1_000_000_000);
            world.sizes.insert(id, size);
            let node_index = world.rng.random_range(0..count);
            world.nodes[node_index].store.insert(id, StoredCopy { done_bytes: size, put: true });
            world.nodes[node_index].reviews.hurry(base, id);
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

    /// Bytes that were moved so far.
    pub fn moved_bytes(&self) -> u64 {
        self.moved_bytes
    }

    /// Returns the number of evictions, and of those that violated a policy.
    pub fn evictions(&self) -> (usize, usize) {
        (self.evicted, self.policy_violations)
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        let a = &self.nodes[from];
        let b = &self.nodes[to];
        a.alive && b.alive && a.side == b.side
    }

    fn is_complete(&self, node_index: usize, id: &ObjectId) -> bool {
        self.nodes[node_index].store.get(id).is_some_and(|stored| stored.done_bytes == self.sizes[id])
    }

    /// Returns whether a node's copy is complete and protected from eviction.
    fn is_pinned(&self, node_index: usize, id: &ObjectId) -> bool {
        let node = &self.nodes[node_index];
        self.is_complete(node_index, id) && (node.keeper.duty(id) == Some(Duty::Kept) || node.store[id].put)
    }

    /// Counts the copies that live nodes keep for policies.
    pub fn copies(&self) -> Copies {
        let of = |id: &ObjectId| {
            let keeps = |node_index: &usize| {
                self.nodes[*node_index].alive
                    && self.nodes[*node_index].keeper.duty(id) == Some(Duty::Kept)
                    && self.is_complete(*node_index, id)
            };
            (0..self.nodes.len()).filter(keeps).count()
        };
        let counts: Vec<usize> = self.sizes.keys().map(of).collect();
        Copies { min: *counts.iter().min().expect("ids"), max: *counts.iter().max().expect("ids") }
    }

    /// Returns the number of ids with a reported deficit, and one of the reports.
    pub fn deficits(&self) -> (usize, Option<String>) {
        let unmet = self.nodes.iter().filter(|node| node.alive).flat_map(|node| node.reviews.unmet());
        let lacking = unmet.filter(|(.., report)| !report.deficit.is_empty());
        let found = BTreeMap::from_iter(lacking.map(|(id, _, report)| (id, report.deficit.join("; "))));
        (found.len(), found.into_values().next())
    }

    /// Bytes of the copies that a node keeps.
    pub fn kept_bytes(&self, node_index: usize) -> u64 {
        let kept = self.sizes.iter().filter(|(id, _)| self.is_complete(node_index, id));
        kept.filter(|(id, _)| self.nodes[node_index].keeper.duty(id) == Some(Duty::Kept))
            .map(|(_, size)| size)
            .sum()
    }

    /// The nodes of a zone.
    pub fn of_zone(&self, zone: usize) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node_index| self.nodes[*node_index].zone == zone).collect()
    }

    /// Erases the store of a running node.
    pub fn lose_disk(&mut self, node_index: usize) {
        self.nodes[node_index].store.clear();
        self.restart(node_index);
    }

    /// Forgets everything but the store and its pins.
    fn restart(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        let before = std::mem::take(&mut node.keeper);
        let kept = node.store.keys().filter(|id| before.duty(id) == Some(Duty::Kept));
        kept.for_each(|id| node.keeper.restore(*id));
        node.reviews = Reviews::new(node.id, GRACE_PERIOD);
        node.members = Arc::default();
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
            self.restart(node_index);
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
                if self.nodes[node_index].alive && alive == self.nodes[node_index].down.contains_key(&other) {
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
                self.queue.now() - started_at < Duration::from_hours(24),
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
                    let down = &mut self.nodes[node_index].down;
                    if alive {
                        down.remove(&other);
                    } else {
                        down.entry(other).or_insert(now);
                    }
                }
            }
            Event::Counted(node_index, id, count, was_withdrawn) => {
                self.decide(node_index, id, &count, was_withdrawn)
            }
            Event::Order(node_index, id) => {
                let node = &mut self.nodes[node_index];
                node.keeper.keep(now, id, Urgency::Background, 0);
                node.reviews.schedule(now + TICK, id);
            }
            Event::Fetched(node_index, id) => self.fetched(node_index, id),
        }
    }

    fn tick(&mut self, node_index: usize) {
        let now = self.instant();
        self.update_members(node_index);
        for id in self.nodes[node_index].reviews.poll_due(now, usize::MAX) {
            self.count(node_index, id, false);
        }
        while let Some((id, _)) = self.nodes[node_index].keeper.poll_fetch(now) {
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
                && self.nodes[node_index].keeper.duty(id).is_none()
        };
        let ids: Vec<ObjectId> =
            self.nodes[node_index].store.keys().filter(|id| is_evictable(id)).copied().collect();
        for id in ids {
            if self.rng.random_bool(0.5) {
                let living = (0..self.nodes.len())
                    .filter(|node_index| self.nodes[*node_index].alive && self.is_complete(*node_index, &id));
                let before = living.count();
                self.policy_violations += usize::from(before == usize::from(self.demand.required()));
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
        let outcome = if done { Ok(()) } else { Err(Failure::other("the fetch has failed")) };
        self.nodes[node_index].keeper.handle_done(now, &id, outcome);
    }

    fn update_members(&mut self, node_index: usize) {
        let now = self.instant();
        let member = |(index, other): (usize, &Node)| Member {
            tenure: match self.nodes[node_index].down.get(&index) {
                None => Tenure::Permanent,
                Some(since) if now - *since < GRACE_PERIOD => Tenure::Away,
                Some(_) => Tenure::Departed,
            },
            ..Member::permanent(other.id, Self::zone(other.zone), other.free_bytes)
        };
        let members = Arc::new(self.nodes.iter().enumerate().map(member).collect());
        let node = &mut self.nodes[node_index];
        let before = std::mem::replace(&mut node.members, members);
        node.reviews.handle_members(now, &before, &node.members);
        if !node.members.changed_since(&before).is_empty() {
            self.sizes.keys().for_each(|id| node.assign(now, *id));
        }
    }

    /// Asks the holders and the contacts, as in a large cluster. The directory also lists undetected failed nodes.
    fn count(&mut self, node_index: usize, id: ObjectId, was_withdrawn: bool) {
        let own = &self.nodes[node_index];
        let mut count = CopyCount { members: Arc::clone(&own.members), ..CopyCount::default() };
        let contacts = own.reviews.contacts(&id);
        for (index, node) in self.nodes.iter().enumerate().filter(|(index, _)| !own.down.contains_key(index))
        {
            if !node.store.contains_key(&id) && contacts.is_some_and(|nodes| !nodes.contains(&node.id)) {
                continue;
            }
            if !self.answers(node_index, index) {
                count.unanswered.insert(node.id);
                continue;
            }
            let presence = match self.is_complete(index, &id) {
                true if self.is_pinned(index, &id) => Presence::Pinned,
                true => Presence::Cached,
                false => Presence::Partial,
            };
            let report = CopyReport {
                presence,
                duty: node.keeper.duty(&id),
                is_withdrawn: node.keeper.is_withdrawn(&id),
                total_bytes: self.sizes[&id],
                ..CopyReport::default()
            };
            count.reports.insert(node.id, report);
        }
        let duration = if count.unanswered.is_empty() { DELAY * 4 } else { REQUEST_TIMEOUT };
        self.queue.push(duration, Event::Counted(node_index, id, count, was_withdrawn));
    }

    fn answers(&self, from: usize, to: usize) -> bool {
        self.reaches(from, to) && !self.nodes[to].unresponsive
    }

    fn decide(&mut self, node_index: usize, id: ObjectId, count: &CopyCount, was_withdrawn: bool) {
        let now = self.instant();
        let node = &mut self.nodes[node_index];
        let decision = node.reviews.handle_count(now, id, std::slice::from_ref(&self.demand), count);
        let withdraws = decision.is_surplus && !was_withdrawn && node.keeper.duty(&id).is_some();
        if decision.is_surplus && was_withdrawn && node.keeper.is_withdrawn(&id) {
            node.keeper.release(&id);
        }
        node.keeper.set_withdrawn(&id, withdraws);
        node.assign(now, id);
        if withdraws {
            self.count(node_index, id, true);
        }
        for to in decision.orders.iter().map(|node| self.indexes[node]) {
            if self.answers(node_index, to) {
                self.queue.push(DELAY, Event::Order(to, id));
            }
        }
    }
}

impl Node {
    /// Reviews an id while this node holds or audits it.
    fn assign(&mut self, now: Instant, id: ObjectId) {
        let has_part = self.keeper.duty(&id).is_some() || self.members.auditor(&id) == Some(self.id);
        if !has_part && !self.reviews.is_urgent(&id) {
            self.reviews.remove(&id);
        } else if !self.reviews.contains(&id) {
            self.reviews.schedule(now + TICK, id);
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
    world.run(Duration::from_mins(15));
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
