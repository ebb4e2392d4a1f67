//! A store on several disks: where content goes, and what remains when a disk fails, returns or is replaced.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;
use velo_object::{BlobId, EntryKind, ObjectId, ObjectKind, PIECE_BYTES, TreeBuilder};
use velo_store::{Recovery, StageKind, Staging, Store, StoreError, StoreOptions};

use crate::fixtures::{
    blob_root, cache_blob, file_of, named, noise, outboard_of, piece, put_blob, read, stage_all, tempdir,
};

const MIB: usize = PIECE_BYTES as usize;

/// A store's own directory, and small file systems as its disks.
struct Machine {
    scratch: TempDir,
    disks: Vec<PathBuf>,
}

fn run(program: &str, arguments: &[&str], at: &Path) -> bool {
    Command::new(program).args(arguments).arg(at).output().is_ok_and(|output| output.status.success())
}

fn mount(disk: &Path, mib: usize) -> bool {
    run("mount", &["-t", "tmpfs", "-o", &format!("size={mib}m"), "tmpfs"], disk)
}

impl Machine {
    /// None without the right to mount.
    fn with(sizes_mib: &[usize]) -> Option<Self> {
        let scratch = tempdir();
        let disks = (0..sizes_mib.len()).map(|number| scratch.path().join(format!("disk{number}"))).collect();
        let machine = Self { scratch, disks };
        for (disk, mib) in machine.disks.iter().zip(sizes_mib) {
            fs::create_dir(disk).expect("a folder");
            if !mount(disk, *mib) {
                velo_skip::skip("a store on several disks: this needs the right to mount");
                return None;
            }
        }
        Some(machine)
    }

    fn home(&self) -> PathBuf {
        self.scratch.path().join("home")
    }

    fn dir(&self, disk: usize) -> PathBuf {
        self.disks[disk].join("content")
    }

    fn options(&self, disks: &[usize]) -> StoreOptions {
        let content_dirs = disks.iter().map(|disk| self.dir(*disk)).collect();
        StoreOptions { threads: 2, content_dirs, ..StoreOptions::new(self.home()) }
    }

    fn open(&self, disks: &[usize]) -> (Store, Recovery) {
        // The thread of a failed disk may keep the previous store for a moment.
        for _ in 0..6000 {
            match Store::open(self.options(disks)) {
                Err(StoreError::Locked { .. }) => std::thread::sleep(Duration::from_millis(10)),
                opened => return opened.expect("opens"),
            }
        }
        panic!("the previous store keeps its lock");
    }

    fn file(&self, disk: usize, id: &BlobId) -> PathBuf {
        self.dir(disk).join("blobs").join(&id.to_hex()[..2]).join(id.to_hex())
    }

    /// The disks that have the file of a blob.
    fn disks_with(&self, id: &BlobId) -> Vec<usize> {
        (0..self.disks.len()).filter(|disk| self.file(*disk, id).exists()).collect()
    }

    /// Simulates unplugging a disk: its directory becomes empty, and open files stay usable.
    fn unplug(&self, disk: usize) {
        fs::rename(self.dir(disk), self.disks[disk].join("away")).expect("renamed");
        fs::create_dir(self.dir(disk)).expect("a folder");
    }

    fn replug(&self, disk: usize) {
        fs::rename(self.disks[disk].join("away"), self.dir(disk)).expect("renamed");
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.disks.iter().for_each(|disk| _ = run("umount", &["--lazy"], disk));
    }
}

fn failed(store: &Store) -> Vec<bool> {
    store.disks().iter().map(|disk| disk.failure.is_some()).collect()
}

fn close(store: Store) {
    store.close().expect("flushed");
}

