//! Tests of verification, and of the consequences of damage.

use std::fs;
use std::ops::ControlFlow;
use std::os::unix::fs::{FileExt, PermissionsExt};

use velo_object::BlobId;
use velo_store::StoreError;

use crate::fixtures::*;
use crate::space::{path_of, small_store};

#[test]
fn the_scrub_finds_a_flipped_bit_and_names_it() {
    let dir = tempdir();
    let store = open(&dir);
    let good = put_blob(&store, &noise(2 << 20, 1));
    let bad = put_blob(&store, &noise(5 << 20, 2));
    let no_outboard = put_blob(&store, &noise(3 << 20, 3));
    let short = put_blob(&store, &noise(400 << 10, 4));
    let gone = put_blob(&store, &noise(300 << 10, 5));
    let damage = |id: &BlobId, job: &dyn Fn(&fs::File)| {
        let path = path_of(&dir, id);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("permitted");
        job(&fs::OpenOptions::new().read(true).write(true).open(&path).expect("exists"));
    };
    let flip = |file: &fs::File| {
        let mut byte = [0];
        file.read_exact_at(&mut byte, (3 << 20) - 1).expect("exists");
        file.write_all_at(&[byte[0] ^ 4], (3 << 20) - 1).expect("writable");
    };
    damage(&bad, &flip);
    damage(&no_outboard, &flip);
    fs::remove_file(path_of(&dir, &no_outboard).with_extension("ob")).expect("beside it");
    damage(&short, &|file| file.set_len(1000).expect("cut"));
    fs::remove_file(path_of(&dir, &gone)).expect("exists");
    let mut calls = 0;
    let report = store
        .verify(|state| {
            calls += 1;
            assert_eq!(state.blobs, calls);
            ControlFlow::Continue(())
        })
        .expect("readable");
    assert_eq!((report.blobs, report.bytes), (5, report.total_bytes));
    let found = |id: &BlobId| report.damaged.iter().find(|damage| damage.blob == *id).cloned();
    assert_eq!(found(&good), None);
    assert_eq!(found(&bad).expect("found").pieces, [2], "the piece with the bit");
    for id in [&bad, &no_outboard, &short, &gone] {
        assert!(found(id).expect("found").pinned);
        assert!(!store.has(id).expect("index"));
        assert!(!path_of(&dir, id).exists());
        assert_eq!(dir.path().join("quarantine").join(id.to_hex()).exists(), id != &gone);
    }
    assert_eq!(report.damaged.len(), 4);
    assert_eq!(store.verify(|_| ControlFlow::Continue(())).expect("readable").damaged, []);
    // The blob can be stored again.
    put_blob(&store, &noise(5 << 20, 2));
    assert_eq!(read(&store, &bad).len(), 5 << 20);
    let mut stopped = 0;
    store
        .verify(|_| {
            stopped += 1;
            ControlFlow::Break(())
        })
        .expect("readable");
    assert_eq!(stopped, 1);
}

#[test]
fn verification_can_be_cancelled_within_a_large_file() {
    let dir = tempdir();
    let store = open(&dir);
    let sparse = tempfile::tempfile().expect("a file");
    sparse.set_len(100 << 20).expect("sparse");
    sparse.write_all_at(&noise(1 << 20, 1), 30 << 20).expect("free space");
    let mut put = store.begin_put().expect("open");
    let ingested = put.ingest_file(&sparse).expect("free space");
    put.commit(blob_root(ingested.blob), None).expect("free space");
    let mut reports = Vec::new();
    let report = store
        .verify(|state| {
            reports.push((state.blobs, state.bytes));
            ControlFlow::Break(())
        })
        .expect("readable");
    assert_eq!((report.blobs, report.bytes, &reports[..]), (0, 0, &[(0, 0)][..]));
    assert!(report.damaged.is_empty() && store.has(&ingested.blob).expect("index"));
    let report = store.verify(|_| ControlFlow::Continue(())).expect("readable");
    assert_eq!((report.blobs, report.bytes, report.damaged.len()), (1, 100 << 20, 0));
}

#[test]
fn a_damaged_pack_takes_its_contents_with_it() {
    let dir = tempdir();
    let store = open(&dir);
    let contents: Vec<Vec<u8>> = (1..30).map(|n| noise(n * 500, n as u64)).collect();
    let root = put_tree(&store, &contents);
    let pack = store.tree(&root.blob).expect("stored").packs().next().expect("one").blob;
    let path = dir.path().join("packs").join(pack.to_hex());
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("permitted");
    fs::write(&path, noise(fs::metadata(&path).expect("exists").len() as usize, 1)).expect("writable");
    let report = store.verify(|_| ControlFlow::Continue(())).expect("readable");
    assert_eq!(report.damaged.len(), 1);
    assert_eq!((report.damaged[0].blob, report.damaged[0].contents), (pack, 29));
    assert!(!store.has(&BlobId::of(&contents[3])).expect("index"));
    assert!(store.tree(&root.blob).is_ok(), "the table is whole");
    put_tree(&store, &contents);
    assert_eq!(read(&store, &BlobId::of(&contents[3])), contents[3]);
}

