//! Tests of pins, removal, eviction and full disks.

use std::fs;
use std::panic::UnwindSafe;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;
use velo_object::{BlobId, ObjectId, ObjectKind, Outboard};
use velo_skip::skip;
use velo_store::{BlobPart, StageKind, Store, StoreError, StoreOptions};

use crate::fixtures::*;

pub(crate) fn small_store(dir: &TempDir, capacity_bytes: u64) -> Store {
    Store::open(StoreOptions { capacity_bytes: Some(capacity_bytes), ..options(dir) }).expect("opens").0
}

pub(crate) fn path_of(dir: &TempDir, id: &BlobId) -> PathBuf {
    dir.path().join("blobs").join(&id.to_hex()[..2]).join(id.to_hex())
}

#[test]
fn eviction_follows_lru_order() {
    let dir = tempdir();
    let store = small_store(&dir, (5 << 20) + (1 << 19));
    let ids: Vec<BlobId> = (0..4).map(|n| cache_blob(&store, &noise(1 << 20, n))).collect();
    read(&store, &ids[0]);
    let more: Vec<BlobId> = (10..12).map(|n| cache_blob(&store, &noise(1 << 20, n))).collect();
    let here = |id| store.has(id).expect("index");
    assert!(here(&ids[0]), "read lately");
    assert!(!here(&ids[1]), "used longest ago");
    assert!(more.iter().all(here));
    assert!(store.counters().evicted >= 1);
    assert!(store.usage().expect("usage").used_bytes <= (5 << 20) + (1 << 19));
    assert!(!path_of(&dir, &ids[1]).exists());
    // The order survives a clean end.
    read(&store, &ids[2]);
    store.close().expect("flushed");
    drop(store);
    let store = small_store(&dir, (5 << 20) + (1 << 19));
    for n in 20..23 {
        cache_blob(&store, &noise(1 << 20, n));
    }
    assert!(store.has(&ids[2]).expect("index") && !store.has(&ids[3]).expect("index"));
}

#[test]
fn pinned_leased_held_and_arriving_content_stays() {
    let dir = tempdir();
    let store = small_store(&dir, 6 << 20);
    let mut hold = store.hold();
    let wanted = noise(1 << 20, 4);
    hold.add(BlobId::of(&wanted));
    let wanted = cache_blob(&store, &wanted);
    let pinned = put_blob(&store, &noise(1 << 20, 1));
    let leased = cache_blob(&store, &noise(1 << 20, 2));
    let lease = store.serve(&leased, BlobPart::Blob, 0..10).expect("stored");
    let arriving = noise((1 << 20) + 1, 3);
    let staging = store
        .stage(BlobId::of(&arriving), arriving.len() as u64, outboard_of(&arriving), None, StageKind::Blob)
        .expect("free space");
    for n in 10..16 {
        cache_blob(&store, &noise(1 << 20, n));
    }
    for id in [&pinned, &leased, &wanted] {
        assert!(store.has(id).expect("index"));
    }
    assert_eq!(store.staging(&staging.id()).expect("exists").remaining(), 2);
    drop((lease, hold));
    for n in 20..26 {
        cache_blob(&store, &noise(1 << 20, n));
    }
    assert!(!store.has(&leased).expect("index"), "nobody reads it any more");
    assert!(!store.has(&wanted).expect("index"), "nobody waits for it any more");
    assert!(store.has(&pinned).expect("index"));
}

#[test]
fn pinned_content_that_fills_the_capacity_is_a_clear_error() {
    let dir = tempdir();
    let store = small_store(&dir, 4 << 20);
    let kept = put_blob(&store, &noise(3 << 20, 1));
    let mut put = store.begin_put().expect("open");
    match put.ingest_file(&file_of(&noise(2 << 20, 2))) {
        Err(error @ StoreError::Full { .. }) => {
            assert!(error.is_full());
            let text = error.to_string();
            assert!(text.contains("3.15 MB pinned") && text.contains("capacity is 4.19 MB"), "{text}");
        }
        other => panic!("{other:?}"),
    }
    let id = BlobId::of(b"big");
    assert!(store.stage(id, 1 << 20, None, None, StageKind::Blob).expect("exactly fits").abandon().is_ok());
    assert!(matches!(
        store.stage(id, (1 << 20) - 1 + 2, None, None, StageKind::Blob),
        Err(StoreError::NoOutboard(_) | StoreError::Full { .. })
    ));
    // The put stays usable, and freed space can be reused.
    let small = put.ingest_file(&file_of(&noise(400 << 10, 3))).expect("fits");
    put.commit(blob_root(small.blob), None).expect("fits");
    assert_eq!(read(&store, &kept).len(), 3 << 20);
    assert!(store.counters().full >= 1);
    store.remove(blob_root(kept)).expect("pinned");
    put_blob(&store, &noise(3 << 20, 4));
}

