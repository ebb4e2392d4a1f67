//! A data directory works at another path and on another file system, whichever tool copied it.

use std::fs;

use velo_tests::content::{assert_same, random_file, same_file};
use velo_tests::local::{have, pull};
use velo_tests::{Cluster, Node, Settings, has_program, skip, wait_until};

use crate::fixtures::{Repository, Tree, resolve_name};
use crate::{ext4, shell, text};

/// Stops the second node, lets a script move its data directory from `$1` to `$2`, and starts it there.
fn relocate(cluster: &mut Cluster, dir: &str, script: &str) {
    cluster.nodes[1].stop();
    let mut moved = Node::new(&cluster.path(dir), &Settings::default());
    shell(
        &format!("{script}; rm -rf \"$1\""),
        &[&cluster.nodes[1].dir.join("data"), &moved.dir.join("data")],
    );
    moved.up(&[]);
    cluster.nodes[1] = moved;
    cluster.wait_for_members();
}

/// The node keeps its identity, content, pins, names and repositories, and fetches nothing again.
fn survives(mut cluster: Cluster, dir: &str, script: &str) -> Cluster {
    let own = Tree::put(&cluster, 1, 1, 3 << 20, &["--name", "own"]);
    let in_place = Tree::put(&cluster, 1, 2, 3 << 20, &["--in-place"]);
    let cached = Tree::put(&cluster, 0, 3, 3 << 20, &[]);
    cached.assert_readable(&cluster.nodes[1]);
    // The store shares inodes with this directory and with the packs of the repositories.
    let linked = cluster.path("linked");
    cluster.nodes[1].ok(&["get", "--link", &own.id, text(&linked)]);
    let mut repositories = [Repository::add(&cluster, 0, "replica"), Repository::add(&cluster, 1, "primary")];
    let id = cluster.nodes[1].id();

    relocate(&mut cluster, dir, script);

    let node = &cluster.nodes[1];
    assert_eq!(node.id(), id);
    assert_eq!(resolve_name(node, "own").as_ref(), Some(&own.id));
    assert!(own.is_pinned_on(node) && cached.is_on(node) && !cached.is_pinned_on(node));
    for tree in [&own, &in_place, &cached] {
        tree.assert_readable(node);
    }
    assert_eq!(node.counter("pieces_received_total"), 0);
    node.ok(&["verify"]);
    assert_same(&own.source, &linked);
    own.assert_readable(&cluster.nodes[0]);
    node.ok(&["ref", "set", "own", &cached.id]);
    for repository in &mut repositories {
        repository.push("main");
        repository.assert_replicated(&cluster);
    }
    cluster
}

#[test]
fn a_directory_is_renamed() {
    survives(Cluster::start(2), "elsewhere", r#"mv "$1" "$2""#);
}

#[test]
fn a_directory_is_copied_to_another_file_system() {
    let cluster = Cluster::start(2);
    let Some(disk) = ext4(&cluster.path("disk"), 256 << 20) else { return };
    let cluster = survives(cluster, "disk/node", r#"cp -a "$1" "$2""#);
    drop(disk);
    drop(cluster);
}

#[test]
fn a_directory_is_copied_by_rsync_without_times_holes_and_hard_links() {
    if !has_program("rsync") {
        return skip("a data directory that rsync copied: rsync is missing");
    }
    survives(Cluster::start(2), "elsewhere", r#"rsync --recursive --links "$1/" "$2""#);
}

#[test]
fn a_directory_is_copied_by_tar_without_holes() {
    survives(Cluster::start(2), "elsewhere", r#"mkdir "$2"; tar -c -C "$1" . | tar -x -C "$2""#);
}

#[test]
fn an_interrupted_transfer_continues_in_the_copy() {
    let mut cluster = Cluster::start(1);
    cluster.join(&Settings {
        extra: "[net.limits]\ndownload = \"40Mbit/s\"\n".to_owned(),
        ..Settings::default()
    });
    cluster.wait_for_members();
    let source = cluster.path("source");
    let copy = cluster.path("copy");
    random_file(&source, 1, 96 << 20);
    let id = cluster.nodes[0].json(&["put", text(&source)])["id"].as_str().expect("an id").to_owned();
    let object = id.parse().expect("an id");
    let provider = cluster.nodes[0].id().parse().expect("a node id");
    let mut socket = cluster.nodes[1].socket();
    pull(&mut socket, object, vec![provider]).expect("a job");
    wait_until("pieces arrive", || have(&mut socket, object.blob).is_some_and(|have| have.count() >= 4));

    // The missing pieces were holes, and are zeros in the copy.
    relocate(&mut cluster, "elsewhere", r#"cp -r --sparse=never "$1" "$2""#);

    let node = &cluster.nodes[1];
    node.ok(&["get", "--keep-copy", &id, text(&copy)]);
    assert!(same_file(&source, &copy));
    let fetched = node.counter("pieces_verified_total");
    assert!(fetched <= 96 - 4, "{fetched} of 96 pieces were fetched after the move");
}

#[test]
fn files_outside_the_store_are_fetched_again_if_a_copy_replaced_them() {
    let mut cluster = Cluster::start(2);
    let tree = Tree::put(&cluster, 0, 1, 3 << 20, &[]);
    let outside = cluster.path("outside");
    Tree::write(&outside, 1, 3 << 20);
    if cluster.nodes[1].json(&["put", "--in-place", text(&outside)])["in_place_bytes"] == 0 {
        return skip("moved files outside the store: the temporary directory does not support them");
    }
    cluster.nodes[1].stop();
    // The new file has the path, size and modification time of the old one, but other bytes.
    let file = outside.join("large");
    let other = cluster.path("other");
    random_file(&other, 2, 3 << 20);
    shell(r#"touch --reference "$1" "$2""#, &[&file, &other]);
    fs::rename(other, file).expect("the file is replaced");
    cluster.nodes[1].up(&[]);

    tree.assert_readable(&cluster.nodes[1]);
    assert_eq!(cluster.nodes[1].counter("pieces_verified_total"), 3);
}
