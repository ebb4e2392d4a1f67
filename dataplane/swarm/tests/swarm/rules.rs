//! Tests of individual planner rules with scripted events.

mod awaited;
mod readers;

use std::ops::Range;

use velo_object::{BlobId, NodeId, PIECE_BYTES, PieceSet, Pieces};
use velo_swarm::*;

fn node(number: u8) -> NodeId {
    NodeId::from_bytes([number; 32])
}

fn blob(name: &str) -> BlobId {
    BlobId::of(name.as_bytes())
}

fn planner() -> Planner {
    let mut planner = Planner::new(node(0), Limits::default(), 7);
    for number in 1..=3 {
        assert!(planner.add_source(0, node(number), SourceInfo { distance: 1 }));
    }
    planner
}

fn want(planner: &mut Planner, name: &str, known: Known, priority: u8) -> BlobId {
    assert!(planner.add_blob(0, BlobSpec { blob: blob(name), known, have: None, priority }));
    blob(name)
}

fn all_of(size: u64) -> Have {
    let count = Pieces::new(size).count();
    Have { size_bytes: Some(size), have: PieceSet::full(count), holes: PieceSet::new(count) }
}

fn drain(planner: &mut Planner, now: u64) -> Vec<Action> {
    std::iter::from_fn(|| planner.poll(now)).collect()
}

#[test]
fn resumed_pieces_are_not_requested() {
    let mut planner = planner();
    let mut have = PieceSet::full(10);
    have.remove(4);
    let spec =
        BlobSpec { blob: blob("a"), known: Known::Outboard(10 * PIECE_BYTES), have: Some(have), priority: 0 };
    assert!(planner.add_blob(0, spec));
    planner.handle_have(0, &node(1), &blob("a"), all_of(10 * PIECE_BYTES));
    let actions = drain(&mut planner, 0);
    assert!(matches!(actions[..], [Action::ReadPiece { index: 4, .. }]), "{actions:?}");
    planner.handle_verified(1, &blob("a"), 4);
    // The piece was verified without this read, so the read is cancelled.
    let actions = drain(&mut planner, 1);
    assert!(matches!(actions[..], [Action::Cancel { .. }, Action::BlobReady { .. }]), "{actions:?}");
    assert_eq!(planner.next_deadline(), None, "nothing is left to do");
}

#[test]
fn a_fully_stored_blob_is_ready_immediately() {
    let mut planner = planner();
    let size = 3 * PIECE_BYTES;
    let spec = BlobSpec {
        blob: blob("a"),
        known: Known::Outboard(size),
        have: Some(PieceSet::full(3)),
        priority: 0,
    };
    assert!(planner.add_blob(0, spec));
    assert_eq!(drain(&mut planner, 0), [Action::BlobReady { blob: blob("a") }]);
    // A missing outboard is read first.
    let spec =
        BlobSpec { blob: blob("b"), known: Known::Size(size), have: Some(PieceSet::full(3)), priority: 0 };
    assert!(planner.add_blob(0, spec));
    planner.handle_have(0, &node(1), &blob("b"), all_of(size));
    let actions = drain(&mut planner, 0);
    let [Action::ReadOutboard { tag, bytes: 112, .. }] = actions[..] else { panic!("{actions:?}") };
    planner.handle_outboard(1, tag);
    assert_eq!(drain(&mut planner, 1), [Action::BlobReady { blob: blob("b") }]);
}

#[test]
fn the_empty_blob_needs_no_read() {
    let mut planner = planner();
    let id = want(&mut planner, "", Known::Size(0), 0);
    let actions = drain(&mut planner, 0);
    assert!(matches!(actions[..], [Action::CheckHole { index: 0, len: 0, .. }]), "{actions:?}");
    planner.handle_verified(1, &id, 0);
    assert_eq!(drain(&mut planner, 1), [Action::BlobReady { blob: id }]);
}

