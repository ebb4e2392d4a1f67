//! The memory tier: pieces land once, pins reach a disk, and the budget holds.

use std::fs::{self, File};
use std::ops::ControlFlow;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tempfile::TempDir;
use velo_files::stamp::is_on_tmpfs;
use velo_object::{BlobId, Expected, Verified};
use velo_store::{
    BlobPart, Maintenance, MemoryOptions, ServedContent, StageKind, Staging, Store, StoreError, StoreOptions,
};

use crate::fixtures::*;
use crate::pieces::read_pieces;

const MIB: usize = 1 << 20;

/// A disk and a directory in memory.
struct Host(TempDir, TempDir);

impl Host {
    fn new() -> Self {
        Self(
            tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap(),
            tempfile::tempdir_in("/dev/shm").unwrap(),
        )
    }

    fn memory_dir(&self) -> PathBuf {
        self.1.path().join("store")
    }

    fn options(&self, mib: u64) -> StoreOptions {
        let memory =
            MemoryOptions { write_delay: Duration::ZERO, ..MemoryOptions::new(self.memory_dir(), mib << 20) };
        StoreOptions { memory: Some(memory), ..options(&self.0) }
    }

    fn open(&self, mib: u64) -> Store {
        Store::open(self.options(mib)).unwrap().0
    }

    fn reboot(&self) {
        fs::remove_dir_all(self.memory_dir()).unwrap();
    }

    fn file_in_memory(&self, id: &BlobId) -> PathBuf {
        let hex = id.to_hex();
        self.memory_dir().join("blobs").join(&hex[..2]).join(hex)
    }
}

fn background(store: &Store) -> Maintenance {
    store.start_maintenance(None, |_, _| {}).unwrap()
}

