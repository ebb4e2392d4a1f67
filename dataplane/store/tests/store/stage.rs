//! Transfers: pieces in any order from many threads, resume after a kill, reads while they arrive, sinks.

use std::fs;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use proptest::prelude::*;
use velo_object::{BlobId, Expected, Outboard, PIECE_BYTES, PackBuilder, PackStep, PieceSet, Verified};
use velo_store::{BlobPart, StageKind, Store, StoreError, StoreOptions};

use crate::fixtures::*;

const BLOB: StageKind = StageKind::Blob;

#[test]
fn every_length_arrives_and_reads_back() {
    let dir = tempdir();
    let store = open(&dir);
    for len in [0, 1, PIECE_BYTES as usize, PIECE_BYTES as usize + 1, 3 * PIECE_BYTES as usize] {
        let content = noise(len, len as u64);
        let id = stage_all(&store, &content, BLOB);
        assert_eq!(read(&store, &id), content, "{len} bytes");
        let stat = store.stat(&id).expect("index").expect("stored");
        assert!(stat.complete && !stat.pinned, "what was fetched is cache");
    }
    assert_eq!(fs::read_dir(dir.path().join("staging")).expect("exists").count(), 0);
    assert_eq!(store.usage().expect("usage").staged_bytes, 0);
}

#[test]
fn a_batch_commit_reports_each_result() {
    let dir = tempdir();
    let store = Store::open(StoreOptions { threads: 2, ..StoreOptions::new(dir.path()) }).expect("opens").0;
    let contents: Vec<Vec<u8>> = (0..90).map(|n| noise(2000 + n, n as u64)).collect();
    let mut stagings = Vec::new();
    for content in &contents {
        let id = BlobId::of(content);
        let staging = store.stage(id, content.len() as u64, None, None, BLOB).expect("free space");
        staging.write(&piece(content, None, 0)).expect("free space");
        stagings.push(staging);
    }
    let short = noise(7, 7);
    stagings.push(store.stage(BlobId::of(&short), 7, None, None, BLOB).expect("free space"));
    stagings.push(stagings[0].clone());
    let (first, second) = std::thread::scope(|scope| {
        let other = scope.spawn(|| store.commit_all(&stagings[40..]));
        (store.commit_all(&stagings), other.join().expect("no panic"))
    });
    for results in [&first, &second[..]] {
        let failed: Vec<_> = results.iter().filter(|result| result.is_err()).collect();
        assert!(matches!(failed[..], [Err(StoreError::Incomplete { missing: 1, .. })]), "{failed:?}");
    }
    assert_eq!(store.counters().committed, 90);
    drop((stagings, store));
    let (store, recovery) = reopen(&dir);
    assert_eq!((recovery.files, recovery.resumable), (90, 1));
    for content in &contents {
        assert_eq!(&read(&store, &BlobId::of(content)), content);
    }
}

#[test]
fn a_blob_stays_visible_during_its_commit() {
    let dir = tempdir();
    let store = open(&dir);
    let contents: Vec<Vec<u8>> = (0..40).map(|n| noise((1 << 20) + 1 + n, n as u64)).collect();
    for content in &contents {
        let id = BlobId::of(content);
        let len = content.len() as u64;
        let outboard = outboard_of(content);
        let staging = store.stage(id, len, outboard.clone(), None, BLOB).expect("free space");
        for index in 0..2 {
            staging.write(&piece(content, outboard.as_ref(), index)).expect("free space");
        }
        let committed = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                staging.commit().expect("complete");
                committed.store(true, Ordering::Release);
            });
            while !committed.load(Ordering::Acquire) {
                assert_eq!(store.open_blob(&id, true).expect("never absent").size_bytes, len);
                assert_eq!(store.serve(&id, BlobPart::Blob, 0..len).expect("never absent").len_bytes, len);
                assert!(store.serve(&id, BlobPart::Outboard, 0..1).is_ok());
                assert!(store.outboard(&id).expect("never absent").is_some());
                assert!(
                    store.available_pieces(&id).expect("an index").is_some_and(|have| have.have.is_full())
                );
                assert!(store.stat(&id).expect("an index").is_some());
            }
        });
    }
}

