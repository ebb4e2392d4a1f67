//! The copies that `velo get` registers, protects and trusts, and its exit status when one is lost.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use velo_object::{BlobId, ObjectId};
use velo_tests::content::{assert_same, same_file};
use velo_tests::{Cluster, Node, skip};

use crate::update::version;
use crate::{error_of, put, set_mode, text};

fn blob_of(path: &Path) -> BlobId {
    BlobId::of(&fs::read(path).expect("a file"))
}

/// Returns the stored file of a blob, made writable.
fn stored(node: &Node, blob: BlobId) -> PathBuf {
    let found =
        Command::new("find").arg(node.dir.join("data/store/blobs")).args(["-name", &blob.to_hex()]).output();
    let path = PathBuf::from(String::from_utf8(found.expect("find runs").stdout).expect("UTF-8").trim());
    set_mode(&path, 0o644);
    path
}

#[test]
fn duplicate_and_unchanged_files_become_locations() {
    let mut cluster = Cluster::start(2);
    let source = version(&cluster, 1, &["a.bin"]);
    let dest = cluster.path("dest");
    fs::copy(source.join("a.bin"), source.join("b.bin")).expect("space");
    let id = put(&cluster.nodes[0], &source);
    let blob = blob_of(&source.join("a.bin"));
    let node = &cluster.nodes[1];
    let locations = || node.socket().locations(vec![blob]).expect("locations").len();
    node.ok(&["get", &id, text(&dest)]);
    if node.socket().stat_one(blob).expect("a stat").expect("present").stored_bytes > 0 {
        return skip("locations: this file system keeps copies in the store");
    }
    assert_eq!(locations(), 2);
    assert_eq!(node.json(&["get", &id, text(&source)])["unchanged_entries"], 2);
    assert_eq!(locations(), 4);
    fs::copy(source.join("a.bin"), cluster.path("single")).expect("space");
    node.ok(&["get", &blob.to_string(), text(&cluster.path("single"))]);
    assert_eq!(locations(), 5);

    cluster.nodes[0].stop();
    fs::remove_dir_all(&dest).expect("removable");
    cluster.nodes[1].ok(&["get", &id, text(&cluster.path("again"))]);
    assert_same(&source, &cluster.path("again"));
}

#[test]
fn lost_content_has_the_released_exit_status() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    for (seed, (is_tree, status)) in (1..).zip([(false, 3), (false, 5), (true, 3), (true, 5)]) {
        let dir = version(&cluster, seed, &["a.bin"]);
        let file = dir.join("a.bin");
        let id = put(node, if is_tree { &dir } else { &file });
        let stored = stored(node, blob_of(&file));
        if status == 3 {
            fs::remove_file(stored).expect("removable");
        } else {
            // The length stays, because the node might find a truncated file before the command does.
            let stored = fs::File::options().write(true).open(stored).expect("writable");
            stored.write_all_at(b"damage", 100).expect("written");
        }
        error_of(node, &["get", "--wait", "200ms", &id, text(&dir.with_extension("out"))], status);
    }
}

#[test]
fn content_that_the_node_has_discarded_before_is_unreachable() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let dir = version(&cluster, 1, &["a.bin"]);
    let id = put(node, &dir);
    let blob = blob_of(&dir.join("a.bin"));
    fs::write(stored(node, blob), b"short").expect("writable");
    node.socket().open(blob, false).expect_err("the file is truncated");
    error_of(node, &["get", "--wait", "200ms", &id, text(&cluster.path("out"))], 4);
}

#[test]
fn holes_are_copied_but_a_new_hole_is_damage() {
    let cluster = Cluster::start(2);
    let source = cluster.path("sparse");
    let node = &cluster.nodes[1];
    fs::File::create(&source).and_then(|file| file.write_all_at(&[7; 4096], 20 << 20)).expect("space");
    let id = put(&cluster.nodes[0], &source);
    put(node, &source);
    for dest in ["intact", "repaired"].map(|name| cluster.path(name)) {
        node.ok(&["get", "--keep-copy", &id, text(&dest)]);
        assert!(same_file(&source, &dest));
        let emptied = fs::File::create(stored(node, blob_of(&source))).expect("writable");
        emptied.set_len((20 << 20) + 4096).expect("sparse");
    }
}

#[test]
fn a_pinned_file_is_saved_although_its_table_or_its_stored_copy_is_damaged() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let other = put(node, &version(&cluster, 9, &["a.bin"]));
    for (seed, damage_table) in [(1, true), (2, false)] {
        let dir = version(&cluster, seed, &["a.bin"]);
        let blob = blob_of(&dir.join("a.bin"));
        let tree = node.json(&["put", "--in-place", text(&dir)]);
        let tree: ObjectId = tree["id"].as_str().expect("text").parse().expect("an id");
        if !damage_table {
            node.ok(&["pin", &tree.to_string()]);
        }
        fs::write(stored(node, if damage_table { tree.blob } else { blob }), b"damage").expect("writable");
        node.ok(&["get", &other, text(&dir)]);
        assert_eq!(BlobId::of(&node.run(&["get", "--wait", "1s", &blob.to_string(), "-"]).stdout), blob);
        node.ok(&["unpin", &tree.to_string()]);
    }
}
