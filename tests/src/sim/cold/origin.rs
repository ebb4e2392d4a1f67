//! Reads of segments from the origin on behalf of the cluster, modelled on `control/daemon/src/imports`.

use rand::RngExt as _;
use velo_object::{NodeId, PIECE_BYTES, PieceSet};
use velo_proto::readers::{
    ANSWER, Following, RANGE_BYTES, RANGES, READ_BYTES, SIGN_OF_LIFE, Said, Step, in_order,
};

use super::world::{Event, LATENCY_NS, Part, World};

/// One-way latency to the origin.
const ORIGIN_LATENCY_NS: u64 = 10_000_000;
/// Maximum number of segments that a node reads concurrently.
const TURNS: usize = (READ_BYTES / (RANGES as u64 * RANGE_BYTES)) as usize;

/// Progress of a segment read.
#[derive(Debug, Default)]
pub(super) struct Read {
    begun: bool,
    asked_bytes: u64,
    came_bytes: u64,
    outstanding: Vec<u64>,
}

impl World {
    pub(super) fn begin_asking(&mut self, at: u32, segment: usize, had: PieceSet) {
        let node = &self.nodes[at as usize];
        let nodes: Vec<NodeId> = (0..)
            .zip(&self.nodes)
            .filter(|(place, _)| !node.gone.contains(place))
            .map(|(_, node)| node.id)
            .collect();
        let wanted = &self.segments[segment];
        let following = Following::new(self.instant(), &wanted.key, wanted.bytes, nodes);
        self.nodes[at as usize].parts.insert(segment, Part::Asking(following, had));
        self.ask(at, segment);
    }

    pub(super) fn ask(&mut self, at: u32, segment: usize) {
        let Some(Part::Asking(following, _)) = self.nodes[at as usize].parts.get(&segment) else { return };
        let reader = self.places[&following.reader()];
        let other = &self.nodes[reader as usize];
        if reader == at {
            let said = self.fetching(at, segment);
            self.heard(at, segment, said);
        } else if other.alive {
            self.push(self.now + LATENCY_NS, Event::Asked { node: reader, by: at, segment });
        } else {
            let after = if other.silent { ANSWER.as_nanos() as u64 } else { 2 * LATENCY_NS };
            self.push(self.now + after, Event::Said { node: at, segment, said: Some(Said::Nothing) });
        }
    }

    /// Queues a segment read if necessary, and returns its progress. `None` means that the segment is
    /// available.
    pub(super) fn fetching(&mut self, at: u32, segment: usize) -> Option<Said> {
        let known = self.segments[segment].holders > 0;
        let node = &mut self.nodes[at as usize];
        if !node.alive {
            return Some(Said::Nothing);
        }
        if node.stored[segment] || node.mapped[segment] && known {
            return None;
        }
        match node.reads.get(&segment) {
            Some(read) if read.begun => Some(Said::Reading(read.came_bytes)),
            Some(_) => Some(Said::Queued(node.read_bytes)),
            None => {
                node.reads.insert(segment, Read::default());
                node.queued.push_back(segment);
                self.next_turn(at);
                Some(Said::Queued(0))
            }
        }
    }

    fn next_turn(&mut self, at: u32) {
        let node = &mut self.nodes[at as usize];
        let reading = node.reads.values().filter(|read| read.begun && !read.outstanding.is_empty()).count();
        if reading >= TURNS {
            return;
        }
        let Some(segment) = node.queued.pop_front() else { return };
        node.reads.entry(segment).or_default().begun = true;
        self.reads += 1;
        for _ in 0..RANGES {
            self.ask_origin(at, segment);
        }
    }

    /// Requests the next range, if there is one.
    fn ask_origin(&mut self, at: u32, segment: usize) {
        let all = self.segments[segment].bytes;
        let Some(read) = self.nodes[at as usize].reads.get_mut(&segment) else { return };
        let bytes = RANGE_BYTES.min(all - read.asked_bytes);
        if bytes > 0 {
            read.asked_bytes += bytes;
            read.outstanding.push(bytes);
            let there = self.origin_sends(bytes);
            self.push(there, Event::Range { node: at, segment });
        }
    }

    /// Queues a request at the origin, and returns the arrival time of its response.
    fn origin_sends(&mut self, bytes: u64) -> u64 {
        self.origin_bytes += bytes;
        let takes = (bytes as f64 / self.setting.origin_rate * 1e9) as u64;
        self.origin_free_ns = self.origin_free_ns.max(self.now + ORIGIN_LATENCY_NS) + takes;
        self.origin_free_ns + ORIGIN_LATENCY_NS
    }

    pub(super) fn range_came(&mut self, at: u32, segment: usize) {
        if !self.nodes[at as usize].alive {
            return;
        }
        self.ask_origin(at, segment);
        let node = &mut self.nodes[at as usize];
        let Some(read) = node.reads.get_mut(&segment) else { return };
        let bytes = read.outstanding.remove(0);
        read.came_bytes += bytes;
        node.read_bytes += bytes;
        if read.outstanding.is_empty() {
            self.second_look(at, segment);
            self.next_turn(at);
        }
    }

    /// Lets a second node read sample pieces from the origin. The segment is published afterwards.
    fn second_look(&mut self, at: u32, segment: usize) {
        let node = &self.nodes[at as usize];
        let others = (0..).zip(&self.nodes).filter(|(place, _)| *place != at && !node.gone.contains(place));
        let others: Vec<NodeId> = others.map(|(_, node)| node.id).collect();
        let mut there = self.now;
        for id in in_order(&self.segments[segment].key, others) {
            let second = self.places[&id] as usize;
            if !self.nodes[second].alive {
                there +=
                    if self.nodes[second].silent { SIGN_OF_LIFE.as_nanos() as u64 } else { 2 * LATENCY_NS };
                continue;
            }
            let pieces = self.segments[segment].bytes.div_ceil(PIECE_BYTES);
            let rng = &mut self.rng;
            let chosen = self.nodes[second].look.choose(pieces, || rng.random());
            there += 4 * LATENCY_NS;
            for _ in chosen {
                there = there.max(self.origin_sends(PIECE_BYTES));
            }
            break;
        }
        self.push(there, Event::Read { node: at, segment });
    }

    pub(super) fn heard(&mut self, at: u32, segment: usize, said: Option<Said>) {
        let now = self.instant();
        let node = &mut self.nodes[at as usize];
        let Some(Part::Asking(following, had)) = node.parts.get_mut(&segment).filter(|_| node.alive) else {
            return;
        };
        let Some(said) = said else {
            let had = std::mem::take(had);
            node.mapped[segment] = true;
            return self.begin_getting(at, segment, had);
        };
        match following.heard(now, said) {
            Step::PeerRequest(pause) => {
                self.push(self.now + pause.as_nanos() as u64, Event::Ask { node: at, segment });
            }
            Step::GiveUp => self.give_up(),
        }
    }
}
