//! Fault injection, and the effects of each fault on other nodes.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use velo_object::PieceSet;

use super::content::Content;
use super::network::{Links, Read};
use super::node::Node;
use super::setting::{GBIT, Setting};
use super::world::{Event, World, node_id};

/// Timeout of a session without traffic.
const SILENCE_NS: u64 = 20_000_000_000;
const STALLED_NS: u64 = 2_000_000_000;
/// Delay that each lost packet adds.
const RESENT_NS: u64 = 200_000_000;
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
pub fn chaos(seed: u64) -> Setting {
    let mut rng = StdRng::seed_from_u64(seed);
    let content = Content::shared();
    let mut setting = Setting::one_zone(seed, content.outboard().size_bytes(), 15, 0.1 * GBIT);
    let full = rng.random_range(1..=3);
    for node in &mut setting.nodes {
        node.up = rng.random_range(0.05..0.3) * GBIT;
        node.down = node.up;
        node.zone = u8::from(rng.random_bool(0.2));
    }
    setting.nodes[..full].iter_mut().for_each(|node| node.full = true);
    let units = setting.units();
    for _ in 0..rng.random_range(1..=8) {
        let at = rng.random_range(0..8_000_000);
        let node = rng.random_range(0..16);
        let later = at + rng.random_range(100_000..30_000_000);
        match rng.random_range(0..7) {
            0 => setting.faults.push((at, Fault::Crash { node, silent: rng.random() })),
            1 => {
                setting.faults.push((at, Fault::Crash { node, silent: rng.random() }));
                setting.faults.push((later, Fault::Restart(node)));
            }
            2 => {
                let side = (0..16).filter(|_| rng.random()).collect();
                setting.faults.push((at, Fault::Cut(side)));
                setting.faults.push((later, Fault::Heal));
            }
            3 => {
                let (to, lost) = (rng.random_range(0..16), rng.random_range(1..1000));
                setting.faults.push((at, Fault::Loss(node, to, lost)));
            }
            4 => setting.faults.push((at, Fault::Damage(node, rng.random_range(0..units)))),
            5 => setting.faults.push((at, Fault::Lie(node))),
            _ => setting.faults.push((at, Fault::Clock(node, rng.random_range(1_000..3_600_000_000)))),
        }
    }
    setting.in_flight = rng.random_range(2..=units);
    setting.content = Some(content);
    setting
}

impl World {
    pub(super) fn fault(&mut self, number: usize) {
        self.faults_left -= 1;
        match self.setting.faults[number].1.clone() {
            Fault::Crash { node, silent } => self.crash(node, silent),
            Fault::Restart(node) => self.restart(node),
            Fault::Cut(side) => {
                let cut: Vec<bool> = (0..self.nodes.len() as u32).map(|at| side.contains(&at)).collect();
                for (at, own) in cut.iter().enumerate() {
                    let lost = self.nodes[at].peers.iter().filter(|peer| cut[**peer as usize] != *own);
                    for peer in lost.copied().collect::<Vec<_>>() {
                        self.push(self.now + SILENCE_NS, Event::Lost { at: at as u32, peer });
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
                    let all = (0..self.setting.units()).map(|unit| (unit, unit % 2 == 0)).collect();
                    self.nodes[node as usize].news = all;
                    self.tell(node);
                }
            }
            Fault::Clock(node, by) => {
                self.nodes[node as usize].clock_us += by;
                self.push(self.now, Event::Wake(node));
                self.nodes[node as usize].wakes_ns = self.now;
            }
        }
    }

    fn crash(&mut self, at: u32, silent: bool) {
        let node = &mut self.nodes[at as usize];
        if !node.alive {
            return;
        }
        (node.alive, node.silent) = (false, silent);
        node.life += 1;
        node.listeners.clear();
        node.news.clear();
        self.unfinished -= usize::from(node.finished_ns.is_none());
        let sent_bytes = node.links.sent_bytes;
        let links = std::mem::replace(&mut node.links, Links { sent_bytes, ..Links::default() });
        let peers = std::mem::take(&mut node.peers);
        for read in links.queue.into_iter().chain(links.sending).filter(|_| silent) {
            self.stall(read);
        }
        let after = if silent { SILENCE_NS } else { 1000 * self.setting.latency_us };
        for peer in peers {
            self.push(self.now + after, Event::Lost { at: peer, peer: at });
        }
    }

    fn restart(&mut self, at: u32) {
        if self.nodes[at as usize].alive {
            return;
        }
        let fresh = Node::new(&self.setting, at as usize, &mut self.rng);
        let old = std::mem::replace(&mut self.nodes[at as usize], fresh);
        let node = &mut self.nodes[at as usize];
        (node.have, node.outboard, node.finished_ns) = (old.have, old.outboard, old.finished_ns);
        (node.damaged, node.lies, node.life) = (old.damaged, old.lies, old.life + 1);
        if node.finished_ns.is_none() {
            self.unfinished += 1;
            self.push(self.now, Event::Begin(at));
        }
    }

    /// Ends a session on one node, which reconnects if it is still incomplete.
    pub(super) fn lost(&mut self, at: u32, peer: u32) {
        let now = self.clock(at);
        let node = &mut self.nodes[at as usize];
        if !node.alive || !node.peers.remove(&peer) {
            return;
        }
        node.listeners.retain(|listener| *listener != peer);
        node.planner.remove_source(now, &node_id(peer as usize));
        if node.finished_ns.is_none() {
            self.push(self.now + REDIAL_NS, Event::Session(at, peer));
        }
        self.act(at);
    }

    /// Returns whether two nodes can connect. Otherwise the first retries later, while it is incomplete.
    pub(super) fn can_meet(&mut self, a: u32, b: u32) -> bool {
        let (one, other) = (&self.nodes[a as usize], &self.nodes[b as usize]);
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
            delay += RESENT_NS;
        }
        delay
    }

    /// Lets a read fail after the stall timeout.
    pub(super) fn stall(&mut self, read: Read) {
        self.push(self.now + STALLED_NS, Event::Failed(read, velo_swarm::Failure::Stalled));
    }

    /// Returns the pieces and holes that a node advertises.
    pub(super) fn said(&self, at: u32) -> (PieceSet, PieceSet) {
        let (node, units) = (&self.nodes[at as usize], self.setting.units());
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
