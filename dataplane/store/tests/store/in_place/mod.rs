//! Tests of referenced files outside the store.

mod integrity;
mod retention;

use std::fs::{self, File};
use std::ops::ControlFlow;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use tempfile::TempDir;
use velo_object::{BlobId, ObjectId, ObjectKind, TreeBuilder};
use velo_store::{BlobPart, OfferedFile, StageKind, Store, StoreError};

use crate::fixtures::*;

/// Returns directories for a store and for a user's files, or `None` without reliable timestamps.
fn store_and_user_dirs() -> Option<(TempDir, TempDir)> {
    let dir = tempdir();
    let user_dir = tempdir();
    let can_tell = velo_files::stamp::has_precise_timestamps(File::open(user_dir.path()).expect("a folder"));
    if !can_tell {
        velo_skip::skip(
            "files in place: the temporary folder lies on a file system that is not known to tell of changes",
        );
    }
    can_tell.then_some((dir, user_dir))
}

fn write(folder: &TempDir, name: &str, content: &[u8]) -> PathBuf {
    let path = folder.path().join(name);
    fs::write(&path, content).expect("free space");
    path
}

fn put_in_place(store: &Store, path: &Path) -> BlobId {
    let mut put = store.begin_put().expect("open");
    let files = [File::open(path).expect("a file")];
    let ingested = put.ingest_files_in_place(&files).expect("free space")[0];
    put.commit(blob_root(ingested.blob), None).expect("free space");
    ingested.blob
}

/// Reads a blob as a peer.
fn served(store: &Store, id: &BlobId) -> Option<Vec<u8>> {
    let size_bytes = store.stat(id).expect("index")?.size_bytes;
    Some(served_bytes(&store.serve(id, BlobPart::Blob, 0..size_bytes).ok()?))
}

/// Bytes that the store's own files take.
fn stored_bytes(store: &Store) -> u64 {
    store.usage().expect("usage").used_bytes
}

#[test]
fn a_file_in_place_is_served_across_restarts() {
    let Some((dir, user_dir)) = store_and_user_dirs() else { return };
    let content = noise((5 << 20) + 3, 1);
    let path = write(&user_dir, "model", &content);
    let id = {
        let store = open(&dir);
        let id = put_in_place(&store, &path);
        assert_eq!(id, BlobId::of(&content));
        assert_eq!(served(&store, &id).as_ref(), Some(&content));
        assert_eq!((stored_bytes(&store), store.usage().expect("usage").in_place), (0, 1));
        store.close().expect("flushed");
        id
    };
    for clean in [true, false] {
        let (store, recovery) = reopen(&dir);
        assert_eq!(recovery.clean, clean);
        let stat = store.stat(&id).expect("index").expect("stored");
        assert!(stat.complete && stat.pinned && stat.stored_bytes == 0);
        assert_eq!(store.outboard(&id).expect("stored"), outboard_of(&content));
        assert_eq!(store.available_pieces(&id).expect("index").expect("stored").have.count(), 6);
        assert_eq!(store.list(None, 10).expect("index")[0].0, id);
        assert_eq!(store.resolve(&id.to_hex()[..12].parse().expect("a prefix"), 10).expect("index"), [id]);
        assert_eq!(served(&store, &id).as_ref(), Some(&content));
    }
}

/// A description and a function that changes a file.
type Change<'a> = (&'a str, &'a dyn Fn(&Path));

#[test]
fn a_changed_or_deleted_file_is_not_used() {
    let Some((dir, user_dir)) = store_and_user_dirs() else { return };
    let store = open(&dir);
    let content = noise(3 << 20, 1);
    let changes: [Change<'_>; 5] = [
        ("written to", &|path| {
            let file = File::options().write(true).open(path).expect("a file");
            file.write_all_at(b"x", 1 << 20).expect("written");
        }),
        ("cut", &|path| File::options().write(true).open(path).expect("a file").set_len(5).expect("cut")),
        ("removed", &|path| fs::remove_file(path).expect("removed")),
        ("replaced", &|path| {
            let other = path.with_extension("new");
            fs::write(&other, noise(3 << 20, 2)).expect("written");
            fs::rename(other, path).expect("renamed");
        }),
        ("replaced by a folder", &|path| {
            fs::remove_file(path).expect("removed");
            fs::create_dir(path).expect("a folder");
        }),
    ];
    for (case, change) in changes {
        let path = write(&user_dir, case, &content);
        let id = put_in_place(&store, &path);
        assert!(store.has(&id).expect("index"), "{case}");
        change(&path);
        assert!(!store.has(&id).expect("index"), "{case}");
        assert!(matches!(store.serve(&id, BlobPart::Blob, 0..10), Err(StoreError::NotFound(_))), "{case}");
        assert!(matches!(store.open_blob(&id, true), Err(StoreError::NotFound(_))), "{case}");
        assert_eq!(store.list(None, 10).expect("index"), [], "{case}");
        assert_eq!(store.verify(|_| ControlFlow::Continue(())).expect("readable").damaged, [], "{case}");
        assert_eq!(store.incomplete_pins(), [blob_root(id)], "{case}");
        store.remove(blob_root(id)).expect("pinned");
        assert_eq!(fs::read_dir(dir.path().join("references")).expect("a folder").count(), 0, "{case}");
    }
}

