//! Chooses a bounded set of neighbours when many nodes hold or fetch the same content.
//!
//! A few nodes of each zone are its *gateways*. Only they read from seeds and other zones, and they divide
//! the pieces among themselves. So a seed sends about one copy per zone, however many nodes there are.
//! Rendezvous hashing chooses the gateways, so all nodes with the same candidates agree. Each node also
//! connects to some random nodes of its zone. Pieces spread over these connections, rarest first.

use std::collections::BTreeSet;

use velo_object::rendezvous::{blob_number, mix, node_key, weight};
use velo_object::{BlobId, NodeId};

/// Up to this many candidates, all nodes are neighbours and gateways.
const MAX_FULL_MESH: usize = 40;
const GATEWAYS_PER_ZONE: usize = 16;
/// Number of random neighbours that a node chooses in its zone. About as many choose it in turn.
const RANDOM_NEIGHBOURS: usize = 16;
/// A gateway connects to this many seeds, and to this many gateways of other zones.
const UPSTREAM_NEIGHBOURS: usize = 16;

/// A node that holds or fetches the content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Candidate {
    /// The node's id.
    pub node: NodeId,
    /// As in [`SourceInfo`](crate::SourceInfo).
    pub distance: u8,
    /// Whether the node is believed to have all of the content.
    pub full: bool,
}

/// The gateways of a zone: the nodes whose rendezvous weight reaches a threshold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Gateways {
    topic: u64,
    min_weight: u64,
}

impl Gateways {
    /// Every node is a gateway.
    pub const ALL: Self = Self { topic: 0, min_weight: 0 };

    pub(crate) fn contains(self, key: u64) -> bool {
        self.min_weight == 0 || weight(self.topic, key) >= self.min_weight
    }
}

/// Returns the gateways of the zone and the neighbours of node `local_node` for the content `topic`. Nodes
/// that choose `local_node` become additional neighbours. Each `round` gives other random neighbours.
pub fn neighbours(
    local_node: &NodeId,
    topic: &BlobId,
    candidates: &[Candidate],
    round: u64,
) -> (Gateways, Vec<NodeId>) {
    let seed_count = candidates.iter().filter(|candidate| candidate.full).count();
    if candidates.len() <= MAX_FULL_MESH {
        return (Gateways::ALL, candidates.iter().map(|candidate| candidate.node).collect());
    }
    // The directory uses the same weights, and returns the highest-ranked nodes to every requester.
    let topic = blob_number(topic);
    let local_key = node_key(local_node);
    let top_ranked =
        |pool: &mut dyn Iterator<Item = &Candidate>, count: usize, salt: u64| -> Vec<(u64, NodeId)> {
            let mut scored: Vec<_> =
                pool.map(|candidate| (weight(salt, node_key(&candidate.node)), candidate.node)).collect();
            scored.sort_unstable_by(|a, b| b.cmp(a));
            scored.truncate(count);
            scored
        };
    let is_in_zone = |candidate: &&Candidate| candidate.distance <= 1;
    let mut gateways =
        top_ranked(&mut candidates.iter().filter(is_in_zone).filter(|c| !c.full), GATEWAYS_PER_ZONE, topic);
    let random =
        top_ranked(&mut candidates.iter().filter(is_in_zone), RANDOM_NEIGHBOURS, mix(local_key ^ mix(round)));
    // If there are many seeds, their load need not be limited.
    let all_are_gateways = seed_count * 4 >= candidates.len() || gateways.len() < GATEWAYS_PER_ZONE;
    let local_weight = weight(topic, local_key);
    let last = gateways.last().map_or(0, |last| last.0);
    if !all_are_gateways && local_weight < last {
        return (Gateways { topic, min_weight: last }, random.into_iter().map(|(_, node)| node).collect());
    }
    // This node is a gateway, so it displaces the last one.
    gateways.truncate(GATEWAYS_PER_ZONE - 1);
    let min_weight = if all_are_gateways {
        0
    } else {
        gateways.last().map_or(local_weight, |last| last.0.min(local_weight))
    };
    let holders = top_ranked(&mut candidates.iter().filter(|c| c.full), UPSTREAM_NEIGHBOURS, local_key);
    let remote_gateways =
        top_ranked(&mut candidates.iter().filter(|c| !is_in_zone(c) && !c.full), UPSTREAM_NEIGHBOURS, topic);
    let chosen = random.into_iter().chain(gateways).chain(holders).chain(remote_gateways);
    let nodes: BTreeSet<NodeId> = chosen.map(|(_, node)| node).collect();
    (Gateways { topic, min_weight }, nodes.into_iter().collect())
}