#[test]
fn a_put_with_an_incomplete_pack_cannot_be_committed() {
    let dir = tempdir();
    let store = small_store(&dir, 4 << 20);
    let kept = put_blob(&store, &noise(3500 << 10, 1));
    let mut put = store.begin_put().expect("open");
    let first = put.ingest_small(b"first").expect("free space");
    let refused = (0..20).find_map(|n| put.ingest_small(&noise(100 << 10, 10 + n)).err());
    assert!(refused.is_some_and(|error| error.is_full()));
    // There is space again, but the pack is incomplete.
    store.remove(blob_root(kept)).expect("pinned");
    assert!(matches!(put.ingest_small(b"more"), Err(StoreError::PutBroken)));
    assert!(matches!(put.finish_packs(), Err(StoreError::PutBroken)));
    assert!(matches!(put.commit(blob_root(first.blob), None), Err(StoreError::PutBroken)));
    assert!(!store.has(&first.blob).expect("index"));
    assert_eq!(fs::read_dir(dir.path().join("staging")).expect("exists").count(), 0);
    put_blob(&store, b"first");
}

#[test]
fn reservations_cannot_exceed_the_capacity() {
    let dir = tempdir();
    let store = small_store(&dir, 10 << 20);
    let stage = |n: u64| {
        let content = noise(4 << 20, n);
        store.stage(BlobId::of(&content), 4 << 20, outboard_of(&content), None, StageKind::Blob)
    };
    let first = stage(1).expect("free space");
    let second = stage(2).expect("free space");
    assert!(matches!(stage(3), Err(StoreError::Full { staged_bytes: 0x80_0000, .. })));
    first.abandon().expect("gone");
    let third = stage(3).expect("free space");
    assert_eq!(store.usage().expect("usage").staged_bytes, 8 << 20);
    drop((second, third));
}

#[test]
fn removing_cached_files_skips_pinned_and_held_ones() {
    let dir = tempdir();
    let store = open(&dir);
    let [cached, held] = [1, 2].map(|n| cache_blob(&store, &noise(200_000, n)));
    let pinned = put_blob(&store, &noise(200_000, 3));
    let mut hold = store.hold();
    hold.add(held);
    let removed = store.remove_cached(&[cached, held, pinned, BlobId::of(b"never here")]).expect("open");
    assert_eq!((removed.blobs, removed.kept), (1, 2));
    assert!(!store.has(&cached).expect("index"));
    assert!(store.has(&held).expect("index") && store.has(&pinned).expect("index"));
    assert!(store.stat(&pinned).expect("index").expect("stored").pinned);
}

#[test]
fn a_size_that_nothing_proves_evicts_nothing() {
    let dir = tempdir();
    let store = small_store(&dir, 10 << 20);
    let cached = cache_blob(&store, &noise(6 << 20, 1));
    let content = noise(5 << 20, 2);
    let sent = outboard_of(&content).expect("five pieces").encode();
    let provisional = Outboard::decode(BlobId::of(&content), &sent).expect("complete");
    assert!(!provisional.is_confirmed());
    let staging = store
        .stage(BlobId::of(&content), 5 << 20, Some(provisional.clone()), None, StageKind::Blob)
        .expect("space for a piece");
    staging.write(&piece(&content, Some(&provisional), 0)).expect("free space");
    assert!(store.has(&cached).expect("index"));
    // The last piece proves the size and triggers eviction.
    staging.write(&piece(&content, Some(&provisional), 4)).expect("free space");
    assert!(!store.has(&cached).expect("index"));
    assert_eq!(store.usage().expect("usage").staged_bytes, 5 << 20);
    (1..4).for_each(|index| {
        _ = staging.write(&piece(&content, Some(&provisional), index)).expect("free space")
    });
    staging.commit().expect("all is here");
    assert_eq!(read(&store, &BlobId::of(&content)), content);

    // A blob that is too large fails once its size is proven.
    put_blob(&store, &noise(3 << 20, 4));
    let content = noise(8 << 20, 3);
    let sent = outboard_of(&content).expect("eight pieces").encode();
    let provisional = Outboard::decode(BlobId::of(&content), &sent).expect("complete");
    let staging = store
        .stage(BlobId::of(&content), 8 << 20, Some(provisional.clone()), None, StageKind::Blob)
        .expect("space for a piece");
    let last = staging.write(&piece(&content, Some(&provisional), 7));
    assert!(matches!(last, Err(StoreError::Full { needed_bytes: 0x70_0000, .. })), "{last:?}");
    assert!(!staging.has(7));
}