#[test]
fn an_unknown_size_is_proven_by_the_last_piece_before_anything_else_is_asked() {
    let mut planner = planner();
    let id = want(&mut planner, "a", Known::Nothing, 0);
    planner.handle_have(0, &node(1), &id, all_of(5 * PIECE_BYTES + 9));
    planner.handle_have(0, &node(2), &id, all_of(5 * PIECE_BYTES + 9));
    let actions = drain(&mut planner, 0);
    let [Action::ReadOutboard { tag, .. }] = actions[..] else { panic!("{actions:?}") };
    planner.handle_outboard(1, tag);
    let actions = drain(&mut planner, 1);
    let [Action::ReadPiece { tag, node: requested, index: 5, len: 9, .. }] = actions[..] else {
        panic!("{actions:?}")
    };
    // The other source takes over if this one is busy.
    planner.handle_failed(1, tag, Failure::Busy);
    let actions = drain(&mut planner, 1);
    let [Action::ReadPiece { tag, node: other, index: 5, .. }] = actions[..] else { panic!("{actions:?}") };
    assert_ne!(other, requested);
    assert_eq!(planner.handle_piece_read(2, tag, 9), Arrival::Check);
    planner.handle_verified(3, &id, 5);
    let actions = drain(&mut planner, 3);
    assert_eq!(actions[0], Action::SizeConfirmed { blob: id, size_bytes: 5 * PIECE_BYTES + 9 });
    assert!(actions.len() >= 3, "now the other pieces are asked for: {actions:?}");
}

#[test]
fn a_bad_last_piece_counts_against_the_source_that_sent_it() {
    let mut planner = planner();
    let id = want(&mut planner, "a", Known::Nothing, 0);
    planner.handle_have(0, &node(1), &id, all_of(5 * PIECE_BYTES));
    let [Action::ReadOutboard { tag, .. }] = drain(&mut planner, 0)[..] else { panic!() };
    planner.handle_outboard(1, tag);
    let [Action::ReadPiece { tag, .. }] = drain(&mut planner, 1)[..] else { panic!() };
    planner.handle_failed(2, tag, Failure::Busy);
    planner.handle_have(2, &node(3), &id, all_of(6 * PIECE_BYTES));
    assert_eq!(drain(&mut planner, 2), [], "a source with another size cannot prove this one");
    planner.handle_have(2, &node(2), &id, all_of(5 * PIECE_BYTES));
    let [Action::ReadPiece { tag, index: 4, .. }] = drain(&mut planner, 2)[..] else { panic!() };
    planner.handle_piece_read(3, tag, PIECE_BYTES as u32);
    assert_eq!(planner.handle_bad_piece(3, tag).map(|blame| blame.node), Some(node(2)));
}

#[test]
fn a_wrong_size_bans_the_source() {
    let mut planner = planner();
    let id = want(&mut planner, "a", Known::Size(5 * PIECE_BYTES), 0);
    planner.handle_have(0, &node(1), &id, all_of(4 * PIECE_BYTES));
    planner.handle_have(0, &node(2), &id, Have { have: PieceSet::full(6), ..all_of(5 * PIECE_BYTES) });
    planner.handle_have(0, &node(3), &id, Have { size_bytes: Some(u64::MAX), ..all_of(1) });
    let reason = DropReason::WrongSize;
    let drops: Vec<_> = (1..=3).map(|at| Action::Drop { node: node(at), blob: id, reason }).collect();
    assert_eq!(drain(&mut planner, 0), drops);
    planner.handle_have(1, &node(1), &id, all_of(5 * PIECE_BYTES));
    assert_eq!(drain(&mut planner, 1), []);
    // Indexes out of range are ignored.
    planner.handle_have_more(1, &node(2), &id, &[(u64::MAX, true), (5, false)]);
    assert_eq!(drain(&mut planner, 1), []);
}

#[test]
fn dead_and_unknown_tags_are_ignored() {
    let mut planner = planner();
    let id = want(&mut planner, "a", Known::Outboard(PIECE_BYTES * 4), 0);
    planner.handle_have(0, &node(1), &id, all_of(PIECE_BYTES * 4));
    let actions = drain(&mut planner, 0);
    let Action::ReadPiece { tag, .. } = actions[0] else { panic!("{actions:?}") };
    planner.remove_source(1, &node(1));
    assert_eq!(planner.handle_piece_read(2, tag, 1 << 20), Arrival::Discard);
    assert_eq!(planner.handle_bad_piece(2, tag), None);
    assert_eq!(planner.handle_bad_outboard(2, 12345), None);
    planner.handle_failed(2, tag, Failure::Stalled);
    planner.handle_outboard(2, tag);
    planner.handle_verified(2, &blob("never heard of"), 3);
    planner.handle_verified(2, &id, u64::MAX);
    assert_eq!(planner.progress(&id).map(|at| (at.verified, at.in_flight, at.sources)), Some((0, 0, 0)));
    planner.remove_blob(3, &id);
    assert_eq!(planner.progress(&id), None);
    assert_eq!(drain(&mut planner, 3), []);
}

