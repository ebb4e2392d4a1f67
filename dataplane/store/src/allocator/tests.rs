//! Eviction on small file systems. The tests run the background check themselves, at times that they choose.

use std::collections::HashMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use tempfile::TempDir;
use velo_object::{BlobId, EntryKind, ObjectId, ObjectKind, SizedBlob, TreeBuilder};

use crate::headroom::{ClockHistory, GRACE, Headroom};
use crate::{Owner, Store, StoreError, StoreOptions};

/// Larger than the cache that may always stay, so that exactly the newest blob does.
const BLOB_BYTES: usize = 3 << 20;

/// The disks of a store that keeps half of each free.
struct Disks {
    scratch: TempDir,
    mounts: Vec<PathBuf>,
}

impl Disks {
    /// Returns `None` without the right to mount.
    fn mount(sizes_mib: &[usize]) -> Option<Self> {
        let mut disks = Self { scratch: tempfile::tempdir().expect("a directory"), mounts: Vec::new() };
        for (number, mib) in sizes_mib.iter().enumerate() {
            let dir = disks.scratch.path().join(format!("disk{number}"));
            fs::create_dir(&dir).expect("a directory");
            let size = format!("-osize={mib}m");
            let output = Command::new("mount").args(["-t", "tmpfs", &size, "tmpfs"]).arg(&dir).output();
            if !output.is_ok_and(|output| output.status.success()) {
                velo_skip::skip("eviction for headroom: this needs the right to mount");
                return None;
            }
            disks.mounts.push(dir);
        }
        Some(disks)
    }

    fn open(&self) -> Store {
        let options = StoreOptions {
            content_dirs: self.mounts.iter().map(|dir| dir.join("content")).collect(),
            min_free_percent: 50,
            ..StoreOptions::new(self.scratch.path().join("home"))
        };
        // A child process of another test shares the lock of a closed store until it calls exec.
        for _ in 0..6000 {
            match Store::open(options.clone()) {
                Err(StoreError::Locked { .. }) => std::thread::sleep(std::time::Duration::from_millis(10)),
                opened => return opened.expect("opens").0,
            }
        }
        panic!("the previous store keeps its lock");
    }

    /// Sets the space that another program takes.
    fn occupy(&self, disk: usize, mib: usize) {
        fs::write(self.mounts[disk].join("other"), vec![1u8; mib << 20]).expect("free space");
    }
}

impl Drop for Disks {
    fn drop(&mut self) {
        for dir in &self.mounts {
            let _ = Command::new("umount").arg("--lazy").arg(dir).output();
        }
    }
}

/// Writes a blob, without the backoff of earlier scans.
fn cache(store: &Store, byte: u8) -> BlobId {
    store.0.allocator.next_scan.lock().clear();
    let content = vec![byte; BLOB_BYTES];
    store.ingest_sized(&mut content.as_slice(), BLOB_BYTES as u64).expect("free space").blob
}

fn check(store: &Store, history: &mut ClockHistory, now: Instant) {
    store.0.allocator.next_scan.lock().clear();
    store.0.allocator.check_headroom(history, now);
}

fn stored<const N: usize>(store: &Store, blobs: [BlobId; N]) -> [bool; N] {
    blobs.map(|blob| store.has(&blob).expect("index"))
}

#[test]
fn nothing_is_evicted_after_the_store_was_closed() {
    let dir = tempfile::tempdir().expect("a directory");
    let (store, _) = Store::open(StoreOptions::new(dir.path())).expect("opens");
    let cached = store.ingest_sized(&mut &b"cached"[..], 6).expect("free space");
    store.close().expect("flushed");
    // Simulates a reservation that started just before the store was closed.
    assert!(matches!(
        store.0.allocator.evict(1 << 20, (0, 0), HashMap::new(), |_| {}),
        Err(StoreError::Closed)
    ));
    assert!(store.has(&cached.blob).expect("index"));
}

#[test]
fn the_background_check_evicts_only_idle_cache_below_the_share() {
    let Some(disks) = Disks::mount(&[100]) else { return };
    let store = disks.open();
    let mut history = ClockHistory::default();
    let start = Instant::now();
    let [held, old] = [1, 2].map(|byte| cache(&store, byte));
    let mut hold = store.hold();
    hold.add(held);
    check(&store, &mut history, start);
    let blobs = [held, old, cache(&store, 3), cache(&store, 4)];
    check(&store, &mut history, start + GRACE);
    assert_eq!(stored(&store, blobs), [true; 4], "enough is free");
    disks.occupy(0, 50);
    check(&store, &mut history, start + GRACE);
    assert_eq!(stored(&store, blobs), [true, false, true, true]);
    check(&store, &mut history, start + 2 * GRACE);
    assert_eq!(stored(&store, blobs), [true, false, false, true]);
}

