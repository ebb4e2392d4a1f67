//! Distribution of segments between nodes. Each node runs velod's planner.

use velo_object::{PIECE_BYTES, PieceSet};
use velo_proto::readers::HOLDER_CHECK_DELAY;
use velo_swarm::{Action, Arrival, BlobSpec, Candidate, Failure, Have, Known, SourceInfo, neighbours};

use super::world::{Event, LATENCY_NS, SegmentState, World};

/// Minimum interval between a node's announcements of new pieces.
const ANNOUNCE_INTERVAL_NS: u64 = 20_000_000;
/// Timeout of a read from a node that has crashed silently.
const STALLED_NS: u64 = 2_000_000_000;
/// Unit index that denotes the outboard.
const OUTBOARD: u64 = u64::MAX;

/// One read between two nodes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Transfer {
    tag: u64,
    reader: u32,
    server: u32,
    segment: usize,
    index: u64,
    bytes: u32,
    sent_ns: u64,
}

impl World {
    /// Records that a node has a complete segment.
    pub(super) fn store(&mut self, node_index: u32, segment: usize) {
        let node = &mut self.nodes[node_index as usize];
        if !std::mem::replace(&mut node.stored[segment], true) {
            node.mapped[segment] = true;
            self.segments[segment].holders += 1;
        }
    }

    pub(super) fn start_fetch(&mut self, node_index: u32, segment: usize, have: PieceSet) {
        let now_us = self.now / 1000;
        let wanted = &self.segments[segment];
        let node = &mut self.nodes[node_index as usize];
        if node.stored[segment] {
            return self.complete_segment(node_index, segment);
        }
        let (blob, known) = (wanted.blob, Known::Size(wanted.planned_bytes()));
        node.planner.add_blob(now_us, BlobSpec { blob, known, have: Some(have.clone()), priority: 1 });
        node.parts.insert(segment, SegmentState::Fetching { have, outboard: false, progress_ns: self.now });
        let others =
            (0..).zip(&self.nodes).filter(|(position, other)| *position != node_index && other.alive);
        let candidates =
            others.map(|(_, other)| Candidate { node: other.id, distance: 1, full: other.stored[segment] });
        let candidates: Vec<Candidate> = candidates.collect();
        let (gateways, chosen) = neighbours(&self.nodes[node_index as usize].id, &blob, &candidates, 0);
        self.nodes[node_index as usize].planner.set_gateways(now_us, &blob, gateways);
        let contacts = &mut self.segments[segment].neighbours;
        for other in chosen.iter().map(|id| self.indexes[id]) {
            if !contacts[node_index as usize].contains(&other) {
                contacts[node_index as usize].push(other);
                contacts[other as usize].push(node_index);
            }
        }
        for other in contacts[node_index as usize].clone() {
            self.send_have_map(other, node_index, segment);
            if self.send_have_map(node_index, other, segment) {
                self.poll_planner(other);
            }
        }
        self.poll_planner(node_index);
        self.push(
            self.now + HOLDER_CHECK_DELAY.as_nanos() as u64,
            Event::CheckStall { node: node_index, segment },
        );
    }

    /// Sends a node's have-map of a segment to a peer. Returns whether the peer's planner must be polled.
    fn send_have_map(&mut self, from: u32, to: u32, segment: usize) -> bool {
        let (now_us, wanted) = (self.now / 1000, &self.segments[segment]);
        let sender = &self.nodes[from as usize];
        let have = match sender.parts.get(&segment) {
            _ if !sender.alive => return false,
            _ if sender.stored[segment] => PieceSet::full(wanted.units),
            Some(SegmentState::Fetching { have, .. }) => have.clone(),
            _ => return false,
        };
        let (id, blob, has_pieces) = (sender.id, wanted.blob, have.count() > 0);
        let have = Have { size_bytes: Some(wanted.planned_bytes()), have, holes: PieceSet::default() };
        let node = &mut self.nodes[to as usize];
        if !node.alive || !matches!(node.parts.get(&segment), Some(SegmentState::Fetching { .. })) {
            return false;
        }
        if node.sources.insert(from) {
            node.planner.add_source(now_us, id, SourceInfo { distance: 1 });
        }
        node.planner.handle_have(now_us, &id, &blob, have);
        has_pieces
    }

