//! Disks that are slower than the network, or that stall.

use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use velo_tests::content::assert_same;
use velo_tests::{Cluster, Node, Settings, text, wait_until};

use crate::Pair;
use crate::fixtures::Tree;

/// The tree is three times as large as the buffers, so the disk must slow the sender down.
const BYTES: u64 = 96 << 20;

fn settings() -> Settings {
    Settings { extra: "[dataplane]\nmemory = \"32MiB\"\n".to_owned(), ..Settings::default() }
}

fn start(command: &mut Command) -> Child {
    command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("velo starts")
}

fn assert_nobody_was_blamed(node: &Node) {
    assert_eq!(node.counter("pieces_bad_total"), 0);
    assert_eq!(node.counter("jobs_failed_total"), 0);
    assert!(node.socket().status().expect("velod responds").quarantined.is_empty());
}

#[test]
fn a_transfer_to_a_slow_disk_completes() {
    let Some(Pair { disk, cluster }) = &Pair::start(512 << 20, &settings()) else { return };
    let tree = Tree::put(cluster, 0, 1, BYTES, &[]);
    let node = &cluster.nodes[1];
    disk.freeze(true);
    let mut get = start(&mut tree.get(node));
    // The disk accepts writes for a few milliseconds at a time.
    wait_until("the transfer ends", || {
        thread::sleep(Duration::from_millis(150));
        disk.freeze(false);
        disk.freeze(true);
        get.try_wait().expect("a child").is_some()
    });
    disk.freeze(false);
    tree.assert_got(&get.wait_with_output().expect("its output"));
    assert_nobody_was_blamed(node);
}

#[test]
fn commands_wait_for_a_stalled_disk_and_then_succeed() {
    let mut settings = settings();
    settings.extra += "[net.limits]\ndownload = \"200Mbit/s\"\n";
    let Some(Pair { disk, cluster }) = &Pair::start(512 << 20, &settings) else { return };
    let own = Tree::put(cluster, 1, 2, 2 << 20, &[]);
    let tree = Tree::put(cluster, 0, 1, BYTES, &[]);
    let node = &cluster.nodes[1];
    let get = start(&mut tree.get(node));
    wait_until("pieces arrive", || node.counter("pieces_verified_total") >= 4);

    disk.freeze(true);
    // Readers of LMDB write to its lock file, so these commands also wait for the disk.
    let [status, read] = [node.command(&["status"]), own.get(node)].map(|mut command| start(&mut command));
    // The stall lasts longer than `net.stall_timeout_ms`.
    thread::sleep(Duration::from_secs(3));
    // The sender is not affected.
    Tree::put(cluster, 0, 3, 2 << 20, &[]).assert_readable(&cluster.nodes[0]);
    disk.freeze(false);

    assert!(status.wait_with_output().expect("its output").status.success());
    own.assert_got(&read.wait_with_output().expect("its output"));
    tree.assert_got(&get.wait_with_output().expect("its output"));
    assert_nobody_was_blamed(node);
}

#[test]
fn a_frozen_destination_holds_up_only_its_own_transfer() {
    let mut settings = settings();
    settings.extra += "[net.limits]\ndownload = \"200Mbit/s\"\n";
    let cluster = Cluster::start_with(2, &settings);
    let Some(volume) = crate::ext4(&cluster.path("volume"), 512 << 20) else { return };
    let large = Tree::put(&cluster, 0, 1, BYTES, &[]);
    let small = Tree::put(&cluster, 0, 2, 8 << 20, &[]);
    let node = &cluster.nodes[1];
    let destination = volume.dir().join("large");
    let mut get = start(&mut node.command(&["get", &large.id, text(&destination)]));
    wait_until("pieces arrive", || node.counter("pieces_verified_total") >= 4);

    volume.freeze(true);
    // The pieces that wait for the volume take all the buffers that they may have.
    thread::sleep(Duration::from_secs(3));
    let mut other = start(&mut small.get(node));
    wait_until("the other transfer ends", || other.try_wait().expect("a child").is_some());
    small.assert_got(&other.wait_with_output().expect("its output"));
    let is_reported = || {
        let notes = node.socket().status().expect("velod responds").notes;
        notes.iter().any(|note| note.starts_with("a volume is stuck") && note.contains(text(volume.dir())))
    };
    wait_until("the status names the volume", is_reported);
    volume.freeze(false);
    wait_until("the report ends", || !is_reported());

    assert!(get.wait().expect("a child").success());
    assert_same(&large.source, &destination);
    assert_nobody_was_blamed(node);
}
