//! Tests of the rules for sources in other zones, and for restricted blobs.

use velo_object::PieceSet;

use super::*;
use crate::action::Have;

const PIECES: u64 = 1000;

fn blob() -> BlobId {
    BlobId::of(b"content")
}

fn planner() -> Planner {
    let mut planner = Planner::new(NodeId::from_bytes([0; 32]), Limits::default(), 7);
    let known = Known::Outboard(PIECES * PIECE_BYTES);
    planner.add_blob(0, BlobSpec { blob: blob(), known, have: None, priority: 0 });
    planner
}

fn add_holder(planner: &mut Planner, number: u8, route: &[&str], have: PieceSet) -> NodeId {
    let node = NodeId::from_bytes([number; 32]);
    planner.add_source(0, node, SourceInfo { distance: 1 });
    planner.set_route(&node, route.iter().map(|zone| (*zone).to_owned()).collect());
    let have = Have { size_bytes: Some(PIECES * PIECE_BYTES), have, holes: PieceSet::new(PIECES) };
    planner.handle_have(0, &node, &blob(), have);
    node
}

/// Completes all reads with `wire_bytes` each, and returns their sources.
fn read_all(planner: &mut Planner, now: u64, wire_bytes: u64) -> Vec<NodeId> {
    let mut sources = Vec::new();
    while let Some(Action::ReadPiece { tag, node, index, .. }) = planner.poll(now) {
        planner.handle_piece_read(now, tag, wire_bytes as u32);
        planner.handle_verified(now, &blob(), index);
        sources.push(node);
    }
    sources
}

#[test]
fn credit_limits_the_wire_bytes_from_its_zone_only() {
    let mut planner = planner();
    planner.limit_zone("eu");
    add_holder(&mut planner, 1, &["eu"], PieceSet::full(PIECES));
    add_holder(&mut planner, 2, &["eu"], PieceSet::full(PIECES));
    assert_eq!(read_all(&mut planner, 0, PIECE_BYTES), []);
    for (wire_bytes, reads) in [(PIECE_BYTES, 3), (PIECE_BYTES / 2, 6)] {
        assert_eq!(planner.take_credit_requests(), ["eu"]);
        planner.handle_credit(0, "eu", 3 * PIECE_BYTES);
        assert_eq!(read_all(&mut planner, 0, wire_bytes).len(), reads);
    }
    let local = add_holder(&mut planner, 3, &[], PieceSet::full(PIECES));
    assert_eq!(read_all(&mut planner, 0, PIECE_BYTES), [local; PIECES as usize - 9]);
}

#[test]
fn a_puller_on_the_route_replaces_the_seed_until_it_stalls() {
    let mut planner = planner();
    let puller = add_holder(&mut planner, 1, &["hub"], PieceSet::new(PIECES));
    let seed = add_holder(&mut planner, 2, &["hub", "far"], PieceSet::full(PIECES));
    for second in 0..10 {
        planner.handle_have_more(second * 1_000_000, &puller, &blob(), &[(second * 377 % PIECES, false)]);
        assert_eq!(read_all(&mut planner, second * 1_000_000, PIECE_BYTES), [puller]);
    }
    assert_eq!(read_all(&mut planner, 60_000_000, PIECE_BYTES), [seed; PIECES as usize - 10]);
}

#[test]
fn only_the_expected_pieces_of_a_draft_are_read_and_each_once() {
    let mut planner = Planner::new(NodeId::from_bytes([0; 32]), Limits::default(), 7);
    let known = Known::Draft(PIECES * PIECE_BYTES);
    planner.add_blob(0, BlobSpec { blob: blob(), known, have: None, priority: 0 });
    add_holder(&mut planner, 1, &[], PieceSet::full(PIECES));
    assert_eq!(planner.poll(0), None);
    planner.expect(0, &blob(), [7, PIECES]);
    assert!(matches!(planner.poll(0), Some(Action::ReadPiece { index: 7, .. })));
    planner.handle_verified(0, &blob(), 8);
    planner.expect(0, &blob(), 7..12);
    assert_eq!(read_all(&mut planner, 0, PIECE_BYTES).len(), 3);
    assert!(!planner.needs_reads(&blob()));
}

#[test]
fn a_restricted_blob_reads_only_its_wanted_pieces() {
    let mut planner = planner();
    planner.set_restricted(0, &blob(), true);
    add_holder(&mut planner, 1, &[], PieceSet::full(PIECES));
    assert_eq!(read_all(&mut planner, 0, PIECE_BYTES), []);
    planner.want(0, &blob(), [10..20, 15..25, PIECES - 1..u64::MAX]);
    assert!(!planner.has_wanted_pieces(&blob()));
    assert_eq!(read_all(&mut planner, 0, PIECE_BYTES).len(), 16);
    assert!(planner.has_wanted_pieces(&blob()));
    // A piece from another origin is not read when the restriction ends.
    planner.handle_verified(0, &blob(), 500);
    planner.set_restricted(0, &blob(), false);
    assert_eq!(read_all(&mut planner, 0, PIECE_BYTES).len(), PIECES as usize - 17);
}