    pub(super) fn announce(&mut self, from: u32) {
        let (now_us, id) = (self.now / 1000, self.nodes[from as usize].id);
        let mut new_pieces = std::mem::take(&mut self.nodes[from as usize].new_pieces);
        new_pieces.sort_unstable();
        for of_one in new_pieces.chunk_by(|a, b| a.0 == b.0) {
            let segment = of_one[0].0;
            let pieces: Vec<(u64, bool)> = of_one.iter().map(|(_, index)| (*index, false)).collect();
            for position in 0..self.segments[segment].neighbours[from as usize].len() {
                let to = self.segments[segment].neighbours[from as usize][position];
                let node = &mut self.nodes[to as usize];
                if node.alive && matches!(node.parts.get(&segment), Some(SegmentState::Fetching { .. })) {
                    let blob = &self.segments[segment].blob;
                    node.planner.handle_have_more(now_us, &id, blob, &pieces);
                    self.poll_planner(to);
                }
            }
        }
    }

    /// Executes the actions of a node's planner.
    pub(super) fn poll_planner(&mut self, node_index: u32) {
        let now_us = self.now / 1000;
        while let Some(action) = self.nodes[node_index as usize].planner.poll(now_us) {
            match action {
                Action::ReadOutboard { tag, node, blob, bytes, .. } => {
                    self.read(node_index, tag, self.indexes[&node], &blob, OUTBOARD, bytes as u32);
                }
                Action::ReadPiece { tag, node, blob, index, len } => {
                    self.read(node_index, tag, self.indexes[&node], &blob, index, len);
                }
                Action::BlobReady { blob } => {
                    let segment = self.segment_of(node_index, &blob);
                    self.nodes[node_index as usize].planner.remove_blob(now_us, &blob);
                    self.store(node_index, segment);
                    self.complete_segment(node_index, segment);
                }
                // Transfers in flight still arrive.
                Action::Cancel { .. } | Action::Drop { .. } => {}
                other => panic!("not expected of a blob whose size is known: {other:?}"),
            }
        }
        let node = &mut self.nodes[node_index as usize];
        let due_ns = node.planner.next_deadline().map_or(u64::MAX, |due| due.saturating_mul(1000));
        if due_ns < node.wakes_ns {
            node.wakes_ns = due_ns;
            self.push(due_ns.max(self.now), Event::Wake(node_index));
        }
    }

    fn segment_of(&self, node_index: u32, blob: &velo_object::BlobId) -> usize {
        let mut parts = self.nodes[node_index as usize].parts.keys();
        *parts.find(|segment| self.segments[**segment].blob == *blob).expect("it is under way")
    }

    fn read(
        &mut self,
        node_index: u32,
        tag: u64,
        server: u32,
        blob: &velo_object::BlobId,
        index: u64,
        bytes: u32,
    ) {
        let segment = self.segment_of(node_index, blob);
        let request_ns = self.now + LATENCY_NS;
        let real = if index == OUTBOARD { 0.0 } else { f64::from(bytes) / PIECE_BYTES as f64 };
        let duration_ns = (real * self.scenario.unit_bytes as f64 / self.scenario.node_rate * 1e9) as u64;
        let mut transfer = Transfer { tag, reader: node_index, server, segment, index, bytes, sent_ns: 0 };
        let from = &mut self.nodes[server as usize];
        let there = match from.parts.get(&segment) {
            _ if from.stored[segment] => true,
            Some(SegmentState::Fetching { outboard, .. }) if index == OUTBOARD => *outboard,
            Some(SegmentState::Fetching { have, .. }) => have.contains(index),
            _ => false,
        };
        if !from.alive {
            let after = if from.silent { STALLED_NS } else { 2 * LATENCY_NS };
            return self.push(self.now + after, Event::Failed(transfer, Failure::Stalled));
        }
        if !there {
            return self.push(request_ns + LATENCY_NS, Event::Failed(transfer, Failure::NotHere));
        }
        from.up_free_ns = from.up_free_ns.max(request_ns) + duration_ns;
        transfer.sent_ns = from.up_free_ns;
        let reader = &mut self.nodes[node_index as usize];
        // An idle downlink receives while the uplink sends, so it adds no time.
        reader.down_free_ns = (reader.down_free_ns + duration_ns).max(transfer.sent_ns + LATENCY_NS);
        let there = reader.down_free_ns;
        self.push(there, Event::Arrived(transfer));
    }