#[test]
fn many_threads_write_and_each_piece_counts_once() {
    let dir = tempdir();
    let store = open(&dir);
    let content = noise(24 << 20, 1);
    let id = BlobId::of(&content);
    let outboard = outboard_of(&content);
    let staging = store.stage(id, content.len() as u64, outboard.clone(), None, BLOB).expect("free space");
    let fresh = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for thread in 0..6u64 {
            let staging = &staging;
            let outboard = &outboard;
            let content = &content;
            let fresh = &fresh;
            scope.spawn(move || {
                for step in 0..24 {
                    let verified = piece(content, outboard.as_ref(), (step * 5 + thread * 7) % 24);
                    let was_fresh = staging.write(&verified).expect("free space");
                    fresh.fetch_add(u64::from(was_fresh), Ordering::Relaxed);
                    assert!(staging.has(verified.index()));
                }
            });
        }
    });
    assert_eq!(fresh.load(Ordering::Relaxed), 24);
    let counters = store.counters();
    assert_eq!((counters.received_pieces, counters.duplicate_pieces), (24, 5 * 24));
    assert_eq!(staging.remaining(), 0);
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| staging.commit().expect("the first commits, the others find it done"));
        }
    });
    assert_eq!(read(&store, &id), content);
    assert_eq!(store.counters().committed, 1);
}

#[test]
fn received_pieces_are_served_during_a_transfer() {
    let dir = tempdir();
    let store = open(&dir);
    let content = noise((4 << 20) + 100, 2);
    let id = BlobId::of(&content);
    let outboard = outboard_of(&content);
    let staging = store.stage(id, content.len() as u64, outboard.clone(), None, BLOB).expect("free space");
    staging.write(&piece(&content, outboard.as_ref(), 1)).expect("free space");
    staging.write(&piece(&content, outboard.as_ref(), 4)).expect("free space");
    let served = store.serve(&id, BlobPart::Blob, PIECE_BYTES + 7..2 * PIECE_BYTES).expect("piece 1 is here");
    assert_eq!(served_bytes(&served), &content[(1 << 20) + 7..2 << 20]);
    let last =
        store.serve(&id, BlobPart::Blob, 4 * PIECE_BYTES..9 * PIECE_BYTES).expect("cut off at the end");
    assert_eq!(served_bytes(&last), &content[4 << 20..]);
    for missing in [0..10, PIECE_BYTES - 1..PIECE_BYTES + 1, PIECE_BYTES..3 * PIECE_BYTES, 0..u64::MAX] {
        assert!(matches!(
            store.serve(&id, BlobPart::Blob, missing),
            Err(StoreError::RangeUnavailable { .. })
        ));
    }
    let backwards = std::ops::Range { start: 10, end: 5 };
    for outside in [content.len() as u64..u64::MAX, u64::MAX - 1..u64::MAX, backwards] {
        assert!(matches!(
            store.serve(&id, BlobPart::Blob, outside),
            Err(StoreError::RangeUnavailable { .. })
        ));
    }
    assert_eq!(
        served_bytes(&store.serve(&id, BlobPart::Outboard, 0..u64::MAX).expect("stored")),
        outboard.as_ref().expect("five").encode()
    );
    assert!(matches!(staging.commit(), Err(StoreError::Incomplete { missing: 3, .. })));
    assert!(matches!(store.open_blob(&id, false), Err(StoreError::NotFound(_))));
    let opened = store.open_blob(&id, true).expect("partial will do");
    assert!(!opened.complete);
    assert!(opened.file.write_at(b"x", 0).is_err(), "the descriptor is for reading only");
    for index in [0, 2, 3] {
        staging.write(&piece(&content, outboard.as_ref(), index)).expect("free space");
    }
    staging.commit().expect("complete");
    let mut bytes = Vec::new();
    let mut file = opened.file;
    file.read_to_end(&mut bytes).expect("the same file goes on");
    assert_eq!(bytes, content);
}