fn eventually(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(120);
    while !condition() {
        assert!(Instant::now() < deadline, "{what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn begin(store: &Store, content: &[u8]) -> Arc<Staging> {
    store
        .stage(BlobId::of(content), content.len() as u64, outboard_of(content), None, StageKind::Blob)
        .unwrap()
}

/// Receives a piece as a fabric does.
fn land(staging: &Staging, content: &[u8], index: u64) {
    let mut place = staging.claim(index).unwrap();
    let outboard = staging.outboard().unwrap();
    place.allocate().unwrap();
    let bytes = &content[place.range().start as usize..place.range().end as usize];
    place.as_mut().copy_from_slice(bytes);
    let verified = Verified::check(place, bytes.len(), Expected::Piece(&outboard, index)).unwrap();
    assert!(staging.write(&verified).unwrap());
}

fn is_served_from_memory(store: &Store, id: &BlobId) -> bool {
    matches!(store.serve(id, BlobPart::Blob, 0..10).unwrap().content, ServedContent::Mapped(_))
}

#[test]
fn a_blob_is_received_served_and_opened_without_a_copy() {
    let host = Host::new();
    let content = noise(5 * MIB + 7, 1);
    let store = host.open(16);
    let id = BlobId::of(&content);
    let staging = begin(&store, &content);
    land(&staging, &content, 5);
    land(&staging, &content, 0);
    assert!(is_served_from_memory(&store, &id));
    let mut unverified = staging.claim(1).unwrap();
    unverified.as_mut().fill(1);
    assert!(store.serve(&id, BlobPart::Blob, 1 << 20..2 << 20).is_err());
    assert!(store.wait(&id, 1 << 20..2 << 20, Instant::now()).is_err());
    let duplicate = piece(&content, outboard_of(&content).as_ref(), 1);
    assert!(matches!(staging.write(&duplicate), Err(StoreError::PieceBusy { index: 1, .. })));
    drop(unverified);
    (1..5).for_each(|index| land(&staging, &content, index));
    assert!(staging.claim(1).is_none() && !staging.write(&duplicate).unwrap());
    staging.commit().unwrap();
    assert!(read(&store, &id) == content && is_served_from_memory(&store, &id));
    assert!(is_on_tmpfs(store.open_blob(&id, false).unwrap().file));
    assert_eq!((store.counters().copied_bytes, store.counters().rechecked_bytes), (0, 0));
    assert_eq!(
        (store.usage().unwrap().used_bytes, store.memory_usage().unwritten_bytes),
        (0, content.len() as u64)
    );
}

#[test]
fn pinned_content_survives_a_reboot_and_stays_in_memory_until_then() {
    let host = Host::new();
    let [pinned_before, pinned_after, put_after, cache] = [1, 2, 3, 4].map(|seed| noise(3 * MIB, seed));
    let store = host.open(16);
    store.pin(blob_root(BlobId::of(&pinned_before))).unwrap();
    for content in [&pinned_before, &pinned_after, &put_after, &cache] {
        stage_all(&store, content, StageKind::Blob);
    }
    store.pin(blob_root(BlobId::of(&pinned_after))).unwrap();
    put_blob(&store, &put_after);
    let durable = [pinned_before, pinned_after, put_after];
    assert!(durable.iter().all(|content| is_served_from_memory(&store, &BlobId::of(content))));
    let usage = store.usage().unwrap();
    assert_eq!((usage.used_bytes >> 20, usage.pinned_bytes >> 20, usage.staged_bytes), (9, 9, 0));
    assert_eq!((store.memory_usage().used_bytes, store.memory_usage().unwritten_bytes), (12 << 20, 3 << 20));
    store.close().unwrap();
    drop(store);
    host.reboot();
    let (store, recovery) = Store::open(host.options(16)).unwrap();
    assert!(!recovery.rebuilt && !store.has(&BlobId::of(&cache)).unwrap());
    assert!(durable.iter().all(|content| read(&store, &BlobId::of(content)) == *content));
    assert_eq!(store.counters().rechecked_bytes, 0);
    // Peers have read them, so they return to memory.
    let _threads = background(&store);
    eventually("loaded", || {
        durable.iter().all(|content| is_served_from_memory(&store, &BlobId::of(content)))
    });
}

#[test]
fn a_pinned_transfer_is_written_while_it_arrives() {
    let host = Host::new();
    let mut content = noise(6 * MIB, 1);
    content[2 * MIB..4 * MIB].fill(0);
    let store = host.open(16);
    let id = BlobId::of(&content);
    let _threads = background(&store);
    store.pin(blob_root(id)).unwrap();
    let staging = begin(&store, &content);
    [5, 0].into_iter().for_each(|index| land(&staging, &content, index));
    eventually("a copy has begun", || store.usage().unwrap().staged_bytes == 6 << 20);
    (1..5).for_each(|index| land(&staging, &content, index));
    staging.commit().unwrap();
    assert_eq!(store.usage().unwrap().used_bytes >> 20, 4, "zeros take no space on the disk");
    assert!(store.verify(|_| ControlFlow::Continue(())).unwrap().damaged.is_empty());
    assert!(read(&store, &id) == content);
}

#[test]
fn a_pin_fails_if_no_disk_can_take_its_content() {
    let host = Host::new();
    let content = noise(4 * MIB, 1);
    let store = Store::open(StoreOptions { capacity_bytes: Some(2 << 20), ..host.options(6) }).unwrap().0;
    let id = stage_all(&store, &content, StageKind::Blob);
    assert!(store.pin(blob_root(id)).unwrap_err().is_full() && store.pins().unwrap().is_empty());
    // It is cache that the disk refuses, so the next transfer may evict it.
    let _threads = background(&store);
    let next = noise(4 * MIB, 2);
    let stage = || store.stage(BlobId::of(&next), 4 << 20, outboard_of(&next), None, StageKind::Blob);
    eventually("evicted", || {
        stage().is_ok_and(|staging| staging.claim(0).is_some() || staging.abandon().is_err())
    });
    assert!(!store.has(&id).unwrap());
}

#[test]
fn eviction_from_memory_loses_nothing_and_spares_open_files() {
    let host = Host::new();
    let [mapped, unused, unwritten, next] = [1, 2, 3, 4].map(|seed| noise(4 * MIB, seed));
    let store = host.open(9);
    let ids = [&mapped, &unused].map(|content| stage_all(&store, content, StageKind::Blob));
    let on_disk = stage_all(&store, &unwritten, StageKind::Blob);
    assert!(!host.file_in_memory(&on_disk).exists(), "nothing else is on a disk yet");
    let threads = background(&store);
    eventually("written", || store.memory_usage().unwritten_bytes == 0);
    drop(threads);
    let reader: File = store.open_blob(&ids[0], false).unwrap().file;
    store.touch(&[ids[1]]).unwrap();
    let next_id = stage_all(&store, &next, StageKind::Blob);
    assert_eq!([ids[0], ids[1], next_id].map(|id| host.file_in_memory(&id).exists()), [true, false, true]);
    assert!(read(&store, &ids[1]) == unused);

    store.remove(blob_root(ids[0])).unwrap();
    assert!(!host.file_in_memory(&ids[0]).exists());
    assert_eq!(store.memory_usage().used_bytes, 8 << 20, "the reader still has the pages");
    let mut bytes = vec![0; mapped.len()];
    reader.read_exact_at(&mut bytes, 0).unwrap();
    assert!(bytes == mapped);
    drop(reader);
    assert_eq!(store.memory_usage().used_bytes, 4 << 20);
}

#[test]
fn a_local_read_loads_a_file_and_a_header_does_not_displace_it() {
    let host = Host::new();
    let [model, header, next] = [1, 2, 3].map(|seed| noise(4 * MIB, seed));
    let id = stage_all(&host.open(0), &model, StageKind::Blob);
    let store = host.open(10);
    let threads = background(&store);
    assert!(read(&store, &id) == model);
    eventually("loaded", || host.file_in_memory(&id).exists());
    drop(threads);
    let header_id = read_pieces(&store, &header, 0..1).unwrap().id();
    let next_id = stage_all(&store, &next, StageKind::Blob);
    assert!(host.file_in_memory(&id).exists() && host.file_in_memory(&next_id).exists());
    assert!(is_served_from_memory(&store, &header_id));
    assert_eq!(store.memory_usage().problem, None);
}

#[test]
fn a_tmpfs_that_is_smaller_than_the_tier_is_reported() {
    let problem = Host::new().open(1 << 30).memory_usage().problem.unwrap();
    assert!(problem.contains("--shm-size"), "{problem}");
}

#[test]
fn a_restart_keeps_files_and_transfers_in_memory_but_distrusts_them() {
    let host = Host::new();
    let [intact, copy, only_here, partial] = [1, 2, 3, 4].map(|seed| noise(3 * MIB, seed));
    let store = host.open(16);
    let [intact_id, copy_id, only_id] =
        [&intact, &copy, &only_here].map(|content| stage_all(&store, content, StageKind::Blob));
    store.pin(blob_root(copy_id)).unwrap();
    land(&begin(&store, &partial), &partial, 2);
    drop(store);
    for path in [copy_id, only_id].map(|id| host.file_in_memory(&id)) {
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        File::options().write(true).open(path).unwrap().write_all_at(b"damage", 99).unwrap();
    }
    let store = host.open(16);
    assert_eq!(store.memory_usage().used_bytes, 10 << 20);
    assert!(read(&store, &intact_id) == intact && read(&store, &copy_id) == copy);
    assert!(matches!(store.open_blob(&only_id, false), Err(StoreError::NotFound(_))));
    let staging = begin(&store, &partial);
    (0..2).for_each(|index| land(&staging, &partial, index));
    staging.commit().unwrap();
    assert!(read(&store, &staging.id()) == partial);
    let _threads = background(&store);
    eventually("verified", || is_served_from_memory(&store, &intact_id));
    eventually("replaced", || is_served_from_memory(&store, &copy_id));
    assert!(read(&store, &copy_id) == copy);
}

#[test]
fn memory_that_is_off_foreign_or_no_tmpfs_has_no_content() {
    let host = Host::new();
    let content = noise(3 * MIB, 1);
    let id = stage_all(&host.open(16), &content, StageKind::Blob);
    let other_disk = tempdir();
    let other = Store::open(StoreOptions { dir: other_disk.path().into(), ..host.options(16) }).unwrap().0;
    assert!(!other.has(&id).unwrap());
    drop(other);
    assert!(!host.open(0).has(&id).unwrap() && !host.memory_dir().exists());

    let memory = Some(MemoryOptions::new(host.0.path().join("memory"), 16 << 20));
    let store = Store::open(StoreOptions { memory, ..host.options(16) }).unwrap().0;
    if !is_on_tmpfs(File::open(host.0.path()).unwrap()) {
        assert!(store.memory_usage().problem.unwrap().contains("store.memory_dir"));
    }
    assert!(read(&store, &stage_all(&store, &content, StageKind::Blob)) == content);
}

#[test]
fn a_partial_file_costs_its_pages_and_takes_its_pieces_to_a_disk() {
    let host = Host::new();
    let store = host.open(16);
    let contents = [1, 2, 3].map(|seed| noise(12 * MIB, seed));
    let [first, second, third] =
        contents.each_ref().map(|content| read_pieces(&store, content, 0..1).unwrap());
    assert_eq!(store.memory_usage().used_bytes, 6 << 20);
    let first = store.resume(first, true).unwrap();
    assert!(is_served_from_memory(&store, &first.id()));
    assert!(matches!(read_pieces(&store, &contents[2], 2..3), Err(StoreError::Full { .. })));
    for (staging, content, is_whole) in [(second, &contents[1], true), (third, &contents[2], false)] {
        let id = store.resume(staging, is_whole).unwrap().id();
        assert!(!is_served_from_memory(&store, &id));
        read_pieces(&store, content, 1..12).unwrap().commit().unwrap();
        assert!(served_bytes(&store.serve(&id, BlobPart::Blob, 0..1 << 20).unwrap()) == content[..MIB]);
    }
    assert_eq!(store.memory_usage().used_bytes, 12 << 20);
}
