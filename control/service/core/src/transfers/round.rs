//! Collects the responses of members to a search for content.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use velo_object::{BlobId, NodeId};
use velo_peers::messages::Holding;

/// Maximum wait for the first holder before a job starts without one.
pub(super) const FIRST_HOLDER_TIMEOUT: Duration = Duration::from_millis(800);

/// The responses to one search for the blobs of a job.
#[derive(Debug, Default)]
pub struct Round {
    pub(super) ids: Vec<BlobId>,
    /// Whether any member failed to respond.
    pub(super) has_unresponsive: bool,
    holders: BTreeSet<NodeId>,
    pullers: BTreeSet<NodeId>,
    /// Members that hold all requested blobs completely.
    complete: BTreeSet<NodeId>,
    /// Blobs of which some member has at least one piece.
    pub(super) available: HashSet<BlobId>,
    /// For each blob, the members that can read it from the origin, and the bytes that each has read.
    pub(super) origin_readers: HashMap<BlobId, HashMap<NodeId, u64>>,
    first_size_bytes: Option<u64>,
}

impl Round {
    pub(crate) fn of(ids: &[BlobId]) -> Self {
        Self { ids: ids.to_vec(), ..Self::default() }
    }

    /// Records a member's holdings, in the order of the request. `None` means no response.
    pub(crate) fn record(&mut self, node: NodeId, holdings: Option<&[Option<Holding>]>) {
        self.has_unresponsive |= holdings.is_none();
        let holdings = holdings.unwrap_or_default();
        let is_complete =
            |holding: &Option<Holding>| holding.as_ref().is_some_and(|had| had.complete && !had.pulling);
        if holdings.len() == self.ids.len() && holdings.iter().all(is_complete) {
            self.complete.insert(node);
        }
        let size_bytes = holdings.first().and_then(|first| first.as_ref()?.size_bytes);
        self.first_size_bytes = self.first_size_bytes.into_iter().chain(size_bytes).min();
        for (id, holding) in self.ids.iter().zip(holdings) {
            let Some(holding) = holding else { continue };
            if holding.complete || holding.pieces > 0 {
                self.holders.insert(node);
                self.available.insert(*id);
            }
            if holding.pulling {
                self.pullers.insert(node);
                let read = holding.origin_bytes.map(|bytes| (node, bytes));
                self.origin_readers.entry(*id).or_default().extend(read);
            }
        }
    }

    /// Records a member that the index lists, without asking it.
    pub(super) fn add_puller(&mut self, node: NodeId) {
        self.pullers.insert(node);
    }

    /// Returns the smallest size reported for the first blob. It is unverified.
    pub fn first_size_bytes(&self) -> Option<u64> {
        self.first_size_bytes
    }

    /// Returns the number of members that are fetching any of the blobs.
    pub(super) fn puller_count(&self) -> usize {
        self.pullers.len()
    }

    pub(crate) fn has_holder(&self) -> bool {
        !self.holders.is_empty()
    }

    /// Returns the members that hold or are fetching any of the blobs.
    pub fn sources(&self) -> Vec<NodeId> {
        self.holders.union(&self.pullers).copied().collect()
    }

    /// Returns the members that hold all blobs completely.
    pub(crate) fn complete(&self) -> Vec<NodeId> {
        self.complete.iter().copied().collect()
    }

    /// Returns the bytes that each member has read from the origin.
    pub(super) fn read_by_others(&self) -> HashMap<NodeId, u64> {
        let mut read = HashMap::new();
        for (node, bytes) in self.origin_readers.values().flatten() {
            *read.entry(*node).or_default() += bytes;
        }
        read
    }
}
