//! Changes of files in the store and outside: verification on read, locations, spare copies, the scrub.

use std::sync::mpsc;
use std::time::SystemTime;

use velo_store::{ScrubOptions, StoreOptions};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(60);

pub fn stored_path(dir: &TempDir, id: &BlobId) -> PathBuf {
    dir.path().join("blobs").join(&id.to_hex()[..2]).join(id.to_hex())
}

/// Changes bytes and restores the modification time.
pub fn edit(path: &Path, at: u64) {
    let before = fs::metadata(path).expect("a file");
    velo_files::stamp::wait_for_timestamp_tick(&velo_files::stamp::Stamp::of(&before));
    fs::set_permissions(path, fs::Permissions::from_mode(0o644)).expect("a mode");
    let file = File::options().write(true).open(path).expect("a file");
    file.write_all_at(b"edited", at).expect("written");
    file.set_modified(before.modified().expect("a time")).expect("a time");
}

fn wait_until(condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < TIMEOUT);
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn verification_is_remembered_across_restarts() {
    let dir = tempdir();
    let content = noise(2 << 20, 1);
    let mut store = open(&dir);
    let id = put_blob(&store, &content);
    for hashed_bytes in [0, 2 << 20, 0] {
        store.close().expect("flushed");
        drop(store);
        if hashed_bytes > 0 {
            File::open(stored_path(&dir, &id))
                .and_then(|file| file.set_modified(SystemTime::UNIX_EPOCH))
                .expect("a time");
        }
        store = open(&dir);
        assert!(read(&store, &id) == content && read(&store, &id) == content);
        assert_eq!(store.counters().rechecked_bytes, hashed_bytes);
    }
}

#[test]
fn a_damaged_or_missing_file_is_absent_for_readers_and_reported() {
    let content = noise(2 << 20, 1);
    let changes: [Change<'_>; 3] = [
        ("edited", &|path| edit(path, 5)),
        ("deleted", &|path| fs::remove_file(path).expect("removed")),
        ("replaced", &|path| {
            fs::remove_file(path).and_then(|()| fs::write(path, b"short")).expect("free space")
        }),
    ];
    for (case, change) in changes {
        let dir = tempdir();
        let store = open(&dir);
        let id = put_blob(&store, &content);
        assert!(read(&store, &id) == content);
        change(&stored_path(&dir, &id));
        assert!(matches!(store.open_blob(&id, true), Err(StoreError::NotFound(_))), "{case}");
        drop(store);
        let store = open(&dir);
        assert_eq!(store.incomplete_pins(), [blob_root(id)], "{case}");
        stage_all(&store, &content, StageKind::Blob);
        assert_eq!(store.incomplete_pins(), [], "{case}");
        // A put repairs damage that nobody has noticed yet.
        change(&stored_path(&dir, &id));
        put_blob(&store, &content);
        assert!(read(&store, &id) == content, "{case}");
    }
}

#[test]
fn a_large_changed_file_is_verified_range_by_range() {
    let dir = tempdir();
    let content = noise(20 << 20, 1);
    let store = open(&dir);
    let id = put_blob(&store, &content);
    edit(&stored_path(&dir, &id), 19 << 20);
    let opened = store.open_blob(&id, true).expect("stored");
    assert!(!opened.complete);
    for _ in 0..2 {
        assert_eq!(read_range(&store, &id, &opened.file, 0, 9).as_deref(), Some(&content[..9]));
        assert_eq!(store.counters().rechecked_bytes, 1 << 20);
    }
    assert_eq!(read_range(&store, &id, &opened.file, 19 << 20, 9), None);
    assert_eq!(store.counters().quarantined, 1);
}

#[test]
fn timestamps_on_tmpfs_prove_nothing() {
    let [dir, user_dir] = [(); 2].map(|()| tempfile::tempdir_in("/dev/shm").expect("a directory"));
    let store = open(&dir);
    let linked = put_blob(&store, &noise(2 << 20, 1));
    let path = write(&user_dir, "model", &noise(2 << 20, 2));
    let blob = put_in_place(&store, &path);
    fs::hard_link(stored_path(&dir, &linked), user_dir.path().join("link")).expect("a link");
    let offered = [OfferedFile { file: File::open(path).expect("a file"), blob, mtime_ns: 0 }];
    for round in 1..=2 {
        read(&store, &linked);
        assert_eq!(store.find_in_place(&offered), [blob]);
        assert_eq!(store.counters().rechecked_bytes, round * (4 << 20));
    }
}

#[test]
fn a_destination_that_is_edited_while_it_arrives_is_refused() {
    let dir = tempdir();
    let user_dir = tempdir();
    let content = noise(2 << 20, 1);
    let store = open(&dir);
    let id = BlobId::of(&content);
    let outboard = outboard_of(&content);
    for is_edited in [false, true] {
        let path = user_dir.path().join(is_edited.to_string());
        let sink = File::create_new(&path).expect("a file");
        let staging =
            store.stage(id, 2 << 20, outboard.clone(), Some(sink), StageKind::Blob).expect("free space");
        staging.write(&piece(&content, outboard.as_ref(), 0)).expect("free space");
        if is_edited {
            edit(&path, 5);
        }
        staging.write(&piece(&content, outboard.as_ref(), 1)).expect("free space");
        assert_eq!(staging.commit().is_err(), is_edited);
        assert_eq!(store.counters().rechecked_bytes > 0, is_edited);
    }
}

