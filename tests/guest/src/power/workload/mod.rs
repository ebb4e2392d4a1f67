//! The workload: real commands on a node whose data directory is on the recording disk. Each failure is a
//! panic, as in the harness of the nodes.
//!
//! A peer has its data in memory. On the same file system, its flushes would hide missing flushes of the
//! tested node.

mod push;
mod store;
mod upgrade;

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde::{Deserialize, Serialize};
use velo_tests::content::{many_files, random_file};
use velo_tests::{Node, Settings, wait_until};

use super::host::{disk, scratch, text};
use super::inspect::identity;
use super::promises::{Change, PRESENT, Promises, Subject};
use super::record::Position;
use super::run::{RECORD, Run};

/// The exit status of `velo verify` for damaged content.
pub const DAMAGED: i32 = 5;
/// The value of `store.capacity` for the whole disk.
pub const UNLIMITED: &str = "0";

/// The workload during which the power fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// `velo put`, with names and removals.
    Ingest,
    /// `velo get` and `velo pin` from a peer.
    Pull,
    /// `git push`. The node is the primary or a replica.
    Push,
    /// Transfers and puts into a full store.
    Eviction,
    /// `velo verify` finds damage, and the content is stored again.
    Scrub,
    /// The first start on the data directory of an earlier release.
    Upgrade,
}

impl Phase {
    /// All phases.
    pub const ALL: [Self; 6] =
        [Self::Ingest, Self::Pull, Self::Push, Self::Eviction, Self::Scrub, Self::Upgrade];

    /// Its name in options and reports.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// The data directory of the tested node.
pub fn data_dir() -> PathBuf {
    disk().join("node")
}

/// The tested node, not started. Its configuration and its log are not on the disk.
pub fn tested_node(run: &Run, capacity: &str) -> Node {
    let extra = format!("[store]\ndurability = \"{}\"\ncapacity = \"{capacity}\"\n", run.durability);
    let node = Node::new(&scratch("tested"), &Settings { extra, ..Settings::default() });
    if !node.dir.join("data").is_symlink() {
        std::os::unix::fs::symlink(data_dir(), node.dir.join("data")).expect("a link to the data directory");
    }
    node
}

/// Executes the phase of a run on the mounted disk.
pub fn execute(run: &Run) -> Promises {
    fs::create_dir(data_dir()).expect("a data directory");
    flush_disk();
    let capacity = if run.phase == Phase::Eviction { store::CAPACITY } else { UNLIMITED };
    let mut work = Work { run, node: tested_node(run, capacity), promises: Mutex::default() };
    let random = &mut StdRng::seed_from_u64(run.seed);
    match run.phase {
        Phase::Ingest => store::ingest(&mut work, random),
        Phase::Pull => store::pull(&mut work, random),
        Phase::Push => push::push(&mut work),
        Phase::Eviction => store::evict(&mut work, random),
        Phase::Scrub => store::scrub(&mut work, random),
        Phase::Upgrade => upgrade::upgrade(&mut work, random),
    }
    let end = now();
    work.node.stop();
    Promises { end, ..work.promises.into_inner() }
}

/// The current position in the record.
fn now() -> Position {
    fs::metadata(scratch(RECORD)).expect("a record").len()
}

/// Makes the files of the workload itself durable. Not for use after a command of the node, whose missing
/// flushes it would hide.
fn flush_disk() {
    rustix::fs::syncfs(File::open(disk()).expect("the disk")).expect("the disk is flushed");
}

/// The tested node, and what it has acknowledged.
struct Work<'a> {
    run: &'a Run,
    node: Node,
    promises: Mutex<Promises>,
}

impl Work<'_> {
    fn note(
        &self,
        subject: Subject,
        value: Option<&str>,
        started_at: Position,
        acknowledged: Option<Position>,
    ) {
        let change = Change { subject, value: value.map(str::to_owned), began: started_at, acknowledged };
        self.promises.lock().changes.push(change);
    }

    /// Notes a change that the node has just acknowledged.
    fn promise(&self, subject: Subject, value: Option<&str>, started_at: Position) {
        self.note(subject, value, started_at, Some(now()));
    }

    /// Notes a change that an image may have or lack.
    fn permit(&self, subject: Subject, value: Option<&str>, started_at: Position) {
        self.note(subject, value, started_at, None);
    }

    /// Ends the preparation. Cuts lie after this point.
    fn begin_phase(&self) {
        self.promises.lock().start = now();
    }

    fn promise_identity(&self) {
        self.promise(Subject::Identity, Some(&identity(&data_dir()).expect("an identity")), 0);
        self.promise(Subject::Format, Some(PRESENT), 0);
    }

    /// Starts the node as the founder of a cluster.
    fn start_alone(&mut self) {
        self.node.ok(&["cluster", "init"]);
        self.node.up(&[]);
        self.promise_identity();
        self.promise(Subject::Authority, Some(PRESENT), 0);
    }

    /// Starts a peer, and the node as a member of its cluster.
    fn start_with_peer(&mut self) -> Node {
        let mut peer = Node::new(&scratch("peer"), &Settings::default());
        peer.ok(&["cluster", "init"]);
        peer.up(&[]);
        let token = peer.json(&["cluster", "token"])["token"].as_str().expect("a token").to_owned();
        self.node.up(&["--join", &peer.listen().expect("the peer listens").to_string(), "--token", &token]);
        self.promise_identity();
        for node in [&peer, &self.node] {
            wait_until("both nodes know each other", || {
                let peers = node.json(&["peers"])["peers"].as_array().expect("a list").clone();
                peers.iter().filter(|peer| peer["state"] == "alive").count() == 2
            });
        }
        peer
    }

    /// `velo put`, with or without a name. Returns the id.
    fn put(&self, source: &Path, name: Option<&str>) -> String {
        let started_at = now();
        let id = put_on(&self.node, source, name);
        self.promise(Subject::Content(id.clone()), Some(PRESENT), started_at);
        self.promise(Subject::Pin(id.clone()), Some(PRESENT), started_at);
        if let Some(name) = name {
            self.promise(Subject::Name(name.to_owned()), Some(&id), started_at);
        }
        id
    }
}

fn put_on(node: &Node, source: &Path, name: Option<&str>) -> String {
    let mut arguments = vec!["put", text(source)];
    arguments.extend(name.iter().flat_map(|name| ["--name", name]));
    node.json(&arguments)["id"].as_str().expect("an id").to_owned()
}

/// The forms in which the store keeps content.
#[derive(Debug, Clone, Copy)]
enum Shape {
    /// A file that a put stores in a pack.
    Small,
    /// A file of one piece that is too large for a pack.
    Medium,
    /// A file of two or three pieces, which has an outboard.
    Large,
    /// A tree with a pack and a file of its own.
    Tree,
}

/// Creates new content in memory.
fn content(shape: Shape, random: &mut StdRng) -> PathBuf {
    let seed: u64 = random.random();
    let path = scratch(&format!("source-{seed:x}"));
    match shape {
        Shape::Small => random_file(&path, seed, random.random_range(1..100_000)),
        Shape::Medium => random_file(&path, seed, random.random_range(140_000..300_000)),
        Shape::Large => random_file(&path, seed, random.random_range(1_100_000..2_300_000)),
        Shape::Tree => {
            many_files(&path, seed, random.random_range(3..20), random.random_range(1..5000));
            random_file(&path.join("file"), !seed, random.random_range(140_000..300_000));
        }
    }
    path
}