#[test]
fn removal_keeps_the_files_of_other_pins() {
    let dir = tempdir();
    let store = open(&dir);
    let shared = noise(300 << 10, 1);
    let own_a = noise(300 << 10, 2);
    let own_b = noise(300 << 10, 3);
    let a = put_tree(&store, &[shared.clone(), own_a.clone(), b"only in a".to_vec(), b"in both".to_vec()]);
    let b = put_tree(&store, &[shared.clone(), own_b.clone(), b"in both".to_vec()]);
    let before = store.usage().expect("usage").used_bytes;
    let removed = store.remove(a).expect("pinned");
    assert_eq!((removed.blobs, removed.kept), (3, 1), "table, pack and blob go; the shared blob stays");
    assert_eq!(store.usage().expect("usage").used_bytes, before - removed.bytes);
    let here = |content: &[u8]| store.has(&BlobId::of(content)).expect("index");
    assert!(here(&shared) && here(&own_b) && here(b"in both"));
    assert!(!here(&own_a) && !here(b"only in a"));
    assert_eq!(read(&store, &BlobId::of(b"in both")), b"in both", "from the pack that is left");
    assert_eq!(store.pins().expect("metadata"), [b]);
    assert!(matches!(store.remove(a), Err(StoreError::NotFound(_))));
    let removed = store.remove(b).expect("pinned");
    assert_eq!((removed.blobs, removed.kept), (4, 0));
    let usage = store.usage().expect("usage");
    assert_eq!((usage.used_bytes, usage.blobs, usage.packs, usage.packed), (0, 0, 0, 0));
    // The removal survives a restart.
    drop(store);
    let (store, recovery) = reopen(&dir);
    assert_eq!(recovery.files, 0);
    assert!(store.pins().expect("metadata").is_empty());
}

#[test]
fn callers_cannot_remove_a_policy_pin() {
    let dir = tempdir();
    let store = small_store(&dir, 6 << 20);
    let content = noise(1 << 20, 1);
    let root = ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(&content) };
    store.pin_for_policy(root).expect("not here yet");
    cache_blob(&store, &content);
    store.pin(root).expect("stored");
    assert!(store.unpin(root).expect("metadata") && !store.unpin(root).expect("metadata"));
    assert!(matches!(store.remove(root), Err(StoreError::PinnedByPolicy(kept)) if kept == root));
    drop(store);
    let store = small_store(&dir, 6 << 20);
    assert_eq!((store.pins().expect("metadata"), store.policy_pins()), (vec![], vec![root]));
    for n in 0..8 {
        cache_blob(&store, &noise(1 << 20, 100 + n));
    }
    assert_eq!(read(&store, &root.blob), content);
    store.pin(root).expect("stored");
    assert!(
        store.release_owner(root, &velo_store::Owner::Policy).expect("metadata")
            && !store.release_owner(root, &velo_store::Owner::Policy).expect("metadata")
    );
    assert_eq!(store.pins().expect("metadata"), [root]);
    assert!(store.unpin(root).expect("metadata"));
    assert_eq!(store.usage().expect("usage").pinned_bytes, 0);
}

