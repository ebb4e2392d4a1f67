//! Chooses the members that keep a copy, from the policy, the live members and the existing copies. They are
//! spread over the zones, and within a zone an existing copy stays where it is.

use std::collections::{BTreeMap, HashMap};

use velo_object::rendezvous::{node_key, weight};
use velo_object::{BlobId, NodeId};

use crate::replication::CopyRequirement;

/// A live member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// The member.
    pub node: NodeId,
    /// Its zone.
    pub zone: String,
    /// Space available in its store.
    pub free_bytes: u64,
}

/// The state of a copy. Greater is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CopyStage {
    /// Being fetched.
    Fetching,
    /// Complete, but evictable.
    Complete,
    /// Possibly pinned, on a member that does not answer.
    Absent,
    /// Complete, and pinned for its policy.
    Pinned,
}

/// The desired placement of one policy's copies.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CopyPlacement {
    /// Members that must keep a copy.
    pub chosen: Vec<NodeId>,
    /// Number of copies that cannot be placed, by required zone. `None` stands for any zone.
    pub unplaced: BTreeMap<Option<String>, u16>,
}

/// Returns the seed with which an id ranks the members.
pub(super) fn seed(id: &BlobId) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = *id.as_bytes();
    u64::from_le_bytes([a, b, c, d, e, f, g, h])
}

/// Chooses the holders. `copies` are those of live members. A new holder needs `size_bytes` of space.
pub fn place(
    id: &BlobId,
    requirement: &CopyRequirement,
    candidates: &[Candidate],
    copies: &BTreeMap<NodeId, CopyStage>,
    size_bytes: u64,
) -> CopyPlacement {
    let seed = seed(id);
    let mut remaining: Vec<&Candidate> = candidates.iter().collect();
    remaining.sort_by_cached_key(|candidate| std::cmp::Reverse(weight(seed, node_key(&candidate.node))));
    let mut placement = CopyPlacement::default();
    let mut in_zone: HashMap<&str, u16> = HashMap::new();
    // Prefer the zone with the fewest copies, then the best existing copy, then rendezvous weight.
    let mut choose = |zone: Option<&str>, placement: &mut CopyPlacement| {
        let fits = |candidate: &Candidate| {
            copies.contains_key(&candidate.node) || candidate.free_bytes >= size_bytes
        };
        let eligible = remaining
            .iter()
            .enumerate()
            .filter(|(_, candidate)| zone.is_none_or(|zone| candidate.zone == zone) && fits(candidate));
        let best = eligible.min_by_key(|(_, candidate)| {
            let copy = copies.get(&candidate.node);
            let zone_copies = in_zone.get(candidate.zone.as_str()).copied().unwrap_or_default();
            (zone_copies, std::cmp::Reverse(copy))
        });
        let Some((index, _)) = best else {
            *placement.unplaced.entry(zone.map(str::to_owned)).or_default() += 1;
            return;
        };
        let candidate = remaining.remove(index);
        *in_zone.entry(candidate.zone.as_str()).or_default() += 1;
        placement.chosen.push(candidate.node);
    };
    for (zone, count) in &requirement.zones {
        (0..*count).for_each(|_| choose(Some(zone), &mut placement));
    }
    let any_zone_copies = requirement.copies - requirement.zones.values().sum::<u16>();
    (0..any_zone_copies).for_each(|_| choose(None, &mut placement));
    placement
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(n: u8) -> NodeId {
        NodeId::from_bytes([n; 32])
    }

    /// Three in each of the zones a, b and c: 0 to 2, 3 to 5, 6 to 8.
    fn candidates() -> Vec<Candidate> {
        let candidate = |n: u8| Candidate {
            node: node(n),
            zone: ["a", "b", "c"][usize::from(n / 3)].to_owned(),
            free_bytes: 10,
        };
        (0..9).map(candidate).collect()
    }

    fn zones(placement: &CopyPlacement) -> Vec<u8> {
        let mut zones: Vec<u8> = placement.chosen.iter().map(|node| node.as_bytes()[0] / 3).collect();
        zones.sort_unstable();
        zones
    }

    fn wanted(copies: u16, zones: &[(&str, u16)]) -> CopyRequirement {
        CopyRequirement::new(copies, zones.iter().map(|(zone, n)| ((*zone).to_owned(), *n)).collect())
            .expect("valid")
    }

    fn place_copies(
        requirement: &CopyRequirement,
        candidates: &[Candidate],
        copies: &[(u8, CopyStage)],
    ) -> CopyPlacement {
        let copies = copies.iter().map(|(n, copy)| (node(*n), *copy)).collect();
        place(&BlobId::of(b"x"), requirement, candidates, &copies, 5)
    }

    #[test]
    fn new_copies_are_spread_and_old_ones_stay() {
        assert_eq!(zones(&place_copies(&wanted(3, &[]), &candidates(), &[])), [0, 1, 2]);
        assert_eq!(
            zones(&place_copies(&wanted(4, &[("b", 2)]), &candidates(), &[]))
                .iter()
                .filter(|zone| **zone == 1)
                .count(),
            2
        );
        let existing = [(0, CopyStage::Pinned), (1, CopyStage::Pinned), (2, CopyStage::Pinned)];
        let placement = place_copies(&wanted(3, &[]), &candidates(), &existing);
        assert_eq!(zones(&placement), [0, 1, 2], "copies in one zone are spread");
        // The surplus copy is one that shares its zone.
        let existing =
            [(0, CopyStage::Pinned), (1, CopyStage::Pinned), (3, CopyStage::Pinned), (8, CopyStage::Pinned)];
        assert_eq!(zones(&place_copies(&wanted(3, &[]), &candidates(), &existing)), [0, 1, 2]);
        // A complete copy is preferred to one that is being fetched.
        let existing = [(0, CopyStage::Fetching), (1, CopyStage::Complete)];
        assert_eq!(place_copies(&wanted(1, &[]), &candidates(), &existing).chosen, [node(1)]);
    }

    #[test]
    fn unplaced_copies_are_reported() {
        let each = wanted(3, &[("a", 1), ("b", 1), ("c", 1)]);
        let placement = place_copies(&each, &candidates()[..6], &[]);
        assert_eq!(
            (placement.chosen.len(), placement.unplaced),
            (2, BTreeMap::from([(Some("c".to_owned()), 1)]))
        );
        let mut full = candidates();
        full.iter_mut().for_each(|candidate| candidate.free_bytes = 4);
        let placement = place_copies(&wanted(3, &[]), &full, &[(4, CopyStage::Pinned)]);
        assert_eq!((placement.chosen, placement.unplaced), (vec![node(4)], BTreeMap::from([(None, 2)])));
    }
}
