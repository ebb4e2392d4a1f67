//! Distribution of pieces between nodes. Each node runs velod's planner.

use velo_object::{PIECE_BYTES, PieceSet};
use velo_swarm::{Action, Arrival, Failure, Have, SourceInfo};

use super::world::{Event, LATENCY_NS, World};

/// Minimum interval between a node's announcements of new pieces.
const ANNOUNCE_INTERVAL_NS: u64 = 20_000_000;
/// Timeout of a read from a node that has crashed silently.
const STALLED_NS: u64 = 2_000_000_000;

/// One read between two nodes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Transfer {
    tag: u64,
    reader: u32,
    server: u32,
    index: u64,
    bytes: u32,
    sent_ns: u64,
}

impl World {
    /// Makes two nodes sources of each other.
    pub(super) fn connect(&mut self, first: u32, second: u32) {
        for (from, to) in [(first, second), (second, first)] {
            let now_us = self.now / 1000;
            let sender = &self.nodes[from as usize];
            let size_bytes = Some(self.units * PIECE_BYTES);
            let have = Have { size_bytes, have: sender.have.clone(), holes: PieceSet::default() };
            let id = sender.id;
            let is_alive = sender.alive;
            let node = &mut self.nodes[to as usize];
            if is_alive && node.alive && node.neighbours.insert(from) {
                node.planner.add_source(now_us, id, SourceInfo { distance: 1 });
                node.planner.handle_have(now_us, &id, &self.draft, have);
                self.poll_planner(to);
            }
        }
    }

    /// Records a verified piece, and announces it.
    pub(super) fn add_piece(&mut self, node_index: u32, index: u64) {
        let node = &mut self.nodes[node_index as usize];
        if !node.have.insert(index) {
            return;
        }
        node.planner.handle_verified(self.now / 1000, &self.draft, index);
        node.new_pieces.push((index, false));
        let is_complete = node.have.is_full();
        if node.new_pieces.len() == 1 {
            let due = node.next_announce_ns.max(self.now);
            node.next_announce_ns = due + ANNOUNCE_INTERVAL_NS;
            self.push(due, Event::Announce(node_index));
        }
        if is_complete {
            self.finish(node_index);
        }
    }

    pub(super) fn announce(&mut self, from: u32) {
        let sender = &mut self.nodes[from as usize];
        let id = sender.id;
        let pieces = std::mem::take(&mut sender.new_pieces);
        for to in sender.neighbours.clone() {
            let node = &mut self.nodes[to as usize];
            if node.alive && node.finished_ns.is_none() {
                node.planner.handle_have_more(self.now / 1000, &id, &self.draft, &pieces);
                self.poll_planner(to);
            }
        }
    }

    /// Executes the actions of a node's planner.
    pub(super) fn poll_planner(&mut self, node_index: u32) {
        let now_us = self.now / 1000;
        while let Some(action) = self.nodes[node_index as usize].planner.poll(now_us) {
            match action {
                Action::ReadPiece { tag, node, index, len, .. } => {
                    self.read(node_index, tag, self.indexes[&node], index, len);
                }
                // Transfers in flight still arrive.
                Action::BlobReady { .. } | Action::Cancel { .. } | Action::Drop { .. } => {}
                other => panic!("not expected of a draft: {other:?}"),
            }
        }
        let node = &mut self.nodes[node_index as usize];
        let due_ns = node.planner.next_deadline().map_or(u64::MAX, |due| due.saturating_mul(1000));
        if due_ns < node.wakes_ns {
            node.wakes_ns = due_ns;
            self.push(due_ns.max(self.now), Event::Wake(node_index));
        }
    }

    fn read(&mut self, node_index: u32, tag: u64, server: u32, index: u64, bytes: u32) {
        let request_ns = self.now + LATENCY_NS;
        let duration_ns = (self.scenario.unit_bytes as f64 / self.scenario.node_rate * 1e9) as u64;
        let mut transfer = Transfer { tag, reader: node_index, server, index, bytes, sent_ns: 0 };
        let from = &mut self.nodes[server as usize];
        if !from.alive {
            let after = if from.silent { STALLED_NS } else { 2 * LATENCY_NS };
            return self.push(self.now + after, Event::Failed(transfer, Failure::Stalled));
        }
        if !from.have.contains(index) {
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
        let Transfer { tag, reader, server, index, bytes, sent_ns } = transfer;
        if self.nodes[server as usize].died_ns < sent_ns {
            let after = if self.nodes[server as usize].silent { STALLED_NS } else { 0 };
            return self.push(self.now + after, Event::Failed(transfer, Failure::Stalled));
        }
        let node = &mut self.nodes[reader as usize];
        if !node.alive {
            return;
        }
        if node.planner.handle_piece_read(self.now / 1000, tag, bytes) == Arrival::Check {
            node.from_peers += 1;
            self.add_piece(reader, index);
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
        let now_us = self.now / 1000;
        let id = self.nodes[peer as usize].id;
        let node = &mut self.nodes[node_index as usize];
        if node.alive && node.neighbours.remove(&peer) {
            node.planner.remove_source(now_us, &id);
            self.poll_planner(node_index);
        }
    }
}
