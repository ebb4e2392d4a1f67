//! Briefly withholds complete have-maps from the planner, until the other peers have responded.
//!
//! The planner must know the other pullers of a blob first. Otherwise each of them would read the same pieces
//! from the complete holder.

use velo_object::{BlobId, NodeId};
use velo_swarm::{Have, Planner};

use super::peer_table::PeerTable;

/// Duplicate reads of a blob up to this size cost almost nothing, so it gets the short delay.
const SMALL_BLOB_BYTES: u64 = 128 << 10;
const SHORT_DELAY_US: u64 = 30_000;
pub(super) const MAX_DELAY_US: u64 = 100_000;

#[derive(Debug)]
struct Entry {
    node: NodeId,
    blob: BlobId,
    have: Have,
    received_at: u64,
}

impl Entry {
    fn is_large(&self) -> bool {
        self.have.size_bytes.is_some_and(|size| size > SMALL_BLOB_BYTES)
    }

    fn delay_us(&self) -> u64 {
        if self.is_large() { MAX_DELAY_US } else { SHORT_DELAY_US }
    }

    fn deadline(&self) -> u64 {
        self.received_at + self.delay_us()
    }

    fn must_wait(&self, now: u64, peers: &PeerTable) -> bool {
        if !self.have.have.is_full() || now >= self.deadline() {
            return false;
        }
        peers.iter().any(|(node, peer)| {
            let connecting = self.is_large() && peer.is_connecting(now, self.delay_us());
            (connecting || peer.may_announce(now, &self.blob, self.delay_us())) && *node != self.node
        })
    }
}

#[derive(Debug, Default)]
pub(super) struct DeferredHaves(Vec<Entry>);

impl DeferredHaves {
    pub(super) fn push(&mut self, now: u64, node: NodeId, blob: BlobId, have: Have) {
        self.0.push(Entry { node, blob, have, received_at: now });
    }

    pub(super) fn remove(&mut self, node: NodeId, blob: BlobId) {
        self.0.retain(|entry| entry.node != node || entry.blob != blob);
    }

    pub(super) fn remove_peer(&mut self, node: NodeId) {
        self.0.retain(|entry| entry.node != node);
    }

    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.0.iter().map(Entry::deadline).min()
    }

    /// Passes all have-maps that need not wait any longer to the planner.
    pub(super) fn release(&mut self, now: u64, peers: &PeerTable, planner: &mut Planner) {
        for entry in self.0.extract_if(.., |entry| !entry.must_wait(now, peers)) {
            planner.handle_have(now, &entry.node, &entry.blob, entry.have);
        }
    }
}