#[test]
fn a_wait_ends_with_its_range_or_its_deadline() {
    let dir = tempdir();
    let store = open(&dir);
    let content = noise(3 << 20, 3);
    let id = BlobId::of(&content);
    let soon = || Instant::now() + Duration::from_millis(30);
    assert!(matches!(store.wait(&id, 0..1, soon()), Err(StoreError::TimedOut { .. })));
    std::thread::scope(|scope| {
        let waiting =
            scope.spawn(|| store.wait(&id, 5..(1 << 20) + 5, Instant::now() + Duration::from_secs(20)));
        let outboard = outboard_of(&content);
        std::thread::sleep(Duration::from_millis(20));
        let staging =
            store.stage(id, content.len() as u64, outboard.clone(), None, BLOB).expect("free space");
        staging.write(&piece(&content, outboard.as_ref(), 0)).expect("free space");
        assert!(!waiting.is_finished());
        staging.write(&piece(&content, outboard.as_ref(), 1)).expect("free space");
        waiting.join().expect("no panic").expect("arrived");
        assert!(matches!(store.wait(&id, 0..3 << 20, soon()), Err(StoreError::TimedOut { .. })));
        let waiting = scope.spawn(|| store.wait(&id, 0..u64::MAX, Instant::now() + Duration::from_secs(20)));
        staging.write(&piece(&content, outboard.as_ref(), 2)).expect("free space");
        waiting.join().expect("no panic").expect("arrived");
        staging.commit().expect("complete");
        store.wait(&id, 0..3 << 20, soon()).expect("complete");
    });
}

#[test]
fn a_superseded_transfer_exposes_no_missing_pieces() {
    let dir = tempdir();
    let store = open(&dir);
    let content = noise(3 << 20, 8);
    let id = BlobId::of(&content);
    // As a peer sent it.
    let outboard = outboard_of(&content).and_then(|outboard| Outboard::decode(id, &outboard.encode()).ok());
    let stage = || store.stage(id, 3 << 20, outboard.clone(), None, BLOB).expect("free space");
    let soon = || Instant::now() + Duration::from_millis(30);
    let staging = stage();
    staging.write(&piece(&content, outboard.as_ref(), 0)).expect("free space");
    assert!(matches!(store.open_blob(&id, true), Err(StoreError::NotFound(_))), "its size may be a lie");
    staging.write(&piece(&content, outboard.as_ref(), 2)).expect("free space");
    let links = |file: &fs::File| file.metadata().expect("open").nlink();
    // When a new transfer replaces it, the old file is unlinked before a wait succeeds.
    let first = store.open_blob(&id, true).expect("its size is proven").file;
    store.remove(blob_root(id)).expect("arriving");
    let staging = stage();
    staging.write(&piece(&content, outboard.as_ref(), 1)).expect("free space");
    staging.write(&piece(&content, outboard.as_ref(), 2)).expect("free space");
    store.wait(&id, 1 << 20..2 << 20, soon()).expect("of the second");
    assert_eq!(links(&first), 0);
    // The complete blob is stored from another source.
    let second = store.open_blob(&id, true).expect("its size is proven").file;
    assert_eq!(links(&second), 1);
    assert!(matches!(store.wait(&id, 0..1, soon()), Err(StoreError::TimedOut { .. })));
    cache_blob(&store, &content);
    store.wait(&id, 0..1, soon()).expect("complete");
    assert_eq!(links(&second), 0, "piece 0 is a hole in it");
    assert_eq!(store.usage().expect("usage").staged_bytes, 0);
    assert_eq!(fs::read_dir(dir.path().join("staging")).expect("exists").count(), 0);
    // The writer of the superseded transfer sees no error.
    assert!(!staging.write(&piece(&content, outboard.as_ref(), 0)).expect("stored"));
    staging.commit().expect("stored");
    assert_eq!(read(&store, &id), content);
    // A committed file stays linked.
    let other = noise(3 << 20, 9);
    let id = BlobId::of(&other);
    let outboard = outboard_of(&other);
    let staging = store.stage(id, 3 << 20, outboard.clone(), None, BLOB).expect("free space");
    (0..3).for_each(|index| _ = staging.write(&piece(&other, outboard.as_ref(), index)).expect("free space"));
    let opened = store.open_blob(&id, true).expect("its size is proven").file;
    staging.commit().expect("complete");
    assert_eq!(links(&opened), 1);
}