#[test]
fn each_location_serves_after_the_others_are_lost() {
    let Some((dir, user_dir)) = store_and_user_dirs() else { return };
    let content = noise(2 << 20, 1);
    let paths = ["a", "b", "c"].map(|name| write(&user_dir, name, &content));
    let [id, ..] = paths.each_ref().map(|path| put_in_place(&open(&dir), path));
    edit(&paths[0], 5);
    fs::remove_file(&paths[1]).expect("removed");
    for _ in 0..2 {
        let store = open(&dir);
        let copy = user_dir.path().join("copy");
        store.copy_to(&id, &File::create(&copy).expect("a file"), &|_| true).expect("one is left");
        assert!(fs::read(copy).expect("a file") == content);
        let found: Vec<_> = store.locations(&id).into_iter().map(|one| (one.path, one.available)).collect();
        assert_eq!(found, [(paths[2].clone(), true), (paths[1].clone(), false)]);
        assert_eq!(store.incomplete_pins(), []);
    }
    assert!(dir.path().join("references").join(id.to_hex()).exists(), "earlier releases read only this file");
}

#[test]
fn an_absent_file_is_announced_when_it_returns() {
    let Some((dir, user_dir)) = store_and_user_dirs() else { return };
    let content = noise(2 << 20, 1);
    let path = write(&user_dir, "model", &content);
    let id = put_in_place(&open(&dir), &path);
    fs::rename(&path, user_dir.path().join("away")).expect("renamed");
    assert!(!open(&dir).has(&id).expect("index"));

    let store = open(&dir);
    let (sender, announced) = mpsc::channel();
    let _maintenance =
        store.start_maintenance(None, move |id, bytes| _ = sender.send((id, bytes))).expect("threads");
    wait_until(|| store.incomplete_pins() == [blob_root(id)]);
    // A restored backup has another inode and other times.
    write(&user_dir, "model", &content);
    assert_eq!(announced.recv_timeout(TIMEOUT), Ok((id, 2 << 20)));
    assert!(served(&store, &id) == Some(content) && store.incomplete_pins().is_empty());
}

#[test]
fn the_copy_for_a_reader_is_cache_unless_it_is_needed() {
    for case in ["spare", "pinned", "only"] {
        let Some((dir, user_dir)) = store_and_user_dirs() else { return };
        let open =
            || Store::open(StoreOptions { capacity_bytes: Some(5 << 20), ..options(&dir) }).expect("opens").0;
        let store = open();
        let content = noise(3 << 20, 1);
        let path = write(&user_dir, "model", &content);
        let id = put_in_place(&store, &path);
        drop(store.open_blob(&id, true).expect("free space"));
        match case {
            "pinned" => store.pin(blob_root(id)).expect("free space"),
            "only" => fs::remove_file(path).expect("removed"),
            _ => assert_eq!(store.usage().expect("usage").pinned_bytes, 0),
        }
        drop(store);
        let store = open();
        let fits = store.begin_put().expect("open").ingest_file(&file_of(&noise(3 << 20, 2))).is_ok();
        assert_eq!(fits, case == "spare", "{case}");
        assert!(served(&store, &id) == Some(content), "{case}");
    }
}

#[test]
fn the_background_scrub_finds_damage_that_nobody_reads() {
    let Some((dir, user_dir)) = store_and_user_dirs() else { return };
    let store = open(&dir);
    let [intact, damaged] = [1, 2].map(|seed| put_blob(&store, &noise(2 << 20, seed)));
    put_in_place(&store, &write(&user_dir, "model", &noise(2 << 20, 3)));
    edit(&stored_path(&dir, &damaged), 5);
    let scrub =
        ScrubOptions { rate_bytes_per_s: (1 << 30).try_into().expect("not 0"), interval: Duration::ZERO };
    let _maintenance = store.start_maintenance(Some(scrub), |_, _| {}).expect("threads");
    wait_until(|| store.counters().scrub_passes > 0);
    let counters = store.counters();
    assert!(counters.scrub_damaged == 1 && counters.scrub_bytes >= 6 << 20, "{counters:?}");
    assert_eq!(store.incomplete_pins(), [blob_root(damaged)]);
    assert!(store.has(&intact).expect("index") && store.usage().expect("usage").scrub_completed_s > 0);
}

