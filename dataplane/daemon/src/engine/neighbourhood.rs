//! A job's candidate sources, and the subset that it connects to: its *neighbours*.
//!
//! With few candidates, all are neighbours. Otherwise [`velo_swarm::neighbours`] selects them. Unreachable
//! neighbours are replaced, and the selection rotates while the job makes no progress.

use std::collections::{BTreeMap, BTreeSet};

use velo_object::{BlobId, NodeId};
use velo_swarm::{Candidate, Gateways, neighbours};

const MAX_CANDIDATES: usize = 4096;
/// Interval between selections, if there are more candidates than neighbours.
const RESELECT_INTERVAL_US: u64 = 5_000_000;
/// Time without progress before the selection rotates. It is long because many nodes have nothing at first.
const ROTATE_AFTER_US: u64 = 8_000_000;
/// Number of complete holders added to a rotated selection.
const EXTRA_HOLDERS: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Neighbourhood {
    /// Nodes that may have content, and whether each has all of it.
    candidates: BTreeMap<NodeId, bool>,
    neighbours: BTreeSet<NodeId>,
    gateways: Gateways,
    /// Number of rotations since the last progress.
    rotation: u64,
    rotated_at: u64,
    reselect_at: u64,
}

/// The difference between two selections.
pub(super) struct SelectionChange {
    pub(super) added: Vec<NodeId>,
    pub(super) removed: Vec<NodeId>,
    /// The new zone gateways, if they changed.
    pub(super) gateways: Option<Gateways>,
}

impl Neighbourhood {
    pub(super) fn neighbours(&self) -> &BTreeSet<NodeId> {
        &self.neighbours
    }

    pub(super) fn gateways(&self) -> Gateways {
        self.gateways
    }

    /// Returns all candidates, neighbours first.
    pub(super) fn candidates(&self) -> impl Iterator<Item = &NodeId> {
        self.neighbours.iter().chain(self.candidates.keys().filter(|node| !self.neighbours.contains(*node)))
    }

    /// Adds candidates. Returns whether anything changed.
    pub(super) fn add_candidates(&mut self, nodes: &[NodeId], complete: bool) -> bool {
        let mut changed = false;
        for node in nodes {
            let has_capacity = self.candidates.len() < MAX_CANDIDATES;
            match self.candidates.get_mut(node) {
                Some(is_complete) => changed |= complete && !std::mem::replace(is_complete, complete),
                None if has_capacity => changed |= self.candidates.insert(*node, complete).is_none(),
                None => {}
            }
        }
        changed
    }

    pub(super) fn is_selection_due(&self, now: u64) -> bool {
        now >= self.reselect_at && self.candidates.len() > self.neighbours.len()
    }

    /// Schedules a selection of other neighbours if the job has made no progress for a long time.
    pub(super) fn rotate_if_stalled(&mut self, now: u64, progress_at: u64) {
        let stalled = now >= progress_at.max(self.rotated_at) + ROTATE_AFTER_US;
        if self.candidates.len() > self.neighbours.len() && stalled {
            self.rotation += 1;
            (self.rotated_at, self.reselect_at) = (now, now);
        }
    }

    /// Resets the rotation, so that the complete holders do not become the neighbours of every node.
    pub(super) fn record_progress(&mut self) {
        self.rotation = 0;
    }

    /// Selects the neighbours. Unavailable nodes are excluded only if there are spare candidates.
    pub(super) fn select(
        &mut self,
        now: u64,
        local_node: &NodeId,
        topic: &BlobId,
        distance: impl Fn(&NodeId) -> u8,
        is_available: impl Fn(&NodeId) -> bool,
    ) -> SelectionChange {
        self.reselect_at = now + RESELECT_INTERVAL_US;
        let candidate =
            |(node, full): (&NodeId, &bool)| Candidate { node: *node, distance: distance(node), full: *full };
        let mut candidates: Vec<Candidate> = self.candidates.iter().map(candidate).collect();
        let (mut gateways, mut chosen) = self.choose(local_node, topic, candidates.clone());
        if chosen.len() < candidates.len() {
            candidates.retain(|candidate| is_available(&candidate.node));
            (gateways, chosen) = self.choose(local_node, topic, candidates);
        }
        let change = SelectionChange {
            added: chosen.difference(&self.neighbours).copied().collect(),
            removed: self.neighbours.difference(&chosen).copied().collect(),
            gateways: (gateways != self.gateways).then_some(gateways),
        };
        (self.neighbours, self.gateways) = (chosen, gateways);
        change
    }

    fn choose(
        &self,
        local_node: &NodeId,
        topic: &BlobId,
        mut candidates: Vec<Candidate>,
    ) -> (Gateways, BTreeSet<NodeId>) {
        let (gateways, chosen) = neighbours(local_node, topic, &candidates, self.rotation);
        if self.rotation == 0 || chosen.len() == candidates.len() {
            return (gateways, chosen.into_iter().collect());
        }
        candidates.retain(|candidate| candidate.full);
        let offset = EXTRA_HOLDERS * self.rotation as usize % candidates.len().max(1);
        let holders = candidates.iter().cycle().skip(offset).take(EXTRA_HOLDERS).map(|holder| holder.node);
        (Gateways::ALL, chosen.into_iter().chain(holders).collect())
    }
}
