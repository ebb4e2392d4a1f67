//! Assigns ids to index holders: two in each zone, chosen by rendezvous hashing over the live members.

use std::collections::BTreeMap;

use velo_object::NodeId;
use velo_object::rendezvous::{node_key, weight};

use crate::directory::Key;

/// Index holders of an id in each zone.
pub const PER_ZONE: usize = 2;
/// Maximum number of zones that index an id. If there are more, they are chosen by rendezvous weight.
const MAX_ZONES: usize = 8;

/// A live member. The start time is part of its identity, because a restart empties its index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Indexer {
    /// The member.
    pub node: NodeId,
    /// Its zone.
    pub zone: String,
    /// Start time of its control service, in ms since the Unix epoch.
    pub started_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Holder {
    node: NodeId,
    started_ms: u64,
    key: u64,
}

/// The assignment of id ranges to index holders.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Placement {
    zones: BTreeMap<String, Vec<Holder>>,
}

impl Placement {
    /// Creates the placement for these members.
    pub fn new(members: impl IntoIterator<Item = Indexer>) -> Self {
        let mut zones: BTreeMap<String, Vec<Holder>> = BTreeMap::new();
        for Indexer { node, zone, started_ms } in members {
            zones.entry(zone).or_default().push(Holder { node, started_ms, key: node_key(&node) });
        }
        zones.values_mut().for_each(|candidates| candidates.sort_by_key(|member| member.node));
        Self { zones }
    }

    /// Returns the number of members.
    pub fn member_count(&self) -> usize {
        self.zones.values().map(Vec::len).sum()
    }

    /// Returns the zone of a member.
    pub fn zone(&self, node: &NodeId) -> Option<&str> {
        let contains_node =
            |candidates: &[Holder]| candidates.binary_search_by_key(node, |member| member.node).is_ok();
        self.zones.iter().find(|(_, candidates)| contains_node(candidates)).map(|(zone, _)| zone.as_str())
    }

    /// Returns whether a node is in this placement.
    pub fn is_member(&self, node: &NodeId) -> bool {
        self.zone(node).is_some()
    }

    /// Returns the index holders of a range with their start times, those of the zone `near` first.
    pub fn holders(&self, range: u16, near: &str) -> Vec<(NodeId, u64)> {
        let top_by_weight = |candidates: &[Holder]| {
            let mut best = [(0, None); PER_ZONE];
            for member in candidates {
                let weight = weight(u64::from(range), member.key);
                let Some(index) = best.iter().position(|(other, held)| held.is_none() || weight > *other)
                else {
                    continue;
                };
                best[index..].rotate_right(1);
                best[index] = (weight, Some((member.node, member.started_ms)));
            }
            best
        };
        let mut zones: Vec<_> =
            self.zones.iter().map(|(zone, candidates)| (zone != near, top_by_weight(candidates))).collect();
        zones.sort_by_key(|(_, best)| std::cmp::Reverse(best[0].0));
        zones.truncate(MAX_ZONES);
        zones.sort_by_key(|(far, _)| *far);
        zones.into_iter().flat_map(|(_, best)| best).filter_map(|(_, holder)| holder).collect()
    }

    /// Returns the index holders of a key, those of the zone `near` first.
    pub fn holders_of_key(&self, key: Key, near: &str) -> Vec<NodeId> {
        self.holders(key.range(), near).into_iter().map(|(node, _)| node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(number: u32) -> Indexer {
        let node = NodeId::from_bytes(*blake3::hash(&number.to_le_bytes()).as_bytes());
        Indexer { node, zone: format!("z{}", number % 3), started_ms: 0 }
    }

    #[test]
    fn placement_is_balanced_and_stable_when_a_member_leaves() {
        let all = Placement::new((0..60).map(member));
        let without = Placement::new((1..60).map(member));
        let removed = member(0).node;
        let mut load: BTreeMap<NodeId, u32> = BTreeMap::new();
        for range in 0..u16::MAX {
            let holders = all.holders(range, "z1");
            assert_eq!(holders.len(), 3 * PER_ZONE);
            let zone = |node| (0..60).map(member).find(|other| other.node == node).map(|other| other.zone);
            assert!(range > 50 || holders[..2].iter().all(|(node, _)| zone(*node).as_deref() == Some("z1")));
            holders.iter().for_each(|(node, _)| *load.entry(*node).or_default() += 1);
            let after = without.holders(range, "z1");
            let changed = after.iter().filter(|holder| !holders.contains(holder)).count();
            assert_eq!(changed, usize::from(holders.iter().any(|(node, _)| *node == removed)));
        }
        let mean_load = 65_535 * 6 / 60;
        assert!(load.values().all(|load| load.abs_diff(mean_load) < mean_load / 10), "{load:?}");
    }

    #[test]
    fn a_restarted_member_is_a_new_index_holder() {
        let restarted = Indexer { started_ms: 1, ..member(0) };
        assert_ne!(Placement::new([member(0)]).holders(7, ""), Placement::new([restarted]).holders(7, ""));
        assert!(Placement::default().holders(7, "").is_empty());
    }
}