#[test]
fn a_pin_protects_what_arrives_later_and_unpinning_makes_it_cache() {
    let dir = tempdir();
    let source_dir = tempdir();
    let source = open(&source_dir);
    let large = noise(2 << 20, 1);
    let root = put_tree(&source, &[large.clone(), b"small".to_vec()]);
    let table = source.tree(&root.blob).expect("stored");
    let pack = table.packs().next().expect("one");
    let store = small_store(&dir, 6 << 20);
    store.pin(root).expect("not here yet");
    cache_blob(&store, table.as_bytes());
    let pack_bytes = read(&source, &pack.blob);
    let staging = store.stage(pack.blob, pack.size_bytes, None, None, StageKind::Pack).expect("free space");
    staging.write(&piece(&pack_bytes, None, 0)).expect("free space");
    staging.commit().expect("complete");
    cache_blob(&store, &large);
    for n in 0..8 {
        cache_blob(&store, &noise(1 << 20, 100 + n));
    }
    assert!(store.tree(&root.blob).is_ok() && store.has(&BlobId::of(b"small")).expect("index"));
    assert_eq!(read(&store, &BlobId::of(&large)), large);
    assert!(store.usage().expect("usage").pinned_bytes >= 2 << 20);
    drop(store);
    let store = small_store(&dir, 6 << 20);
    assert_eq!(store.pins().expect("metadata"), [root]);
    assert!(store.stat(&BlobId::of(&large)).expect("index").expect("stored").pinned);
    assert!(store.unpin(root).expect("metadata") && !store.unpin(root).expect("metadata"));
    assert_eq!(store.usage().expect("usage").pinned_bytes, 0);
    for n in 0..8 {
        cache_blob(&store, &noise(1 << 20, 200 + n));
    }
    assert!(!store.has(&BlobId::of(&large)).expect("index"), "cache goes");
}

#[test]
fn removing_a_transfer_releases_its_space() {
    let dir = tempdir();
    let store = open(&dir);
    let content = noise(3 << 20, 1);
    let id = BlobId::of(&content);
    store.stage(id, 3 << 20, outboard_of(&content), None, StageKind::Blob).expect("free space");
    store.remove(blob_root(id)).expect("arriving");
    assert!(store.stat(&id).expect("index").is_none());
    assert_eq!(store.usage().expect("usage").staged_bytes, 0);
    assert!(matches!(store.remove(blob_root(id)), Err(StoreError::NotFound(_))));
}

fn succeeds(program: &str, arguments: &[&str]) -> bool {
    Command::new(program).args(arguments).output().is_ok_and(|output| output.status.success())
}

/// Runs `job` on a newly mounted file system. Returns false if mounting fails.
fn on_mounted(arguments: &[&str], job: impl FnOnce(&TempDir) + UnwindSafe) -> bool {
    let dir = tempdir();
    let directory = dir.path().to_str().expect("text");
    if !succeeds("mount", &[arguments, &[directory]].concat()) {
        return false;
    }
    let result = std::panic::catch_unwind(|| job(&dir));
    assert!(succeeds("umount", &[directory]));
    result.expect("the disk was full, the store was not broken");
    true
}

#[test]
fn a_full_disk_fails_one_operation_and_no_more() {
    if !on_mounted(&["-t", "tmpfs", "-o", "size=24m", "none"], fill_the_disk) {
        skip("the store on a full disk: a small tmpfs cannot be mounted here (root is needed)");
    }
}

#[test]
fn an_old_version_is_removed_from_a_disk_that_is_full_of_cache() {
    let job = |dir: &TempDir| {
        let store = open(dir);
        let files = Vec::from_iter((0..41).map(|n| noise(100_000, n)));
        let [old, _] = [0, 1].map(|first| put_tree(&store, &files[first..first + 40]));
        (100..130).for_each(|seed| _ = cache_blob(&store, &noise(1 << 20, seed)));
        assert!(store.has_thin_packs().expect("index"));
        assert_eq!(store.remove(old).expect("removed").kept, 0);
        assert!(files[1..].iter().all(|file| read(&store, &BlobId::of(file)) == *file));
    };
    if !on_mounted(&["-t", "tmpfs", "-o", "size=24m", "none"], job) {
        skip("the store on a full disk: a small tmpfs cannot be mounted here (root is needed)");
    }
}

/// XFS frees the space of deleted files in the background.
#[test]
fn eviction_waits_for_space_that_is_freed_late() {
    let image = tempfile::NamedTempFile::new().expect("a file");
    image.as_file().set_len(400 << 20).expect("free space");
    let path = image.path().to_str().expect("text");
    if !succeeds("mkfs.xfs", &["-q", "-f", path]) || !on_mounted(&["-o", "loop", path], evict_again_and_again)
    {
        skip("eviction on XFS: mkfs.xfs is missing, or nothing can be mounted here");
    }
}