#[test]
fn a_file_changed_while_the_store_was_closed_is_not_used() {
    let Some((dir, user_dir)) = store_and_user_dirs() else { return };
    let path = write(&user_dir, "model", &noise(3 << 20, 1));
    let id = put_in_place(&open(&dir), &path);
    File::options().write(true).open(&path).expect("a file").write_all_at(b"x", 9).expect("written");
    let store = open(&dir);
    assert!(!store.has(&id).expect("index") && served(&store, &id).is_none());
}

#[test]
fn a_file_stays_in_use_after_chmod() {
    let Some((dir, user_dir)) = store_and_user_dirs() else { return };
    let store = open(&dir);
    let content = noise(3 << 20, 1);
    let path = write(&user_dir, "model", &content);
    let id = put_in_place(&store, &path);
    fs::set_permissions(&path, fs::Permissions::from_mode(0o400)).expect("a mode");
    fs::hard_link(&path, user_dir.path().join("link")).expect("a link");
    assert_eq!(served(&store, &id), Some(content));
    let offered = [OfferedFile { file: File::open(&path).expect("a file"), blob: id, mtime_ns: 0 }];
    assert_eq!(store.find_in_place(&offered), [id]);
    assert!(store.counters().rechecked_bytes >= 3 << 20);
}

#[test]
fn a_pin_and_a_local_reader_get_copies_of_their_own() {
    let Some((dir, user_dir)) = store_and_user_dirs() else { return };
    let store = open(&dir);
    let read_here = noise(3 << 20, 1);
    let pinned = noise(4 << 20, 2);
    let first = put_in_place(&store, &write(&user_dir, "read", &read_here));
    let second = put_in_place(&store, &write(&user_dir, "pinned", &pinned));
    assert_eq!(stored_bytes(&store), 0);
    assert_eq!(read(&store, &first), read_here);
    assert!(stored_bytes(&store) >= 3 << 20);
    store.pin(blob_root(second)).expect("free space");
    assert!(stored_bytes(&store) >= 7 << 20);
    // The copies do not depend on the original files.
    fs::remove_file(user_dir.path().join("read")).expect("removed");
    fs::write(user_dir.path().join("pinned"), b"other").expect("written");
    assert_eq!((read(&store, &first), read(&store, &second)), (read_here, pinned));
}

#[test]
fn a_tree_in_place_has_its_small_files_in_the_store() {
    let Some((dir, user_dir)) = store_and_user_dirs() else { return };
    let store = open(&dir);
    let contents =
        [("a", noise(2 << 20, 1)), ("b", noise(300, 2)), ("c", noise(500_000, 3)), ("d", noise(3 << 20, 4))];
    let files: Vec<File> = contents
        .iter()
        .map(|(name, content)| File::open(write(&user_dir, name, content)).expect("a file"))
        .collect();
    let mut put = store.begin_put().expect("open");
    let ingested = put.ingest_files_in_place(&files).expect("free space");
    let mut builder = TreeBuilder::new();
    for ((name, _), done) in contents.iter().zip(&ingested) {
        builder.content(name.as_bytes(), velo_object::EntryKind::File, named(done), 0).expect("in order");
    }
    let packs: Vec<_> = put.finish_packs().expect("free space").iter().map(named).collect();
    let tree = builder.finish(&packs).expect("a tree");
    let root = ObjectId { kind: ObjectKind::Tree, blob: tree.id() };
    put.commit(root, Some(tree.as_bytes())).expect("free space");
    let usage = store.usage().expect("usage");
    assert_eq!(usage.in_place, 2);
    assert!(usage.used_bytes < 1 << 20, "{usage:?}");
    for (name, content) in &contents {
        assert_eq!(served(&store, &BlobId::of(content)).as_ref(), Some(content), "{name}");
    }
    // Removing it leaves the files alone.
    store.remove(root).expect("stored");
    assert_eq!(store.list(None, 10).expect("index"), []);
    for (name, content) in &contents {
        assert_eq!(&fs::read(user_dir.path().join(name)).expect("a file"), content);
    }
}

