//! Network file systems: sshfs with OpenSSH's SFTP server. The two talk through pipes.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use velo_tests::content::assert_same;
use velo_tests::disk::Disk;
use velo_tests::{Cluster, Node, Settings, has_program, skip, wait_until};

use crate::fixtures::Tree;
use crate::{FAILED, assert_refused, doctor, text};

const SERVER: &str = "/usr/lib/openssh/sftp-server";

/// A directory that is mounted through sshfs.
struct Share {
    disk: Disk,
    /// The directory on the server.
    exported: PathBuf,
    processes: [Child; 2],
}

impl Share {
    fn mount(within: &Path) -> Option<Self> {
        let usable = rustix::process::geteuid().is_root() && Path::new("/dev/fuse").exists();
        if !usable || !has_program("sshfs") || !Path::new(SERVER).exists() {
            skip(
                "network file systems need root, FUSE and the Debian packages sshfs and openssh-sftp-server",
            );
            return None;
        }
        let exported = within.join("exported");
        let dir = within.join("share");
        for dir in [&exported, &dir] {
            fs::create_dir_all(dir).expect("a directory");
        }
        let mut server =
            Command::new(SERVER).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it starts");
        let client = Command::new("sshfs")
            .args(["-f", "-o", "passive", &format!(":{}", text(&exported)), text(&dir)])
            .stdin(server.stdout.take().expect("a pipe"))
            .stdout(server.stdin.take().expect("a pipe"))
            .spawn()
            .expect("sshfs starts");
        let disk = Disk::mounted_at(&dir).expect("sh starts");
        let share = Self { disk, exported, processes: [client, server] };
        wait_until("sshfs has mounted", || {
            fs::read_to_string("/proc/self/mounts").expect("the list of mounts").contains(text(&dir))
        });
        Some(share)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.disk.dir().join(name)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

#[test]
fn sources_and_destinations_can_be_on_a_share() {
    let cluster = Cluster::start(2);
    let Some(share) = Share::mount(cluster.scratch.path()) else { return };
    let expected = cluster.path("expected");
    for dir in [&expected, &share.exported.join("source")] {
        Tree::write(dir, 1, 3 << 20);
    }
    // Another host can change these files unnoticed, so the store takes copies.
    let put = cluster.nodes[0].json(&["put", "--in-place", text(&share.path("source"))]);
    assert_eq!(put["in_place_bytes"], 0);
    fs::remove_dir_all(share.exported.join("source")).expect("the source is deleted");

    let tree = Tree { source: expected, id: put["id"].as_str().expect("an id").to_owned() };
    for option in ["--no-keep", "--in-place"] {
        cluster.nodes[1].ok(&["get", option, &tree.id, text(&share.path(option))]);
        assert_same(&tree.source, &share.exported.join(option));
        fs::remove_dir_all(share.exported.join(option)).expect("the copy is deleted");
    }
    assert!(tree.is_on(&cluster.nodes[1]));
    let linked = cluster.nodes[1].run(&["get", "--link", &tree.id, text(&share.path("linked"))]);
    assert_refused(&linked, FAILED, &["another file system", "--link"]);
}

#[test]
fn a_get_fails_when_the_server_dies_and_succeeds_when_it_is_back() {
    let mut cluster = Cluster::start(1);
    cluster.join(&Settings {
        extra: "[net.limits]\ndownload = \"100Mbit/s\"\n".to_owned(),
        ..Settings::default()
    });
    cluster.wait_for_members();
    let Some(share) = Share::mount(cluster.scratch.path()) else { return };
    let tree = Tree::put(&cluster, 0, 1, 48 << 20, &[]);
    let node = &cluster.nodes[1];
    let destination = share.path("destination");
    let arguments = ["get", "--no-keep", &tree.id, text(&destination)];
    let get =
        node.command(&arguments).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("velo starts");
    wait_until("pieces arrive", || node.counter("pieces_verified_total") >= 4);
    let exported = share.exported.join("destination");
    drop(share);

    assert_refused(
        &get.wait_with_output().expect("its output"),
        FAILED,
        &["the destination", "mount it again"],
    );
    assert!(!exported.join("large").exists(), "an incomplete file has its final name");

    let _share = Share::mount(cluster.scratch.path()).expect("it was mounted before");
    node.ok(&arguments);
    assert_same(&tree.source, &exported);
}

#[test]
fn a_data_directory_on_a_share_without_sockets_is_refused() {
    let scratch = tempfile::tempdir().expect("a temporary directory");
    let Some(share) = Share::mount(scratch.path()) else { return };
    let node = Node::new(&share.path("node"), &Settings::default());
    node.ok(&["cluster", "init"]);
    assert_refused(&node.run(&["up"]), FAILED, &["velod.sock", "local file system", "node.data_dir"]);
}

#[test]
fn a_store_on_a_share_works_and_the_doctor_warns() {
    let mut cluster = Cluster::start(1);
    let Some(share) = Share::mount(cluster.scratch.path()) else { return };
    for dir in [share.path("store"), cluster.path("node1/data")] {
        fs::create_dir_all(dir).expect("a directory");
    }
    symlink(share.path("store"), cluster.path("node1/data/store")).expect("a new link");
    cluster.join(&Settings::default());
    cluster.wait_for_members();
    let trees = [0, 1].map(|at| Tree::put(&cluster, at, at as u64, 3 << 20, &[]));
    trees[0].assert_readable(&cluster.nodes[1]);
    trees[1].assert_readable(&cluster.nodes[0]);

    let node = &mut cluster.nodes[1];
    node.stop();
    node.up(&[]);
    trees.iter().for_each(|tree| tree.assert_readable(node));
    assert_eq!(node.counter("pieces_received_total"), 0);
    node.ok(&["verify"]);
    let findings = doctor(node);
    assert!(findings.contains("network file system") && findings.contains("local file system"), "{findings}");
    node.stop();
}
