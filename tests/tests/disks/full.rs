//! Another program fills the file system of a node, and later frees it.

use std::fs;
use std::io::Write as _;

use velo_tests::{Cluster, Settings, skip, wait_until};

use crate::fixtures::{Repository, Tree, resolve_name};
use crate::{FAILED, Pair, UNAVAILABLE, assert_refused, ext4, text};

#[test]
fn a_running_node_refuses_writes_and_recovers_without_a_restart() {
    let Some(Pair { disk, cluster }) = &Pair::start(256 << 20, &Settings::default()) else { return };
    let own = Tree::put(cluster, 1, 1, 2 << 20, &[]);
    let remote = Tree::put(cluster, 0, 2, 2 << 20, &[]);
    let mut repository = Repository::add(cluster, 0, "project");
    let node = &cluster.nodes[1];
    let daemons = (node.velod_pid(), node.control_pid());
    disk.fill();

    own.assert_readable(node);
    own.assert_readable(&cluster.nodes[0]);
    let no_room = ["no room", "remove or unpin something"];
    assert_refused(&node.run(&["put", text(&remote.source)]), FAILED, &no_room);
    assert_refused(&remote.get(node).output().expect("velo starts"), FAILED, &no_room);
    wait_until("the status names the problem", || node.ok(&["status"]).contains("free disk space"));
    // The metadata database has a few free pages, so the first names still fit.
    let name = |number: usize| format!("{}/{number}", "n".repeat(100));
    let mut attempts = (0..2000).map(|number| (number, node.run(&["ref", "set", &name(number), &own.id])));
    let (refused, output) =
        attempts.find(|(_, output)| !output.status.success()).expect("the metadata database cannot grow");
    assert_refused(&output, UNAVAILABLE, &["No space left on device", "free disk space"]);
    cluster.nodes[0].ok(&["replicate", &remote.id, "--copies", "2"]);
    repository.push("main");

    disk.release_space();
    wait_until("the policy is met", || remote.is_on(node));
    remote.assert_readable(node);
    repository.assert_replicated(cluster);
    assert!((0..refused).all(|number| resolve_name(node, &name(number)).as_ref() == Some(&own.id)));
    node.ok(&["ref", "set", &name(refused), &own.id]);
    node.ok(&["verify"]);
    assert_eq!((node.velod_pid(), node.control_pid()), daemons);
}

#[test]
fn content_can_be_removed_when_the_metadata_database_cannot_grow() {
    let Some(Pair { disk, cluster }) = &Pair::start(256 << 20, &Settings::default()) else { return };
    let trees = [1, 2, 3].map(|seed| Tree::put(cluster, 1, seed, 2 << 20, &[]));
    let node = &cluster.nodes[1];
    disk.fill();
    let mut socket = node.socket();
    let mut add =
        |number: u32| socket.metadata_put("filler", &number.to_be_bytes(), Some(vec![0; 1000]), None);
    assert!((0..10_000).any(|number| add(number).is_err()), "the metadata database cannot grow");
    for tree in trees {
        node.ok(&["rm", &tree.id]);
        assert!(!tree.is_on(node));
    }
}

#[test]
fn a_node_restarts_on_a_full_disk_and_serves_its_content() {
    let Some(Pair { disk, cluster }) = &mut Pair::start(256 << 20, &Settings::default()) else { return };
    let own = Tree::put(cluster, 1, 1, 2 << 20, &[]);
    let small = Tree::put(cluster, 0, 2, 2 << 20, &[]);
    let node = &mut cluster.nodes[1];
    node.kill();
    disk.fill();
    node.up(&[]);
    own.assert_readable(node);
    disk.release_space();
    small.assert_readable(node);
}

#[test]
fn a_stopped_node_starts_without_a_new_block_and_frees_space() {
    let Some(Pair { disk, cluster }) = &mut Pair::start(256 << 20, &Settings::default()) else { return };
    let own = Tree::put(cluster, 1, 1, 2 << 20, &[]);
    let node = &mut cluster.nodes[1];
    if let Err(error) = disk.withhold_all_blocks() {
        return skip(&format!("the reserve of ext4 cannot be set: {error}"));
    }
    assert!(fs::write(disk.dir().join("file"), "text").is_err());
    for _ in 0..2 {
        node.stop();
        node.up(&[]);
        node.ok(&["du"]);
    }
    node.ok(&["rm", &own.id]);
    assert!(!own.is_on(node));
}

#[test]
fn a_node_works_while_the_disk_of_its_log_is_full() {
    let mut cluster = Cluster::start(1);
    let Some(disk) = ext4(&cluster.path("disk"), 64 << 20) else { return };
    let log = disk.dir().join("log");
    fs::create_dir(cluster.path("node1")).expect("a new directory");
    std::os::unix::fs::symlink(&log, cluster.path("node1/log")).expect("a new link");
    cluster.join(&Settings::default());
    cluster.wait_for_members();
    let node = &cluster.nodes[1];
    let daemons = (node.velod_pid(), node.control_pid());
    disk.fill();
    // The last block of the log still has room.
    let mut file = fs::OpenOptions::new().append(true).open(log).expect("the log opens");
    while file.write_all(&[b'\n'; 16]).is_ok() {}

    // velod logs each transfer.
    for seed in 0..3 {
        Tree::put(&cluster, 0, seed, 2 << 20, &[]).assert_readable(node);
    }
    assert_eq!((node.velod_pid(), node.control_pid()), daemons);
}

#[test]
fn a_full_destination_fails_and_the_same_command_succeeds_later() {
    let Some(Pair { disk, cluster }) = &Pair::start(256 << 20, &Settings::default()) else { return };
    let tree = Tree::put(cluster, 0, 1, 8 << 20, &[]);
    let destination = disk.dir().join("destination");
    let get = ["get", &tree.id, text(&destination)];
    disk.fill();
    assert_refused(&cluster.nodes[0].run(&get), FAILED, &[text(disk.dir()), "free"]);
    // Without the check for free space, a write fails.
    let forced = cluster.nodes[0].run(&[&get[..], &["--force"]].concat());
    assert_refused(&forced, FAILED, &["No space left on device", "free disk space"]);
    assert!(!destination.join("large").exists());

    disk.release_space();
    cluster.nodes[0].ok(&get);
    velo_tests::content::assert_same(&tree.source, &destination);
}
