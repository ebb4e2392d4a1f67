//! Three nodes. Each has its own network namespace, file system, clock and memory cgroup.

use std::path::{Path, PathBuf};
use std::{fs, io};

use velo_tests::disk::Disk;
use velo_tests::namespaces::Hub;
use velo_tests::{Cluster, Node, Settings, skip, text};

use super::faults::{self, Gate};
use super::journal::Journal;
use super::usage::status_field;
use crate::cgroup::Cgroup;

pub const NODES: usize = 3;
/// The value of `dataplane.memory`.
pub const BUFFER_BYTES: u64 = 32 << 20;
/// The value of `store.capacity`. It holds all that the clients pin at one time, but not what they leave in
/// the cache.
pub const CAPACITY_BYTES: u64 = 40 << 20;
const DISK_BYTES: u64 = 512 << 20;

/// The fields are dropped in this order: the processes end first, and the directory is removed last.
pub struct World {
    nodes: Vec<Node>,
    /// The process ids of `velo up`.
    supervisors: Vec<i32>,
    /// Empty where the test cannot make cgroups.
    pub cgroups: Vec<Cgroup>,
    pub disks: Vec<Disk>,
    pub hub: Hub,
    pub gate: Gate,
    pub journal: Journal,
    scratch: tempfile::TempDir,
}

/// The library of the Debian package `faketime`.
fn faketime() -> io::Result<String> {
    let path = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    if Path::new(&path).exists() { Ok(path) } else { Err(io::Error::other(format!("{path} is missing"))) }
}

impl World {
    pub fn start() -> io::Result<Self> {
        let library = faketime()?;
        let mut world = Self {
            nodes: Vec::new(),
            supervisors: Vec::new(),
            cgroups: Vec::new(),
            disks: Vec::new(),
            hub: Hub::new(NODES as u8)?,
            gate: Gate::new(),
            journal: Journal::new(),
            scratch: tempfile::Builder::new().prefix("velo-test-").tempdir()?,
        };
        faults::lose_packets(&world, 0, true)?;
        faults::lose_packets(&world, 0, false)?;
        for node_index in 0..NODES {
            world.disks.push(Disk::ext4(&world.path(&format!("node{node_index}/data")), DISK_BYTES)?);
            world.set_clock(node_index, 0);
            world.start_node(node_index, &library);
        }
        let cluster = Cluster { nodes: std::mem::take(&mut world.nodes), scratch: tempfile::tempdir()? };
        cluster.wait_for_members();
        world.nodes = cluster.nodes;

        let cgroup = |node_index| {
            Cgroup::of(
                &format!("velo-soak-{}-{node_index}", std::process::id()),
                &world.processes(node_index),
            )
        };
        match (0..NODES).map(cgroup).collect() {
            Ok(cgroups) => world.cgroups = cgroups,
            Err(error) => skip(&format!("memory pressure in the soak test: no memory cgroup: {error}")),
        }
        Ok(world)
    }

    fn start_node(&mut self, node_index: usize, faketime: &str) {
        let extra = format!(
            "[node]\nname = \"node{node_index}\"\n[store]\ncapacity = \"{}MiB\"\n[dataplane]\nmemory = \"{}MiB\"\n\
             [replication]\nrepair_after_s = 10\n",
            CAPACITY_BYTES >> 20,
            BUFFER_BYTES >> 20
        );
        let settings = Settings { extra, ..Settings::default() };
        let mut node = Node::new(&self.path(&format!("node{node_index}")), &settings);
        node.move_to(&self.hub.ends[node_index], &settings);
        // A step of the system's clock changes neither the monotonic clock nor the times of files.
        node.wrapped(&[
            "env",
            &format!("LD_PRELOAD={faketime}"),
            &format!("FAKETIME_TIMESTAMP_FILE={}", text(&self.clock(node_index))),
            "FAKETIME_CACHE_DURATION=1",
            "FAKETIME_DONT_FAKE_MONOTONIC=1",
            "NO_FAKE_STAT=1",
        ]);
        if let Some(first) = self.nodes.first() {
            let token = first.json(&["cluster", "token"]);
            let address = first.listen().expect("the first node listens").to_string();
            node.up(&["--join", &address, "--token", token["token"].as_str().expect("a token")]);
        } else {
            node.ok(&["cluster", "init"]);
            node.up(&[]);
        }
        self.supervisors.push(status_field(node.velod_pid(), "PPid") as i32);
        self.nodes.push(node);
    }

    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// A path on the file system of the clients, which has no faults.
    pub fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    fn clock(&self, node_index: usize) -> PathBuf {
        self.path(&format!("clock{node_index}"))
    }

    /// Sets the offset of a node's clock.
    pub fn set_clock(&self, node_index: usize, seconds: i64) {
        // The node reads the file at any time, so it is replaced atomically.
        let new = self.clock(node_index).with_extension("new");
        fs::write(&new, format!("{seconds:+}\n")).expect("the file is written");
        fs::rename(new, self.clock(node_index)).expect("the file is renamed");
    }

    /// The process ids of `velo up`, velod and velo-control.
    pub fn processes(&self, node_index: usize) -> [i32; 3] {
        let velod = self.nodes[node_index].velod_pid();
        let control = self.nodes[node_index].control_pid();
        [self.supervisors[node_index], velod, control]
    }

    /// The number of blobs that all stores have evicted.
    pub fn evictions(&self) -> u64 {
        self.nodes.iter().map(|node| node.counter("store_evicted_total")).sum()
    }
}

impl Drop for World {
    fn drop(&mut self) {
        // libfaketime removes its shared memory only when its first process exits normally.
        for process in &self.supervisors {
            for name in ["faketime_shm", "sem.faketime_sem"] {
                let _ = fs::remove_file(format!("/dev/shm/{name}_{process}"));
            }
        }
    }
}
