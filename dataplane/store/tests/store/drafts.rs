//! Drafts: pieces in any order become a blob, and survive a kill only if they are intact.

use std::os::unix::fs::FileExt as _;

use velo_object::{BlobId, PIECE_BYTES};
use velo_store::{DraftSpec, OpenDraft, Store, StoreError};

use crate::fixtures::*;

const SIZE: u64 = 3 * PIECE_BYTES + 5;

fn key() -> BlobId {
    BlobId::of(b"key")
}

fn open_draft(store: &Store, size_bytes: Option<u64>) -> OpenDraft {
    store.open_draft(key(), DraftSpec { size_bytes, is_resumable: size_bytes.is_some() }).expect("a draft")
}

fn write(draft: &OpenDraft, content: &[u8], indexes: &[u64]) {
    let outboard = outboard_of(content).expect("several pieces");
    for &index in indexes {
        let bytes = content.chunks(PIECE_BYTES as usize).nth(index as usize).expect("a piece");
        draft.file().expect("open").write_all_at(bytes, index * PIECE_BYTES).expect("free space");
        draft.record_written(&[(index, outboard.values()[index as usize])]).expect("recorded");
    }
}

#[test]
fn pieces_in_any_order_become_the_blob_with_or_without_a_known_size() {
    for size_bytes in [Some(SIZE), None] {
        let dir = tempdir();
        let content = noise(SIZE as usize, 1);
        let store = open(&dir);
        let draft = open_draft(&store, size_bytes);
        write(&draft, &content, &[3, 0, 2]);
        assert!(matches!(draft.commit(SIZE), Err(StoreError::Incomplete { missing: 1, .. })));
        write(&draft, &content, &[1]);
        assert_eq!(draft.commit(SIZE).expect("complete").blob, BlobId::of(&content));
        drop(draft);
        assert!(read(&store, &BlobId::of(&content)) == content);
        assert_eq!(store.usage().expect("usage").staged_bytes, 0);
    }
}

#[test]
fn a_piece_cannot_get_a_second_value() {
    let dir = tempdir();
    let content = noise(SIZE as usize, 2);
    let store = open(&dir);
    let draft = open_draft(&store, Some(SIZE));
    write(&draft, &content, &[1]);
    assert!(matches!(draft.expect(&[(1, [7; 32])]), Err(StoreError::ForeignPiece { index: 1, .. })));
    assert!(matches!(draft.expect(&[(4, [7; 32])]), Err(StoreError::ForeignPiece { index: 4, .. })));
}

#[test]
fn a_draft_in_the_store_resumes_after_a_restart() {
    let dir = tempdir();
    let content = noise(SIZE as usize, 3);
    write(&open_draft(&open(&dir), Some(SIZE)), &content, &[0, 3]);
    let store = open(&dir);
    let draft = open_draft(&store, Some(SIZE));
    assert_eq!(draft.staging().have().iter().collect::<Vec<_>>(), [0, 3]);
    write(&draft, &content, &[1, 2]);
    assert!(read(&store, &draft.commit(SIZE).expect("complete").blob) == content);
}

#[test]
fn a_draft_whose_file_was_cut_starts_again() {
    let dir = tempdir();
    let content = noise(SIZE as usize, 3);
    let store = open(&dir);
    let draft = open_draft(&store, Some(SIZE));
    write(&draft, &content, &[0, 3]);
    draft.file().expect("open").set_len(0).expect("cut");
    drop(draft);
    let draft = open_draft(&store, Some(SIZE));
    assert!(draft.staging().have().is_empty());
    write(&draft, &content, &[0, 1, 2, 3]);
    assert!(read(&store, &draft.commit(SIZE).expect("complete").blob) == content);
}

#[test]
fn a_sink_resumes_without_the_pieces_that_were_changed_meanwhile() {
    let dir = tempdir();
    let content = noise(SIZE as usize, 4);
    let file = file_of(&[]);
    let store = open(&dir);
    let offer = || store.offer_sink(key(), file.try_clone().expect("a descriptor")).expect("no other offer");
    let offered = offer();
    write(&open_draft(&store, Some(SIZE)), &content, &[0, 1, 3]);
    drop(offered);
    file.write_all_at(&[!content[9]], 9).expect("writable");
    let _offered = offer();
    let draft = open_draft(&store, Some(SIZE));
    assert_eq!(draft.staging().have().iter().collect::<Vec<_>>(), [1, 3]);
    write(&draft, &content, &[0, 2]);
    assert_eq!(draft.commit(SIZE).expect("complete").blob, BlobId::of(&content));
    let mut received = vec![0; SIZE as usize];
    file.read_exact_at(&mut received, 0).expect("readable");
    assert!(received == content && !store.has(&BlobId::of(&content)).expect("index"));
}
