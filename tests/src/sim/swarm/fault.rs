//! Fault injection, and the effects of each fault on other nodes.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use velo_object::PieceSet;

use super::content::Content;
use super::network::{Links, Read};
use super::node::Node;
use super::scenario::{GBIT, Scenario};
use super::world::{Event, World, node_id};

/// Timeout of a session without traffic.
const SILENCE_NS: u64 = 20_000_000_000;
const STALLED_NS: u64 = 2_000_000_000;
/// Delay that each lost packet adds.
const RETRANSMIT_NS: u64 = 200_000_000;
/// Interval between connection attempts.
const REDIAL_NS: u64 = 1_000_000_000;

/// An injected fault. Nodes are identified by their index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    /// A node crashes.
    Crash {
        /// Index of the node.
        node: u32,
        /// Whether its machine fails too, so that peers notice only by timeouts.
        silent: bool,
    },
    /// A crashed node restarts with its previous pieces.
    Restart(u32),
    /// These nodes are partitioned from the others.
    Cut(Vec<u32>),
    /// The partition ends.
    Heal,
    /// Packet loss in one direction: sender, receiver, and lost packets per thousand.
    Loss(u32, u32, u32),
    /// A bit of a stored piece flips.
    Damage(u32, u64),
    /// A node starts to claim all pieces, and that half of them are holes.
    Lie(u32),
    /// A node's clock jumps ahead by this many microseconds.
    Clock(u32, u64),
}

/// Returns a scenario with 16 nodes, one to three seeders, and up to eight random faults during the transfer.
pub fn chaos(seed: u64) -> Scenario {
    let mut rng = StdRng::seed_from_u64(seed);
    let content = Content::shared();
    let mut scenario = Scenario::one_zone(seed, content.outboard().size_bytes(), 15, 0.1 * GBIT);
    let full = rng.random_range(1..=3);
    for node in &mut scenario.nodes {
        node.up = rng.random_range(0.05..0.3) * GBIT;
        node.down = node.up;
        node.zone = u8::from(rng.random_bool(0.2));
    }
    scenario.nodes[..full].iter_mut().for_each(|node| node.full = true);
    let units = scenario.units();
    for _ in 0..rng.random_range(1..=8) {
        let time_us = rng.random_range(0..8_000_000);
        let node = rng.random_range(0..16);
        let later = time_us + rng.random_range(100_000..30_000_000);
        match rng.random_range(0..7) {
            0 => scenario.faults.push((time_us, Fault::Crash { node, silent: rng.random() })),
            1 => {
                scenario.faults.push((time_us, Fault::Crash { node, silent: rng.random() }));
                scenario.faults.push((later, Fault::Restart(node)));
            }
            2 => {
                let side = (0..16).filter(|_| rng.random()).collect();
                scenario.faults.push((time_us, Fault::Cut(side)));
                scenario.faults.push((later, Fault::Heal));
            }
            3 => {
                let to = rng.random_range(0..16);
                let lost = rng.random_range(1..1000);
                scenario.faults.push((time_us, Fault::Loss(node, to, lost)));
            }
            4 => scenario.faults.push((time_us, Fault::Damage(node, rng.random_range(0..units)))),
            5 => scenario.faults.push((time_us, Fault::Lie(node))),
            _ => scenario.faults.push((time_us, Fault::Clock(node, rng.random_range(1_000..3_600_000_000)))),
        }
    }
    scenario.in_flight = rng.random_range(2..=units);
    scenario.content = Some(content);
    scenario
}

impl World {
    pub(super) fn fault(&mut self, number: usize) {
        self.faults_left -= 1;
        match self.scenario.faults[number].1.clone() {
            Fault::Crash { node, silent } => self.crash(node, silent),
            Fault::Restart(node) => self.restart(node),
            Fault::Cut(side) => {
                let cut: Vec<bool> =
                    (0..self.nodes.len() as u32).map(|node_index| side.contains(&node_index)).collect();
                for (node_index, own) in cut.iter().enumerate() {
                    let lost =
                        self.nodes[node_index].peers.iter().filter(|peer| cut[**peer as usize] != *own);
                    for peer in lost.copied().collect::<Vec<_>>() {
                        self.push(self.now + SILENCE_NS, Event::Lost { at: node_index as u32, peer });
                    }
                }
                self.cut = Some(cut);
            }
            Fault::Heal => self.cut = None,
            Fault::Loss(from, to, lost) => {
                self.lossy.insert((from, to), lost);
            }
            Fault::Damage(node, unit) => {
                self.nodes[node as usize].damaged.insert(unit);
            }
            Fault::Lie(node) => {
                self.nodes[node as usize].lies = true;
                if self.nodes[node as usize].alive {
                    let all = (0..self.scenario.units()).map(|unit| (unit, unit % 2 == 0));
                    all.for_each(|piece| self.nodes[node as usize].announcements.push(piece, true));
                    self.announce(node);
                }
            }
            Fault::Clock(node, by) => {
                self.nodes[node as usize].clock_us += by;
                self.push(self.now, Event::Wake(node));
                self.nodes[node as usize].wakes_ns = self.now;
            }
        }
    }

