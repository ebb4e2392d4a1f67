//! The rules for pieces for which a local reader waits.

use super::*;

#[test]
fn pieces_for_which_a_reader_waits_come_first() {
    let size = 2000 * PIECE_BYTES;
    let indexes = |actions: &[Action]| -> Vec<u64> {
        let index = |action: &Action| match action {
            Action::ReadPiece { index, .. } => Some(*index),
            _ => None,
        };
        actions.iter().filter_map(index).collect()
    };
    let mut planner = planner();
    let id = blob("a");
    // A reader that starts the transfer marks its pieces before the blob is added.
    planner.prioritize(0, &id, 1234..1235);
    want(&mut planner, "a", Known::Outboard(size), 0);
    planner.handle_have(0, &node(1), &id, all_of(size));
    let first = indexes(&drain(&mut planner, 0));
    assert_eq!(first.first(), Some(&1234), "{first:?}");
    // An urgent piece also precedes other blobs, and is requested once.
    want(&mut planner, "b", Known::Outboard(size), 9);
    planner.handle_have(1, &node(2), &blob("b"), all_of(size));
    planner.handle_have(1, &node(2), &id, all_of(size));
    planner.prioritize(1, &id, 7..9);
    planner.prioritize(1, &id, 7..9);
    let then = drain(&mut planner, 1);
    let of_a: Vec<u64> = indexes(&then[..2]);
    assert_eq!(of_a, [7, 8], "{then:?}");
    assert_eq!(indexes(&then).iter().filter(|index| **index == 7).count(), 1);
}

#[test]
fn the_window_shrinks_while_readers_are_active() {
    const PIECE_US: u64 = 1_000;
    let size = 20_000 * PIECE_BYTES;
    let mut planner = Planner::new(node(0), Limits::default(), 7);
    assert!(planner.add_source(0, node(1), SourceInfo { distance: 1 }));
    let id = want(&mut planner, "a", Known::Outboard(size), 0);
    planner.handle_have(0, &node(1), &id, all_of(size));
    let mut outstanding = std::collections::VecDeque::new();
    let mut now = 0;
    // The source sends one piece per millisecond. Returns the queueing delay for a new request, and the time.
    let mut wait = |planner: &mut Planner, pieces: u64| {
        for _ in 0..pieces {
            outstanding.extend(drain(planner, now).into_iter().filter_map(|action| match action {
                Action::ReadPiece { tag, index, .. } => Some((tag, index)),
                _ => None,
            }));
            now += PIECE_US;
            let (tag, index) = outstanding.pop_front().expect("something is asked for");
            planner.handle_piece_read(now, tag, PIECE_BYTES as u32);
            planner.handle_verified(now, &id, index);
        }
        (outstanding.len() as u64 * PIECE_US, now)
    };
    let (usual_us, now) = wait(&mut planner, 500);
    assert!(usual_us > 50_000, "{usual_us}");
    planner.prioritize(now, &id, 19_000..19_001);
    let (with_reader_us, now) = wait(&mut planner, 500);
    assert!((2_000..20_000).contains(&with_reader_us), "{with_reader_us}");
    // The reader has gone.
    let (after_us, _) = wait(&mut planner, 3_000);
    assert!(after_us > 50_000, "{after_us} at {now}");
}

#[test]
fn an_urgent_piece_is_read_from_a_puller_rather_than_the_seed() {
    let size = 2000 * PIECE_BYTES;
    let mut planner = planner();
    let id = want(&mut planner, "a", Known::Outboard(size), 0);
    planner.handle_have(0, &node(1), &id, all_of(size));
    // Another node of the zone, which has the piece already.
    let mut have = PieceSet::new(2000);
    have.insert(42);
    let peer = Have { size_bytes: Some(size), have, holes: PieceSet::new(2000) };
    assert!(planner.add_source(0, node(2), SourceInfo { distance: 0 }));
    planner.handle_have(0, &node(2), &id, peer);
    planner.prioritize(0, &id, 42..43);
    let requested = drain(&mut planner, 0).into_iter().find_map(|action| match action {
        Action::ReadPiece { node, index: 42, .. } => Some(node),
        _ => None,
    });
    assert_eq!(requested, Some(node(2)), "the holder is spared");
}
