//! Simulates membership gossip over a network with latency and loss, with crashes, pauses and partitions.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use velo_object::NodeId;
use velo_peers::membership::{
    CheckedMember, GossipCounts, GossipEvent, GossipKey, GossipOptions, Keyring, Liveness, Machine,
    MemberRecord, Reconnector, Roster, RosterEntry,
};
use velo_peers::signed::Signer;

use super::queue::Queue;

const CLUSTER: [u8; 32] = [7; 32];
const EPOCH: u32 = 1;
/// Interval at which a node contacts lost members, as in velo-control.
const TICK: Duration = Duration::from_secs(1);
/// Anti-entropy interval, as in velo-control.
const SYNC: Duration = Duration::from_secs(4);

/// Parameters of a simulation.
#[derive(Debug, Clone, Copy)]
pub struct Scenario {
    /// Number of nodes.
    pub nodes: usize,
    /// Seed of all random choices.
    pub seed: u64,
    /// Lost datagrams per thousand.
    pub lost_per_mille: u32,
    /// Maximum latency of a datagram. The minimum is a tenth of it.
    pub delay_max: Duration,
}

impl Scenario {
    /// Nodes in one datacentre that loses one datagram in a hundred.
    pub fn datacentre(nodes: usize, seed: u64) -> Self {
        Self { nodes, seed, lost_per_mille: 10, delay_max: Duration::from_millis(2) }
    }
}

/// A change in one node's view of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LivenessChange {
    /// Virtual time.
    pub at: Duration,
    /// Index of the observing node.
    pub observer: usize,
    /// The observed node.
    pub subject: NodeId,
    /// Its new state.
    pub liveness: Liveness,
}

struct Member {
    signer: Signer,
    address: SocketAddr,
    machine: Machine,
    roster: Roster,
    seeker: Reconnector,
    alive: bool,
    /// End of the node's pause. Its timers and incoming datagrams wait until then.
    frozen_until: Duration,
    wakes: Option<Duration>,
}

#[derive(Debug)]
enum Event {
    Datagram(usize, Vec<u8>),
    Wake(usize),
    Tick(usize),
    Sync(usize),
}

/// A cluster in virtual time.
pub struct World {
    scenario: Scenario,
    base: Instant,
    queue: Queue<Event>,
    rng: StdRng,
    members: Vec<Member>,
    indexes: BTreeMap<SocketAddr, usize>,
    /// Each node's side of the partition, if there is one.
    sides: Option<Vec<bool>>,
    changes: Vec<LivenessChange>,
    trace: blake3::Hasher,
    datagrams: u64,
}

/// Derives a key from the seed and a node index, so that runs are reproducible.
pub(super) fn signer(seed: u64, node_index: u64) -> Signer {
    // PKCS#8 of an ed25519 key (RFC 8410, section 7): this, then the key's 32 bytes.
    let mut der =
        vec![0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];
    let material = [seed.to_le_bytes(), node_index.to_le_bytes()].concat();
    der.extend_from_slice(blake3::hash(&material).as_bytes());
    let pem = pem::encode(&pem::Pem::new("PRIVATE KEY", der));
    Signer::from_pem(pem.as_bytes()).expect("a key")
}

/// Returns a keyring with a gossip key that the authority has signed.
pub fn keyring(seed: u64) -> Keyring {
    let authority = signer(seed, u64::MAX);
    let key = GossipKey { cluster: CLUSTER, epoch: EPOCH, revoked_serial: 0, key: [9; 32] };
    let mut keyring = Keyring::default();
    assert!(keyring.merge(&authority.sign(&key), &CLUSTER, authority.public(), 0, 0));
    keyring
}

fn address(node_index: usize) -> SocketAddr {
    SocketAddr::from(([10, (node_index >> 16) as u8, (node_index >> 8) as u8, node_index as u8], 7441))
}

impl World {
    /// Creates nodes that know only the first one, as after joining. They start within one second.
    pub fn new(scenario: Scenario) -> Self {
        let mut world = Self {
            scenario,
            base: Instant::now(),
            queue: Queue::default(),
            rng: StdRng::seed_from_u64(scenario.seed),
            members: Vec::new(),
            indexes: BTreeMap::new(),
            sides: None,
            changes: Vec::new(),
            trace: blake3::Hasher::new(),
            datagrams: 0,
        };
        for _ in 0..scenario.nodes {
            world.add();
        }
        world
    }

