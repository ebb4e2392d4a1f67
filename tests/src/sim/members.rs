//! Simulates membership gossip over a network with latency and loss, with crashes, pauses and partitions.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use velo_object::NodeId;
use velo_proto::membership::{
    CheckedMember, GossipCounts, GossipEvent, GossipKey, GossipOptions, Keyring, Liveness, Machine,
    MemberRecord, Roster, RosterEntry, Seeker,
};
use velo_proto::signed::Signer;

use super::queue::Queue;

const CLUSTER: [u8; 32] = [7; 32];
const EPOCH: u32 = 1;
/// Interval at which a node contacts lost members, as in velo-control.
const TICK: Duration = Duration::from_secs(1);
/// Anti-entropy interval, as in velo-control.
const SYNC: Duration = Duration::from_secs(4);

/// Parameters of a simulation.
#[derive(Debug, Clone, Copy)]
pub struct Setting {
    /// Number of nodes.
    pub nodes: usize,
    /// Seed of all random choices.
    pub seed: u64,
    /// Lost datagrams per thousand.
    pub lost_per_mille: u32,
    /// Maximum latency of a datagram. The minimum is a tenth of it.
    pub delay_max: Duration,
}

impl Setting {
    /// Nodes in one datacentre that loses one datagram in a hundred.
    pub fn datacentre(nodes: usize, seed: u64) -> Self {
        Self { nodes, seed, lost_per_mille: 10, delay_max: Duration::from_millis(2) }
    }
}

/// A change in one node's view of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Said {
    /// Virtual time.
    pub at: Duration,
    /// Index of the observing node.
    pub by: usize,
    /// The observed node.
    pub of: NodeId,
    /// Its new state.
    pub liveness: Liveness,
}

struct Member {
    signer: Signer,
    address: SocketAddr,
    machine: Machine,
    roster: Roster,
    seeker: Seeker,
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
    setting: Setting,
    base: Instant,
    queue: Queue<Event>,
    rng: StdRng,
    members: Vec<Member>,
    places: BTreeMap<SocketAddr, usize>,
    /// Each node's side of the partition, if there is one.
    sides: Option<Vec<bool>>,
    said: Vec<Said>,
    trace: blake3::Hasher,
    datagrams: u64,
}