#[test]
fn a_file_that_is_open_for_writing_is_copied() {
    let Some((dir, user_dir)) = store_and_user_dirs() else { return };
    let store = open(&dir);
    let content = noise(2 << 20, 1);
    let path = write(&user_dir, "log", &content);
    let writer = File::options().write(true).open(&path).expect("a file");
    let id = put_in_place(&store, &path);
    writer.write_all_at(b"changed", 0).expect("written");
    assert_eq!((store.usage().expect("usage").in_place, read(&store, &id)), (0, content));
}

#[test]
fn a_received_file_is_kept_at_its_registered_path() {
    let Some((dir, user_dir)) = store_and_user_dirs() else { return };
    let store = open(&dir);
    let content = noise((2 << 20) + 1, 1);
    let id = BlobId::of(&content);
    let receive = |name: &str| {
        let path = user_dir.path().join(name);
        let sink = File::options().read(true).write(true).create_new(true).open(&path).expect("a file");
        let outboard = outboard_of(&content);
        let staged = store.stage(id, content.len() as u64, outboard.clone(), Some(sink), StageKind::Blob);
        let staging = staged.expect("free space");
        for index in 0..staging.have().len() {
            staging.write(&piece(&content, outboard.as_ref(), index)).expect("free space");
        }
        staging.commit().expect("complete");
        path
    };
    let offer = |path: &Path| {
        // Still open for writing, as in `velo get`.
        let file = File::options().read(true).write(true).open(path).expect("a file");
        OfferedFile { file, blob: id, mtime_ns: 0 }
    };
    let part = receive("part");
    assert!(!store.has(&id).expect("index"), "its owner has not said that it stays");
    assert!(store.serve(&id, BlobPart::Blob, 0..10).is_ok(), "peers get it all the same");
    store.release_received(&[id]);
    assert!(store.serve(&id, BlobPart::Blob, 0..10).is_err());
    fs::remove_file(part).expect("removed");

    let part = receive("part");
    let path = user_dir.path().join("model");
    fs::set_permissions(&part, fs::Permissions::from_mode(0o640)).expect("a mode");
    fs::rename(part, &path).expect("renamed");
    assert_eq!(store.find_in_place(&[offer(&path)]), []);
    assert_eq!(store.register_in_place(vec![offer(&path)]).expect("kept"), [id]);
    assert_eq!(store.find_in_place(&[offer(&path)]), [id]);
    assert_eq!((served(&store, &id).as_ref(), stored_bytes(&store)), (Some(&content), 0));

    // A second destination gets verified bytes.
    let copy = tempfile::tempfile().expect("a file");
    assert_eq!(store.copy_to(&id, &copy, &|_| true).expect("free space"), content.len() as u64);
    let mut copied = vec![0; content.len()];
    copy.read_exact_at(&mut copied, 0).expect("exists");
    assert_eq!(copied, content);

    let other = write(&user_dir, "other", &noise((2 << 20) + 1, 2));
    fs::remove_file(&path).expect("removed");
    let wrong = OfferedFile { file: File::open(other).expect("a file"), blob: id, mtime_ns: 0 };
    assert!(matches!(store.register_in_place(vec![wrong]), Err(StoreError::Mismatch { .. })));
    assert!(!store.has(&id).expect("index"));
}

#[test]
fn the_scrub_checks_files_in_place_and_leaves_them_there() {
    let Some((dir, user_dir)) = store_and_user_dirs() else { return };
    let store = open(&dir);
    let content = noise(3 << 20, 1);
    let path = write(&user_dir, "model", &content);
    let id = put_in_place(&store, &path);
    let report = store.verify(|_| ControlFlow::Continue(())).expect("readable");
    assert_eq!((report.blobs, report.bytes, report.damaged.len()), (1, 3 << 20, 0));
    assert_eq!(served(&store, &id), Some(content));
    assert!(path.exists());
}

