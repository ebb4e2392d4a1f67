//! Reads of segments from the origin on behalf of the cluster, modelled on `velo_upstream::imports`.

use rand::RngExt as _;
use velo_object::{NodeId, PIECE_BYTES, PieceSet};
use velo_proto::readers::{
    LIVENESS_TIMEOUT, RANGE_BYTES, RANGES, READ_BYTES, READER_TIMEOUT, ReaderState, ReaderTracker, Step,
    rank_readers,
};

use super::world::{Event, LATENCY_NS, SegmentState, World};

/// One-way latency to the origin.
const ORIGIN_LATENCY_NS: u64 = 10_000_000;
/// Maximum number of segments that a node reads concurrently.
const MAX_CONCURRENT_READS: usize = (READ_BYTES / (RANGES as u64 * RANGE_BYTES)) as usize;

/// Progress of a segment read.
#[derive(Debug, Default)]
pub(super) struct Read {
    started: bool,
    requested_bytes: u64,
    received_bytes: u64,
    outstanding: Vec<u64>,
}

impl World {
    pub(super) fn start_request(&mut self, node_index: u32, segment: usize, had: PieceSet) {
        let node = &self.nodes[node_index as usize];
        let nodes: Vec<NodeId> = (0..)
            .zip(&self.nodes)
            .filter(|(position, _)| !node.gone.contains(position))
            .map(|(_, node)| node.id)
            .collect();
        let wanted = &self.segments[segment];
        let following = ReaderTracker::new(self.instant(), &wanted.key, wanted.bytes, nodes);
        self.nodes[node_index as usize].parts.insert(segment, SegmentState::Requesting(following, had));
        self.send_request(node_index, segment);
    }

    pub(super) fn send_request(&mut self, node_index: u32, segment: usize) {
        let Some(SegmentState::Requesting(following, _)) =
            self.nodes[node_index as usize].parts.get(&segment)
        else {
            return;
        };
        let reader = self.indexes[&following.reader()];
        let other = &self.nodes[reader as usize];
        if reader == node_index {
            let progress = self.handle_request(node_index, segment);
            self.handle_response(node_index, segment, progress);
        } else if other.alive {
            self.push(self.now + LATENCY_NS, Event::Request { node: reader, by: node_index, segment });
        } else {
            let after = if other.silent { READER_TIMEOUT.as_nanos() as u64 } else { 2 * LATENCY_NS };
            self.push(
                self.now + after,
                Event::Response { node: node_index, segment, progress: Some(ReaderState::NoResponse) },
            );
        }
    }

    /// Queues a segment read if necessary, and returns its progress. `None` means that the segment is
    /// available.
    pub(super) fn handle_request(&mut self, node_index: u32, segment: usize) -> Option<ReaderState> {
        let known = self.segments[segment].holders > 0;
        let node = &mut self.nodes[node_index as usize];
        if !node.alive {
            return Some(ReaderState::NoResponse);
        }
        if node.stored[segment] || node.mapped[segment] && known {
            return None;
        }
        match node.reads.get(&segment) {
            Some(read) if read.started => Some(ReaderState::Reading(read.received_bytes)),
            Some(_) => Some(ReaderState::Queued(node.read_bytes)),
            None => {
                node.reads.insert(segment, Read::default());
                node.queued.push_back(segment);
                self.start_queued_read(node_index);
                Some(ReaderState::Queued(0))
            }
        }
    }

    fn start_queued_read(&mut self, node_index: u32) {
        let node = &mut self.nodes[node_index as usize];
        let reading = node.reads.values().filter(|read| read.started && !read.outstanding.is_empty()).count();
        if reading >= MAX_CONCURRENT_READS {
            return;
        }
        let Some(segment) = node.queued.pop_front() else { return };
        node.reads.entry(segment).or_default().started = true;
        self.reads += 1;
        for _ in 0..RANGES {
            self.request_range(node_index, segment);
        }
    }

    /// Requests the next range, if there is one.
    fn request_range(&mut self, node_index: u32, segment: usize) {
        let size_bytes = self.segments[segment].bytes;
        let Some(read) = self.nodes[node_index as usize].reads.get_mut(&segment) else { return };
        let bytes = RANGE_BYTES.min(size_bytes - read.requested_bytes);
        if bytes > 0 {
            read.requested_bytes += bytes;
            read.outstanding.push(bytes);
            let arrival_ns = self.queue_at_origin(bytes);
            self.push(arrival_ns, Event::Range { node: node_index, segment });
        }
    }

    /// Queues a request at the origin, and returns the arrival time of its response.
    fn queue_at_origin(&mut self, bytes: u64) -> u64 {
        self.origin_bytes += bytes;
        let duration_ns = (bytes as f64 / self.scenario.origin_rate * 1e9) as u64;
        self.origin_free_ns = self.origin_free_ns.max(self.now + ORIGIN_LATENCY_NS) + duration_ns;
        self.origin_free_ns + ORIGIN_LATENCY_NS
    }

    pub(super) fn handle_range(&mut self, node_index: u32, segment: usize) {
        if !self.nodes[node_index as usize].alive {
            return;
        }
        self.request_range(node_index, segment);
        let node = &mut self.nodes[node_index as usize];
        let Some(read) = node.reads.get_mut(&segment) else { return };
        let bytes = read.outstanding.remove(0);
        read.received_bytes += bytes;
        node.read_bytes += bytes;
        if read.outstanding.is_empty() {
            self.spot_check(node_index, segment);
            self.start_queued_read(node_index);
        }
    }

    /// Lets a second node read sample pieces from the origin. The segment is published afterwards.
    fn spot_check(&mut self, node_index: u32, segment: usize) {
        let node = &self.nodes[node_index as usize];
        let others = (0..)
            .zip(&self.nodes)
            .filter(|(position, _)| *position != node_index && !node.gone.contains(position));
        let others: Vec<NodeId> = others.map(|(_, node)| node.id).collect();
        let mut arrival_ns = self.now;
        for id in rank_readers(&self.segments[segment].key, others) {
            let second = self.indexes[&id] as usize;
            if !self.nodes[second].alive {
                arrival_ns += if self.nodes[second].silent {
                    LIVENESS_TIMEOUT.as_nanos() as u64
                } else {
                    2 * LATENCY_NS
                };
                continue;
            }
            let pieces = self.segments[segment].bytes.div_ceil(PIECE_BYTES);
            let rng = &mut self.rng;
            let chosen = self.nodes[second].spot_check.choose(pieces, || rng.random());
            arrival_ns += 4 * LATENCY_NS;
            for _ in chosen {
                arrival_ns = arrival_ns.max(self.queue_at_origin(PIECE_BYTES));
            }
            break;
        }
        self.push(arrival_ns, Event::Read { node: node_index, segment });
    }

    pub(super) fn handle_response(&mut self, node_index: u32, segment: usize, progress: Option<ReaderState>) {
        let now = self.instant();
        let node = &mut self.nodes[node_index as usize];
        let Some(SegmentState::Requesting(following, had)) =
            node.parts.get_mut(&segment).filter(|_| node.alive)
        else {
            return;
        };
        let Some(progress) = progress else {
            let had = std::mem::take(had);
            node.mapped[segment] = true;
            return self.start_fetch(node_index, segment, had);
        };
        match following.handle_state(now, progress) {
            Step::Poll(pause) => {
                self.push(
                    self.now + pause.as_nanos() as u64,
                    Event::SendRequest { node: node_index, segment },
                );
            }
            Step::GiveUp => self.give_up(),
        }
    }
}
