//! Chooses the voters among the members: spread over the zones, and by seniority within a zone.

use std::cmp::Reverse;
use std::collections::HashMap;

use velo_object::NodeId;
use velo_peers::refs::paxos::MAX_VOTERS;

use crate::host::Member;

/// Returns the candidates in the order in which they get a seat. The zones take turns. From the second turn on, larger
/// zones come first, so that the loss of a small zone does not cost the majority.
///
/// The most senior candidate stays first. It chooses the next voters, also in release 0.16.0, which ignores zones. So two
/// releases never undo each other's choice.
pub(crate) fn rank<'a>(candidates: impl Iterator<Item = &'a Member>) -> Vec<NodeId> {
    let class = |member: &Member| (!member.is_active, member.is_short_lived);
    let mut sizes = HashMap::<_, usize>::new();
    let mut turns = Vec::new();
    for member in candidates {
        let size = sizes.entry((class(member), member.zone)).or_default();
        turns.push((*size, member));
        *size += 1;
    }
    turns.sort_by_cached_key(|&(turn, member)| {
        (class(member), turn, (turn > 0).then(|| Reverse(sizes[&(class(member), member.zone)])))
    });
    turns.into_iter().map(|(_, member)| member.node).collect()
}

/// Returns the first 1, 3 or 5 of the ranked nodes, in the order of `members`. An even number would survive no more
/// failures.
pub(crate) fn seat(members: &[Member], mut ranked: Vec<NodeId>) -> Vec<NodeId> {
    ranked.truncate(MAX_VOTERS);
    if ranked.len().is_multiple_of(2) {
        ranked.pop();
    }
    members.iter().map(|member| member.node).filter(|node| ranked.contains(node)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is the zone of one member, most senior first. Capitals are short-lived.
    fn voters(zones: &str) -> Vec<u8> {
        let member = |(number, zone): (u8, u8)| Member {
            node: NodeId::from_bytes([number; 32]),
            started_ms: 0,
            is_active: true,
            is_short_lived: zone.is_ascii_uppercase(),
            is_leaving: false,
            zone: zone.into(),
        };
        let members: Vec<Member> = (0..).zip(zones.bytes()).map(member).collect();
        seat(&members, rank(members.iter())).iter().map(|node| node.as_bytes()[0]).collect()
    }

    #[test]
    fn no_zone_with_a_minority_of_the_nodes_has_a_majority_of_the_voters() {
        assert_eq!(voters("aaaaaaa"), [0, 1, 2, 3, 4]);
        assert_eq!(voters("aaabbcc"), [0, 1, 3, 4, 5]);
        assert_eq!(voters("aaabbbb"), [0, 1, 3, 4, 5]);
        assert_eq!(voters("aabc"), [0, 2, 3]);
        assert_eq!(voters("abbccddeeff"), [0, 1, 3, 5, 7]);
        assert_eq!(voters("aaaaaBC"), [0, 1, 2, 3, 4]);
    }
}