#[test]
fn a_pinned_small_file_stays_whatever_file_repairs_it() {
    let dir = tempdir();
    let store = small_store(&dir, 6 << 20);
    let small = noise(40_000, 1);
    let id = put_blob(&store, &small);
    let pack =
        fs::read_dir(dir.path().join("packs")).expect("a folder").next().expect("one").expect("readable");
    fs::set_permissions(pack.path(), fs::Permissions::from_mode(0o600)).expect("permitted");
    fs::write(pack.path(), noise(40_000, 2)).expect("writable");
    let report = store.verify(|_| ControlFlow::Continue(())).expect("readable");
    assert!(report.damaged[0].pinned && !store.has(&id).expect("index"));
    let evict = || (0..8).for_each(|n| _ = cache_blob(&store, &noise(1 << 20, 100 + n)));
    // A file of its own replaces the pack.
    cache_blob(&store, &small);
    evict();
    assert_eq!(read(&store, &id), small);
    assert!(store.stat(&id).expect("index").expect("stored").pinned);
    // And so does another pack, also one that was here before.
    let tree = put_tree(&store, &[small.clone(), b"another".to_vec()]);
    store.unpin(tree).expect("metadata");
    fs::remove_file(path_of(&dir, &id)).expect("exists");
    store.verify(|_| ControlFlow::Continue(())).expect("readable");
    evict();
    assert_eq!(read(&store, &id), small);
    store.unpin(blob_root(id)).expect("metadata");
    assert_eq!(store.usage().expect("usage").pinned_bytes, 0);
    evict();
    assert!(!store.has(&id).expect("index"), "nothing pins it any more");
}

#[test]
fn a_pack_that_cannot_be_read_hides_no_content_of_another() {
    let dir = tempdir();
    let store = open(&dir);
    let roots =
        [b"only in a", b"only in b"].map(|own| put_tree(&store, &[b"in both".to_vec(), own.to_vec()]));
    let mut packs =
        roots.map(|root| store.tree(&root.blob).expect("stored").packs().next().expect("one").blob);
    packs.sort_unstable();
    roots.iter().for_each(|root| _ = store.unpin(*root).expect("metadata"));
    let path = dir.path().join("packs").join(packs[0].to_hex());
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("permitted");
    fs::write(&path, b"no pack").expect("writable");
    assert_eq!(store.remove_cached(&packs[..1]).expect("open").blobs, 1);
    assert_eq!(read(&store, &BlobId::of(b"in both")), b"in both");
}

#[test]
fn a_scrub_writes_nothing_after_the_store_was_closed() {
    let dir = tempdir();
    let store = open(&dir);
    let ids = [1, 2].map(|n| cache_blob(&store, &noise(300 << 10, n)));
    ids.iter().for_each(|id| fs::remove_file(path_of(&dir, id)).expect("exists"));
    let scrubbed = store.verify(|_| {
        store.close().expect("flushed");
        ControlFlow::Continue(())
    });
    assert!(matches!(scrubbed, Err(StoreError::Closed)), "{scrubbed:?}");
    let here = ids.iter().filter(|id| store.has(id).expect("index")).count();
    assert_eq!(here, 1, "the index changed after it was marked as clean");
}

#[test]
fn a_put_fails_if_a_deduplicated_blob_is_lost() {
    let dir = tempdir();
    let store = open(&dir);
    let content = noise(300 << 10, 1);
    let id = cache_blob(&store, &content);
    let mut put = store.begin_put().expect("open");
    assert!(put.ingest_file(&file_of(&content)).expect("free space").known);
    fs::remove_file(path_of(&dir, &id)).expect("exists");
    assert_eq!(store.verify(|_| ControlFlow::Continue(())).expect("readable").damaged.len(), 1);
    match put.commit(blob_root(id), None) {
        Err(StoreError::Missing { first, count: 1, .. }) => assert_eq!(first, id),
        other => panic!("{other:?}"),
    }
    assert!(store.pins().expect("metadata").is_empty());
    assert_eq!(put_blob(&store, &content), id);
    assert_eq!(read(&store, &id), content);
}