/// Derives a key from the seed and a node index, so that runs are reproducible.
pub(super) fn signer(seed: u64, place: u64) -> Signer {
    // PKCS#8 of an ed25519 key (RFC 8410, section 7): this, then the key's 32 bytes.
    let mut der =
        vec![0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];
    let material = [seed.to_le_bytes(), place.to_le_bytes()].concat();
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

fn address(place: usize) -> SocketAddr {
    SocketAddr::from(([10, (place >> 16) as u8, (place >> 8) as u8, place as u8], 7441))
}

impl World {
    /// Creates nodes that know only the first one, as after joining. They start within one second.
    pub fn new(setting: Setting) -> Self {
        let mut world = Self {
            setting,
            base: Instant::now(),
            queue: Queue::default(),
            rng: StdRng::seed_from_u64(setting.seed),
            members: Vec::new(),
            places: BTreeMap::new(),
            sides: None,
            said: Vec::new(),
            trace: blake3::Hasher::new(),
            datagrams: 0,
        };
        for _ in 0..setting.nodes {
            world.add();
        }
        world
    }

    /// Adds a node and returns its index.
    pub fn add(&mut self) -> usize {
        let place = self.members.len();
        let signer = signer(self.setting.seed, place as u64);
        let options = GossipOptions {
            node: signer.public(),
            cluster: CLUSTER,
            generation: 1,
            advertised: address(place),
            keyring: Arc::new(Mutex::new(keyring(self.setting.seed))),
        };
        let mut member = Member {
            machine: Machine::new(options, self.rng.random()),
            signer,
            address: address(place),
            roster: Roster::default(),
            seeker: Seeker::default(),
            alive: true,
            frozen_until: Duration::ZERO,
            wakes: None,
        };
        let record = member.record();
        let own = CheckedMember::check(record.clone(), &CLUSTER).expect("a good record");
        member.roster.merge(&own);
        member.machine.spread(self.base + self.queue.now(), &record);
        if let Some(first) = self.members.first() {
            member.roster.merge(&CheckedMember::check(first.record(), &CLUSTER).expect("a good record"));
        }
        self.places.insert(member.address, place);
        self.members.push(member);
        let at = self.queue.now() + self.rng.random_range(Duration::ZERO..TICK);
        self.queue.push_at(at, Event::Tick(place));
        self.queue.push_at(at + SYNC, Event::Sync(place));
        place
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
    pub fn said(&self) -> &[Said] {
        &self.said
    }

    /// Returns the id of a node.
    pub fn node(&self, place: usize) -> NodeId {
        self.members[place].signer.public()
    }

    /// Returns the table sizes of a node's gossip state.
    pub fn counts(&self, place: usize) -> GossipCounts {
        self.members[place].machine.counts()
    }

    /// The hash of everything that happened so far.
    pub fn trace(&self) -> blake3::Hash {
        self.trace.finalize()
    }

    /// Crashes a node permanently.
    pub fn crash(&mut self, place: usize) {
        self.members[place].alive = false;
    }

    /// Pauses a node, like a process that is not scheduled.
    pub fn freeze(&mut self, place: usize, how_long: Duration) {
        self.members[place].frozen_until = self.queue.now() + how_long;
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
            let held = member.roster.iter().filter(|entry| entry.liveness == Liveness::Alive);
            let held = held.map(|entry| entry.member.node()).filter(|node| *node != me);
            let mut others: Vec<NodeId> = living.iter().copied().filter(|node| *node != me).collect();
            others.sort_unstable();
            held.eq(others)
        })
    }

    /// Injects a datagram from outside the cluster.
    pub fn deliver(&mut self, place: usize, datagram: &[u8]) {
        let now = self.base + self.queue.now();
        self.members[place].machine.handle_datagram(now, 0, datagram);
        self.settle(place);
    }

    /// Advances virtual time.
    pub fn run(&mut self, how_long: Duration) {
        let end = self.queue.now() + how_long;
        while let Some(event) = self.queue.pop_until(end) {
            self.happen(event);
        }
    }

    /// Runs until all nodes agree. Returns the elapsed time, or `None` after `timeout`.
    pub fn run_until_agreed(&mut self, timeout: Duration) -> Option<Duration> {
        let (began, step) = (self.queue.now(), Duration::from_millis(50));
        while !self.agrees() {
            if self.queue.now() - began >= timeout {
                return None;
            }
            self.run(step);
        }
        Some(self.queue.now() - began)
    }

    fn happen(&mut self, event: Event) {
        let (Event::Datagram(place, _) | Event::Wake(place) | Event::Tick(place) | Event::Sync(place)) =
            &event;
        let (place, now) = (*place, self.base + self.queue.now());
        let member = &mut self.members[place];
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
                member.wakes = None;
                member.machine.handle_timeout(now);
            }
            Event::Tick(_) => {
                let me = member.signer.public();
                let lost = member.seeker.tick(&member.roster, me);
                member.machine.announce(now, lost);
                self.queue.push_at(self.queue.now() + TICK, Event::Tick(place));
            }
            Event::Sync(_) => {
                self.sync(place);
                self.queue.push_at(self.queue.now() + SYNC, Event::Sync(place));
            }
        }
        self.settle(place);
    }

    /// Anti-entropy: exchanges member records with a random live member, as velo-control does over a
    /// connection.
    fn sync(&mut self, place: usize) {
        let alive = |entry: &RosterEntry| entry.liveness == Liveness::Alive;
        let known = self.members[place].roster.iter().filter(|entry| alive(entry));
        let known: Vec<usize> = known
            .filter_map(|entry| self.places.get(&entry.member.record.gossip).copied())
            .filter(|other| *other != place)
            .collect();
        let Some(&other) = known.get(self.rng.random_range(0..known.len().max(1))) else { return };
        let cut = self.sides.as_ref().is_some_and(|sides| sides.get(place) != sides.get(other));
        let answers = &self.members[other];
        if cut || !answers.alive || answers.frozen_until > self.queue.now() {
            return;
        }
        for (from, to) in [(place, other), (other, place)] {
            let theirs = self.members[to].roster.versions();
            let (news, _) = self.members[from].roster.compare(&theirs);
            for record in news {
                self.members[to]
                    .roster
                    .merge(&CheckedMember::check(record, &CLUSTER).expect("a good record"));
            }
        }
    }

    /// Processes a node's pending datagrams and events, and schedules its next timeout.
    fn settle(&mut self, place: usize) {
        loop {
            let member = &mut self.members[place];
            if let Some((to, bytes)) = member.machine.poll_transmit() {
                self.send(place, to, bytes);
                continue;
            }
            match member.machine.poll_event() {
                Some(GossipEvent::Liveness(of, liveness)) => {
                    member.roster.set_liveness(of, liveness);
                    self.said.push(Said { at: self.queue.now(), by: place, of, liveness });
                }
                Some(GossipEvent::Record(record)) => drop(member.roster.merge(&record)),
                Some(_) => {}
                None => break,
            }
        }
        let member = &mut self.members[place];
        if let Some(due) = member.machine.poll_timeout() {
            let at = due.saturating_duration_since(self.base).max(self.queue.now());
            if member.wakes.is_none_or(|wakes| at < wakes) {
                member.wakes = Some(at);
                self.queue.push_at(at, Event::Wake(place));
            }
        }
    }

    fn send(&mut self, from: usize, to: SocketAddr, bytes: Vec<u8>) {
        self.datagrams += 1;
        let lost = self.rng.random_range(0..1000) < self.setting.lost_per_mille;
        let longest = self.setting.delay_max.as_nanos() as u64;
        let delay = Duration::from_nanos(self.rng.random_range(longest / 10..=longest));
        let Some(&place) = self.places.get(&to) else { return };
        let cut = self.sides.as_ref().is_some_and(|sides| sides.get(from) != sides.get(place));
        if !lost && !cut {
            self.queue.push_at(self.queue.now() + delay, Event::Datagram(place, bytes));
        }
    }
}