#[test]
fn abandoning_a_transfer_does_not_affect_its_successor() {
    let dir = tempdir();
    let store = open(&dir);
    let content = noise((1 << 20) + 5, 3);
    let id = BlobId::of(&content);
    let outboard = outboard_of(&content);
    let stage = || store.stage(id, content.len() as u64, outboard.clone(), None, BLOB);
    let ended = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !ended.load(Ordering::Relaxed) {
                // This can fail if the blob is being removed concurrently.
                if let Ok(staging) = stage() {
                    staging.abandon().expect("gone");
                }
            }
        });
        let mut failed = Vec::new();
        for _ in 0..400 {
            let staging = stage().expect("free space");
            let write = |index| staging.write(&piece(&content, outboard.as_ref(), index)).map(drop);
            match write(0).and_then(|()| write(1)).and_then(|()| staging.commit()) {
                Ok(()) => drop(store.remove(blob_root(id))),
                // The other thread abandoned the shared transfer.
                Err(StoreError::Ended(_)) => {}
                Err(error) => failed.push(error.to_string()),
            }
        }
        ended.store(true, Ordering::Relaxed);
        assert_eq!(failed, Vec::<String>::new());
    });
    let _ = store.remove(blob_root(id));
    assert_eq!(store.usage().expect("usage").staged_bytes, 0);
    assert_eq!(std::fs::read_dir(dir.path().join("staging")).expect("exists").count(), 0);
}

#[test]
fn hashing_a_destination_holds_up_nobody_else() {
    let dir = tempdir();
    let store = open(&dir);
    let content = noise(96 << 20, 7);
    let id = BlobId::of(&content);
    let outboard = outboard_of(&content);
    let other = BlobId::of(b"something else");
    let mut responded = false;
    // Retry, because on a busy machine this thread may not run while the other hashes.
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(60) {
        let outboard = outboard.clone();
        let sink = file_of(&content);
        std::thread::scope(|scope| {
            let hashing =
                scope.spawn(|| store.stage(id, 96 << 20, outboard, Some(sink), BLOB).expect("free space"));
            while !hashing.is_finished() {
                assert!(matches!(store.serve(&other, BlobPart::Blob, 0..1), Err(StoreError::NotFound(_))));
                let started = store.usage().expect("usage").partial == 1;
                responded |= started && store.available_pieces(&id).expect("index").is_none();
            }
            let staging = hashing.join().expect("no panic");
            assert_eq!(staging.remaining(), 0);
            staging.abandon().expect("nothing to delete");
        });
        if responded {
            return;
        }
    }
    panic!("nothing was answered while a destination was being hashed");
}

#[test]
fn foreign_pieces_and_sizes_are_rejected() {
    let dir = tempdir();
    let store = open(&dir);
    let content = noise(3 << 20, 8);
    let id = BlobId::of(&content);
    let outboard = outboard_of(&content);
    let staging = store.stage(id, 3 << 20, outboard.clone(), None, BLOB).expect("free space");
    let other = noise(4 << 20, 9);
    let foreign_piece = piece(&other, outboard_of(&other).as_ref(), 1);
    assert!(matches!(staging.write(&foreign_piece), Err(StoreError::ForeignPiece { .. })));
    let foreign = outboard_of(&other);
    assert!(matches!(
        store.stage(BlobId::of(b"x"), 4 << 20, foreign, None, BLOB),
        Err(StoreError::NoOutboard(_))
    ));
    // The last piece proves the size; another one is then refused.
    staging.write(&piece(&content, outboard.as_ref(), 2)).expect("free space");
    assert!(matches!(
        store.stage(id, 2 << 20, outboard.clone(), None, BLOB),
        Err(StoreError::SizeConflict { present_bytes: 0x30_0000, requested_bytes: 0x20_0000, .. })
    ));
    staging.abandon().expect("gone");
    assert!(matches!(staging.write(&piece(&content, outboard.as_ref(), 0)), Err(StoreError::Ended(_))));
    assert!(matches!(staging.commit(), Err(StoreError::Ended(_))));
    assert!(store.stat(&id).expect("index").is_none());
    assert_eq!(fs::read_dir(dir.path().join("staging")).expect("exists").count(), 0);
    stage_all(&store, &content, BLOB);
    assert!(staging.abandon().is_ok() && store.has(&id).expect("index"), "the old one touches nothing");
}

#[test]
fn a_transfer_with_a_false_size_is_replaced() {
    let dir = tempdir();
    let store = open(&dir);
    let content = noise(4 << 20, 10);
    let id = BlobId::of(&content);
    let valid = outboard_of(&content).expect("four");
    let merged: Vec<[u8; 32]> = valid
        .values()
        .chunks(2)
        .map(|pair| blake3::hazmat::merge_subtrees_non_root(&pair[0], &pair[1], blake3::hazmat::Mode::Hash))
        .collect();
    let forged = velo_object::Outboard::from_values(id, 2 << 20, merged).expect("merges to the root");
    store.stage(id, 2 << 20, Some(forged), None, BLOB).expect("free space");
    let staging =
        store.stage(id, 4 << 20, Some(valid.clone()), None, BLOB).expect("the lie has proven nothing");
    assert_eq!(staging.have().len(), 4);
    for index in 0..4 {
        staging.write(&piece(&content, Some(&valid), index)).expect("free space");
    }
    staging.commit().expect("complete");
    assert_eq!(read(&store, &id), content);
}