    /// Adds a node and returns its index.
    pub fn add(&mut self) -> usize {
        let node_index = self.members.len();
        let signer = signer(self.scenario.seed, node_index as u64);
        let options = GossipOptions {
            node: signer.public(),
            cluster: CLUSTER,
            generation: 1,
            advertised: address(node_index),
            keyring: Arc::new(Mutex::new(keyring(self.scenario.seed))),
        };
        let mut member = Member {
            machine: Machine::new(options, self.rng.random()),
            signer,
            address: address(node_index),
            roster: Roster::default(),
            seeker: Reconnector::default(),
            alive: true,
            frozen_until: Duration::ZERO,
            wakes: None,
        };
        let record = member.record();
        let own = CheckedMember::check(record.clone(), &CLUSTER).expect("a good record");
        member.roster.merge(&own);
        member.machine.broadcast_record(self.base + self.queue.now(), &record);
        if let Some(first) = self.members.first() {
            member.roster.merge(&CheckedMember::check(first.record(), &CLUSTER).expect("a good record"));
        }
        self.indexes.insert(member.address, node_index);
        self.members.push(member);
        let at = self.queue.now() + self.rng.random_range(Duration::ZERO..TICK);
        self.queue.push_at(at, Event::Tick(node_index));
        self.queue.push_at(at + SYNC, Event::Sync(node_index));
        node_index
    }

    /// Virtual time.
    pub fn now(&self) -> Duration {
        self.queue.now()
    }

    /// Datagrams sent so far.
    pub fn datagrams(&self) -> u64 {
        self.datagrams
    }

    /// All liveness changes so far, in order.
    pub fn changes(&self) -> &[LivenessChange] {
        &self.changes
    }

    /// Returns the id of a node.
    pub fn node(&self, node_index: usize) -> NodeId {
        self.members[node_index].signer.public()
    }

    /// Returns the table sizes of a node's gossip state.
    pub fn counts(&self, node_index: usize) -> GossipCounts {
        self.members[node_index].machine.counts()
    }

    /// The hash of everything that happened so far.
    pub fn trace(&self) -> blake3::Hash {
        self.trace.finalize()
    }

    /// Crashes a node permanently.
    pub fn crash(&mut self, node_index: usize) {
        self.members[node_index].alive = false;
    }

    /// Pauses a node, like a process that is not scheduled.
    pub fn freeze(&mut self, node_index: usize, duration: Duration) {
        self.members[node_index].frozen_until = self.queue.now() + duration;
    }

    /// Gives a node a new identity in gossip, as when it hears that it counts as down.
    pub fn renew(&mut self, node_index: usize, generation: u64) {
        let now = self.base + self.queue.now();
        self.members[node_index].machine.renew(now, generation);
        self.drain_outputs(node_index);
    }

    /// Partitions the network into two sides.
    pub fn cut(&mut self, side: impl Fn(usize) -> bool) {
        self.sides = Some((0..self.members.len()).map(side).collect());
    }

    /// Ends the partition.
    pub fn heal(&mut self) {
        self.sides = None;
    }

    /// Returns whether each live node considers exactly the other live nodes alive.
    pub fn agrees(&self) -> bool {
        let living: Vec<NodeId> =
            self.members.iter().filter(|member| member.alive).map(|member| member.signer.public()).collect();
        self.members.iter().filter(|member| member.alive).all(|member| {
            let me = member.signer.public();
            let alive_entries = member.roster.iter().filter(|entry| entry.liveness == Liveness::Alive);
            let alive_entries = alive_entries.map(|entry| entry.member.node()).filter(|node| *node != me);
            let mut others: Vec<NodeId> = living.iter().copied().filter(|node| *node != me).collect();
            others.sort_unstable();
            alive_entries.eq(others)
        })
    }

    /// Injects a datagram from outside the cluster.
    pub fn deliver(&mut self, node_index: usize, datagram: &[u8]) {
        let now = self.base + self.queue.now();
        self.members[node_index].machine.handle_datagram(now, 0, datagram);
        self.drain_outputs(node_index);
    }

