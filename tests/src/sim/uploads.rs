//! Simulates concurrent S3 writes to one name, and checks the guarantees on the history of operations.
//!
//! The journals, timestamps, reservations and anti-entropy are the product's. The model interleaves the steps
//! of writes at random: read, reserve, store, push to each node, acknowledge. Nodes have skewed clocks, and
//! they crash, leave and are partitioned. Content and publications are not simulated.

use std::collections::BTreeMap;
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use velo_object::{BlobId, NodeId, SizedBlob};
use velo_peers::refs::RefName;
use velo_peers::uploads::{
    Attributes, Body, Hashed, Journals, KeyState, Record, Reservation, Reservations, Timestamp, Version,
    coordinator,
};

const NODES: usize = 4;
const KEYS: usize = 4;
const STEPS: u64 = 400;
const MAX_CONCURRENT_WRITES: usize = 5;

/// The events of a run, which show that it has exercised the guarantees.
#[derive(Debug, Default)]
pub struct Counts {
    /// Acknowledged writes.
    pub acknowledged: u64,
    /// Conditional writes that were checked for atomicity.
    pub conditional: u64,
    /// Refused reservations.
    pub conflicts: u64,
    /// Crashes, departures and partitions.
    pub faults: u64,
}

#[derive(Default)]
struct Node {
    journals: Journals,
    reservations: Reservations,
    /// Stored records, including some that are superseded.
    disk: BTreeMap<u128, Record>,
    clock_offset_ms: u64,
    side: bool,
    is_down: bool,
    has_left: bool,
}

enum Phase {
    Read,
    Reserve,
    Store,
    Push(Vec<usize>),
    Ended,
}

struct Write {
    node: usize,
    /// `None` for a replacement of the whole name.
    key: Option<String>,
    body: Body,
    is_conditional: bool,
    phase: Phase,
    timestamp: Option<Timestamp>,
    /// The last write of the key when it was read.
    seen: Option<Timestamp>,
    conflict: Option<Timestamp>,
    /// The step, the number of earlier faults, and the side of the partition at the start.
    started: (u64, u64, bool),
    stored: Option<Arc<Hashed>>,
    /// The step and the number of earlier faults at the acknowledgement.
    acknowledged: Option<(u64, u64)>,
}

struct World<'a> {
    seed: u64,
    rng: StdRng,
    name: RefName,
    nodes: Vec<Node>,
    history: Vec<Write>,
    step: u64,
    counts: &'a mut Counts,
}

fn id(node: usize) -> NodeId {
    NodeId::from_bytes([node as u8; 32])
}

/// Runs one seed. Panics if a guarantee is violated.
pub fn run(seed: u64, counts: &mut Counts) {
    let mut rng = StdRng::seed_from_u64(seed);
    let nodes =
        (0..NODES).map(|_| Node { clock_offset_ms: rng.random_range(0..300), ..Node::default() }).collect();
    let name = format!("run:{seed}").parse().expect("a name");
    let mut world = World { seed, rng, name, nodes, history: Vec::new(), step: 0, counts };
    for step in 0..STEPS {
        world.step = step;
        world.act();
    }
    world.heal();
    world.check_order();
    world.check_result();
}