/// Four pinned blobs, two on each of two equal disks.
fn four_pinned(machine: &Machine, store: &Store) -> Vec<(BlobId, Vec<u8>, usize)> {
    let put = |seed| {
        let content = noise(3 * MIB, seed);
        let id = put_blob(store, &content);
        (id, content, machine.disks_with(&id)[0])
    };
    let blobs: Vec<_> = (0..4).map(put).collect();
    assert_eq!(blobs.iter().filter(|(.., disk)| *disk == 0).count(), 2);
    blobs
}

#[test]
fn content_is_spread_and_found_again_in_any_order_of_the_disks() {
    let Some(machine) = Machine::with(&[32, 32]) else { return };
    let (store, _) = machine.open(&[]);
    let earlier = put_blob(&store, &noise(2 * MIB, 9));
    close(store);

    let (store, recovery) = machine.open(&[0, 1]);
    assert!(recovery.clean && recovery.rebuilt && !recovery.rehashed);
    let blobs = four_pinned(&machine, &store);
    let usage = store.usage().expect("usage");
    assert_eq!((usage.used_bytes, usage.pinned_bytes), (14 * PIECE_BYTES, 14 * PIECE_BYTES));
    assert!(store.disks().iter().all(|disk| disk.used_bytes == 6 * PIECE_BYTES));
    assert_eq!(usage.disk_free_bytes, store.disks().iter().map(|disk| disk.free_bytes).sum::<u64>());
    close(store);

    for (order, rebuilt) in [([0, 1], false), ([1, 0], true), ([1, 0], false)] {
        let (store, recovery) = machine.open(&order);
        assert_eq!((recovery.rebuilt, recovery.files), (rebuilt, 5), "{order:?}");
        assert_eq!(read(&store, &earlier), noise(2 * MIB, 9));
        blobs.iter().for_each(|(id, content, _)| assert!(read(&store, id) == *content));
        assert_eq!(store.usage().expect("usage").incomplete_pins, 0);
        close(store);
    }
    let lock = fs::read_to_string(machine.home().join("LOCK")).expect("exists");
    assert_ne!(lock.lines().last(), Some("clean"), "earlier releases would believe this index");
    let (store, recovery) = machine.open(&[]);
    assert_eq!((recovery.files, store.usage().expect("usage").incomplete_pins), (1, 4));
}

#[test]
fn the_oldest_cache_is_evicted_whichever_disk_has_it() {
    let Some(machine) = Machine::with(&[16, 22]) else { return };
    let (store, _) = machine.open(&[0, 1]);
    let pinned = put_blob(&store, &noise(3 * MIB, 100));
    let cached: Vec<BlobId> =
        (0..30).map(|seed| stage_all(&store, &noise(3 * MIB, seed), StageKind::Blob)).collect();
    let here: Vec<bool> = cached.iter().map(|id| store.has(id).expect("index")).collect();
    assert!(here.is_sorted(), "the newest stay: {here:?}");
    assert_eq!(here.iter().filter(|here| **here).count(), 7, "3 and 5 fit beside the margins");
    assert_eq!(read(&store, &pinned), noise(3 * MIB, 100));

    // The disks together have room for it, but neither has alone.
    let large = noise(20 * MIB, 200);
    let refused =
        store.stage(BlobId::of(&large), large.len() as u64, outboard_of(&large), None, StageKind::Blob);
    assert!(refused.is_err_and(|error| error.is_full()) && !store.may_fit(23 * PIECE_BYTES));
    assert!(cached.iter().map(|id| store.has(id).expect("index")).eq(here), "nothing is evicted in vain");
    // Only the larger disk can take this one.
    assert_eq!(machine.disks_with(&stage_all(&store, &noise(13 * MIB, 201), StageKind::Blob)), [1]);
}

#[test]
fn the_capacity_is_that_of_all_disks_together() {
    let Some(machine) = Machine::with(&[32, 32]) else { return };
    let options = StoreOptions { capacity_bytes: Some(10 * PIECE_BYTES), ..machine.options(&[0, 1]) };
    let (store, _) = Store::open(options).expect("opens");
    let cached: Vec<BlobId> =
        (0..8).map(|seed| stage_all(&store, &noise(3 * MIB, seed), StageKind::Blob)).collect();
    let here: Vec<bool> = cached.iter().map(|id| store.has(id).expect("index")).collect();
    assert_eq!(here, [false, false, false, false, false, true, true, true]);
}