#[test]
fn reading_a_damaged_table_quarantines_it() {
    for offset in [0, 40] {
        let dir = tempdir();
        let store = open(&dir);
        let root = retention::put_tree(&store, &noise(300_000, 1));
        edit(&stored_path(&dir, &root.blob), offset);
        assert!(matches!(store.tree(&root.blob), Err(StoreError::Damaged(_))));
        assert!(!store.has(&root.blob).expect("index"));
        assert_eq!(store.incomplete_pins(), [root]);
    }
}

#[test]
fn a_hole_punched_into_a_received_file_is_not_copied() {
    let dir = tempdir();
    let store = open(&dir);
    let id = cache_blob(&store, &noise(2 << 20, 1));
    let [first, second] = [(); 2].map(|()| tempfile::tempfile().expect("a file"));
    store.copy_to(&id, &first, &|_| true).expect("free space");
    fs::remove_file(stored_path(&dir, &id)).expect("exists");
    store.recheck_if_modified(&id).expect("index");
    assert!(store.is_received(&id));
    velo_files::extents::punch(&first, 0, 1 << 20).expect("writable");
    assert!(matches!(store.copy_to(&id, &second, &|_| true), Err(StoreError::NotFound(_))));
}

#[test]
fn damage_found_during_recovery_marks_the_pin_as_incomplete() {
    let dir = tempdir();
    let id = put_blob(&open(&dir), &noise(2 << 20, 1));
    edit(&stored_path(&dir, &id), 5);
    // An invalid lock file makes the next start hash all files.
    fs::write(dir.path().join("LOCK"), b"invalid").expect("writable");
    for _ in 0..2 {
        assert_eq!(open(&dir).incomplete_pins(), [blob_root(id)]);
    }
}

#[test]
fn peers_are_not_offered_a_truncated_file_or_a_damaged_spare_copy() {
    let Some((dir, user_dir)) = store_and_user_dirs() else { return };
    let store = open(&dir);
    let content = noise(2 << 20, 1);
    let spare = put_in_place(&store, &write(&user_dir, "model", &content));
    drop(store.open_blob(&spare, true).expect("free space"));
    let truncated = put_blob(&store, &noise(2 << 20, 2));
    for id in [spare, truncated] {
        edit(&stored_path(&dir, &id), 5);
    }
    fs::write(stored_path(&dir, &truncated), b"short").expect("writable");
    assert_eq!(store.available_pieces(&truncated).expect("index"), None);
    assert!(
        store.available_pieces(&spare).expect("index").is_some() && served(&store, &spare) == Some(content)
    );
}

#[test]
fn a_request_of_a_peer_quarantines_the_only_copy_if_it_was_edited() {
    for (size_bytes, restores_mtime, crashes) in
        [(300_000, false, false), (300_000, true, false), (300_000, false, true), (17 << 20, false, false)]
    {
        let dir = tempdir();
        let mut store = open(&dir);
        let id = put_blob(&store, &vec![1; size_bytes]);
        edit(&stored_path(&dir, &id), 5);
        if !restores_mtime {
            let file = File::options().write(true).open(stored_path(&dir, &id));
            file.and_then(|file| file.write_all_at(b"again", 5)).expect("writable");
        }
        if crashes {
            drop(store);
            store = open(&dir);
        }
        let is_deferred = restores_mtime || crashes || size_bytes > 16 << 20;
        assert_eq!(store.available_pieces(&id).expect("index").is_some(), is_deferred);
        let _maintenance = store.start_maintenance(None, |_, _| {}).expect("threads");
        wait_until(|| store.incomplete_pins() == [blob_root(id)]);
        assert_eq!((store.available_pieces(&id).expect("index"), store.counters().quarantined), (None, 1));
    }
}

#[test]
fn requests_of_peers_hash_an_intact_file_once_for_each_change() {
    let dir = tempfile::tempdir_in("/dev/shm").expect("a directory");
    let store = open(&dir);
    let id = put_blob(&store, &noise(300_000, 1));
    for changes in 0..3 {
        assert!((0..2).all(|_| store.available_pieces(&id).expect("index").is_some()));
        assert_eq!(store.counters().rechecked_bytes, changes * 300_000);
        // With a hard link on tmpfs, the index records no new stamp.
        let link = dir.path().join(changes.to_string());
        fs::hard_link(stored_path(&dir, &id), &link).expect("a link");
        File::open(link).and_then(|file| file.set_modified(SystemTime::UNIX_EPOCH)).expect("a time");
    }
}

#[test]
fn a_file_that_is_truncated_while_a_peer_reads_it_is_quarantined() {
    let dir = tempdir();
    let store = open(&dir);
    let id = put_blob(&store, &noise(2 << 20, 1));
    let _maintenance = store.start_maintenance(None, |_, _| {}).expect("threads");
    assert!(store.available_pieces(&id).expect("index").is_some() && served(&store, &id).is_some());
    edit(&stored_path(&dir, &id), 5);
    fs::write(stored_path(&dir, &id), b"short").expect("writable");
    wait_until(|| matches!(store.serve(&id, BlobPart::Blob, 0..1 << 20), Err(StoreError::NotFound(_))));
    wait_until(|| store.counters().quarantined == 1);
}
