//! Content that is on the disk once: `velo get --in-place` and `velo put --in-place` leave large files to their owner, and nodes pass them on from there.

use std::fs;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use velo_tests::content::{assert_same, many_files, random_file, same_file};
use velo_tests::{Cluster, Node, skip};

fn text(path: &Path) -> &str {
    path.to_str().expect("a path in UTF-8")
}

/// Bytes that the store's files take.
fn used(node: &Node) -> u64 {
    node.counter("store_used_bytes")
}

/// Whether files can be a node's copies here. Where the store and a file share extents, they are not.
fn is_possible(cluster: &Cluster) -> bool {
    let folder = fs::File::open(cluster.path("")).expect("a folder");
    let kind = rustix::fs::fstatfs(&folder).expect("a disk").f_type as u32;
    // ext4 and tmpfs
    let possible = [0xEF53, 0x0102_1994].contains(&kind);
    if !possible {
        skip("files that are a node's copies: the temporary folder is neither on ext4 nor in memory");
    }
    possible
}

#[test]
fn a_file_is_on_the_disk_once_and_goes_from_node_to_node() {
    let mut cluster = Cluster::start(3);
    if !is_possible(&cluster) {
        return;
    }
    let source = cluster.path("source");
    many_files(&source, 1, 20, 4096);
    random_file(&source.join("large"), 2, 8 << 20);
    let put = cluster.nodes[0].json(&["put", "--in-place", text(&source)]);
    let id = put["id"].as_str().expect("an id").to_owned();
    assert_eq!(put["in_place_bytes"], 8 << 20);
    assert!(used(&cluster.nodes[0]) < 4 << 20, "the large file was copied");

    let dest = cluster.path("dest");
    cluster.nodes[1].ok(&["get", "--in-place", &id, text(&dest)]);
    assert_same(&source, &dest);
    assert!(used(&cluster.nodes[1]) < 4 << 20, "the large file is on the disk twice");
    // Nothing is read or written again.
    let before = fs::metadata(dest.join("large")).expect("the file");
    let again = cluster.nodes[1].json(&["get", "--in-place", &id, text(&dest)]);
    assert_eq!((&again["written_entries"], &again["received_bytes"]), (&0.into(), &0.into()));
    let after = fs::metadata(dest.join("large")).expect("the file");
    assert_eq!((before.ino(), before.ctime_nsec()), (after.ino(), after.ctime_nsec()));

    // The first node has gone, and the second was restarted: the third gets it from the file there.
    cluster.nodes[0].stop();
    cluster.nodes[1].stop();
    cluster.nodes[1].up(&[]);
    let third = cluster.path("third");
    cluster.nodes[2].ok(&["get", "--in-place", &id, text(&third)]);
    assert_same(&source, &third);

    // A pin asks for a copy that lasts.
    cluster.nodes[2].ok(&["pin", &id]);
    assert!(used(&cluster.nodes[2]) >= 8 << 20);
    fs::remove_file(third.join("large")).expect("removed");
    cluster.nodes[2].ok(&["get", "--in-place", &id, text(&third)]);
    assert_same(&source, &third);

    // What its owner changes is the node's no more, and a new one comes from elsewhere.
    let changed = fs::File::options().write(true).open(dest.join("large")).expect("the file");
    changed.write_all_at(b"mine", 5 << 20).expect("written");
    drop(changed);
    assert_eq!(cluster.nodes[1].json(&["stat", &id])["ok"], true);
    let other = cluster.path("other");
    cluster.nodes[1].ok(&["get", &id, text(&other)]);
    assert_same(&source, &other);
    assert!(!same_file(&dest.join("large"), &other.join("large")), "the changed file was written over");
}

#[test]
fn a_drained_node_receives_nothing_into_the_destination() {
    let cluster = Cluster::start(2);
    let (source, dest) = (cluster.path("source"), cluster.path("dest"));
    random_file(&source, 1, 2 << 20);
    let put = cluster.nodes[0].json(&["put", text(&source)]);
    cluster.nodes[1].ok(&["drain"]);
    for option in ["--in-place", "--no-keep"] {
        let got = cluster.nodes[1].run(&["get", option, put["id"].as_str().expect("an id"), text(&dest)]);
        let why = String::from_utf8_lossy(&got.stderr);
        assert!(why.contains("drain --undo") && !dest.exists(), "{option}: {why}");
    }
}