#[test]
fn a_failed_disk_costs_only_its_own_content_and_may_return() {
    let Some(machine) = Machine::with(&[32, 32]) else { return };
    let (store, _) = machine.open(&[0, 1]);
    let blobs = four_pinned(&machine, &store);
    let (lost, kept): (Vec<_>, Vec<_>) = blobs.iter().partition(|(.., disk)| *disk == 0);
    machine.unplug(0);
    let scrubbed = store.verify(|_| std::ops::ControlFlow::Continue(())).expect("the other disk is checked");
    assert_eq!((scrubbed.damaged, failed(&store)), (vec![], vec![true, false]));
    assert!(lost.iter().all(|(id, ..)| !store.has(id).expect("index")));
    kept.iter().for_each(|(id, content, _)| assert!(read(&store, id) == *content));
    let usage = store.usage().expect("usage");
    assert_eq!((usage.used_bytes, usage.pinned_bytes), (6 * PIECE_BYTES, 6 * PIECE_BYTES));
    assert_eq!((usage.incomplete_pins, store.counters().lost, store.pins().expect("pins").len()), (2, 2, 4));

    stage_all(&store, &lost[0].1, StageKind::Blob);
    let usage = store.usage().expect("usage");
    assert_eq!((usage.incomplete_pins, usage.pinned_bytes), (1, 9 * PIECE_BYTES));
    close(store);

    machine.replug(0);
    let (store, recovery) = machine.open(&[0, 1]);
    assert!(recovery.rehashed && recovery.damaged.is_empty());
    for (id, content, _) in &blobs {
        assert!(read(&store, id) == *content);
        assert_eq!(machine.disks_with(id).len(), 1, "what was fetched again is kept once");
    }
    assert_eq!((store.usage().expect("usage").incomplete_pins, failed(&store)), (0, vec![false, false]));
    close(store);
    assert!(!machine.open(&[0, 1]).1.rebuilt, "it is hashed once");
}

#[test]
fn damaged_files_of_a_returning_disk_are_not_used() {
    let Some(machine) = Machine::with(&[32]) else { return };
    let (store, _) = machine.open(&[0]);
    let id = put_blob(&store, &noise(2 * MIB, 1));
    machine.unplug(0);
    let refused = store.ingest_sized(&mut &b"more"[..], 4);
    assert!(matches!(refused, Err(StoreError::NoDisk)), "{refused:?}");
    close(store);
    machine.replug(0);
    fs::remove_file(machine.file(0, &id))
        .and_then(|()| fs::write(machine.file(0, &id), noise(2 * MIB, 2)))
        .expect("permitted");
    let (store, recovery) = machine.open(&[0]);
    assert_eq!((recovery.damaged, store.has(&id).expect("index")), (vec![id], false));
}

#[test]
fn puts_and_transfers_move_to_another_disk() {
    let Some(machine) = Machine::with(&[64, 48, 32]) else { return };
    let (store, _) = machine.open(&[0, 1, 2]);
    let content = noise(3 * MIB, 1);
    let id = BlobId::of(&content);
    let outboard = outboard_of(&content);
    let staging =
        store.stage(id, content.len() as u64, outboard.clone(), None, StageKind::Blob).expect("free space");
    (0..3)
        .for_each(|index| _ = staging.write(&piece(&content, outboard.as_ref(), index)).expect("free space"));
    machine.unplug(0);
    assert!(matches!(staging.commit(), Err(StoreError::DiskFailed { .. })) && staging.needs_other_volume());
    assert_eq!(machine.disks_with(&stage_all(&store, &content, StageKind::Blob)), [1]);
    assert_eq!(read(&store, &id), content);

    machine.unplug(1);
    assert_eq!(machine.disks_with(&put_blob(&store, &noise(2 * MIB, 2))), [2]);
    assert_eq!(failed(&store), [true, true, false]);
    let usage = store.usage().expect("usage");
    assert_eq!((usage.blobs, usage.partial, usage.staged_bytes), (1, 0, 0));
}

