//! The state of one sequence: its cluster, model, random choices and trace.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Output, Stdio};
use std::rc::Rc;
use std::sync::mpsc;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use velo_tests::disk::Disk;
use velo_tests::{Cluster, Node, Settings, TIMEOUT};

use crate::catalog::{self, Item, PATHS};
use crate::model::Model;
use crate::retention::KEPT_VERSIONS;
use crate::statistics::Outcome;

/// A kind of step or fault: its name, its weight, and a function that returns `None` if it does not apply.
pub type Action = (&'static str, u32, fn(&mut Sequence) -> Option<Outcome>);

/// Number of user directories on each node. They are both sources and destinations.
const DIRECTORIES: usize = 3;

pub struct Sequence {
    /// The mount of each node. Declared before the cluster, so that it is unmounted first.
    pub mounts: [Option<(Rc<Item>, Disk)>; 2],
    pub cluster: Cluster,
    pub model: Model,
    pub catalog: Vec<Rc<Item>>,
    pub random: SmallRng,
    /// The node of the current step.
    pub node: usize,
    pub step: u64,
    /// Whether the stores are too small for all content.
    pub is_tight: bool,
    seed: u64,
    trace: Vec<String>,
}

impl Sequence {
    /// Starts the cluster. Most sequences run on tmpfs, where silent damage is possible. Every fourth uses
    /// the temporary directory, because Velo trusts timestamps more on a disk.
    pub fn start(seed: u64) -> Self {
        let has_tmpfs = rustix::fs::statvfs("/dev/shm").is_ok_and(|fs| fs.f_bavail * fs.f_frsize > 2 << 30);
        let environment = [
            ("AWS_EC2_METADATA_DISABLED", "true"),
            ("AWS_ACCESS_KEY_ID", "unused"),
            ("AWS_SECRET_ACCESS_KEY", "unused"),
        ];
        let is_tight = seed % 3 == 1;
        let (key, secret) = velo_tests::bucket::WRITE_KEYS;
        let capacity = if is_tight { "capacity = \"6MiB\"" } else { "" };
        let settings = Settings {
            trusted: true,
            fabric: Some("tcp"),
            memory: (seed % 5 < 2).then_some("8MiB"),
            extra: format!(
                "[store]\ndurability = \"process\"\n{capacity}\n[dataplane]\nworkers = 1\nmemory = \"32MiB\"\n\
                 [s3]\nlisten = \"127.0.0.1:0\"\nany_signature = true\n\
                 write_access_key = \"{key}\"\nwrite_secret_key = \"{secret}\"\n"
            ),
            environment: environment.map(|(name, value)| (name, value.to_owned())).into(),
            within: (has_tmpfs && seed % 4 != 3).then(|| "/dev/shm".into()),
            ..Settings::default()
        };
        let cluster = Cluster::start_with(2, &settings);
        cluster.nodes[0].ok(&["ref", "keep", "kept/", "--versions", &KEPT_VERSIONS.to_string()]);
        let model = Model::new([0, 1].map(|node| cluster.nodes[node].dir.join("data/store")));
        let mut random = SmallRng::seed_from_u64(seed);
        let catalog = catalog::generate(&mut random);
        let mounts = [None, None];
        let trace = Vec::new();
        Self { mounts, cluster, model, catalog, random, node: 0, step: 0, is_tight, seed, trace }
    }

    /// Stops the nodes, and asserts that no daemon has panicked. Unlike a kill, this lets `time` count the
    /// processor time of the daemons.
    pub fn stop(&mut self) {
        self.mounts = [None, None];
        for node in &mut self.cluster.nodes {
            node.stop();
            let log = node.log();
            assert!(!log.contains("panicked at"), "a daemon panicked:\n{log}");
        }
    }

    /// Reseeds the generator, so that one different choice in a replay does not shift all later ones.
    pub fn begin_step(&mut self, step: u64) {
        self.step = step;
        self.random = SmallRng::seed_from_u64(self.seed.rotate_left(20) ^ step);
        self.node = self.random.random_range(0..2);
    }

    pub fn perform_one_of(&mut self, actions: &[Action]) -> (&'static str, Outcome) {
        loop {
            let (kind, _, action) =
                actions.choose_weighted(&mut self.random, |action| action.1).expect("positive weights");
            if let Some(outcome) = action(self) {
                return (kind, outcome);
            }
        }
    }

    /// Panics if a node has lost a pinned blob without a fault.
    ///
    /// A node may drop a copy that it made for a reader while any file outside the store has the blob. The
    /// model does not predict all of these files, so it gets their paths from the node and hashes them.
    /// Such a file may also be the base of a chain.
    pub fn assert_pins_survived(&mut self) {
        for (index, node) in self.cluster.nodes.iter().enumerate() {
            let mut queried = Vec::new();
            while let Some((blob, loss)) = self.model.find_loss(index) {
                assert!(!queried.contains(&blob), "PINNED CONTENT LOST: {loss}");
                queried.push(blob);
                for source in self.model.sources(blob) {
                    let output = node.run(&["--json", "stat", &source.to_string()]);
                    let stat: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
                    for location in stat["in_place"].as_array().into_iter().flatten() {
                        let path = location["path"].as_str().expect("a path");
                        self.model.add_location(index, source, path.into());
                    }
                }
            }
        }
    }

    pub fn chance(&mut self, probability: f64) -> bool {
        self.random.random_bool(probability)
    }

    pub fn choose<T: Clone>(&mut self, choices: &[T]) -> Option<T> {
        choices.choose(&mut self.random).cloned()
    }

    /// Chooses among the matching items that have been put, and returns the item and its id.
    pub fn choose_item(&mut self, filter: impl Fn(&Model, &Item) -> bool) -> Option<(Rc<Item>, String)> {
        let mut items = self.catalog.clone();
        items.retain(|item| self.model.id(item.index).is_some() && filter(&self.model, item));
        let item = self.choose(&items)?;
        let id = self.model.id(item.index)?.to_string();
        Some((item, id))
    }

    /// Chooses an item to read. It is often one that a fault has hit, even if no good copy is left.
    pub fn choose_readable(&mut self, filter: impl Fn(&Item) -> bool) -> Option<(Rc<Item>, String)> {
        let node = self.node;
        let damaged = self.chance(0.3);
        self.choose_item(|model, item| {
            filter(item)
                && if damaged { model.is_damaged(node, item.index) } else { model.is_available(item.index) }
        })
    }

    pub fn choose_directory(&mut self) -> PathBuf {
        let index = self.random.random_range(0..DIRECTORIES);
        let dir = self.current_node().dir.join(format!("dir{index}"));
        fs::create_dir_all(dir.join("sub")).expect("a user directory");
        dir
    }

    /// Chooses a source or destination for an item.
    pub fn choose_path(&mut self, item: &Item) -> PathBuf {
        let dir = self.choose_directory();
        if item.is_image() { dir.join(PATHS[self.random.random_range(0..2)]) } else { dir }
    }

    /// Deletes a file as its user would.
    pub fn delete(&mut self, path: &Path) {
        if path.symlink_metadata().is_ok() {
            self.log(format!("delete {}", path.display()));
            self.model.apply_fault(self.node, path, || _ = fs::remove_file(path));
        }
    }

    pub fn current_node(&self) -> &Node {
        &self.cluster.nodes[self.node]
    }

    /// Returns the time to wait for an item in a step that is allowed to fail. It is short only if the
    /// item may be lost, so that a slow machine does not reduce the coverage.
    pub fn timeout_for(&self, item: &Item) -> Duration {
        let is_damaged = (0..2).any(|node| self.model.is_damaged(node, item.index));
        if self.model.is_guaranteed(item.index) && !is_damaged {
            return TIMEOUT / 2;
        }
        Duration::from_millis(if self.model.is_available(item.index) { 2000 } else { 200 })
    }

    pub fn spawn(&mut self, arguments: &[&str]) -> Child {
        self.log(format!("velo {}", arguments.join(" ")));
        let mut command = self.current_node().command(arguments);
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("velo starts")
    }

    /// Waits for a command, and kills it after `timeout`.
    pub fn finish(&mut self, child: Child, timeout: Duration) -> Output {
        let pid = Pid::from_child(&child);
        let (sender, receiver) = mpsc::channel();
        std::thread::spawn(move || sender.send(child.wait_with_output().expect("velo exits")));
        let output = receiver.recv_timeout(timeout).unwrap_or_else(|_| {
            let _ = kill_process(pid, Signal::KILL);
            receiver.recv().expect("the output of velo")
        });
        if !output.status.success() {
            let [stdout, stderr] =
                [&output.stdout, &output.stderr].map(|bytes| str::from_utf8(bytes).unwrap_or("").trim());
            self.log(format!("    {}: {stdout}{stderr}", output.status));
        }
        assert_ne!(output.status.code(), Some(101), "velo panicked");
        output
    }

    pub fn run(&mut self, arguments: &[&str]) -> Output {
        let child = self.spawn(arguments);
        self.finish(child, TIMEOUT)
    }

    /// Runs a command with `--json`, and returns its last object if it succeeds.
    pub fn json(&mut self, arguments: &[&str], timeout: Duration) -> Option<Value> {
        let child = self.spawn(&[arguments, &["--json"]].concat());
        let output = self.finish(child, timeout);
        let objects = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
        output.status.success().then(|| objects.last().expect("some output").expect("JSON"))
    }

    pub fn log(&mut self, event: String) {
        self.trace.push(format!("{:>3} node{} {event}", self.step, self.node));
    }

    /// Returns the trace, the ends of the nodes' logs, and the content of their stores.
    pub fn report(&self) -> String {
        let mut report = self.trace.join("\n");
        for (index, node) in self.cluster.nodes.iter().enumerate() {
            report += &format!("\n--- log of node{index}\n{}", node.log_tail());
            // A failure that depends on timing cannot be replayed, so the report has the state.
            report += &format!("\n--- files of node{index}\n{:#?}\n", self.model.nodes[index].stored_files());
            for arguments in [&["ls", "--all"][..], &["ls"], &["ref", "ls", "deltas/"]] {
                report += &String::from_utf8_lossy(&node.run(arguments).stdout);
            }
        }
        report.replace(&format!("{}/", self.cluster.scratch.path().display()), "")
    }
}