fn pack(contents: &[Vec<u8>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut builder = PackBuilder::new();
    let mut step = |step: PackStep<'_>| -> Result<(), std::convert::Infallible> {
        if let PackStep::Append(more) = step {
            bytes.extend_from_slice(more);
        }
        Ok(())
    };
    for content in contents {
        builder.push(BlobId::of(content), content, &mut step).expect("infallible");
    }
    builder.finish(&mut step).expect("infallible");
    bytes
}

#[test]
fn the_contents_of_a_received_pack_are_indexed_when_they_match() {
    let dir = tempdir();
    let store = open(&dir);
    let contents: Vec<Vec<u8>> = (0..50).map(|n| noise(n * 1000, n as u64)).collect();
    let bytes = pack(&contents);
    let id = stage_all(&store, &bytes, StageKind::Pack);
    for content in &contents {
        assert_eq!(&read(&store, &BlobId::of(content)), content);
    }
    assert_eq!(read(&store, &id), bytes);
    // A pack with a wrong index entry is rejected, although the pack matches its own id.
    let mut corrupted = bytes.clone();
    corrupted[5000] ^= 1;
    let corrupted_id = BlobId::of(&corrupted);
    let outboard = outboard_of(&corrupted);
    let staging = store
        .stage(corrupted_id, corrupted.len() as u64, outboard.clone(), None, StageKind::Pack)
        .expect("free space");
    for index in 0..staging.have().len() {
        staging.write(&piece(&corrupted, outboard.as_ref(), index)).expect("free space");
    }
    assert!(matches!(staging.commit(), Err(StoreError::Pack { .. })));
    assert!(!store.has(&corrupted_id).expect("index"));
    let not_a_pack = noise(3000, 1);
    let id = BlobId::of(&not_a_pack);
    let staging = store.stage(id, 3000, None, None, StageKind::Pack).expect("free space");
    staging.write(&piece(&not_a_pack, None, 0)).expect("free space");
    assert!(matches!(staging.commit(), Err(StoreError::Pack { .. })));
}

#[test]
fn a_sink_becomes_the_blob_and_the_store_keeps_nothing() {
    let dir = tempdir();
    let store = open(&dir);
    let mut content = noise((5 << 20) + 9, 11);
    content[1 << 20..2 << 20].fill(0);
    let id = BlobId::of(&content);
    let outboard = outboard_of(&content);
    let mut sink = tempfile::tempfile().expect("a file");
    // State after an interrupted run: pieces 0 and 3 are correct, 1 (a hole) and 4 are wrong, and the file is
    // too long.
    sink.write_all_at(&content[..1 << 20], 0).expect("free space");
    sink.write_all_at(&[9; 1 << 20], 1 << 20).expect("free space");
    sink.write_all_at(&content[3 << 20..4 << 20], 3 << 20).expect("free space");
    sink.write_all_at(&[8; 4 << 20], 4 << 20).expect("free space");
    let handed = sink.try_clone().expect("a descriptor");
    let staging =
        store.stage(id, content.len() as u64, outboard.clone(), Some(handed), BLOB).expect("free space");
    assert!(staging.is_sink());
    assert_eq!(staging.have().iter().collect::<Vec<_>>(), [0, 3]);
    let again = store.stage(id, content.len() as u64, outboard.clone(), None, BLOB);
    assert!(matches!(again, Err(StoreError::InUse(_))));
    let served = store.serve(&id, BlobPart::Blob, 3 << 20..4 << 20).expect("verified");
    assert_eq!(served_bytes(&served), &content[3 << 20..4 << 20]);
    let hole = Verified::<Vec<u8>>::check_hole(1 << 20, Expected::Piece(outboard.as_ref().expect("six"), 1));
    staging.write(&hole.expect("zeros")).expect("punched");
    for index in [2, 4, 5] {
        staging.write(&piece(&content, outboard.as_ref(), index)).expect("free space");
    }
    staging.commit().expect("complete");
    let mut bytes = Vec::new();
    sink.seek(SeekFrom::Start(0)).expect("a file");
    sink.read_to_end(&mut bytes).expect("exists");
    assert!(bytes == content);
    assert!(!store.has(&id).expect("index"));
    assert!(store.stat(&id).expect("index").is_some(), "it is served until its owner lets it go");
    store.release_received(&[id]);
    assert!(store.stat(&id).expect("index").is_none());
    assert_eq!(fs::read_dir(dir.path().join("staging")).expect("exists").count(), 0);
}