    fn crash(&mut self, node_index: u32, silent: bool) {
        let node = &mut self.nodes[node_index as usize];
        if !node.alive {
            return;
        }
        (node.alive, node.silent) = (false, silent);
        node.epoch += 1;
        node.announcements = Default::default();
        self.unfinished -= usize::from(node.finished_ns.is_none());
        let sent_bytes = node.links.sent_bytes;
        let links = std::mem::replace(&mut node.links, Links { sent_bytes, ..Links::default() });
        let peers = std::mem::take(&mut node.peers);
        for read in links.uplink.into_reads().filter(|_| silent) {
            self.stall(read);
        }
        let after = if silent { SILENCE_NS } else { 1000 * self.scenario.latency_us };
        for peer in peers {
            self.push(self.now + after, Event::Lost { at: peer, peer: node_index });
        }
    }

    fn restart(&mut self, node_index: u32) {
        if self.nodes[node_index as usize].alive {
            return;
        }
        let fresh = Node::new(&self.scenario, node_index as usize, &mut self.rng);
        let old = std::mem::replace(&mut self.nodes[node_index as usize], fresh);
        let node = &mut self.nodes[node_index as usize];
        (node.have, node.outboard, node.finished_ns) = (old.have, old.outboard, old.finished_ns);
        (node.damaged, node.lies, node.epoch) = (old.damaged, old.lies, old.epoch + 1);
        if node.finished_ns.is_none() {
            self.unfinished += 1;
            self.push(self.now, Event::Begin(node_index));
        }
    }

    /// Ends a session on one node, which reconnects if it is still incomplete.
    pub(super) fn lost(&mut self, node_index: u32, peer: u32) {
        let now = self.clock(node_index);
        let node = &mut self.nodes[node_index as usize];
        if !node.alive || !node.peers.remove(&peer) {
            return;
        }
        node.announcements.unsubscribe(peer);
        node.planner.remove_source(now, &node_id(peer as usize));
        if node.finished_ns.is_none() {
            self.push(self.now + REDIAL_NS, Event::Session(node_index, peer));
        }
        self.poll_planner(node_index);
    }

    /// Returns whether two nodes can connect. Otherwise the first retries later, while it is incomplete.
    pub(super) fn can_connect(&mut self, a: u32, b: u32) -> bool {
        let one = &self.nodes[a as usize];
        let other = &self.nodes[b as usize];
        let able = |node: &Node| node.alive && (node.pulls || node.have.is_full());
        // A half-open session is closed on both sides before it is established again.
        let half = one.peers.contains(&b) != other.peers.contains(&a);
        if one.alive && able(one) && able(other) && !self.is_cut(a, b) && !half {
            return true;
        }
        if half && one.alive && other.alive {
            self.lost(a, b);
            self.lost(b, a);
        }
        if self.nodes[a as usize].alive && self.nodes[a as usize].finished_ns.is_none() {
            self.push(self.now + REDIAL_NS, Event::Session(a, b));
        }
        false
    }

    pub(super) fn is_cut(&self, a: u32, b: u32) -> bool {
        self.cut.as_ref().is_some_and(|cut| cut[a as usize] != cut[b as usize])
    }

    /// Returns a random retransmission delay for a message.
    pub(super) fn delay(&mut self, from: u32, to: u32) -> u64 {
        let Some(&lost) = self.lossy.get(&(from, to)) else { return 0 };
        let mut delay = 0;
        while delay < STALLED_NS && self.rng.random_range(0..1000) < lost {
            delay += RETRANSMIT_NS;
        }
        delay
    }

    /// Lets a read fail after the stall timeout.
    pub(super) fn stall(&mut self, read: Read) {
        self.push(self.now + STALLED_NS, Event::Failed(read, velo_swarm::Failure::Stalled));
    }

    /// Returns the pieces and holes that a node advertises.
    pub(super) fn advertised(&self, node_index: u32) -> (PieceSet, PieceSet) {
        let node = &self.nodes[node_index as usize];
        let units = self.scenario.units();
        if !node.lies {
            return (node.have.clone(), PieceSet::default());
        }
        let mut holes = PieceSet::new(units);
        for unit in (0..units).step_by(2) {
            holes.insert(unit);
        }
        (PieceSet::full(units), holes)
    }
}