/// Waits for a range and reads it, as a local reader does.
fn read_range(store: &Store, id: &BlobId, file: &File, start: usize, len: usize) -> Option<Vec<u8>> {
    store.wait(id, start as u64..(start + len) as u64, Instant::now()).ok()?;
    let mut bytes = vec![0; len];
    file.read_exact_at(&mut bytes, start as u64).expect("exists");
    Some(bytes)
}

#[test]
fn a_reader_of_a_large_file_gets_each_range_without_waiting_for_the_copy() {
    let Some((dir, user_dir)) = store_and_user_dirs() else { return };
    let store = open(&dir);
    let mut content = noise((40 << 20) + 5, 1);
    content[8 << 20..12 << 20].fill(0);
    let id = put_in_place(&store, &write(&user_dir, "model", &content));
    let opened = store.open_blob(&id, true).expect("stored");
    assert_eq!((opened.complete, opened.size_bytes), (false, content.len() as u64));
    for start in [(40 << 20) - 5, (8 << 20) - 5, 0] {
        assert_eq!(
            read_range(&store, &id, &opened.file, start, 10).as_deref(),
            Some(&content[start..start + 10])
        );
    }
    let started = Instant::now();
    while !store.open_blob(&id, true).expect("stored").complete {
        assert!(started.elapsed() < Duration::from_secs(60), "the copy is not completed");
        std::thread::sleep(Duration::from_millis(10));
    }
    assert!(read(&store, &id) == content);
}

#[test]
fn a_reader_gets_nothing_of_a_change_during_the_copy() {
    let Some((dir, user_dir)) = store_and_user_dirs() else { return };
    let store = open(&dir);
    let content = noise(64 << 20, 1);
    let path = write(&user_dir, "model", &content);
    let id = put_in_place(&store, &path);
    let opened = store.open_blob(&id, true).expect("stored");
    File::options()
        .write(true)
        .open(&path)
        .expect("a file")
        .write_all_at(b"mine", 63 << 20)
        .expect("written");
    // The copy may have been faster.
    let found = read_range(&store, &id, &opened.file, 63 << 20, 4);
    assert!(found.is_none_or(|found| found == content[63 << 20..][..4]));
}

#[test]
fn a_pin_completes_the_copy_that_a_reader_uses() {
    let Some((dir, user_dir)) = store_and_user_dirs() else { return };
    let store = open(&dir);
    let content = noise(40 << 20, 1);
    let id = put_in_place(&store, &write(&user_dir, "model", &content));
    let opened = store.open_blob(&id, true).expect("stored");
    store.pin(blob_root(id)).expect("free space");
    let inode = |file: &File| std::os::unix::fs::MetadataExt::ino(&file.metadata().expect("a file"));
    assert_eq!(inode(&opened.file), inode(&store.open_blob(&id, false).expect("stored").file));
}

/// An append-only folder accepts new files, and refuses to rename or delete them.
#[test]
fn files_of_a_reference_that_could_not_be_added_go_with_the_next_change() {
    let Some((dir, user_dir)) = store_and_user_dirs() else { return };
    let store = open(&dir);
    let folder = dir.path().join("references");
    let chattr =
        |flag| Command::new("chattr").arg(flag).arg(&folder).output().is_ok_and(|ran| ran.status.success());
    let paths = [1, 2].map(|seed| write(&user_dir, &seed.to_string(), &noise(2 << 20, seed)));
    if !chattr("+a") {
        return velo_skip::skip("files that cannot be deleted: this needs append-only folders");
    }
    let refused = paths.each_ref().map(|path| {
        let mut put = store.begin_put()?;
        let ingested = put.ingest_files_in_place(&[File::open(path).expect("a file")])?[0];
        put.commit(blob_root(ingested.blob), None).map(drop)
    });
    let left = || fs::read_dir(&folder).expect("a folder").count();
    let before = left();
    assert!(chattr("-a") && refused.iter().all(Result::is_err), "{refused:?}");
    assert_eq!(before, 4);

    let again = put_in_place(&store, &paths[0]);
    assert_eq!(served(&store, &again), Some(noise(2 << 20, 1)));
    assert_eq!(left(), 2, "the reference of the second attempt, and its outboard");
}