#[test]
fn an_unused_transfer_does_not_block_a_sink() {
    let dir = tempdir();
    let store = open(&dir);
    let content = noise(3 << 20, 12);
    let id = BlobId::of(&content);
    let outboard = outboard_of(&content);
    let size = content.len() as u64;
    let staging = store.stage(id, size, outboard.clone(), None, BLOB).expect("free space");
    staging.write(&piece(&content, outboard.as_ref(), 0)).expect("free space");
    let sink = || Some(tempfile::tempfile().expect("a file"));
    let refused = store.stage(id, size, outboard.clone(), sink(), BLOB);
    assert!(matches!(refused, Err(StoreError::InUse(_))), "somebody receives it");
    drop(staging);
    let staging = store.stage(id, size, outboard, sink(), BLOB).expect("nobody does");
    assert!(staging.is_sink() && staging.have().is_empty());
}

#[test]
fn holes_take_no_space() {
    let dir = tempdir();
    let store = open(&dir);
    let mut builder = velo_object::OutboardBuilder::new(64 << 20);
    let piece_bytes = noise(1 << 20, 1);
    for index in 0..64 {
        let value = match index {
            9 => velo_object::chaining_value(9, &piece_bytes),
            _ => velo_object::hole_chaining_value(index, 1 << 20),
        };
        builder.set(index, value);
    }
    let outboard = builder.finish();
    let id = outboard.id();
    let staging = store.stage(id, 64 << 20, Some(outboard.clone()), None, BLOB).expect("free space");
    for index in 0..64 {
        let expected = Expected::Piece(&outboard, index);
        if index == 9 {
            let verified = Verified::check(piece_bytes.clone(), 1 << 20, expected).expect("right");
            staging.write(&verified).expect("free space");
        } else {
            staging
                .write(&Verified::<Vec<u8>>::check_hole(1 << 20, expected).expect("zeros"))
                .expect("free space");
        }
    }
    staging.commit().expect("complete");
    let opened = store.open_blob(&id, false).expect("stored");
    assert!(opened.file.metadata().expect("open").blocks() * 512 < 2 << 20);
    assert_eq!(store.available_pieces(&id).expect("index").expect("stored").holes.count(), 63);
}

#[test]
fn staging_a_stored_blob_returns_a_complete_transfer() {
    let dir = tempdir();
    let store = open(&dir);
    let content = noise(3 << 20, 12);
    let id = put_blob(&store, &content);
    let staging = store.stage(id, 3 << 20, outboard_of(&content), None, BLOB).expect("stored");
    assert_eq!((staging.have(), staging.remaining()), (PieceSet::full(3), 0));
    staging.commit().expect("nothing to do");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    /// Any pieces in any order, any number of kills in between: at the end the content is there, and every
    /// piece was fresh exactly once.
    #[test]
    fn any_order_with_kills(
        order in Just((0..7u64).collect::<Vec<_>>()).prop_shuffle(),
        kills in proptest::collection::vec(any::<bool>(), 7),
        seed in any::<u64>(),
    ) {
        let dir = tempdir();
        let content = noise((6 << 20) + 1 + (seed % 1000) as usize, seed);
        let id = BlobId::of(&content);
        let outboard = outboard_of(&content);
        let mut store = open(&dir);
        let mut expected = PieceSet::new(7);
        for (index, kill) in order.into_iter().zip(kills) {
            let staging = store.stage(id, content.len() as u64, outboard.clone(), None, BLOB).expect("free space");
            prop_assert_eq!(&staging.have(), &expected);
            prop_assert!(staging.write(&piece(&content, outboard.as_ref(), index)).expect("free space"));
            expected.insert(index);
            if kill {
                drop((staging, store));
                store = open(&dir);
            }
        }
        store.staging(&id).expect("still there").commit().expect("complete");
        drop(store);
        let store = open(&dir);
        prop_assert!(read(&store, &id) == content);
    }
}