    pub(super) fn arrived(&mut self, transfer: Transfer) {
        let Transfer { tag, reader, server, segment, index, bytes, sent_ns } = transfer;
        if self.nodes[server as usize].died_ns < sent_ns {
            let after = if self.nodes[server as usize].silent { STALLED_NS } else { 0 };
            return self.push(self.now + after, Event::Failed(transfer, Failure::Stalled));
        }
        let (now_us, now) = (self.now / 1000, self.now);
        let node = &mut self.nodes[reader as usize];
        if !node.alive {
            return;
        }
        if index == OUTBOARD {
            node.planner.handle_outboard(now_us, tag);
            if let Some(SegmentState::Fetching { outboard, .. }) = node.parts.get_mut(&segment) {
                *outboard = true;
            }
        } else if node.planner.handle_piece_read(now_us, tag, bytes) == Arrival::Check {
            let Some(SegmentState::Fetching { have, progress_ns: moved_ns, .. }) =
                node.parts.get_mut(&segment)
            else {
                return;
            };
            have.insert(index);
            *moved_ns = now;
            node.planner.handle_verified(now_us, &self.segments[segment].blob, index);
            node.new_pieces.push((segment, index));
            if node.new_pieces.len() == 1 {
                let due = node.next_announce_ns.max(now);
                node.next_announce_ns = due + ANNOUNCE_INTERVAL_NS;
                self.push(due, Event::Announce(reader));
            }
        }
        self.poll_planner(reader);
    }

    pub(super) fn transfer_failed(&mut self, transfer: Transfer, failure: Failure) {
        if self.nodes[transfer.reader as usize].alive {
            let now_us = self.now / 1000;
            self.nodes[transfer.reader as usize].planner.handle_failed(now_us, transfer.tag, failure);
            self.poll_planner(transfer.reader);
        }
    }

    pub(super) fn lost(&mut self, node_index: u32, peer: u32) {
        let (now_us, id) = (self.now / 1000, self.nodes[peer as usize].id);
        let node = &mut self.nodes[node_index as usize];
        if node.alive && node.sources.remove(&peer) {
            node.planner.remove_source(now_us, &id);
            self.poll_planner(node_index);
        }
    }

    /// Requests a stalled segment from the origin again if no node has a complete copy.
    pub(super) fn check_stall(&mut self, node_index: u32, segment: usize) {
        let timeout = HOLDER_CHECK_DELAY.as_nanos() as u64;
        let node = &mut self.nodes[node_index as usize];
        let Some(SegmentState::Fetching { have, progress_ns: moved_ns, .. }) =
            node.parts.get(&segment).filter(|_| node.alive)
        else {
            return;
        };
        let (due, have) = (*moved_ns + timeout, have.clone());
        if self.now >= due && self.segments[segment].holders == 0 {
            node.planner.remove_blob(self.now / 1000, &self.segments[segment].blob);
            return self.start_request(node_index, segment, have);
        }
        let next = if self.now >= due { self.now + timeout } else { due };
        self.push(next, Event::CheckStall { node: node_index, segment });
    }
}
