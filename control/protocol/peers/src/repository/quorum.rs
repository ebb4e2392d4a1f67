//! The recorded replicas of a repository with `ack quorum`, and their two kinds of quorum.
//!
//! A push needs a *write quorum*: in more than half of the zones, at least half of the recorded nodes. A new primary
//! needs a *read quorum*: so many nodes that the others are no write quorum. So the two always share a node.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use velo_object::NodeId;

/// Maximum number of recorded nodes in a zone. Further replicas only serve clones.
const MAX_ZONE_NODES: usize = 3;

/// The nodes whose copies count, by zone. No zone is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaSet(BTreeMap<String, BTreeSet<NodeId>>);

/// A member that may be recorded.
#[derive(Debug, Clone)]
pub struct Candidate {
    /// Its id.
    pub node: NodeId,
    /// Its zone.
    pub zone: String,
    /// Whether it should give its place to another node of its zone, if there is one to spare.
    pub is_absent: bool,
}

impl ReplicaSet {
    /// Returns all nodes.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.0.values().flatten().copied()
    }

    /// Returns whether a node is recorded.
    pub fn contains(&self, node: NodeId) -> bool {
        self.0.values().any(|nodes| nodes.contains(&node))
    }

    /// Returns the zones in which fewer than half of the nodes are selected.
    pub fn missing_zones(&self, is_selected: impl Fn(NodeId) -> bool) -> Vec<&str> {
        let is_missing = |nodes: &BTreeSet<NodeId>| {
            2 * nodes.iter().filter(|node| is_selected(**node)).count() < nodes.len()
        };
        self.0.iter().filter(|(_, nodes)| is_missing(nodes)).map(|(zone, _)| zone.as_str()).collect()
    }

    /// Returns whether the selected nodes suffice for a push.
    pub fn has_write_quorum(&self, is_selected: impl Fn(NodeId) -> bool) -> bool {
        2 * self.missing_zones(is_selected).len() < self.0.len()
    }

    /// Returns whether the selected nodes include one of each write quorum.
    pub fn has_read_quorum(&self, is_selected: impl Fn(NodeId) -> bool) -> bool {
        !self.has_write_quorum(|node| !is_selected(node))
    }

    /// Chooses the next set among the candidates. It prefers the primary, and changes as little as possible.
    pub fn revised(&self, mut candidates: Vec<Candidate>, primary: NodeId) -> Self {
        candidates.sort_by_cached_key(|one| {
            (one.node != primary, one.is_absent, Reverse(self.contains(one.node)), one.node)
        });
        let mut zones = BTreeMap::<String, BTreeSet<NodeId>>::new();
        for Candidate { node, zone, .. } in candidates {
            let nodes = zones.entry(zone).or_default();
            if nodes.len() < MAX_ZONE_NODES {
                nodes.insert(node);
            }
        }
        Self(zones)
    }
}

/// The start of the hash of encoded [`Replicas`].
pub type ReplicasId = [u8; 16];

/// The recorded set, and its successor during a change. A push then needs a write quorum of both.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replicas {
    /// The set of which a write quorum has each acknowledged push.
    pub current: ReplicaSet,
    /// The set that is receiving the earlier pushes.
    pub next: Option<ReplicaSet>,
}

impl Replicas {
    /// Returns the id by which a [`Term`](super::Term) refers to them.
    pub fn id(&self) -> ReplicasId {
        let encoded = postcard::to_vec(self).expect("plain data");
        *blake3::hash(&encoded).as_bytes().first_chunk().expect("16 of 32 bytes")
    }

    /// Returns one or two sets.
    pub fn sets(&self) -> impl Iterator<Item = &ReplicaSet> {
        std::iter::once(&self.current).chain(&self.next)
    }

    /// Returns the nodes of both.
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.sets().flat_map(ReplicaSet::nodes).collect()
    }
}

impl From<ReplicaSet> for Replicas {
    fn from(current: ReplicaSet) -> Self {
        Self { current, next: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    /// Each letter is the zone of one node. Capitals are absent.
    fn revised(set: &ReplicaSet, zones: &str) -> ReplicaSet {
        let candidate = |(number, zone): (u8, char)| Candidate {
            node: node(number),
            zone: zone.to_lowercase().collect(),
            is_absent: zone.is_uppercase(),
        };
        set.revised((0..).zip(zones.chars()).map(candidate).collect(), node(0))
    }

    fn among(bits: u32) -> impl Fn(NodeId) -> bool {
        move |node| bits >> node.as_bytes()[0] & 1 == 1
    }

    #[test]
    fn each_read_quorum_meets_each_write_quorum() {
        for zones in ["a", "aa", "aaa", "ab", "abc", "abccc", "aabbcc", "abcd", "aaabbbccc"] {
            let set = revised(&ReplicaSet::default(), zones);
            let writes =
                Vec::from_iter((0..1 << zones.len()).filter(|bits| set.has_write_quorum(among(*bits))));
            for read in 0..1 << zones.len() {
                assert_eq!(
                    set.has_read_quorum(among(read)),
                    writes.iter().all(|write| write & read != 0),
                    "{zones}"
                );
            }
        }
    }

    #[test]
    fn zones_count_and_not_nodes() {
        let set = revised(&ReplicaSet::default(), "abccc");
        assert!(set.has_write_quorum(among(0b00011)) && !set.has_read_quorum(among(0b11100)));
        assert!(set.has_write_quorum(among(0b01110)) && set.has_read_quorum(among(0b01110)));
        assert_eq!(set.missing_zones(among(0b00101)), ["b", "c"]);
    }

    #[test]
    fn an_absent_node_keeps_its_place_unless_its_zone_has_another() {
        let set = revised(&ReplicaSet::default(), "abcccc");
        assert_eq!(Vec::from_iter(revised(&set, "aBCccc").nodes()), [0, 1, 3, 4, 5].map(node));
    }

    #[test]
    fn the_encoding_is_stable() {
        let replicas = Replicas::from(revised(&ReplicaSet::default(), "a"));
        assert_eq!(postcard::to_vec(&replicas), Ok([&b"\x01\x01a\x01"[..], &[0; 32], b"\x00"].concat()));
    }
}
