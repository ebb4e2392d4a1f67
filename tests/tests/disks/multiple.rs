//! A node with several disks (`store.dirs`): one fails, the others keep working, and lost content is fetched
//! again.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use velo_object::{BlobId, ObjectId};
use velo_socket::{BlobReader, ErrorCode, JobState};
use velo_tests::content::{assert_same, many_files, random_file, same_file};
use velo_tests::damage::damage_silently;
use velo_tests::local::{finish, have, pull, read};
use velo_tests::{Cluster, Node, Settings, skip, text, wait_until};

const MIB: u64 = 1 << 20;

fn run(program: &str, arguments: &[&str]) -> bool {
    Command::new(program).args(arguments).output().is_ok_and(|output| output.status.success())
}

/// An ext4 file system in an image.
struct Disk {
    image: PathBuf,
    dir: PathBuf,
}

impl Disk {
    /// Returns `None` without root, loop devices or mkfs.ext4.
    fn new(dir: PathBuf) -> Option<Self> {
        fs::create_dir(&dir).expect("a mount point");
        let disk = Self { image: dir.with_extension("image"), dir };
        (disk.format() && disk.mount()).then_some(disk)
    }

    fn format(&self) -> bool {
        // A new file: a loop device may still have the earlier one.
        let _ = fs::remove_file(&self.image);
        File::create(&self.image).and_then(|file| file.set_len(256 * MIB)).expect("an image");
        run("mkfs.ext4", &["-q", text(&self.image)])
    }

    fn mount(&self) -> bool {
        run("mount", &["-o", "loop", text(&self.image), text(&self.dir)])
    }

    /// Aborts the file system, as the kernel does after a journal write error.
    fn fail(&self) {
        assert!(run("mount", &["-o", "remount,abort", text(&self.dir)]));
    }

    fn unmount(&self) -> bool {
        run("umount", &[text(&self.dir)])
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        run("umount", &["--lazy", text(&self.dir)]);
    }
}

fn join(cluster: &mut Cluster, dirs: &[&Path], more: &str) {
    cluster.join(&Settings { extra: format!("[store]\ndirs = {dirs:?}\n{more}"), ..Settings::default() });
    cluster.wait_for_members();
}

/// A second node with three disks. They are unmounted before the cluster's directory is removed.
fn with_three_disks(cluster: &mut Cluster, more: &str) -> Option<Vec<Disk>> {
    let disks: Option<Vec<Disk>> =
        (1..=3).map(|number| Disk::new(cluster.path(&format!("disk{number}")))).collect();
    let Some(disks) = disks else {
        skip("a node with several disks: this needs root, loop devices and mkfs.ext4");
        return None;
    };
    join(cluster, &disks.iter().map(|disk| disk.dir.as_path()).collect::<Vec<_>>(), more);
    Some(disks)
}

fn put(node: &Node, path: &Path) -> ObjectId {
    node.json(&["put", text(path)])["id"].as_str().expect("an id").parse().expect("an id")
}

/// A directory with six large files and many small ones.
fn model(dir: &Path, seed: u64) {
    many_files(dir, seed, 200, 3000);
    (0..6).for_each(|part| random_file(&dir.join(format!("part{part}")), seed + part, 4 * MIB));
}

fn disk_metric(node: &Node, name: &str, disk: usize) -> u64 {
    node.counter(&format!("store_dir_{name}{{disk=\"{disk}\"}}"))
}

fn problems(node: &Node) -> String {
    node.json(&["status"])["status"]["problems"].to_string()
}

/// Returns the index of the directory with the staging file of `blob`.
fn receiving(dirs: &[&Path], blob: BlobId) -> usize {
    let has = |dir: &&Path| dir.join(format!("velo-store/staging/{}.part", blob.to_hex())).exists();
    dirs.iter().position(has).expect("one of them")
}

#[test]
fn pinned_and_replicated_content_of_a_failed_disk_is_fetched_again() {
    let mut cluster = Cluster::start(1);
    let Some(disks) = with_three_disks(&mut cluster, "") else { return };
    let pinned = cluster.path("pinned");
    let replicated = cluster.path("replicated");
    model(&pinned, 10);
    model(&replicated, 20);
    let ids = [&pinned, &replicated].map(|dir| put(&cluster.nodes[0], dir).to_string());
    let node = &cluster.nodes[1];
    node.ok(&["pin", &ids[0]]);
    node.ok(&["replicate", &ids[1], "--copies", "2"]);
    wait_until("both nodes have a copy", || {
        node.json(&["replicate", "status"])["policies"][0]["present"] == 2
    });
    let pinned_bytes = node.counter("store_pinned_bytes");
    assert!((1..=3).all(|disk| disk_metric(node, "used_bytes", disk) >= 8 * MIB), "content is spread");
    let velod = node.velod_pid();

    disks[1].fail();
    wait_until("the node notices it by itself", || node.counter("store_lost_total") > 0);
    let is_complete = |node: &Node| {
        node.counter("store_incomplete_pins") == 0 && node.counter("store_pinned_bytes") == pinned_bytes
    };
    wait_until("all is fetched again", || is_complete(node));
    assert_eq!(node.velod_pid(), velod);
    assert_eq!([1, 2, 3].map(|disk| disk_metric(node, "failed", disk)), [0, 1, 0]);
    assert!(problems(node).contains("have failed (1 of 3)"), "{}", problems(node));
    assert!(node.ok(&["status"]).contains("FAILED"));
    assert_eq!(node.run(&["doctor"]).status.code(), Some(1));
    wait_until("the node has released the disk", || disks[1].unmount());

    // The operator replaces it with an empty one. Another disk is emptied while the node is down.
    cluster.nodes[1].stop();
    assert!(disks[1].format() && disks[1].mount());
    assert!(disks[0].unmount() && disks[0].format() && disks[0].mount());
    cluster.nodes[1].up(&[]);
    let node = &cluster.nodes[1];
    wait_until("all is fetched again", || is_complete(node));
    assert_eq!(node.counter("store_dir_failed"), 0, "{}", problems(node));

    cluster.nodes[0].stop();
    for (id, source) in ids.iter().zip([pinned, replicated]) {
        let got = source.with_extension("got");
        cluster.nodes[1].ok(&["get", id, text(&got)]);
        assert_same(&source, &got);
    }
    cluster.nodes[1].ok(&["verify"]);
}

