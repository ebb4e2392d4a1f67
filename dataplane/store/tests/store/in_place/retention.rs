//! Tests that pinned content survives eviction: delta chains, spare copies and damaged tables.
//!
//! The store does not parse deltas, so any blob can stand for one.

use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
use velo_store::{Owner, StoreOptions};

use super::*;

fn open_small(dir: &TempDir) -> Store {
    Store::open(StoreOptions { capacity_bytes: Some(8 << 20), ..options(dir) }).expect("opens").0
}

/// Evicts all evictable files, by storing more new content than the capacity.
fn evict_all(store: &Store, round: u64) {
    let before = store.counters().evicted;
    for seed in 0..9 {
        cache_blob(store, &noise(1 << 20, 100 * (round + 1) + seed));
    }
    assert!(store.counters().evicted > before);
}

fn is_pinned(store: &Store, id: &BlobId) -> bool {
    store.stat(id).expect("index").expect("stored").pinned
}

#[test]
fn eviction_keeps_the_chain_of_a_pinned_version() {
    let dir = tempdir();
    let mut store = open_small(&dir);
    let contents = [noise(2 << 20, 1), noise(300_000, 2), noise(500, 3)];
    let [base, loose_delta, packed_delta] = contents.each_ref().map(|content| put_blob(&store, content));
    let [first, second] = [b"1", b"2"].map(|version| BlobId::of(version));
    let steps = [(loose_delta, first), (packed_delta, second)];
    store.pin_chain(base, &steps[..1], Some(Owner::Watch("live".into()))).expect("complete");
    store.pin_chain(base, &steps, Some(Owner::Pin)).expect("complete");
    // Only the policy pin of the last version remains.
    store.pin_for_policy(blob_root(second)).expect("metadata");
    store.release_owner(blob_root(first), &Owner::Watch("live".into())).expect("metadata");
    for id in [base, loose_delta, packed_delta, second] {
        assert!(store.unpin(blob_root(id)).expect("metadata"));
    }
    for round in 0..2 {
        evict_all(&store, round);
        assert_eq!(store.remove(blob_root(base)).expect("stored").kept, 1);
        assert!(contents.iter().all(|content| read(&store, &BlobId::of(content)) == *content));
        drop(store);
        store = open_small(&dir);
    }
    assert!(store.release_owner(blob_root(second), &Owner::Policy).expect("metadata"));
    evict_all(&store, 2);
    assert!([base, loose_delta, packed_delta].iter().all(|id| !store.has(id).expect("index")));
    assert_eq!(store.usage().expect("usage").pinned_bytes, 0);
}

#[test]
fn simultaneous_copies_take_turns_in_a_small_store() {
    let Some((dir, user_dir)) = store_and_user_dirs() else { return };
    let (store, _) =
        Store::open(StoreOptions { capacity_bytes: Some(16 << 20), ..options(&dir) }).expect("opens");
    let put = |seed| put_in_place(&store, &write(&user_dir, &format!("shard-{seed}"), &noise(2 << 20, seed)));
    let ids: Vec<BlobId> = (0..32).map(put).collect();
    let start = std::sync::Barrier::new(ids.len());
    let open = |id| {
        start.wait();
        loop {
            match store.open_blob(id, true) {
                // A later copy has evicted this one. Readers then open the blob again.
                Err(StoreError::NotFound(_)) => {}
                opened => return assert!(opened.expect("the other copies give way").complete),
            }
        }
    };
    std::thread::scope(|scope| ids.iter().for_each(|id| _ = scope.spawn(move || open(id))));
}

/// `velo get` calls `ingest_expected` to save a pinned file before it overwrites that file.
#[test]
fn a_spare_copy_becomes_permanent_when_it_is_saved_or_a_chain_needs_it() {
    for is_chain_base in [false, true] {
        let Some((dir, user_dir)) = store_and_user_dirs() else { return };
        let store = open_small(&dir);
        let content = noise(2 << 20, 1);
        let path = write(&user_dir, "image", &content);
        let id = put_in_place(&store, &path);
        drop(store.open_blob(&id, true).expect("free space"));
        assert!(!is_pinned(&store, &id), "callers must see that the copy is evictable");
        if is_chain_base {
            let steps = [(cache_blob(&store, b"delta"), BlobId::of(b"version"))];
            store.pin_chain(id, &steps, Some(Owner::Pin)).expect("complete");
            store.unpin(blob_root(id)).expect("metadata");
        } else {
            assert!(store.ingest_expected(&mut &content[..], id).expect("stored").known);
        }
        assert!(is_pinned(&store, &id));
        drop(store);
        let store = open_small(&dir);
        evict_all(&store, 0);
        fs::write(path, b"overwritten").expect("writable");
        assert!(read(&store, &id) == content);
    }
}

#[test]
fn a_base_that_has_a_chain_of_its_own_is_copied_too() {
    let Some((dir, user_dir)) = store_and_user_dirs() else { return };
    let store = open_small(&dir);
    let content = noise(2 << 20, 1);
    let path = write(&user_dir, "image", &content);
    let id = put_in_place(&store, &path);
    let [base, first, second] = [b"base!", b"first", b"other"].map(|bytes| cache_blob(&store, bytes));
    store.pin_chain(base, &[(first, id)], Some(Owner::Pin)).expect("complete");
    store
        .pin_chain(id, &[(second, BlobId::of(b"version"))], Some(Owner::Watch("live".into())))
        .expect("complete");
    evict_all(&store, 0);
    fs::write(path, b"overwritten").expect("writable");
    assert!(read(&store, &id) == content);
}

