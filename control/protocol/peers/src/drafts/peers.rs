//! The other participants of a joint download, and those of them that this node fetches pieces from.

use std::collections::{BTreeSet, HashSet};

use velo_object::NodeId;

use crate::readers::rank_readers;

/// The number of sources among the participants that are known at one time. Pieces spread through all nodes, so a
/// node needs no session with their reader.
const SOURCES: usize = 16;

/// The participants that one node knows.
#[derive(Debug)]
pub struct Peers {
    local: NodeId,
    all: BTreeSet<NodeId>,
    sources: HashSet<NodeId>,
    has_grown: bool,
}

impl Peers {
    /// Creates the empty set of the node `local`.
    pub fn new(local: NodeId) -> Self {
        Self { local, all: BTreeSet::new(), sources: HashSet::new(), has_grown: false }
    }

    /// Records a participant.
    pub fn add(&mut self, node: NodeId) {
        self.has_grown |= node != self.local && self.all.insert(node);
    }

    /// Whether no other node has taken part.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Returns this node's position in an order of the participants on which all agree.
    pub fn rank(&self, key: &[u8; 32]) -> usize {
        let ranked = rank_readers(key, self.all.iter().copied().chain([self.local]).collect());
        ranked.into_iter().take_while(|node| *node != self.local).count()
    }

    /// Returns the nodes that have become sources since the last call. Their total grows with the logarithm of the
    /// number of participants.
    pub fn take_sources(&mut self) -> Vec<NodeId> {
        if !std::mem::take(&mut self.has_grown) {
            return Vec::new();
        }
        let ranked = rank_readers(self.local.as_bytes(), self.all.iter().copied().collect());
        ranked.into_iter().take(SOURCES).filter(|node| self.sources.insert(*node)).collect()
    }
}