#[test]
fn a_transfer_continues_on_another_disk() {
    let mut cluster = Cluster::start(1);
    let Some(disks) = with_three_disks(&mut cluster, "[net.limits]\ndownload = \"40Mbit/s\"\n") else {
        return;
    };
    let source = cluster.path("source");
    random_file(&source, 1, 40 * MIB);
    let id = put(&cluster.nodes[0], &source);
    let provider = cluster.nodes[0].id().parse().expect("a node id");
    let mut socket = cluster.nodes[1].socket();
    let job = pull(&mut socket, id, vec![provider]).expect("a job");
    wait_until("the transfer begins", || have(&mut socket, id.blob).is_some_and(|have| have.count() >= 2));
    let dirs: Vec<&Path> = disks.iter().map(|disk| disk.dir.as_path()).collect();
    disks[receiving(&dirs, id.blob)].fail();
    let ended = finish(&mut socket, job).expect("velod responds");
    assert_eq!((ended.state, ended.done_bytes, ended.total_bytes), (JobState::Complete, 40 * MIB, 40 * MIB));
    assert!(read(&mut socket, id.blob) == fs::read(&source).expect("the source"));
    assert_eq!(cluster.nodes[1].counter("store_dir_failed"), 1);
}

/// The reader's open file stays readable, and would return zeros for pieces that arrive on the other disk.
#[test]
fn a_reader_of_the_abandoned_file_gets_an_error_and_no_zeros() {
    let mut cluster = Cluster::start(1);
    let dirs = ["one", "two"].map(|name| cluster.path(name));
    dirs.iter().for_each(|dir| fs::create_dir(dir).expect("a directory"));
    let dirs = [dirs[0].as_path(), dirs[1].as_path()];
    join(&mut cluster, &dirs, "");
    let source = cluster.path("source");
    random_file(&source, 1, 24 * MIB);
    let id = put(&cluster.nodes[0], &source);
    let provider = cluster.nodes[0].id().parse().expect("a node id");
    let node = &cluster.nodes[1];

    // The provider lacks one piece, so the transfer cannot end before the disk fails.
    damage_silently(&cluster.nodes[0], id.blob, 22 * MIB);
    let mut socket = node.socket();
    let job = pull(&mut socket, id, vec![provider]).expect("a job");
    let mut reader = None;
    wait_until("the blob can be opened", || {
        reader = BlobReader::open(node.socket(), id.blob, true).ok();
        reader.is_some()
    });
    socket.cancel(job).expect("velod responds");
    let failing = dirs[receiving(&dirs, id.blob)];
    fs::rename(failing.join("velo-store"), failing.join("away")).expect("renamed");
    wait_until("the node notices it", || node.counter("store_dir_failed") == 1);
    put(node, &source);

    let mut reader = reader.expect("it was opened");
    assert_eq!(
        reader.ready(22 * MIB..23 * MIB).expect_err("its file lacks this").code(),
        Some(ErrorCode::Conflict)
    );
    let mut again = Vec::new();
    BlobReader::open(node.socket(), id.blob, true).expect("opens").read_to_end(&mut again).expect("read");
    assert!(again == fs::read(&source).expect("the source"));
}

#[test]
fn a_node_starts_without_a_disk_and_reports_the_lost_content() {
    let mut cluster = Cluster::start(1);
    let Some(disks) = with_three_disks(&mut cluster, "") else { return };
    let sources = [1, 2, 3].map(|seed| cluster.path(&format!("source{seed}")));
    (1..).zip(&sources).for_each(|(seed, source)| random_file(source, seed, 4 * MIB));
    let ids = sources.each_ref().map(|source| put(&cluster.nodes[1], source));
    cluster.nodes[1].stop();
    assert!(disks[2].unmount());
    cluster.nodes[1].up(&[]);
    let message = problems(&cluster.nodes[1]);
    assert!(message.contains("nothing is mounted at") && message.contains("lost content (1)"), "{message}");
    assert_eq!(
        fs::read_dir(&disks[2].dir).expect("the mount point").count(),
        0,
        "the disk below is not filled"
    );

    cluster.nodes[1].stop();
    assert!(disks[2].mount());
    cluster.nodes[1].up(&[]);
    assert!(!problems(&cluster.nodes[1]).contains("disk"), "{}", problems(&cluster.nodes[1]));
    for (id, source) in ids.iter().zip(&sources) {
        let got = source.with_extension("got");
        cluster.nodes[0].ok(&["get", &id.to_string(), text(&got)]);
        assert!(same_file(source, &got));
    }
}