#[test]
fn the_higher_priority_goes_first_and_can_be_raised() {
    let mut planner = planner();
    for (name, priority) in [("a", 1), ("b", 9), ("c", 5)] {
        let id = want(&mut planner, name, Known::Size(10), priority);
        planner.handle_have(0, &node(1), &id, all_of(10));
    }
    let again = BlobSpec { blob: blob("a"), known: Known::Size(10), have: None, priority: 7 };
    assert!(!planner.add_blob(0, again));
    let requested: Vec<BlobId> = drain(&mut planner, 0)
        .into_iter()
        .map(|action| match action {
            Action::ReadPiece { blob, .. } => blob,
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(requested, [blob("b"), blob("a"), blob("c")]);
}

#[test]
fn limits_hold() {
    let limits =
        Limits { sources: 1, blobs: 1, map_words_per_source: 8, bytes_in_flight: 1, ..Limits::default() };
    let mut planner = Planner::new(node(0), limits, 1);
    assert!(planner.add_source(0, node(1), SourceInfo::default()));
    assert!(!planner.add_source(0, node(2), SourceInfo::default()), "one source");
    assert!(!planner.add_source(0, node(0), SourceInfo::default()), "not itself");
    let size = 10_000 * PIECE_BYTES;
    let id = want(&mut planner, "a", Known::Outboard(size), 0);
    let other = BlobSpec { blob: blob("b"), known: Known::Nothing, have: None, priority: 0 };
    assert!(!planner.add_blob(0, other), "one blob");
    // A partial map that is too large counts as none; a complete one needs no memory.
    let mut have = PieceSet::new(10_000);
    have.insert(3);
    planner.handle_have(0, &node(1), &id, Have { have, ..all_of(size) });
    assert_eq!(drain(&mut planner, 0), []);
    planner.handle_have(0, &node(1), &id, all_of(size));
    assert_eq!(
        drain(&mut planner, 0).len(),
        1,
        "one piece at least, and no more than the bytes in flight allow"
    );
}

#[test]
fn the_same_events_give_the_same_actions() {
    let run = || {
        let mut planner = planner();
        let mut log = Vec::new();
        for name in 0..50 {
            let id = want(&mut planner, &name.to_string(), Known::Outboard(8 * PIECE_BYTES), 0);
            for source in 1..=3 {
                planner.handle_have(0, &node(source), &id, all_of(8 * PIECE_BYTES));
            }
        }
        for now in 1..2000 {
            let Some(action) = planner.poll(now) else { continue };
            if let Action::ReadPiece { tag, blob, index, len, .. } = action {
                if tag % 7 == 0 {
                    planner.handle_failed(now, tag, Failure::Refused);
                } else {
                    planner.handle_piece_read(now, tag, len);
                    planner.handle_verified(now, &blob, index);
                }
            }
            log.push(action);
        }
        log
    };
    let first = run();
    assert!(first.len() > 400);
    assert_eq!(first, run());
}

#[test]
fn an_outboard_that_is_reported_after_its_source_has_left_is_discarded() {
    let mut planner = planner();
    let id = want(&mut planner, "a", Known::Nothing, 0);
    planner.handle_have(0, &node(1), &id, all_of(5 * PIECE_BYTES));
    let [Action::ReadOutboard { tag: lost, .. }] = drain(&mut planner, 0)[..] else { panic!("no read") };
    planner.remove_source(1, &node(1));
    assert!(!planner.handle_outboard_read(2, lost));
    planner.handle_have(3, &node(2), &id, all_of(5 * PIECE_BYTES));
    let [Action::ReadOutboard { tag, .. }] = drain(&mut planner, 3)[..] else { panic!("no second read") };
    assert!(planner.handle_outboard_read(4, tag));
}

#[test]
fn checking_an_outboard_has_no_timeout() {
    let mut planner = planner();
    let id = want(&mut planner, "a", Known::Nothing, 0);
    planner.handle_have(0, &node(1), &id, all_of(5 * PIECE_BYTES));
    let actions = drain(&mut planner, 0);
    let [Action::ReadOutboard { tag, .. }] = actions[..] else { panic!("{actions:?}") };
    planner.handle_outboard_read(1, tag);
    for second in 1..100 {
        assert_eq!(drain(&mut planner, second * 1_000_000), [], "at {second} s");
    }
    planner.handle_outboard(100_000_000, tag);
    let actions = drain(&mut planner, 100_000_000);
    assert!(matches!(actions[..], [Action::ReadPiece { index: 4, .. }]), "{actions:?}");
}

/// Fetches a blob from seeds that need these times for a piece. Returns the number of cancelled reads.
fn fetch_slowly(known: Known, piece_seconds: &[u64]) -> usize {
    let mut planner = planner();
    let id = want(&mut planner, "a", known, 0);
    for number in 1..=piece_seconds.len() as u8 {
        planner.handle_have(0, &node(number), &id, all_of(3 * PIECE_BYTES));
    }
    let mut reads = Vec::<(Tag, u64, u64)>::new();
    let mut cancelled = 0;
    for second in 0..1000 {
        let now = second * 1_000_000;
        for (tag, index, _) in reads.extract_if(.., |read| read.2 <= second) {
            if planner.handle_piece_read(now, tag, PIECE_BYTES as u32) == Arrival::Check {
                planner.handle_verified(now, &id, index);
            }
        }
        while let Some(action) = planner.poll(now) {
            match action {
                Action::ReadOutboard { tag, .. } => planner.handle_outboard(now, tag),
                Action::ReadPiece { tag, node: seed, index, .. } => {
                    reads.push((tag, index, second + piece_seconds[usize::from(seed == node(2))]));
                }
                Action::Cancel { .. } => cancelled += 1,
                Action::BlobReady { .. } => return cancelled,
                _ => {}
            }
        }
    }
    panic!("{known:?}, {piece_seconds:?}: unfinished after {cancelled} cancelled reads");
}

#[test]
fn a_slow_link_completes_a_blob() {
    for known in [Known::Nothing, Known::Outboard(3 * PIECE_BYTES)] {
        assert_eq!(fetch_slowly(known, &[30]), 0, "no other holder could be faster");
        for piece_seconds in [[30, 30], [30, 9999]] {
            assert!(fetch_slowly(known, &piece_seconds) > 0);
        }
    }
}

#[test]
fn an_outboard_is_refetched_if_its_sender_leaves_during_the_check() {
    let mut planner = planner();
    let id = want(&mut planner, "a", Known::Nothing, 0);
    planner.handle_have(0, &node(1), &id, all_of(5 * PIECE_BYTES));
    planner.handle_have(0, &node(2), &id, all_of(5 * PIECE_BYTES));
    let actions = drain(&mut planner, 0);
    let [Action::ReadOutboard { tag, node: sender, .. }] = actions[..] else { panic!("{actions:?}") };
    planner.handle_outboard_read(1, tag);
    planner.remove_source(2, &sender);
    assert_eq!(drain(&mut planner, 2), [], "it is still being checked");
    planner.handle_outboard(3, tag);
    let actions = drain(&mut planner, 3);
    let [Action::OutboardDropped { .. }, Action::ReadOutboard { node: other, .. }] = actions[..] else {
        panic!("{actions:?}")
    };
    assert_ne!(other, sender);
}

fn some_of(pieces: u64, which: impl IntoIterator<Item = u64>) -> Have {
    let mut have = PieceSet::new(pieces);
    for index in which {
        have.insert(index);
    }
    Have { size_bytes: Some(pieces * PIECE_BYTES), have, holes: PieceSet::new(pieces) }
}

#[test]
fn a_late_piece_is_requested_from_a_second_source() {
    let mut planner = planner();
    let id = want(&mut planner, "a", Known::Outboard(3 * PIECE_BYTES), 0);
    planner.handle_have(0, &node(1), &id, some_of(3, [0]));
    planner.handle_have(0, &node(2), &id, some_of(3, [1, 2]));
    for action in drain(&mut planner, 0) {
        let Action::ReadPiece { tag, node: from, index, len, .. } = action else { panic!("{action:?}") };
        if from == node(2) {
            assert_eq!(planner.handle_piece_read(10_000, tag, len), Arrival::Check);
            planner.handle_verified(10_000, &id, index);
        }
    }
    planner.handle_have_more(20_000, &node(2), &id, &[(0, false)]);
    assert_eq!(drain(&mut planner, 100_000), [], "it may still come from the first");
    let actions = drain(&mut planner, 600_000);
    let [Action::ReadPiece { tag, node: from, index: 0, len, .. }] = actions[..] else {
        panic!("{actions:?}")
    };
    assert_eq!(from, node(2));
    assert_eq!(planner.handle_piece_read(610_000, tag, len), Arrival::Check);
    let actions = drain(&mut planner, 610_000);
    assert!(matches!(actions[..], [Action::Cancel { node: slow, .. }] if slow == node(1)), "{actions:?}");
}

/// Latency of node 1 in [`read_one`]. The other nodes are a hundred times faster.
const SLOW_US: u64 = 100_000;

/// A planner that reads one piece at a time from three peers, each of which has these of 3,000 pieces.
fn three_peers(pieces: [Range<u64>; 3]) -> (Planner, BlobId) {
    let limits = Limits { bytes_in_flight: PIECE_BYTES, ..Limits::default() };
    let mut planner = Planner::new(node(0), limits, 7);
    let id = want(&mut planner, "a", Known::Outboard(3000 * PIECE_BYTES), 0);
    for (at, pieces) in (1..).zip(pieces) {
        assert!(planner.add_source(0, node(at), SourceInfo { distance: 1 }));
        planner.handle_have(0, &node(at), &id, some_of(3000, pieces));
    }
    (planner, id)
}

/// Completes the next read and advances the time. Returns the piece if node 1 has sent it.
fn read_one(planner: &mut Planner, now: &mut u64) -> Option<u64> {
    let actions = drain(planner, *now);
    let [Action::ReadPiece { tag, node: from, blob, index, len }] = actions[..] else {
        panic!("{actions:?}")
    };
    *now += if from == node(1) { SLOW_US } else { SLOW_US / 100 };
    assert_eq!(planner.handle_piece_read(*now, tag, len), Arrival::Check);
    planner.handle_verified(*now, &blob, index);
    (from == node(1)).then_some(index)
}

/// The other peers always have something to give, so the planner never needs the peer that was slow.
#[test]
fn a_peer_that_was_slow_once_is_asked_again() {
    let (mut planner, _) = three_peers([0..1000, 1000..2000, 2000..3000]);
    let mut now = 0;
    let mut arrivals_us = Vec::new();
    while now < 6 * SLOW_US {
        if read_one(&mut planner, &mut now).is_some() {
            arrivals_us.push(now);
        }
    }
    assert!(arrivals_us.len() >= 2, "{arrivals_us:?}");
    assert!(
        arrivals_us[1] - arrivals_us[0] > 2 * SLOW_US,
        "the faster peers get most of the time: {arrivals_us:?}"
    );
}

#[test]
fn a_slow_peer_gets_no_piece_for_which_a_reader_waits() {
    let (mut planner, id) = three_peers([0..2999, 0..2999, 0..2999]);
    let mut now = 0;
    let mut retried = 0;
    // This measures each peer.
    for _ in 0..3 {
        read_one(&mut planner, &mut now);
    }
    for awaited in 0..600 {
        planner.prioritize(now, &id, awaited..awaited + 1);
        let from_slow = read_one(&mut planner, &mut now);
        assert_ne!(from_slow, Some(awaited));
        retried += usize::from(from_slow.is_some());
    }
    assert!(retried >= 2, "{retried}");
}

#[test]
fn a_lagging_node_does_not_read_from_the_seed() {
    for (each, lags) in [(10, false), (40, true)] {
        let mut planner = planner();
        let id = want(&mut planner, "a", Known::Outboard(1000 * PIECE_BYTES), 0);
        for at in [1, 2] {
            planner.handle_have(0, &node(at), &id, some_of(1000, []));
            let from = u64::from(at) * 100;
            let updates: Vec<_> = (from..from + each).map(|index| (index, false)).collect();
            planner.handle_have_more(0, &node(at), &id, &updates);
        }
        planner.handle_have(0, &node(3), &id, all_of(1000 * PIECE_BYTES));
        let reads_from_seed =
            |action: &Action| matches!(action, Action::ReadPiece { node: from, .. } if *from == node(3));
        let actions = drain(&mut planner, 0);
        assert!(!actions.is_empty());
        assert_eq!(actions.iter().any(reads_from_seed), !lags, "{each} pieces each: {actions:?}");
    }
}

/// Performs the planner's reads until `end`, with piece 2 corrupt. Returns the piece indexes in order.
fn read_damaged(planner: &mut Planner, from: u64, end: u64, blames: &mut Vec<Blame>) -> Vec<u64> {
    let mut read = Vec::new();
    for now in (from..end).step_by(10_000) {
        while let Some(action) = planner.poll(now) {
            let Action::ReadPiece { tag, blob, index, len, .. } = action else { continue };
            read.push(index);
            assert_eq!(planner.handle_piece_read(now, tag, len), Arrival::Check);
            if index == 2 {
                blames.extend(planner.handle_bad_piece(now, tag));
            } else {
                assert!(planner.handle_verified(now, &blob, index));
            }
        }
    }
    read
}

#[test]
fn a_corrupt_piece_of_the_only_holder_is_retried_last() {
    let mut planner = planner();
    let id = want(&mut planner, "a", Known::Outboard(50 * PIECE_BYTES), 0);
    planner.handle_have(0, &node(1), &id, all_of(50 * PIECE_BYTES));
    let mut blames = Vec::new();
    let read = read_damaged(&mut planner, 0, 20_000_000, &mut blames);
    let sources = |planner: &Planner| planner.progress(&id).expect("it is wanted").sources;
    assert_eq!(planner.progress(&id).expect("it is wanted").verified, 49, "{read:?}");
    assert_eq!(sources(&planner), 0, "it waits for somebody else");
    assert!(matches!(blames[..], [Blame { accusation: Accusation::Piece { index: 2 }, .. }]), "{blames:?}");
    let again = read.iter().filter(|index| **index == 2).count();
    assert!((3..=6).contains(&again), "asked for {again} times in 20 s");
    // The backoff survives a reconnect.
    planner.remove_source(20_000_000, &node(1));
    planner.add_source(20_000_000, node(1), SourceInfo { distance: 1 });
    planner.handle_have(20_000_000, &node(1), &id, all_of(50 * PIECE_BYTES));
    assert_eq!(read_damaged(&mut planner, 20_000_000, 20_500_000, &mut blames), []);
    // Another source has the piece.
    planner.handle_have(20_500_000, &node(2), &id, all_of(50 * PIECE_BYTES));
    assert_eq!(sources(&planner), 1);
    let actions = drain(&mut planner, 20_500_000);
    assert!(matches!(actions[..], [Action::ReadPiece { index: 2, node: from, .. }] if from == node(2)));
}

#[test]
fn a_puller_that_has_no_more_than_this_node_is_no_source() {
    let mut planner = planner();
    let mut half = PieceSet::new(10);
    for index in 0..5 {
        half.insert(index);
    }
    let known = Known::Outboard(10 * PIECE_BYTES);
    let id = blob("a");
    assert!(planner.add_blob(0, BlobSpec { blob: id, known, have: Some(half), priority: 0 }));
    planner.handle_have(0, &node(1), &id, some_of(10, 0..5));
    assert_eq!(planner.progress(&id).expect("it is wanted").sources, 0);
    planner.handle_have(0, &node(1), &id, some_of(10, (0..5).chain([7])));
    assert_eq!(planner.progress(&id).expect("it is wanted").sources, 1);
}

#[test]
fn a_non_gateway_avoids_the_seed_while_pullers_deliver() {
    const PIECES: u64 = 1000;
    const STEP_US: u64 = 50_000;
    let mut planner = planner();
    let size = PIECES * PIECE_BYTES;
    let holder = node(1);
    let peer = node(2);
    let id = want(&mut planner, "a", Known::Outboard(size), 0);
    let candidates: Vec<Candidate> =
        (1..=255).map(|number| Candidate { node: node(number), distance: 1, full: number == 1 }).collect();
    planner.set_gateways(0, &id, neighbours(&node(0), &id, &candidates, 0).0);
    planner.handle_have(0, &holder, &id, all_of(size));
    planner.handle_have(0, &peer, &id, Have { have: PieceSet::new(PIECES), ..all_of(size) });
    // The peer delivers each piece at once, so it has no reads at the next tick.
    for index in 0..60 {
        let now = index * STEP_US;
        planner.handle_have_more(now, &peer, &id, &[(index, false)]);
        let actions = drain(&mut planner, now);
        let [Action::ReadPiece { tag, node, len, .. }] = actions[..] else { panic!("{actions:?}") };
        assert_eq!(node, peer);
        assert_eq!(planner.handle_piece_read(now + 1000, tag, len), Arrival::Check);
        planner.handle_verified(now + 1000, &id, index);
    }
    let later: Vec<Action> = (60..80).flat_map(|step| drain(&mut planner, step * STEP_US)).collect();
    assert!(matches!(later[..], [Action::ReadPiece { node, .. }] if node == holder), "{later:?}");
}
