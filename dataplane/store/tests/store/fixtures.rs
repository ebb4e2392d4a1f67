//! Test fixtures: stores, content and pieces.

use std::fs::File;
use std::io::{Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;

use tempfile::TempDir;
use velo_object::{
    BlobId, EntryKind, Expected, ObjectId, ObjectKind, Outboard, OutboardBuilder, Pieces, SizedBlob,
    TreeBuilder, Verified, chaining_value,
};
use velo_store::{
    BlobPart, Durability, Ingested, Recovery, ServedContent, ServedRange, StageKind, Store, StoreOptions,
};

pub fn tempdir() -> TempDir {
    tempfile::tempdir().expect("a directory")
}

pub fn options(dir: &TempDir) -> StoreOptions {
    StoreOptions { threads: 2, durability: Durability::Process, ..StoreOptions::new(dir.path()) }
}

pub fn open(dir: &TempDir) -> Store {
    reopen(dir).0
}

pub fn reopen(dir: &TempDir) -> (Store, Recovery) {
    Store::open(options(dir)).expect("opens")
}

/// Returns seeded pseudorandom bytes.
pub fn noise(len: usize, seed: u64) -> Vec<u8> {
    let mut bytes = vec![0; len];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

pub fn file_of(content: &[u8]) -> File {
    let mut file = tempfile::tempfile().expect("a file");
    file.write_all(content).expect("free space");
    file.seek(SeekFrom::Start(3)).expect("anywhere");
    file
}

pub fn blob_root(blob: BlobId) -> ObjectId {
    ObjectId { kind: ObjectKind::Blob, blob }
}

pub fn named(ingested: &Ingested) -> SizedBlob {
    SizedBlob { blob: ingested.blob, size_bytes: ingested.size_bytes }
}

/// Puts (and so pins) one content.
pub fn put_blob(store: &Store, content: &[u8]) -> BlobId {
    let mut put = store.begin_put().expect("open");
    let ingested = put.ingest_file(&file_of(content)).expect("free space");
    put.commit(blob_root(ingested.blob), None).expect("free space");
    ingested.blob
}

/// Puts a tree with these files, named by their indexes, and returns its root.
pub fn put_tree(store: &Store, contents: &[Vec<u8>]) -> ObjectId {
    let mut put = store.begin_put().expect("open");
    let mut builder = TreeBuilder::new();
    for (n, content) in contents.iter().enumerate() {
        let ingested = put.ingest_file(&file_of(content)).expect("free space");
        let path = format!("{n:03}");
        builder.content(path.as_bytes(), EntryKind::File, named(&ingested), 0).expect("in order");
    }
    let packs = put.finish_packs().expect("free space");
    let tree = builder.finish(&packs.iter().map(named).collect::<Vec<_>>()).expect("a tree");
    let root = ObjectId { kind: ObjectKind::Tree, blob: tree.id() };
    put.commit(root, Some(tree.as_bytes())).expect("free space");
    root
}

/// Stores a blob without a pin.
pub fn cache_blob(store: &Store, content: &[u8]) -> BlobId {
    let id = BlobId::of(content);
    store.ingest_expected(&mut &*content, id).expect("free space");
    id
}

pub fn outboard_of(content: &[u8]) -> Option<Outboard> {
    let pieces = Pieces::new(content.len() as u64);
    if pieces.count() == 1 {
        return None;
    }
    let mut builder = OutboardBuilder::new(content.len() as u64);
    for index in 0..pieces.count() {
        let range = pieces.range(index);
        builder.set(index, chaining_value(index, &content[range.start as usize..range.end as usize]));
    }
    Some(builder.finish())
}

/// Piece `index` of a content, verified.
pub fn piece(content: &[u8], outboard: Option<&Outboard>, index: u64) -> Verified<Vec<u8>> {
    let range = Pieces::new(content.len() as u64).range(index);
    let bytes = content[range.start as usize..range.end as usize].to_vec();
    let id = BlobId::of(content);
    let expected = outboard.map_or(Expected::Blob(id), |outboard| Expected::Piece(outboard, index));
    let len = bytes.len();
    Verified::check(bytes, len, expected).expect("the right bytes")
}

pub fn served_bytes(served: &ServedRange) -> Vec<u8> {
    match &served.content {
        ServedContent::File { file, offset_bytes } => {
            let mut bytes = vec![0; served.len_bytes as usize];
            file.read_exact_at(&mut bytes, *offset_bytes).expect("exists");
            bytes
        }
        ServedContent::Bytes(bytes) => bytes.to_vec(),
        ServedContent::Mapped(range) => range.as_ref().to_vec(),
    }
}

/// Reads a blob both as a peer and as a local reader.
pub fn read(store: &Store, id: &BlobId) -> Vec<u8> {
    let served = served_bytes(&store.serve(id, BlobPart::Blob, 0..u64::MAX).expect("stored"));
    let opened = store.open_blob(id, false).expect("stored");
    let mut bytes = vec![0; opened.size_bytes as usize];
    opened.file.read_exact_at(&mut bytes, opened.offset_bytes).expect("exists");
    assert_eq!(served, bytes);
    bytes
}

/// Receives a whole content.
pub fn stage_all(store: &Store, content: &[u8], kind: StageKind) -> BlobId {
    let id = BlobId::of(content);
    let outboard = outboard_of(content);
    let staging = store.stage(id, content.len() as u64, outboard.clone(), None, kind).expect("free space");
    for index in 0..staging.have().len() {
        assert!(staging.write(&piece(content, outboard.as_ref(), index)).expect("free space"));
    }
    staging.commit().expect("free space");
    id
}
