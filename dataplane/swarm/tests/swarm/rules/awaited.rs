//! The conditions under which a node tries a server instead of its peers.

use super::*;

const SIZE: u64 = 100 * PIECE_BYTES;

fn with_one_holder() -> (Planner, BlobId) {
    let mut planner = planner();
    let id = want(&mut planner, "a", Known::Outboard(SIZE), 0);
    planner.handle_have(0, &node(1), &id, all_of(SIZE));
    (planner, id)
}

#[test]
fn only_wanted_and_missing_pieces_are_awaited() {
    let (mut planner, id) = with_one_holder();
    planner.set_restricted(0, &id, true);
    planner.want(0, &id, [10..20, 90..100]);
    planner.handle_verified(0, &id, 12);
    let expected = Awaited { blob: id, pieces: vec![10..12, 13..20, 90..100], pullers: 0 };
    assert_eq!(Vec::from_iter(planner.awaited(0)), [expected]);
}

#[test]
fn three_complete_holders_are_enough() {
    let (mut planner, id) = with_one_holder();
    for (holder, expected) in [(2, 1), (3, 0)] {
        planner.handle_have(0, &node(holder), &id, all_of(SIZE));
        assert_eq!(planner.awaited(0).count(), expected);
    }
}

#[test]
fn another_puller_goes_first_until_it_falls_silent() {
    let (mut planner, id) = with_one_holder();
    planner.handle_have(0, &node(2), &id, some_of(100, []));
    assert_eq!([0, 60_000_000].map(|now| planner.awaited(now).count()), [0, 1]);
}

#[test]
fn a_configured_limit_is_not_evaded() {
    let (mut planner, _) = with_one_holder();
    planner.reset_limits(0, Rates { total: PIECE_BYTES, ..Rates::default() });
    assert_eq!(planner.awaited(0).count(), 0);
    planner.reset_limits(0, Rates::default());
    planner.set_route(&node(1), vec!["east".to_owned()]);
    assert_eq!(planner.awaited(0).count(), 1);
    planner.limit_zone("east");
    assert_eq!(planner.awaited(0).count(), 0);
}
