//! File systems that are read-only at the start, or become read-only after an error.

use std::fs;

use velo_tests::{Node, Settings};

use crate::fixtures::{Tree, resolve_name};
use crate::{FAILED, Pair, assert_refused, doctor, shell, text};

const CAUSE_AND_REMEDY: [&str; 2] = ["Read-only file system", "mount it read-write"];

#[test]
fn a_node_does_not_start_on_a_read_only_file_system() {
    let Some(Pair { disk, cluster }) = &mut Pair::start(256 << 20, &Settings::default()) else { return };
    let tree = Tree::put(cluster, 1, 1, 2 << 20, &[]);
    cluster.nodes[1].stop();
    shell(r#"mount -o remount,bind,ro "$1""#, &[disk.dir()]);

    let node = &mut cluster.nodes[1];
    for command in [&["up"][..], &["daemon", "data"]] {
        assert_refused(&node.run(command), FAILED, &CAUSE_AND_REMEDY);
    }
    let findings = doctor(node);
    assert!(CAUSE_AND_REMEDY.iter().all(|phrase| findings.contains(phrase)), "{findings}");

    shell(r#"mount -o remount,bind,rw "$1""#, &[disk.dir()]);
    node.up(&[]);
    tree.assert_readable(node);
}

#[test]
fn a_node_serves_its_content_after_its_file_system_became_read_only() {
    let Some(Pair { disk, cluster }) = &mut Pair::start(256 << 20, &Settings::default()) else { return };
    let own = Tree::put(cluster, 1, 1, 2 << 20, &["--name", "own"]);
    let remote = Tree::put(cluster, 0, 2, 2 << 20, &[]);
    // ext4 reacts as it does to damaged metadata.
    let script = r#"mount -o remount,errors=remount-ro "$1"
        echo test > "/sys/fs/ext4/$(basename "$(findmnt --noheadings --output SOURCE "$1")")/trigger_fs_error""#;
    shell(script, &[disk.dir()]);
    assert!(fs::write(disk.dir().join("probe"), "").is_err());

    let node = &cluster.nodes[1];
    own.assert_readable(node);
    own.assert_readable(&cluster.nodes[0]);
    assert_refused(&remote.get(node).output().expect("velo starts"), FAILED, &CAUSE_AND_REMEDY);
    assert_refused(&node.run(&["put", text(&remote.source)]), FAILED, &CAUSE_AND_REMEDY);
    assert_refused(&node.run(&["rm", &own.id]), FAILED, &CAUSE_AND_REMEDY);
    assert_refused(&node.run(&["ref", "set", "own", &remote.id]), crate::UNAVAILABLE, &CAUSE_AND_REMEDY);
    assert_eq!(resolve_name(node, "own").as_ref(), Some(&own.id));
    let destination = disk.dir().join("destination");
    assert_refused(&cluster.nodes[0].run(&["get", &own.id, text(&destination)]), FAILED, &CAUSE_AND_REMEDY);

    // The operator moves the node to a sound disk.
    cluster.nodes[1].stop();
    let mut moved = Node::new(&cluster.path("moved"), &Settings::default());
    shell(r#"cp -a "$1/data" "$2""#, &[disk.dir(), &moved.dir]);
    moved.up(&[]);
    assert!(own.is_pinned_on(&moved));
    moved.ok(&["verify"]);
    remote.assert_readable(&moved);
}
