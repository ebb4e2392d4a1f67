//! Tests of thin packs: versions of a tree share their small files through removal, eviction, damage and
//! crashes.

use std::fs::{self, File, Permissions};
use std::ops::ControlFlow;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::PathBuf;

use proptest::prelude::*;
use tempfile::TempDir;
use velo_object::{BlobId, ObjectId};
use velo_store::{BlobPart, Store, StoreOptions};

use crate::fixtures::*;

const FILES: u64 = 24;
const FILE_BYTES: u64 = 100_000;

/// The files of a tree in which the first `changed` ones were replaced.
fn version(changed: u64) -> Vec<Vec<u8>> {
    (0..FILES)
        .map(|n| noise(FILE_BYTES as usize + usize::from(n < changed), n + 100 * u64::from(n < changed)))
        .collect()
}

fn pack_of(store: &Store, root: ObjectId) -> BlobId {
    store.tree(&root.blob).expect("stored").packs().next().expect("one").blob
}

fn pack_path(dir: &TempDir, pack: BlobId) -> PathBuf {
    dir.path().join("packs").join(pack.to_hex())
}

fn damage(dir: &TempDir, pack: BlobId, offset: u64) {
    let path = pack_path(dir, pack);
    fs::set_permissions(&path, Permissions::from_mode(0o600)).expect("permitted");
    File::options().write(true).open(path).expect("exists").write_all_at(b"damage", offset).expect("written");
}

/// The disk usage of the packs, in files. Also checks the store's accounting.
fn stored_files(store: &Store, dir: &TempDir) -> u64 {
    let listed = store.list(None, 1000).expect("index");
    assert_eq!(
        store.usage().expect("usage").used_bytes,
        listed.iter().map(|(_, stat)| stat.stored_bytes).sum::<u64>()
    );
    let packs = fs::read_dir(dir.path().join("packs")).expect("a folder").flatten();
    packs.map(|entry| entry.metadata().expect("exists").blocks() * 512).sum::<u64>() / FILE_BYTES
}

/// Reads a tree by every route.
fn assert_readable(store: &Store, root: ObjectId) {
    let pack = pack_of(store, root);
    let bytes = read(store, &pack);
    assert_eq!(BlobId::of(&bytes), pack);
    assert_eq!(store.available_pieces(&pack).expect("index").expect("stored").holes.count(), 0);
    for packed in store.tree(&root.blob).expect("stored").packed() {
        let range = packed.offset_bytes..packed.offset_bytes + packed.entry.size_bytes;
        let expected = &bytes[range.start as usize..range.end as usize];
        let run = store.open_run(&pack, range.start, false).expect("stored");
        let mut in_run = vec![0; expected.len()];
        run.file.read_exact_at(&mut in_run, run.offset_bytes).expect("exists");
        assert!(in_run == expected && read(store, &packed.entry.blob) == expected);
        assert!(served_bytes(&store.serve(&pack, BlobPart::Blob, range).expect("stored")) == expected);
    }
}

fn damaged(store: &Store) -> Vec<BlobId> {
    store
        .verify(|_| ControlFlow::Continue(()))
        .expect("readable")
        .damaged
        .iter()
        .map(|damage| damage.blob)
        .collect()
}

#[test]
fn a_version_costs_its_new_files_and_its_removal_frees_them() {
    let dir = tempdir();
    let store = open(&dir);
    let roots = [0, 1, 2, 3].map(|changed| put_tree(&store, &version(changed)));
    for (removed, root) in roots.iter().enumerate().take(3) {
        assert_eq!(stored_files(&store, &dir), FILES + 3 - removed as u64);
        roots[removed..].iter().for_each(|root| assert_readable(&store, *root));
        let stats = store.remove(*root).expect("removed");
        assert_eq!((stats.blobs, stats.bytes / FILE_BYTES, stats.kept), (2, 1, 0));
    }
    assert_eq!(stored_files(&store, &dir), FILES);
    assert!(!store.has_thin_packs().expect("index"));
    assert_readable(&store, roots[3]);
}

#[test]
fn an_ingested_pack_is_shared_when_it_is_indexed() {
    let dir = tempdir();
    let other_dir = tempdir();
    let store = open(&dir);
    let other = open(&other_dir);
    put_tree(&store, &version(0));
    let pack = cache_blob(&store, &read(&other, &pack_of(&other, put_tree(&other, &version(1)))));
    assert!(store.index_pack(&pack).expect("a pack"));
    assert_eq!(stored_files(&store, &dir), FILES + 1);
    fs::remove_file(pack_path(&dir, pack).with_extension("ob")).expect("an outboard");
    assert_eq!(store.outboard(&pack).expect("rebuilt").expect("three pieces").id(), pack);
}

#[test]
fn eviction_keeps_the_bases_of_pinned_and_held_packs() {
    let dir = tempdir();
    let store =
        Store::open(StoreOptions { capacity_bytes: Some(6 << 20), ..options(&dir) }).expect("opens").0;
    let [old, new] = [0, 1].map(|changed| put_tree(&store, &version(changed)));
    let pack = pack_of(&store, new);
    let flood = |round: u64| (0..8).for_each(|n| _ = cache_blob(&store, &noise(1 << 20, 1000 * round + n)));
    store.unpin(old).expect("unpinned");
    assert!(!store.may_fit(4 << 20));
    flood(1);
    assert_readable(&store, new);
    let mut hold = store.hold();
    [pack, new.blob].into_iter().for_each(|id| hold.add(id));
    store.unpin(new).expect("unpinned");
    flood(2);
    assert_readable(&store, new);
    drop(hold);
    flood(3);
    assert_eq!(stored_files(&store, &dir), 0);
}

