//! Chooses the members with which a node repairs its tables.
//!
//! In a large cluster a node has a few fixed partners, so that repairs need few sessions. It also visits all other
//! members, slowly, in case its partners are cut off together with it.

use std::cmp::Reverse;

use velo_object::NodeId;
use velo_object::rendezvous::{node_key, weight};

/// The number of fixed partners. A node is also the partner of about as many others.
const PARTNERS: usize = 4;
/// One of this many rounds visits any member.
const ROUNDS_PER_VISIT: usize = 4 * PARTNERS + 1;

/// Sorts `members` in an order that is specific to `me`, and that does not depend on which of them exist.
pub fn rank_for(me: NodeId, members: &mut [NodeId]) {
    let key = node_key(&me);
    members.sort_by_cached_key(|node| Reverse(weight(key, node_key(node))));
}

/// Returns the member for one round of repair.
pub fn repair_partner(me: NodeId, mut members: Vec<NodeId>, round: usize) -> Option<NodeId> {
    rank_for(me, &mut members);
    let turn = match members.len() {
        count if count <= 2 * PARTNERS => round,
        _ if round.is_multiple_of(ROUNDS_PER_VISIT) => round / ROUNDS_PER_VISIT,
        _ => round % PARTNERS,
    };
    members.get(turn.checked_rem(members.len())?).copied()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_node_has_few_partners_but_visits_all_members() {
        let node = |number: usize| NodeId::from_bytes([number as u8; 32]);
        let visited = |count: usize, rounds: usize| {
            let partner = |round| repair_partner(node(0), (1..=count).map(node).collect(), round);
            (1..=rounds).filter_map(partner).collect::<BTreeSet<_>>().len()
        };
        assert_eq!([visited(0, 16), visited(7, 7), visited(200, 16)], [0, 7, PARTNERS]);
        assert_eq!(visited(34, 34 * ROUNDS_PER_VISIT), 34);
    }
}
