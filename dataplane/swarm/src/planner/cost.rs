//! Tests of planning at scale, which bound the work for each blob or piece.

use std::collections::{HashSet, VecDeque};

use velo_object::{BlobId, NodeId, PIECE_BYTES, PieceSet};

use crate::work::STEPS;
use crate::{Action, Arrival, BlobSpec, Have, Known, Limits, Planner, SourceInfo};

fn node(number: u64) -> NodeId {
    NodeId::from_bytes(*BlobId::of(&number.to_le_bytes()).as_bytes())
}

fn blob(number: u64) -> BlobId {
    BlobId::of(&(number << 32).to_le_bytes())
}

fn full_map(pieces: u64) -> Have {
    Have {
        size_bytes: Some(pieces * PIECE_BYTES),
        have: PieceSet::full(pieces),
        holes: PieceSet::new(pieces),
    }
}

/// Answers all actions, and returns the number of blobs that became ready.
fn drain(planner: &mut Planner, now: &mut u64) -> u64 {
    let mut ready = 0;
    loop {
        match planner.poll(*now) {
            Some(Action::ReadPiece { tag, blob, index, len, .. }) => {
                *now += 10;
                assert_eq!(planner.handle_piece_read(*now, tag, len), Arrival::Check);
                planner.handle_verified(*now, &blob, index);
            }
            Some(Action::ReadOutboard { tag, .. }) => planner.handle_outboard(*now, tag),
            Some(Action::BlobReady { .. }) => ready += 1,
            Some(other) => panic!("unexpected {other:?}"),
            None => return ready,
        }
    }
}

/// Returns the average number of steps for one of `count` items.
fn steps_per_item(fetch: fn(u64), count: u64) -> u64 {
    STEPS.set(0);
    fetch(count);
    assert!(STEPS.get() >= count, "steps are not counted");
    STEPS.get() / count
}

#[test]
fn work_is_linear_in_the_number_of_blobs() {
    let base = steps_per_item(fetch_blobs, 500);
    for blobs in [5_000, 50_000] {
        let steps = steps_per_item(fetch_blobs, blobs);
        assert!(steps <= 2 * base, "{steps} steps for each of {blobs} blobs, {base} for each of 500");
    }
}

#[test]
fn work_for_a_piece_grows_slowly_with_the_size_of_its_blob() {
    let base = steps_per_item(fetch_pieces, 20_000);
    // The work is not constant, because `Bits::next_common` scans the maps of pullers without summaries.
    for (pieces, factor) in [(200_000, 2), (2_000_000, 6)] {
        let steps = steps_per_item(fetch_pieces, pieces);
        assert!(
            steps <= factor * base,
            "{steps} steps for each of {pieces} pieces, {base} for each of 20000"
        );
    }
}

fn fetch_blobs(blobs: u64) {
    let mut planner = Planner::new(node(0), Limits::default(), 1);
    let mut now = 1;
    for source in 1..=8 {
        assert!(planner.add_source(now, node(source), SourceInfo { distance: 1 }));
    }
    for number in 0..blobs {
        let spec = BlobSpec { blob: blob(number), known: Known::Size(PIECE_BYTES), have: None, priority: 0 };
        assert!(planner.add_blob(now, spec));
        for source in 1..=8 {
            planner.handle_have(now, &node(source), &blob(number), full_map(1));
        }
    }
    let ready = drain(&mut planner, &mut now);
    assert_eq!(ready, blobs);
    assert_eq!(planner.counters().verified, blobs);
}

fn fetch_pieces(pieces: u64) {
    let mut planner = Planner::new(node(0), Limits::default(), 1);
    let mut now = 1;
    let size = pieces * PIECE_BYTES;
    let spec = BlobSpec { blob: blob(1), known: Known::Size(size), have: None, priority: 0 };
    assert!(planner.add_blob(now, spec));
    for source in 1..=4 {
        assert!(planner.add_source(now, node(source), SourceInfo { distance: 1 }));
        let mut have = full_map(pieces);
        if source > 2 {
            // Two pullers that have every third piece.
            have.have = PieceSet::new(pieces);
            (source..pieces).step_by(3).for_each(|index| {
                have.have.insert(index);
            });
        }
        planner.handle_have(now, &node(source), &blob(1), have);
    }
    let mut ready = 0;
    while ready == 0 {
        ready += drain(&mut planner, &mut now);
        // Pieces assigned to the other pullers are taken over after a timeout.
        now = now.max(planner.next_deadline().unwrap_or(now));
    }
    assert_eq!(planner.counters().verified, pieces);
}

#[test]
fn only_fast_transfers_spread_over_blobs_of_one_priority() {
    let blobs_in_flight = |piece_us: u64, writers: usize, urgent_blobs: u64| {
        let mut planner = Planner::new(node(0), Limits { writers, ..Limits::default() }, 1);
        let mut now = 1;
        planner.add_source(now, node(1), SourceInfo { distance: 1 });
        for number in 0..32 {
            let known = Known::Outboard(10_000 * PIECE_BYTES);
            let priority = u8::from(number < urgent_blobs);
            planner.add_blob(now, BlobSpec { blob: blob(number), known, have: None, priority });
            planner.handle_have(now, &node(1), &blob(number), full_map(10_000));
        }
        let mut reads = VecDeque::new();
        for _ in 0..9000 {
            while let Some(Action::ReadPiece { tag, blob, index, .. }) = planner.poll(now) {
                reads.push_back((tag, blob, index));
            }
            let (tag, blob, index) = reads.pop_front().expect("a read");
            now += piece_us;
            assert_eq!(planner.handle_piece_read(now, tag, PIECE_BYTES as u32), Arrival::Check);
            planner.handle_verified(now, &blob, index);
        }
        reads.iter().map(|(_, blob, _)| blob).collect::<HashSet<_>>().len()
    };
    assert_eq!(blobs_in_flight(8400, 64, 0), 1, "1 Gbit/s");
    assert_eq!(blobs_in_flight(42, 64, 0), 32, "200 Gbit/s");
    assert_eq!(blobs_in_flight(42, 8, 0), 8);
    assert_eq!(blobs_in_flight(42, 64, 3), 3);
}
