//! Real nodes on file systems that are read-only, full, slow or remote, and data directories that are moved
//! or restored.

mod backup;
mod clones;
mod direct_io;
mod direct_io_faults;
mod fixtures;
mod full;
mod headroom;
mod moving;
mod multiple;
mod network;
mod read_only;
mod slow;

use std::path::Path;
use std::process::{Command, Output};

use velo_tests::disk::Disk;
use velo_tests::{Cluster, Node, Settings, skip, text};

/// The exit status of `velo` for a failure of a disk.
const FAILED: i32 = 1;
/// The exit status of `velo` if velo-control cannot write to the metadata database.
const UNAVAILABLE: i32 = 4;

/// Runs a shell script that must succeed. The paths are `$1`, `$2` and so on.
fn shell(script: &str, paths: &[&Path]) {
    let mut command = Command::new("bash");
    command.args(["-euo", "pipefail", "-c", script, "bash"]).args(paths);
    velo_tests::disk::run(&mut command).expect("the script succeeds");
}

/// Asserts that a command failed with this status, and that its message contains all of these phrases.
#[track_caller]
fn assert_refused(output: &Output, status: i32, phrases: &[&str]) {
    let message = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(status), "{message}");
    for phrase in phrases {
        assert!(message.contains(phrase), "`{phrase}` is not in: {message}");
    }
}

/// The output of `velo doctor`, whose exit status depends on the host.
fn doctor(node: &Node) -> String {
    String::from_utf8_lossy(&node.run(&["doctor"]).stdout).into_owned()
}

/// Two nodes. The data directory of the second is on a file system of its own.
struct Pair {
    disk: Disk,
    cluster: Cluster,
}

impl Pair {
    fn start(disk_bytes: u64, settings: &Settings) -> Option<Self> {
        let mut cluster = Cluster::start(1);
        let disk = ext4(&cluster.path("disk"), disk_bytes)?;
        // The configuration and the log stay on the file system of the test.
        let mut node = Node::new(&cluster.path("node1"), settings);
        std::fs::create_dir(disk.dir().join("data")).expect("a new directory");
        std::os::unix::fs::symlink(disk.dir().join("data"), node.dir.join("data")).expect("a new link");
        let token = cluster.nodes[0].json(&["cluster", "token"]);
        let address = cluster.nodes[0].listen().expect("the first node listens").to_string();
        node.up(&["--join", &address, "--token", token["token"].as_str().expect("a token")]);
        cluster.nodes.push(node);
        cluster.wait_for_members();
        Some(Self { disk, cluster })
    }
}

/// Mounts a new ext4, or reports that the test is skipped.
fn ext4(dir: &Path, bytes: u64) -> Option<Disk> {
    Disk::ext4(dir, bytes)
        .inspect_err(|error| skip(&format!("a test of disks needs root and loop devices: {error}")))
        .ok()
}
