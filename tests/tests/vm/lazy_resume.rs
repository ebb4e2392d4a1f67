//! `velo vm serve`: guests that run before their memory has arrived.

use std::fs;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use velo_tests::guest::Guest;
use velo_tests::{Cluster, Node, Settings, skip, wait_until};

const MIB: usize = 1 << 20;
/// Environment variable with the socket for [`child`].
const SOCKET: &str = "VELO_TEST_GUEST";

/// Starts two nodes, and puts a memory file on the first.
fn cluster(bytes: usize) -> (Cluster, Vec<u8>) {
    let cluster = Cluster::start_with(2, &Settings { trusted: true, ..Settings::default() });
    let mut memory: Vec<u8> =
        (0..bytes / 8).flat_map(|number| (number as u64 * 0x9E37_79B9).to_le_bytes()).collect();
    // Memory that the guest never used.
    memory[5 * MIB..7 * MIB].fill(0);
    let file = cluster.path("memory");
    fs::write(&file, &memory).expect("a file");
    cluster.nodes[0].ok(&["vm", "put", file.to_str().expect("a path"), "--name", "vm/memory"]);
    (cluster, memory)
}

/// A `velo vm serve` on a node, and its socket.
fn serve(node: &Node, arguments: &[&str]) -> (Child, PathBuf) {
    let socket = node.dir.join("uffd.sock");
    let mut command = node.command(&["--json", "vm", "serve", "vm/memory", "--uffd"]);
    let child = command.arg(&socket).args(arguments).stdout(Stdio::piped()).spawn().expect("velo runs");
    wait_until("it waits for a guest", || socket.exists());
    (child, socket)
}

fn ended(child: Child) -> Value {
    let output = child.wait_with_output().expect("it ends");
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{report}");
    serde_json::from_str(report.trim()).expect("JSON")
}

#[test]
fn a_guest_runs_before_its_memory_has_arrived() {
    let Some(guest) = Guest::new(48 * MIB) else {
        return skip("velo vm serve: the kernel has no userfaultfd for this user");
    };
    let (cluster, memory) = cluster(48 * MIB);
    let (server, socket) = serve(&cluster.nodes[1], &[]);
    // A connection that only probes the socket is not taken for the guest.
    drop(UnixStream::connect(&socket).expect("it listens"));
    let _stream = guest.connect(&socket).expect("it still listens");
    let started_at = Instant::now();
    for offset in [47 * MIB + 123, 0, 6 * MIB, 30 * MIB - 4] {
        assert_eq!(guest.read(offset, 8), memory[offset..offset + 8], "at {offset}");
    }
    eprintln!("four places of 48 MiB on another node: {:?}", started_at.elapsed());
    // Discarded pages read as zeros, whether they were filled before or not.
    guest.discard(29 * MIB, 2 * MIB);
    assert_eq!(guest.read(30 * MIB - 4, 8), [0; 8]);
    let report = ended(server);
    assert_eq!(report["filled_bytes"], 48 * MIB);
    assert!(report["faults"].as_u64().expect("a number") >= 4, "{report}");
    let mut wanted = memory;
    wanted[29 * MIB..31 * MIB].fill(0);
    assert!(guest.read(0, 48 * MIB) == wanted, "the memory differs");
    assert!(!socket.exists(), "the socket has gone");
}

#[test]
fn a_lazy_server_fills_only_touched_pages_until_it_is_stopped() {
    let Some(guest) = Guest::new(32 * MIB) else {
        return skip("velo vm serve: the kernel has no userfaultfd for this user");
    };
    let (cluster, memory) = cluster(32 * MIB);
    let (server, socket) = serve(&cluster.nodes[1], &["--lazy"]);
    let _stream = guest.connect(&socket).expect("it listens");
    assert_eq!(guest.read(3 * MIB, 4096), memory[3 * MIB..3 * MIB + 4096]);
    // The guest would hang without the rest.
    kill_process(Pid::from_child(&server), Signal::INT).expect("it runs");
    assert_eq!(ended(server)["filled_bytes"], 32 * MIB);
    assert!(guest.read(0, 32 * MIB) == memory, "the memory differs");

    // The server exits when its guest does.
    let (server, socket) = serve(&cluster.nodes[1], &["--lazy"]);
    let own = std::env::current_exe().expect("this program");
    let status = Command::new(own).args(["--exact", "lazy_resume::child"]).env(SOCKET, &socket).status();
    assert!(status.expect("it runs").success());
    let report = ended(server);
    let filled = report["filled_bytes"].as_u64().expect("a number");
    assert!((4096..MIB as u64).contains(&filled), "{report}");

    // A guest with another memory size is rejected.
    let (server, socket) = serve(&cluster.nodes[1], &[]);
    let large = Guest::new(33 * MIB).expect("as before");
    let _stream = large.connect(&socket).expect("it listens");
    let output = server.wait_with_output().expect("it ends");
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(!output.status.success() && report.contains("another guest"), "{report}");
}

/// A short-lived guest. The test above runs it as a child process.
#[test]
fn child() {
    let Some(socket) = std::env::var_os(SOCKET) else { return };
    let guest = Guest::new(32 * MIB).expect("as in the other process");
    let _stream = guest.connect(Path::new(&socket)).expect("it listens");
    assert_ne!(guest.read(2 * MIB, 8), [0; 8]);
}