#[test]
fn damage_costs_only_the_versions_that_need_the_damaged_file() {
    for (file, lost) in [(0, 1), (1, 2), (5, 3)] {
        let dir = tempdir();
        let store = open(&dir);
        let roots = [0, 1, 2].map(|changed| put_tree(&store, &version(changed)));
        let base = pack_of(&store, roots[0]);
        damage(&dir, base, file * FILE_BYTES + 10);
        let newest = [pack_of(&store, roots[2])];
        assert_eq!(
            store.verify_only(Some(&newest), |_| ControlFlow::Continue(())).expect("readable").damaged[0]
                .blob,
            base
        );
        assert_eq!(store.incomplete_pins().len(), lost);
        roots[lost..].iter().for_each(|root| assert_readable(&store, *root));
        (0..3).for_each(|changed| assert_readable(&store, put_tree(&store, &version(changed))));
        assert_eq!((store.incomplete_pins().len(), damaged(&store).len()), (0, 0));
    }
}

#[test]
fn damage_to_the_data_index_or_footer_of_a_thin_pack_is_found() {
    let dir = tempdir();
    let store = open(&dir);
    put_tree(&store, &version(0));
    for offset in [10, FILES * FILE_BYTES + 5 * 36 + 10, FILES * (FILE_BYTES + 36) + 12] {
        let pack = pack_of(&store, put_tree(&store, &version(1)));
        damage(&dir, pack, offset);
        assert_eq!(damaged(&store), [pack]);
    }
}

#[test]
fn an_index_rebuild_saves_the_dependents_of_a_damaged_base() {
    let dir = tempdir();
    let store = open(&dir);
    let roots = [0, 1].map(|changed| put_tree(&store, &version(changed)));
    let base = pack_of(&store, roots[0]);
    drop(store);
    damage(&dir, base, FILES * (FILE_BYTES + 36));
    let (store, recovery) = reopen(&dir);
    assert_eq!((recovery.damaged, store.incomplete_pins().len()), (vec![base], 1));
    assert!(!pack_path(&dir, base).exists());
    assert_readable(&store, roots[1]);
}

#[test]
fn a_deleted_base_is_never_relied_on() {
    let dir = tempdir();
    let store = open(&dir);
    let first = put_tree(&store, &version(0));
    assert_readable(&store, first);
    fs::remove_file(pack_path(&dir, pack_of(&store, first))).expect("exists");
    let base = pack_of(&store, put_tree(&store, &version(1)));
    assert!(!store.has_thin_packs().expect("index"));
    let thin = pack_of(&store, put_tree(&store, &version(2)));
    drop(store);
    fs::remove_file(pack_path(&dir, base)).expect("exists");
    let (store, recovery) = reopen(&dir);
    assert_eq!((recovery.damaged, store.incomplete_pins().len()), (vec![thin], 3));
}

#[test]
fn readers_get_the_right_bytes_while_packs_are_rewritten() {
    let dir = tempdir();
    let store = open(&dir);
    let roots: Vec<ObjectId> = (0..8).map(|changed| put_tree(&store, &version(changed))).collect();
    std::thread::scope(|scope| {
        let remover =
            scope.spawn(|| roots[..7].iter().for_each(|root| _ = store.remove(*root).expect("removed")));
        while !remover.is_finished() {
            assert_readable(&store, roots[7]);
        }
    });
    assert_eq!(stored_files(&store, &dir), FILES);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(if std::env::var_os("VELO_FULL").is_some() { 300 } else { 3 }))]

    #[test]
    fn pinned_versions_survive_any_sequence(steps in prop::collection::vec((0..10, 0..FILES), 25)) {
        let dir = tempdir();
        let mut store = open(&dir);
        for (action, number) in steps {
            let pins = store.pins().expect("metadata");
            match (action, pins.get(number as usize % pins.len().max(1))) {
                (0 | 1, Some(root)) => prop_assert_eq!(store.remove(*root).expect("removed").kept, 0),
                (2, Some(root)) => _ = store.unpin(*root).expect("unpinned"),
                (3, _) => {
                    let all: Vec<_> = store.list(None, 1000).expect("index").iter().map(|(id, _)| *id).collect();
                    store.remove_cached(&all).expect("removed");
                    prop_assert_eq!(store.usage().expect("usage").packs, pins.len() as u64);
                }
                (4, _) => {
                    if number % 2 == 0 {
                        store.close().expect("closed");
                    }
                    drop(store);
                    if number % 3 == 0 {
                        // The next start hashes all files, as after a power loss.
                        fs::write(dir.path().join("LOCK"), "torn").expect("written");
                    }
                    let share_packs = number % 5 > 0;
                    store = Store::open(StoreOptions { share_packs, ..options(&dir) }).expect("opens").0;
                    prop_assert!(share_packs || !store.has_thin_packs().expect("index"));
                }
                _ => _ = put_tree(&store, &version(number)),
            }
            stored_files(&store, &dir);
            store.pins().expect("metadata").into_iter().for_each(|root| assert_readable(&store, root));
        }
        prop_assert!(damaged(&store).is_empty());
    }
}