#[test]
fn a_soft_hold_keeps_a_tree_but_does_not_prevent_removal() {
    let Some(disks) = Disks::mount(&[100]) else { return };
    let store = disks.open();
    let blobs = [1, 2, 3, 4].map(|byte| cache(&store, byte));
    let mut builder = TreeBuilder::new();
    for (path, blob) in [(b"a", blobs[0]), (b"b", blobs[1])] {
        let content = SizedBlob { blob, size_bytes: BLOB_BYTES as u64 };
        builder.content(path, EntryKind::File, content, 0).expect("in order");
    }
    let tree = builder.finish(&[]).expect("a tree");
    let hold = store.soft_hold(vec![ObjectId { kind: ObjectKind::Tree, blob: tree.id() }]);
    store.ingest_expected(&mut tree.as_bytes(), tree.id()).expect("free space");
    disks.occupy(0, 50);
    cache(&store, 5);
    assert_eq!(stored(&store, blobs), [true, true, false, true]);
    store.remove_cached(&blobs[..1]).expect("removed");
    assert_eq!(stored(&store, blobs), [false, true, false, true]);
    drop(hold);
    cache(&store, 6);
    assert_eq!(stored(&store, blobs), [false; 4]);
}

#[test]
fn a_built_image_is_evicted_in_the_background_if_its_chain_is_intact() {
    for is_damaged in [false, true] {
        let Some(disks) = Disks::mount(&[100]) else { return };
        let store = disks.open();
        let [base, delta] = [1, 2].map(|byte| cache(&store, byte));
        let content = vec![3; BLOB_BYTES];
        store.pin_chain(base, &[(delta, BlobId::of(&content))], Some(Owner::Pin)).expect("complete");
        let blobs = [3, 4, 5].map(|byte| cache(&store, byte));
        if is_damaged {
            let record = store.0.catalog.index.file(&base).expect("index").expect("stored");
            fs::remove_file(store.0.catalog.path(&base, &record)).expect("removed");
        }
        disks.occupy(0, 50);
        cache(&store, 6);
        assert_eq!(stored(&store, blobs), [true, false, true]);
        check(&store, &mut ClockHistory::default(), Instant::now());
        assert_eq!(stored(&store, blobs), [is_damaged, false, true]);
    }
}

#[test]
fn a_touched_blob_joins_the_working_set() {
    let Some(disks) = Disks::mount(&[100]) else { return };
    let store = disks.open();
    let blobs = [1, 2].map(|byte| cache(&store, byte));
    let _working_set = store.working_set();
    store.touch(&blobs[..1]).expect("index");
    cache(&store, 3);
    disks.occupy(0, 50);
    cache(&store, 4);
    assert_eq!(stored(&store, blobs), [true, false]);
}

#[test]
fn a_restarted_store_waits_for_holds() {
    let Some(disks) = Disks::mount(&[100]) else { return };
    let store = disks.open();
    let start = Instant::now();
    let blobs = [1, 2, 3].map(|byte| cache(&store, byte));
    store.close().expect("flushed");
    drop(store);
    disks.occupy(0, 50);
    let store = disks.open();
    check(&store, &mut ClockHistory::default(), start + GRACE / 2);
    cache(&store, 4);
    assert_eq!(stored(&store, blobs), [true; 3]);
    let mut hold = store.hold();
    hold.add(blobs[0]);
    check(&store, &mut ClockHistory::default(), Instant::now() + GRACE);
    cache(&store, 5);
    assert_eq!(stored(&store, blobs), [true, false, false]);
}

#[test]
fn a_restarted_client_has_time_to_renew_its_hold() {
    let Some(disks) = Disks::mount(&[100]) else { return };
    let store = disks.open();
    let start = Instant::now();
    let blobs = [1, 2, 3].map(|byte| cache(&store, byte));
    store.expect_hold_renewal([blobs[0]]);
    disks.occupy(0, 50);
    check(&store, &mut ClockHistory::default(), start + GRACE / 2);
    cache(&store, 4);
    assert_eq!(stored(&store, blobs), [true, false, true]);
    check(&store, &mut ClockHistory::default(), Instant::now() + GRACE);
    cache(&store, 5);
    assert_eq!(stored(&store, blobs), [false; 3]);
}

#[test]
fn a_file_goes_to_the_disk_that_can_keep_its_share() {
    let Some(disks) = Disks::mount(&[120, 60]) else { return };
    let store = disks.open();
    let volume = |blob: BlobId| store.0.catalog.index.file(&blob).expect("index").expect("stored").volume;
    let large_disk = volume(cache(&store, 1));
    // The large disk has 54 MiB free and keeps 60. The small one has 50 and keeps 30.
    disks.occupy(0, 63);
    disks.occupy(1, 10);
    let blobs = [2, 3, 4, 5].map(|byte| cache(&store, byte));
    assert!(blobs.iter().all(|blob| volume(*blob) != large_disk));
    // Neither has room now. The large disk lacks less, but only the small one has old cache.
    disks.occupy(0, 52);
    disks.occupy(1, 16);
    assert_ne!(volume(cache(&store, 6)), large_disk);
    assert_eq!(stored(&store, [blobs[0], blobs[3]]), [false, true]);
}

#[test]
fn reserved_blocks_do_not_count_towards_the_share() {
    // 5,700 are used and 3,500 available, which is 38 % for `df` but only 14 % of the size.
    assert_eq!(Headroom::new(20).limits(25_200, 16_000).free_bytes, 1840);
}
