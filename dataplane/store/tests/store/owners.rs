//! The owners of pins, retired roots and temporary roots.

use velo_object::{BlobId, ObjectId};
use velo_store::{Owner, Store, StoreOptions};

use crate::fixtures::{blob_root, cache_blob, noise, open, options, put_blob, put_tree, tempdir};

const MIB: usize = 1 << 20;
const PUT: Owner = Owner::Put(None);

fn owners(store: &Store, root: ObjectId) -> Vec<Owner> {
    store.owners_of(root).unwrap().owners().cloned().collect()
}

fn retire(store: &Store, root: ObjectId) {
    store.retire(&[(root, store.owners_of(root).unwrap().claims.remove(0))]).unwrap();
}

#[test]
fn a_renewed_claim_survives_its_release_and_a_job_does_not_survive_a_restart() {
    let dir = tempdir();
    let store = open(&dir);
    let root = blob_root(put_blob(&store, b"content"));
    let earlier = store.owners_of(root).unwrap().claims.remove(0);
    put_blob(&store, b"content");
    store.retire(&[(root, earlier.clone())]).unwrap();
    store.pass_claim(root, &earlier, &[]).unwrap();
    store.add_owner(root, Owner::Job).unwrap();
    drop(store);
    assert_eq!(owners(&open(&dir), root), [PUT]);
}

#[test]
fn retired_content_is_evicted_first_after_a_restart_and_is_not_restored_in_part() {
    let dir = tempdir();
    let store = open(&dir);
    let older_cache = cache_blob(&store, &noise(2 * MIB, 0));
    let [first, second] = [1, 2].map(|seed| put_tree(&store, &[noise(2 * MIB, seed)]));
    retire(&store, first);
    retire(&store, second);
    store.close().unwrap();
    drop(store);
    let (store, _) = Store::open(StoreOptions { capacity_bytes: Some(7 << 20), ..options(&dir) }).unwrap();
    put_blob(&store, &noise(2 * MIB, 3));
    assert!(store.has(&older_cache).unwrap() && store.has(&first.blob).unwrap());
    for (root, expected) in [(first, vec![]), (second, vec![PUT])] {
        store.restore(root, &PUT, PUT).unwrap();
        assert_eq!(owners(&store, root), expected);
    }
    store.remove_cached(&[first.blob]).unwrap();
    assert_eq!(store.retired_roots(None).unwrap(), []);
}

#[test]
fn a_restored_version_has_its_chain() {
    let dir = tempdir();
    let store = open(&dir);
    let chain = [1, 2].map(|seed| cache_blob(&store, &noise(MIB, seed)));
    let version = blob_root(BlobId::of(b"version"));
    store.pin_chain(chain[0], &[(chain[1], version.blob)], Some(PUT)).unwrap();
    retire(&store, version);
    store.restore(version, &PUT, PUT).unwrap();
    assert_eq!(store.remove_cached(&chain).unwrap().kept, 2);
}

#[test]
fn a_job_frees_only_what_it_has_added_and_nobody_needs() {
    let dir = tempdir();
    let store = open(&dir);
    cache_blob(&store, &noise(MIB, 0));
    let job = store.temporary_root();
    let blobs = [0, 1, 2, 3].map(|seed| cache_blob(&store, &noise(MIB, seed)));
    store.pin(blob_root(blobs[1])).unwrap();
    store.evict_last(&[blobs[2]]).unwrap();
    store.release_added(&job, &blobs).unwrap();
    assert_eq!(blobs.map(|blob| store.has(&blob).unwrap()), [true, true, true, false]);
}

#[test]
fn a_pin_follows_its_blob_out_of_a_pack() {
    let dir = tempdir();
    let store = open(&dir);
    let tree = put_tree(&store, &[b"kept".to_vec(), b"deleted".to_vec()]);
    let kept = BlobId::of(b"kept");
    let pack = store.tree(&tree.blob).unwrap().packs().next().unwrap().blob;
    store.set_upload_pins(&[kept], true).unwrap();
    store.unpin(tree).unwrap();
    cache_blob(&store, b"kept");
    store.remove_cached(&[kept, pack, tree.blob]).unwrap();
    assert_eq!(store.locate(&kept).unwrap().map(|(file, _)| file), Some(kept));
    assert!(!store.has(&BlobId::of(b"deleted")).unwrap());
    let usage = store.usage().unwrap();
    assert_eq!(usage.pinned_bytes, usage.used_bytes);
}