    /// Advances virtual time.
    pub fn run(&mut self, duration: Duration) {
        let end = self.queue.now() + duration;
        while let Some(event) = self.queue.pop_until(end) {
            self.handle_event(event);
        }
    }

    /// Number of scheduled events.
    pub fn pending_events(&self) -> usize {
        self.queue.pending()
    }

    /// Runs until all nodes agree. Returns the elapsed time, or `None` after `timeout`.
    pub fn run_until_agreed(&mut self, timeout: Duration) -> Option<Duration> {
        let started_at = self.queue.now();
        let step = Duration::from_millis(50);
        while !self.agrees() {
            if self.queue.now() - started_at >= timeout {
                return None;
            }
            self.run(step);
        }
        Some(self.queue.now() - started_at)
    }

    fn handle_event(&mut self, event: Event) {
        let (Event::Datagram(node_index, _)
        | Event::Wake(node_index)
        | Event::Tick(node_index)
        | Event::Sync(node_index)) = &event;
        let node_index = *node_index;
        let now = self.base + self.queue.now();
        let member = &mut self.members[node_index];
        if !member.alive {
            return;
        }
        if member.frozen_until > self.queue.now() {
            let at = member.frozen_until;
            self.queue.push_at(at, event);
            return;
        }
        match event {
            Event::Datagram(_, bytes) => {
                self.trace.update(&(self.queue.now().as_nanos() as u64).to_le_bytes());
                self.trace.update(&bytes);
                member.machine.handle_datagram(now, 0, &bytes);
            }
            Event::Wake(_) => {
                // An earlier deadline may have replaced this one.
                if member.wakes.take_if(|at| *at <= self.queue.now()).is_none() {
                    return;
                }
                member.machine.handle_timeout(now);
            }
            Event::Tick(_) => {
                let me = member.signer.public();
                let lost = member.seeker.tick(&member.roster, me);
                member.machine.announce(now, lost);
                self.queue.push_at(self.queue.now() + TICK, Event::Tick(node_index));
            }
            Event::Sync(_) => {
                self.sync(node_index);
                self.queue.push_at(self.queue.now() + SYNC, Event::Sync(node_index));
            }
        }
        self.drain_outputs(node_index);
    }

    /// Anti-entropy: exchanges member records with a random live member, as velo-control does over a
    /// connection.
    fn sync(&mut self, node_index: usize) {
        let alive = |entry: &RosterEntry| entry.liveness == Liveness::Alive;
        let known = self.members[node_index].roster.iter().filter(|entry| alive(entry));
        let known: Vec<usize> = known
            .filter_map(|entry| self.indexes.get(&entry.member.record.gossip).copied())
            .filter(|other| *other != node_index)
            .collect();
        let Some(&other) = known.get(self.rng.random_range(0..known.len().max(1))) else { return };
        let cut = self.sides.as_ref().is_some_and(|sides| sides.get(node_index) != sides.get(other));
        let responder = &self.members[other];
        if cut || !responder.alive || responder.frozen_until > self.queue.now() {
            return;
        }
        for (from, to) in [(node_index, other), (other, node_index)] {
            let theirs = self.members[to].roster.versions();
            let (records, _) = self.members[from].roster.compare(&theirs);
            for record in records {
                self.members[to]
                    .roster
                    .merge(&CheckedMember::check(record, &CLUSTER).expect("a good record"));
            }
        }
    }

    /// Processes a node's pending datagrams and events, and schedules its next timeout.
    fn drain_outputs(&mut self, node_index: usize) {
        loop {
            let member = &mut self.members[node_index];
            if let Some(transmit) = member.machine.poll_transmit() {
                self.send(node_index, transmit.address, transmit.datagram);
                continue;
            }
            match member.machine.poll_event() {
                Some(GossipEvent::Liveness(of, liveness)) => {
                    member.roster.set_liveness(of, liveness);
                    self.changes.push(LivenessChange {
                        at: self.queue.now(),
                        observer: node_index,
                        subject: of,
                        liveness,
                    });
                }
                Some(GossipEvent::Record(record)) => drop(member.roster.merge(&record)),
                Some(_) => {}
                None => break,
            }
        }
        let member = &mut self.members[node_index];
        if let Some(due) = member.machine.poll_timeout() {
            let at = due.saturating_duration_since(self.base).max(self.queue.now());
            if member.wakes.is_none_or(|wakes| at < wakes) {
                member.wakes = Some(at);
                self.queue.push_at(at, Event::Wake(node_index));
            }
        }
    }