impl World<'_> {
    fn act(&mut self) {
        let node = self.rng.random_range(0..NODES);
        let other = self.rng.random_range(0..NODES);
        let running: Vec<usize> = (0..self.history.len())
            .filter(|index| !matches!(self.history[*index].phase, Phase::Ended))
            .collect();
        match self.rng.random_range(0..100) {
            0..2 => self.fault(node),
            2..4 => self.pull(node, other, 0.5),
            4..24 if running.len() < MAX_CONCURRENT_WRITES && !self.nodes[node].is_down => self.start(node),
            _ if running.is_empty() => {}
            _ => {
                let index = running[self.rng.random_range(0..running.len())];
                self.advance(index);
            }
        }
    }

    /// Returns the nodes that `node` reaches, including itself.
    fn connected(&self, node: usize) -> Vec<usize> {
        let own = &self.nodes[node];
        (0..NODES)
            .filter(|other| {
                !own.is_down && !self.nodes[*other].is_down && self.nodes[*other].side == own.side
            })
            .collect()
    }

    fn fault(&mut self, node: usize) {
        self.counts.faults += 1;
        match self.rng.random_range(0..6) {
            0 | 1 => self.nodes.iter_mut().for_each(|node| node.side = self.rng.random()),
            2 => self.crash(node),
            // A node leaves for good only if another one has had the chance to get its records.
            3 if self.connected(node).len() > 1 => {
                self.connected(node).into_iter().for_each(|other| self.pull(other, node, 0.0));
                self.crash(node);
                self.nodes[node].has_left = true;
            }
            _ => self.reconnect(),
        }
    }

    fn crash(&mut self, index: usize) {
        self.history
            .iter_mut()
            .filter(|write| write.node == index)
            .for_each(|write| write.phase = Phase::Ended);
        let node = &mut self.nodes[index];
        let digest = node.journals.digest();
        (node.journals, node.reservations, node.is_down) =
            (Journals::default(), Reservations::default(), true);
        node.disk.values().for_each(|record| drop(node.journals.merge(Hashed::new(record.clone()))));
        assert_eq!(node.journals.digest(), digest, "seed {}: a restart changed the journal", self.seed);
    }

    fn reconnect(&mut self) {
        self.nodes.iter_mut().for_each(|node| (node.side, node.is_down) = (false, node.has_left));
    }

    fn heal(&mut self) {
        self.reconnect();
        (0..NODES * NODES).for_each(|pair| self.pull(pair / NODES, pair % NODES, 0.0));
    }

    /// Runs anti-entropy, in which each request fails with the probability `loss`.
    fn pull(&mut self, to: usize, from: usize, loss: f64) {
        if !self.connected(to).contains(&from) {
            return;
        }
        for bucket in self.nodes[to].journals.differing(self.nodes[from].journals.buckets()) {
            let mut next = Some(bucket);
            while let Some(start) = next.filter(|_| !self.rng.random_bool(loss)) {
                let page;
                (page, next) =
                    self.nodes[from].journals.missing(start, &self.nodes[to].journals.fingerprints(start), 1);
                page.into_iter().for_each(|record| self.store(to, Hashed::new(record)));
            }
        }
    }

    fn store(&mut self, node: usize, record: Arc<Hashed>) {
        let node = &mut self.nodes[node];
        if node.journals.accepts(&record, self.step) {
            node.disk.insert(record.hash, record.record.clone());
            let garbage = node.journals.merge(record);
            node.disk.retain(|hash, _| !garbage.contains(hash) || self.rng.random());
        }
    }

    fn start(&mut self, node: usize) {
        let key = format!("/{}", self.rng.random_range(0..KEYS));
        // A node writes one key at a time.
        let is_same = |write: &Write| write.node == node && write.key.as_ref() == Some(&key);
        if self.history.iter().any(|write| is_same(write) && !matches!(write.phase, Phase::Ended)) {
            return;
        }
        let content = SizedBlob { blob: BlobId::from_bytes(self.rng.random()), size_bytes: 1 };
        let (key, body) = match self.rng.random_range(0..30) {
            0 => (None, Body::Replaced(Version { id: None, number: self.step })),
            1..8 => (Some(key.clone()), Body::Key(key, KeyState::Deleted)),
            _ => (Some(key.clone()), Body::Key(key, KeyState::Object(content, Attributes::default()))),
        };
        self.history.push(Write {
            node,
            is_conditional: key.is_some() && self.rng.random(),
            key,
            body,
            phase: Phase::Read,
            timestamp: None,
            seen: None,
            conflict: None,
            started: (self.step, self.counts.faults, self.nodes[node].side),
            stored: None,
            acknowledged: None,
        });
    }

    fn advance(&mut self, index: usize) {
        let node = self.history[index].node;
        let connected = self.connected(node);
        let write = &mut self.history[index];
        match &mut write.phase {
            Phase::Read => {
                let Node { journals, clock_offset_ms, .. } = &self.nodes[node];
                write.seen = write.key.as_ref().and_then(|key| journals.get(&self.name)?.last_write(key));
                let timestamp = journals.timestamp(&self.name, id(node), self.step + clock_offset_ms);
                write.timestamp = Some(timestamp.max(Timestamp::after(write.conflict, id(node), 0)));
                write.phase = if write.key.is_some() { Phase::Reserve } else { Phase::Store };
            }
            Phase::Reserve => {
                let chosen = coordinator(&self.name, connected.into_iter().map(id)).expect("the node itself");
                let Node { journals, reservations, .. } = &mut self.nodes[usize::from(chosen.as_bytes()[0])];
                let reservation = Reservation {
                    name: self.name.clone(),
                    key: write.key.clone().expect("a key"),
                    timestamp: write.timestamp.expect("it was read"),
                    replaces: if write.is_conditional { write.seen } else { write.timestamp },
                };
                write.conflict = reservations.reserve(journals, reservation, self.step).err();
                self.counts.conflicts += u64::from(write.conflict.is_some());
                write.phase = match write.conflict {
                    None => Phase::Store,
                    Some(_) if self.rng.random_bool(0.3) => Phase::Ended,
                    Some(_) => Phase::Read,
                };
            }
            Phase::Store => {
                let timestamp = write.timestamp.expect("it was read");
                let record =
                    Hashed::new(Record { name: self.name.clone(), timestamp, body: write.body.clone() });
                (write.stored, write.phase) = (Some(Arc::clone(&record)), Phase::Push(connected));
                self.store(node, record);
            }
            Phase::Push(targets) if targets.is_empty() => {
                (write.acknowledged, write.phase) = (Some((self.step, self.counts.faults)), Phase::Ended);
                self.counts.acknowledged += 1;
            }
            Phase::Push(targets) => {
                let target = targets.swap_remove(self.rng.random_range(0..targets.len()));
                if let Some(record) = write.stored.clone().filter(|_| connected.contains(&target)) {
                    self.store(target, record);
                }
            }
            Phase::Ended => {}
        }
    }

    /// Checks the writes that ran on connected nodes between the same two faults.
    fn check_order(&mut self) {
        let undisturbed = self
            .history
            .iter()
            .filter(|write| write.acknowledged.is_some_and(|(_, faults)| faults == write.started.1));
        let undisturbed: Vec<&Write> = undisturbed.collect();
        let seed = self.seed;
        for write in &undisturbed {
            self.counts.conditional += u64::from(write.is_conditional);
            for other in undisturbed
                .iter()
                .filter(|other| (other.started.1, other.started.2) == (write.started.1, write.started.2))
            {
                if other.acknowledged.is_some_and(|(step, _)| step < write.started.0) {
                    assert!(other.timestamp < write.timestamp, "seed {seed}: an earlier write wins");
                    let is_affected = write.key.is_some() && (other.key.is_none() || other.key == write.key);
                    assert!(!is_affected || write.seen >= other.timestamp, "seed {seed}: a read was stale");
                }
                let is_between = write.seen < other.timestamp && other.timestamp < write.timestamp;
                assert!(
                    !(write.is_conditional && other.key == write.key && is_between),
                    "seed {seed}: a conditional write replaced an unseen write"
                );
            }
        }
    }

    /// Checks that every node has the last stored write of each key, unless the name was replaced later.
    fn check_result(&self) {
        let remaining: Vec<&Node> = self.nodes.iter().filter(|node| !node.has_left).collect();
        for key in (0..KEYS).map(|key| format!("/{key}")) {
            let writes =
                self.history.iter().filter(|write| write.key.as_ref().is_none_or(|other| *other == key));
            let last = writes
                .filter_map(|write| write.stored.as_ref())
                .max_by_key(|record| (record.timestamp, record.hash));
            let expected = last.filter(|record| matches!(record.body, Body::Key(..)));
            for node in &remaining {
                let actual = node.journals.get(&self.name).and_then(|journal| journal.get(&key));
                assert_eq!(actual, expected, "seed {}: {key}", self.seed);
                assert_eq!(node.journals.digest(), remaining[0].journals.digest(), "seed {}", self.seed);
            }
        }
    }
}