impl Member {
    fn record(&self) -> velo_proto::signed::Signed {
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
            room_bytes: 0,
            left: false,
        })
    }
}

/// Maximum time for a cluster to converge.
const PATIENCE: Duration = Duration::from_secs(120);

/// Crashes one node, and returns the detection time of each other node.
///
/// # Panics
/// If the cluster does not converge, or a node never detects the crash.
pub fn death(setting: Setting) -> Vec<Duration> {
    let mut world = World::new(setting);
    assert!(world.run_until_agreed(PATIENCE).is_some(), "seed {}: no cluster", setting.seed);
    let waited = Duration::from_millis(world.rng.random_range(0..10_000));
    world.run(waited);
    let place = world.rng.random_range(0..setting.nodes);
    let (dead, began) = (world.node(place), world.now());
    world.crash(place);
    world.run(Duration::from_secs(60));
    let mut knew = BTreeMap::new();
    for said in world.said().iter().filter(|said| said.of == dead && said.at >= began) {
        assert_eq!(said.liveness, Liveness::Down, "seed {}: a dead node is said to be alive", setting.seed);
        knew.entry(said.by).or_insert(said.at - began);
    }
    assert_eq!(knew.len(), setting.nodes - 1, "seed {}: not all know", setting.seed);
    knew.into_values().collect()
}

/// Pauses one node for 2 s of every 10. Returns the number of false failure reports and of datagrams.
///
/// # Panics
/// If the cluster does not converge.
pub fn frozen(setting: Setting, how_long: Duration) -> (usize, u64) {
    let mut world = World::new(setting);
    assert!(world.run_until_agreed(PATIENCE).is_some(), "seed {}: no cluster", setting.seed);
    let (began, place) = (world.now(), world.rng.random_range(0..setting.nodes));
    let before = world.said().len();
    while world.now() - began < how_long {
        world.freeze(place, Duration::from_secs(2));
        world.run(Duration::from_secs(10));
    }
    let deaths = world.said()[before..].iter().filter(|said| said.liveness == Liveness::Down).count();
    (deaths, world.datagrams())
}

/// Partitions a cluster for 60 s, and returns the time that it then needs to converge.
///
/// # Panics
/// If the cluster does not converge, before or after the partition.
pub fn partition(setting: Setting) -> Duration {
    let mut world = World::new(setting);
    assert!(world.run_until_agreed(PATIENCE).is_some(), "seed {}: no cluster", setting.seed);
    let half = world.rng.random_range(1..setting.nodes);
    world.cut(|place| place < half);
    world.run(Duration::from_secs(60));
    world.heal();
    world.run_until_agreed(PATIENCE).unwrap_or_else(|| panic!("seed {}: they never agree", setting.seed))
}