#[test]
fn small_files_go_with_their_pack() {
    let Some(machine) = Machine::with(&[64, 32]) else { return };
    let (store, _) = machine.open(&[0, 1]);
    let small = put_blob(&store, b"small");
    machine.unplug(0);
    cache_blob(&store, b"finds the failure");
    assert!(!store.has(&small).expect("index"));
    let usage = store.usage().expect("usage");
    assert_eq!((usage.packs, usage.packed, usage.incomplete_pins), (0, 0, 1));
    store.remove(blob_root(small)).expect("it is pinned");
    assert_eq!(store.usage().expect("usage").incomplete_pins, 0);
}

#[test]
fn an_unmounted_disk_is_not_mistaken_for_a_new_one() {
    let Some(machine) = Machine::with(&[32, 32]) else { return };
    let (store, _) = machine.open(&[0, 1]);
    four_pinned(&machine, &store);
    close(store);

    assert!(run("umount", &[], &machine.disks[0]), "a closed store holds no descriptor");
    let (store, recovery) = machine.open(&[0, 1]);
    let reason = store.disks().remove(0).failure.expect("it is missing");
    assert!(reason.contains("nothing is mounted at") && !machine.dir(0).exists(), "{reason}");
    assert_eq!((recovery.files, store.usage().expect("usage").incomplete_pins), (2, 2));
    close(store);

    assert!(mount(&machine.disks[0], 32));
    let (store, _) = machine.open(&[0, 1]);
    assert_eq!((failed(&store), store.usage().expect("usage").incomplete_pins), (vec![false, false], 2));
    assert_eq!(machine.disks_with(&put_blob(&store, &noise(MIB, 7))), [0]);
}

#[test]
fn a_disk_that_is_mounted_after_the_first_start_is_used() {
    let Some(machine) = Machine::with(&[32]) else { return };
    assert!(run("umount", &[], &machine.disks[0]));
    close(machine.open(&[0]).0);
    assert!(mount(&machine.disks[0], 32));
    let (store, _) = machine.open(&[0]);
    assert_eq!(failed(&store), [false]);
    close(store);
    assert!(run("umount", &[], &machine.disks[0]));
    assert_eq!(failed(&machine.open(&[0]).0), [true], "what the first start left is not that disk");
}

#[test]
fn a_disk_of_another_store_is_used_only_when_the_operator_hands_it_over() {
    let Some(machine) = Machine::with(&[32]) else { return };
    let other = || {
        let options = StoreOptions { dir: machine.scratch.path().join("other"), ..machine.options(&[0]) };
        Store::open(options).expect("opens")
    };
    let (store, _) = machine.open(&[0]);
    let id = put_blob(&store, &noise(MIB, 1));
    close(store);
    let (store, _) = other();
    assert!(store.disks()[0].failure.as_ref().is_some_and(|reason| reason.contains("another node")));
    assert!(!store.has(&id).expect("index"));
    close(store);
    assert!(!machine.open(&[0]).1.rebuilt, "nothing was changed");

    fs::remove_file(machine.dir(0).join("owner")).expect("exists");
    let (store, recovery) = other();
    assert!(recovery.rehashed && read(&store, &id) == noise(MIB, 1));
}

#[test]
fn the_intact_duplicate_is_kept() {
    let Some(machine) = Machine::with(&[32, 32]) else { return };
    let (store, _) = machine.open(&[0, 1]);
    let blobs = four_pinned(&machine, &store);
    drop(store);
    for (id, content, disk) in &blobs {
        fs::write(machine.file(1 - disk, id), &content[..MIB]).expect("free space");
    }
    let (store, _) = machine.open(&[0, 1]);
    for (id, content, disk) in &blobs {
        assert!(read(&store, id) == *content && machine.disks_with(id) == [*disk]);
    }
}