#[test]
fn saving_the_base_or_the_image_repairs_a_broken_chain() {
    let base = noise(2 << 20, 1);
    let image = noise(2 << 20, 2);
    for saved in [&base, &image] {
        let dir = tempdir();
        let store = open_small(&dir);
        let base = cache_blob(&store, &base);
        let version = BlobId::of(&image);
        store
            .pin_chain(base, &[(cache_blob(&store, b"delta"), version)], Some(Owner::Pin))
            .expect("complete");
        integrity::edit(&integrity::stored_path(&dir, &base), 5);
        assert!(store.open_blob(&base, false).is_err());
        assert_eq!(store.incomplete_pins(), [blob_root(version)]);
        let id = cache_blob(&store, saved);
        evict_all(&store, 0);
        assert!(read(&store, &id) == *saved);
        assert_eq!(store.incomplete_pins(), []);
    }
}

#[test]
fn the_removal_of_a_tree_keeps_its_file_that_is_a_pinned_version() {
    let dir = tempdir();
    let store = open_small(&dir);
    let image = noise(1 << 20, 3);
    let [base, delta] = [1, 2].map(|seed| cache_blob(&store, &noise(1 << 20, seed)));
    store.pin_chain(base, &[(delta, BlobId::of(&image))], Some(Owner::Pin)).expect("complete");
    let version = cache_blob(&store, &image);
    let tree = put_tree(&store, &image);
    integrity::edit(&integrity::stored_path(&dir, &base), 5);
    assert_eq!(store.remove(tree).expect("stored").kept, 1);
    assert!(read(&store, &version) == image);
}

#[test]
fn eviction_keeps_a_built_image_only_if_its_chain_is_damaged() {
    for damaged_part in [None, Some(0), Some(1)] {
        let dir = tempdir();
        let store = open_small(&dir);
        let image = noise(1 << 20, 3);
        let chain = [1, 2].map(|seed| cache_blob(&store, &noise(1 << 20, seed)));
        store.pin_chain(chain[0], &[(chain[1], BlobId::of(&image))], Some(Owner::Pin)).expect("complete");
        let version = cache_blob(&store, &image);
        assert!(!is_pinned(&store, &version));
        if let Some(part) = damaged_part {
            integrity::edit(&integrity::stored_path(&dir, &chain[part]), 5);
        }
        evict_all(&store, 0);
        assert_eq!(store.has(&version).expect("index"), damaged_part.is_some());
        assert!(damaged_part.is_none() || (is_pinned(&store, &version) && read(&store, &version) == image));
    }
}

/// Puts a tree with one loose file.
pub fn put_tree(store: &Store, content: &[u8]) -> ObjectId {
    let mut put = store.begin_put().expect("open");
    let mut builder = TreeBuilder::new();
    let file = put.ingest_file(&file_of(content)).expect("free space");
    builder.content(b"file", velo_object::EntryKind::File, named(&file), 0).expect("a valid path");
    let tree = builder.finish(&[]).expect("a tree");
    let root = ObjectId { kind: ObjectKind::Tree, blob: tree.id() };
    put.commit(root, Some(tree.as_bytes())).expect("free space");
    root
}

#[test]
fn a_pinned_tree_keeps_its_files_without_its_table() {
    let dir = tempdir();
    let content = noise(300_000, 1);
    let root = put_tree(&open_small(&dir), &content);
    fs::remove_file(integrity::stored_path(&dir, &root.blob)).expect("exists");
    let store = open_small(&dir);
    evict_all(&store, 0);
    assert!(read(&store, &BlobId::of(&content)) == content);
}

/// Changes the first byte of a file. On tmpfs this changes no timestamp, because the page is read first.
fn edit_through_mapping(path: &Path) {
    let file = File::options().read(true).write(true).open(path).expect("writable");
    let protection = ProtFlags::READ | ProtFlags::WRITE;
    // SAFETY: the kernel chooses an unused address, the file is not empty, and no reference into it exists.
    unsafe {
        let start = mmap(std::ptr::null_mut(), 1, protection, MapFlags::SHARED, &file, 0).expect("mapped");
        start.cast::<u8>().write_volatile(!start.cast::<u8>().read_volatile());
        munmap(start, 1).expect("unmapped");
    }
}

#[test]
fn a_spare_copy_is_deleted_only_if_its_original_on_tmpfs_is_intact() {
    for evicts in [false, true] {
        let [dir, user_dir] = [(); 2].map(|()| tempfile::tempdir_in("/dev/shm").expect("a directory"));
        let store = open_small(&dir);
        let [edited, intact] = [1, 2].map(|seed: u64| {
            let id = put_in_place(&store, &write(&user_dir, &seed.to_string(), &noise(2 << 20, seed)));
            drop(store.open_blob(&id, true).expect("free space"));
            id
        });
        edit_through_mapping(&user_dir.path().join("1"));
        if evicts {
            evict_all(&store, 0);
        } else {
            assert_eq!(store.remove_cached(&[edited, intact]).expect("index").kept, 1);
        }
        assert!(!integrity::stored_path(&dir, &intact).exists());
        assert!(is_pinned(&store, &edited) && read(&store, &edited) == noise(2 << 20, 1));
        assert_eq!(store.incomplete_pins(), []);
    }
}