fn evict_again_and_again(dir: &TempDir) {
    let store = open(dir);
    let free = store.usage().expect("usage").disk_free_bytes;
    let ballast = dir.path().join("ballast");
    let ballast = ballast.to_str().expect("text");
    assert!(
        succeeds("fallocate", &["-l", &(free - (60 << 20)).to_string(), ballast]),
        "no room for the ballast"
    );
    for n in 0..24 {
        let content = noise(20 << 20, n);
        assert_eq!(read(&store, &cache_blob(&store, &content)), content);
    }
    assert!(store.counters().evicted >= 20);
}

fn fill_the_disk(dir: &TempDir) {
    let store = open(dir);
    let first = put_blob(&store, &noise(8 << 20, 1));
    let mut put = store.begin_put().expect("open");
    match put.ingest_file(&file_of(&noise(16 << 20, 2))) {
        Err(StoreError::Full { capacity_bytes, .. }) => assert_eq!(capacity_bytes, 24 << 20),
        other => panic!("{other:?}"),
    }
    drop(put);
    // Somebody else fills the disk while a transfer is under way.
    let content = noise(3 << 20, 3);
    let outboard = outboard_of(&content);
    let staging = store
        .stage(BlobId::of(&content), 3 << 20, outboard.clone(), None, StageKind::Blob)
        .expect("free space");
    // These two may share a large page.
    for index in 0..2 {
        staging.write(&piece(&content, outboard.as_ref(), index)).expect("free space");
    }
    let ballast = dir.path().join("ballast");
    let _ = fs::write(&ballast, vec![1; 24 << 20]);
    let error = staging.write(&piece(&content, outboard.as_ref(), 2)).expect_err("a full disk");
    assert!(error.is_full(), "{error}");
    assert!(!staging.has(2));
    assert_eq!(read(&store, &first).len(), 8 << 20);
    fs::remove_file(&ballast).expect("exists");
    staging.write(&piece(&content, outboard.as_ref(), 2)).expect("free space");
    staging.commit().expect("free space");
    assert_eq!(read(&store, &BlobId::of(&content)), content);
    store.close().expect("flushed");
    drop(store);
    let (store, recovery) = reopen(dir);
    assert!(recovery.clean);
    assert_eq!(read(&store, &first).len(), 8 << 20);
    drop(store);
}

#[test]
fn an_idle_transfer_is_cache_unless_a_job_holds_it() {
    let dir = tempdir();
    let stage = |store: &Store, seed| {
        let content = noise(4 << 20, seed);
        let outboard = outboard_of(&content);
        let staging = store.stage(BlobId::of(&content), 4 << 20, outboard.clone(), None, StageKind::Blob)?;
        staging.write(&piece(&content, outboard.as_ref(), 0)).map(|_| staging.id())
    };
    let store = small_store(&dir, 9 << 19);
    let first = stage(&store, 1).expect("free space");
    let mut hold = store.hold();
    hold.add(first);
    assert!(matches!(stage(&store, 2), Err(StoreError::Full { .. })));
    assert_eq!(store.remove_cached(&[first]).expect("removes").blobs, 0);
    drop(hold);
    let second = stage(&store, 2).expect("the idle transfer gives way");
    assert!(store.staging(&first).is_none());
    drop(store);
    let store = small_store(&dir, 6 << 20);
    assert_eq!(store.remove_cached(&[second]).expect("removes").blobs, 1);
    assert_eq!(store.usage().expect("usage").partial, 0);
}

#[test]
fn a_root_keeps_the_time_of_its_first_pin_and_those_of_earlier_releases_have_none() {
    let dir = tempdir();
    let store = small_store(&dir, 6 << 20);
    let [new, old] =
        [1, 2].map(|seed| ObjectId { kind: ObjectKind::Blob, blob: put_blob(&store, &noise(1000, seed)) });
    store.metadata().put_if("store.pins", old.to_string().as_bytes(), Some(&[]), None).expect("written");
    let root =
        |id| store.roots(None, 9).expect("metadata").into_iter().find(|root| root.id == id).expect("a root");
    let since_ms = [Some(root(new).since_ms.expect("a time")), None];
    for (id, since_ms) in [new, old].into_iter().zip(since_ms) {
        assert!(root(id).by_user && !root(id).by_policy);
        store.pin_for_policy(id).expect("pinned");
        store.unpin(id).expect("unpinned");
        assert_eq!((root(id).since_ms, root(id).by_user, root(id).by_policy), (since_ms, false, true));
    }
}