#[test]
fn a_pinned_tree_stays_protected_while_the_disk_with_its_table_is_missing() {
    let Some(machine) = Machine::with(&[24, 24]) else { return };
    let (store, _) = machine.open(&[0, 1]);
    let contents: Vec<Vec<u8>> = (0..4).map(|seed| noise(3 * MIB, seed)).collect();
    let mut put = store.begin_put().expect("open");
    let mut tree = TreeBuilder::new();
    for (number, content) in contents.iter().enumerate() {
        let file = put.ingest_file(&file_of(content)).expect("free space");
        tree.content(number.to_string().as_bytes(), EntryKind::File, named(&file), 0).expect("in order");
    }
    let table = tree.finish(&[]).expect("a tree").into_bytes();
    let root = ObjectId { kind: ObjectKind::Tree, blob: BlobId::of(&table) };
    put.commit(root, Some(&table)).expect("free space");
    close(store);

    let other = 1 - machine.disks_with(&root.blob)[0];
    let (store, _) = machine.open(&[other]);
    assert_eq!(store.usage().expect("usage").pinned_bytes, 6 * PIECE_BYTES);
    (10..20).for_each(|seed| _ = stage_all(&store, &noise(3 * MIB, seed), StageKind::Blob));
    close(store);
    let (store, _) = machine.open(&[0, 1]);
    contents.iter().for_each(|content| assert!(read(&store, &BlobId::of(content)) == *content));
    store.remove(root).expect("it is pinned");
    assert_eq!(store.metadata().scan("store.named", None, 1).expect("metadata"), []);
}

#[test]
fn a_disk_that_takes_no_new_file_does_not_keep_content_from_the_others() {
    let Some(machine) = Machine::with(&[64, 32]) else { return };
    let (store, _) = machine.open(&[0, 1]);
    assert!(run("mount", &["-o", "remount,nr_inodes=400"], &machine.disks[0]));
    let filled =
        (0..400).take_while(|number| fs::write(machine.disks[0].join(number.to_string()), "").is_ok());
    assert!(filled.count() < 400);
    assert_eq!(machine.disks_with(&put_blob(&store, &noise(2 * MIB, 1))), [1]);
    assert_eq!(machine.disks_with(&stage_all(&store, &noise(2 * MIB, 2), StageKind::Blob)), [1]);
    assert_eq!(read(&store, &put_blob(&store, b"small")), b"small");
    assert!(store.disks()[0].refusal.is_some() && failed(&store) == [false, false]);
}

#[test]
fn files_that_could_not_be_deleted_go_with_the_next_change() {
    let Some(machine) = Machine::with(&[32]) else { return };
    let (store, _) = machine.open(&[0]);
    let staging = machine.dir(0).join("staging");
    let left = || fs::read_dir(&staging).expect("a folder").count();
    let mut put = store.begin_put().expect("open");
    put.ingest_file(&file_of(&noise(2 * MIB, 1))).expect("free space");
    let content = noise(2 * MIB, 2);
    let staged =
        store.stage(BlobId::of(&content), 2 * PIECE_BYTES, outboard_of(&content), None, StageKind::Blob);
    let transfer = staged.expect("free space");
    if !run("chattr", &["+i"], &staging) {
        return velo_skip::skip("files that cannot be deleted: this tmpfs has no immutable folders");
    }
    drop(put);
    assert!(transfer.abandon().is_err());
    drop(transfer);
    assert!(left() >= 2 && run("chattr", &["-i"], &staging));
    put_blob(&store, &noise(2 * MIB, 3));
    assert_eq!(left(), 0);
}