    fn send(&mut self, from: usize, to: SocketAddr, bytes: Vec<u8>) {
        self.datagrams += 1;
        let lost = self.rng.random_range(0..1000) < self.scenario.lost_per_mille;
        let longest = self.scenario.delay_max.as_nanos() as u64;
        let delay = Duration::from_nanos(self.rng.random_range(longest / 10..=longest));
        let Some(&node_index) = self.indexes.get(&to) else { return };
        let cut = self.sides.as_ref().is_some_and(|sides| sides.get(from) != sides.get(node_index));
        if !lost && !cut {
            self.queue.push_at(self.queue.now() + delay, Event::Datagram(node_index, bytes));
        }
    }
}

impl Member {
    fn record(&self) -> velo_peers::signed::Signed {
        self.signer.sign(&MemberRecord {
            cluster: CLUSTER,
            version: 1,
            name: "simulated".to_owned(),
            addresses: vec![self.address],
            gossip: self.address,
            zone: String::new(),
            free_bytes: 0,
            fabrics: Vec::new(),
            software: String::new(),
            authority: false,
            started_ms: 0,
            available_bytes: 0,
            left: false,
        })
    }
}

/// Maximum time for a cluster to converge.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);

/// Crashes one node, and returns the detection time of each other node.
///
/// # Panics
/// If the cluster does not converge, or a node never detects the crash.
pub fn death(scenario: Scenario) -> Vec<Duration> {
    let mut world = World::new(scenario);
    assert!(world.run_until_agreed(CONVERGENCE_TIMEOUT).is_some(), "seed {}: no cluster", scenario.seed);
    let waited = Duration::from_millis(world.rng.random_range(0..10_000));
    world.run(waited);
    let node_index = world.rng.random_range(0..scenario.nodes);
    let dead = world.node(node_index);
    let started_at = world.now();
    world.crash(node_index);
    world.run(Duration::from_secs(60));
    let mut detected = BTreeMap::new();
    for change in world.changes().iter().filter(|change| change.subject == dead && change.at >= started_at) {
        assert_eq!(change.liveness, Liveness::Down, "seed {}: a dead node is reported alive", scenario.seed);
        detected.entry(change.observer).or_insert(change.at - started_at);
    }
    assert_eq!(detected.len(), scenario.nodes - 1, "seed {}: not all know", scenario.seed);
    detected.into_values().collect()
}

/// Pauses one node for 2 s of every 10. Returns the number of false failure reports and of datagrams.
///
/// # Panics
/// If the cluster does not converge.
pub fn frozen(scenario: Scenario, duration: Duration) -> (usize, u64) {
    let mut world = World::new(scenario);
    assert!(world.run_until_agreed(CONVERGENCE_TIMEOUT).is_some(), "seed {}: no cluster", scenario.seed);
    let started_at = world.now();
    let node_index = world.rng.random_range(0..scenario.nodes);
    let before = world.changes().len();
    while world.now() - started_at < duration {
        world.freeze(node_index, Duration::from_secs(2));
        world.run(Duration::from_secs(10));
    }
    let deaths = world.changes()[before..].iter().filter(|change| change.liveness == Liveness::Down).count();
    (deaths, world.datagrams())
}

/// Partitions a cluster for 60 s, and returns the time that it then needs to converge.
///
/// # Panics
/// If the cluster does not converge, before or after the partition.
pub fn partition(scenario: Scenario) -> Duration {
    let mut world = World::new(scenario);
    assert!(world.run_until_agreed(CONVERGENCE_TIMEOUT).is_some(), "seed {}: no cluster", scenario.seed);
    let half = world.rng.random_range(1..scenario.nodes);
    world.cut(|node_index| node_index < half);
    world.run(Duration::from_secs(60));
    world.heal();
    world
        .run_until_agreed(CONVERGENCE_TIMEOUT)
        .unwrap_or_else(|| panic!("seed {}: they never agree", scenario.seed))
}