#[test]
fn a_transfer_that_cannot_create_all_its_files_leaves_none() {
    let content = noise(2 * MIB, 1);
    for free_inodes in 1..3 {
        let Some(machine) = Machine::with(&[32]) else { return };
        let (store, _) = machine.open(&[0]);
        assert!(run("mount", &["-o", "remount,nr_inodes=1000"], &machine.disks[0]));
        let filler = |number: usize| machine.disks[0].join(number.to_string());
        assert!((0..1000).any(|number| fs::write(filler(number), "").is_err()));
        (0..free_inodes).for_each(|number| fs::remove_file(filler(number)).expect("exists"));
        let staged =
            store.stage(BlobId::of(&content), 2 * PIECE_BYTES, outboard_of(&content), None, StageKind::Blob);
        assert!(staged.is_err(), "a transfer has three files");
        assert_eq!(fs::read_dir(machine.dir(0).join("staging")).expect("a folder").count(), 0);
    }
}

/// A transfer of this content with all its pieces, not committed.
fn received(store: &Store, content: &[u8]) -> Arc<Staging> {
    let outboard = outboard_of(content);
    let staged =
        store.stage(BlobId::of(content), content.len() as u64, outboard.clone(), None, StageKind::Blob);
    let staging = staged.expect("free space");
    for index in 0..staging.have().len() {
        assert!(staging.write(&piece(content, outboard.as_ref(), index)).expect("free space"));
    }
    staging
}

/// The first file gets its final name and the second does not. An append-only folder then refuses to give the
/// first one back.
#[test]
fn a_commit_that_cannot_be_undone_does_not_block_its_blob() {
    for is_fetched_again in [true, false] {
        let Some(machine) = Machine::with(&[32]) else { return };
        let (store, _) = machine.open(&[0]);
        let mut contents = [1, 2].map(|seed| noise(2 * MIB, seed));
        contents.sort_by_key(|content| BlobId::of(content));
        let transfers = contents.each_ref().map(|content| received(&store, content));
        let id = BlobId::of(&contents[0]);
        let [first, second] = contents
            .each_ref()
            .map(|content| machine.dir(0).join("blobs").join(&BlobId::of(content).to_hex()[..2]));
        // An outboard that exists can be written in an immutable folder.
        fs::write(second.join(BlobId::of(&contents[1]).to_hex() + ".ob"), "").expect("free space");
        if !(run("chattr", &["+a"], &first) && run("chattr", &["+i"], &second)) {
            return velo_skip::skip("files that cannot be renamed: this tmpfs has no append-only folders");
        }
        let results = store.commit_all(&transfers);
        assert!(matches!(results[0], Err(StoreError::LostWrite { .. })), "{results:?}");
        assert!(first.join(id.to_hex()).exists());
        assert!(run("chattr", &["-a"], &first) && run("chattr", &["-i"], &second));
        transfers[1].commit().expect("the other transfer is intact");

        if is_fetched_again {
            stage_all(&store, &contents[0], StageKind::Blob);
        }
        put_blob(&store, &noise(2 * MIB, 3));
        assert_eq!(first.join(id.to_hex()).exists(), is_fetched_again);
        assert_eq!(first.join(id.to_hex() + ".ob").exists(), is_fetched_again);
        assert!(!is_fetched_again || read(&store, &id) == contents[0]);
    }
}

#[test]
fn a_transfer_whose_file_was_deleted_begins_again() {
    let Some(machine) = Machine::with(&[32]) else { return };
    let (store, _) = machine.open(&[0]);
    let content = noise(2 * MIB, 1);
    let transfer = received(&store, &content);
    let file = machine.dir(0).join("staging").join(BlobId::of(&content).to_hex() + ".part");
    fs::remove_file(file).expect("exists");
    assert!(matches!(transfer.commit(), Err(StoreError::LostWrite { .. })));
    assert!(read(&store, &stage_all(&store, &content, StageKind::Blob)) == content);
}
