//! Harness of the system tests: clusters of real `velo` processes on loopback. Each cluster has its own
//! temporary directory, and is killed and removed when it is dropped.
#![deny(unsafe_code)]

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde_json::Value;

pub mod bucket;
pub mod content;
pub mod damage;
pub mod disk;
pub mod eviction;
pub mod faulty_source;
pub mod file_server;
pub mod forge;
pub mod gate;
pub mod guest;
pub mod local;
pub mod network;
pub mod rdma;
pub mod registry;
pub mod repository;
pub mod safetensors;
pub mod services;
pub mod sim;
mod watchdog;

pub use velo_simulation::{flood, namespaces};
pub use velo_skip::skip;
pub use watchdog::Watchdog;

/// Timeout for expected events. It is generous, because it only determines how soon a failure is reported.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns whether the long tests are enabled (`tests/run --full`).
pub fn full() -> bool {
    std::env::var_os("VELO_FULL").is_some()
}

/// Converts a path to a command-line argument. Panics unless it is UTF-8.
pub fn text(path: &Path) -> &str {
    path.to_str().expect("a path in UTF-8")
}

/// Whether a program is on the PATH.
pub fn has_program(name: &str) -> bool {
    std::env::var_os("PATH")
        .is_some_and(|path| std::env::split_paths(&path).any(|dir| dir.join(name).is_file()))
}

/// The `velo` executable built beside this test or benchmark.
///
/// # Panics
/// If it is not built.
pub fn velo_executable() -> PathBuf {
    if let Some(path) = std::env::var_os("VELO_EXECUTABLE") {
        return path.into();
    }
    let own = std::env::current_exe().expect("a program has a path");
    // target/PROFILE/velo-benches, or target/PROFILE/build/CRATE/HASH/out/TEST.
    let beside = own.ancestors().skip(1).take(5).map(|dir| dir.join("velo"));
    beside.into_iter().find(|path| path.is_file()).unwrap_or_else(|| {
        panic!("velo is not built beside {}: run `cargo build --workspace` (tests/run does)", own.display())
    })
}

/// The number of lines of each node's log that a failed test prints.
const LINES_AFTER_FAILURE: usize = 8;

/// Polls `condition` until it is true. Panics with `description` after the timeout.
pub fn wait_until(description: &str, condition: impl FnMut() -> bool) {
    wait_at_most(TIMEOUT, description, condition);
}

/// Like [`wait_until`], with another timeout.
///
/// # Panics
/// After `timeout`.
pub fn wait_at_most(timeout: Duration, description: &str, mut condition: impl FnMut() -> bool) {
    let started_at = Instant::now();
    let mut checked_at = started_at;
    while !condition() {
        assert!(started_at.elapsed() < timeout, "{description}: not within {timeout:?}");
        // Many conditions start a command. A long wait must leave the processor to the other tests.
        let pause = (checked_at.elapsed() * 6).min(started_at.elapsed() / 5);
        std::thread::sleep(pause.clamp(Duration::from_millis(20), Duration::from_millis(400)));
        checked_at = Instant::now();
    }
}

/// Generates a TCP and a UDP test for each function that takes the name of a fabric.
#[macro_export]
macro_rules! over_each_fabric {
    ($($test:ident),+ $(,)?) => {
        mod tcp {
            $(#[test] fn $test() { super::$test("tcp"); })+
        }
        mod udp {
            $(#[test] fn $test() { super::$test("udp"); })+
        }
    };
}

fn received_by(node: &Node) -> u64 {
    node.counter("fabric_received_bytes_total")
}

/// Configuration of the nodes of a cluster.
#[derive(Debug, Clone, Default)]
pub struct Settings {
    /// Whether the network is trusted, so that content is not encrypted.
    pub trusted: bool,
    /// The preferred fabric, with TCP as the fallback. `None` keeps the default list.
    pub fabric: Option<&'static str>,
    /// The size of the memory tier. The default is `VELO_TIER`, or none.
    pub memory: Option<&'static str>,
    /// Additional sections of the configuration file.
    pub extra: String,
    /// Additional environment variables for commands and daemons.
    pub environment: Vec<(&'static str, String)>,
    /// Parent of the cluster's directory. Defaults to the system's temporary directory.
    pub within: Option<PathBuf>,
    /// Overrides the `velo` executable.
    pub executable: Option<PathBuf>,
}

impl Settings {
    fn scratch(&self) -> tempfile::TempDir {
        let mut builder = tempfile::Builder::new();
        builder.prefix("velo-test-");
        let made = self.within.as_ref().map_or_else(|| builder.tempdir(), |dir| builder.tempdir_in(dir));
        made.expect("a temporary directory")
    }
}

/// A node: its directory and the processes of `velo up`.
pub struct Node {
    /// Directory with the node's configuration, log and data directory.
    pub dir: PathBuf,
    up: Option<(Watchdog, Child)>,
    /// Its `store.memory_dir`, if it has a memory tier.
    pub memory_dir: Option<tempfile::TempDir>,
    wrapper: Vec<String>,
    /// Command prefix that enters the node's network namespace.
    enter: Vec<String>,
    /// The additional environment variables of later commands and starts.
    pub environment: Vec<(&'static str, String)>,
    /// Overrides the `velo` executable.
    pub executable: Option<PathBuf>,
}

impl Node {
    /// Writes the configuration of a node to `dir`, without starting it.
    pub fn new(dir: &Path, settings: &Settings) -> Self {
        fs::create_dir_all(dir).expect("a directory for the node");
        let Settings { trusted, fabric, extra, .. } = settings;
        let fabrics = fabric.map_or(String::new(), |fabric| format!("fabrics = [\"{fabric}\"]\n"));
        // A TOML section must not appear twice.
        let udp =
            if extra.contains("[fabric.udp]") { "" } else { "[fabric.udp]\nlisten = \"127.0.0.1:0\"\n" };
        let config = format!(
            "[net]\nlisten = [\"127.0.0.1:0\"]\ntrusted = {trusted}\n{fabrics}{udp}\
             [gossip]\nlisten = \"127.0.0.1:0\"\n[http]\nlisten = \"127.0.0.1:0\"\n{extra}"
        );
        fs::write(dir.join("velo.toml"), config).expect("its configuration");
        let mut environment = settings.environment.clone();
        let memory = settings.memory.map(str::to_owned).or_else(|| std::env::var("VELO_TIER").ok());
        let memory_dir = memory.map(|size| {
            let dir = tempfile::tempdir_in("/dev/shm").expect("a directory in memory");
            environment.extend([
                ("VELO_STORE_MEMORY", size),
                ("VELO_STORE_MEMORY_DIR", text(dir.path()).to_owned()),
            ]);
            dir
        });
        Self {
            dir: dir.to_owned(),
            up: None,
            memory_dir,
            wrapper: Vec::new(),
            enter: Vec::new(),
            environment,
            executable: settings.executable.clone(),
        }
    }

    /// Sets a command prefix for `velo up`, such as `strace` with its options.
    pub fn wrapped(&mut self, words: &[&str]) {
        self.wrapper = words.iter().map(|&word| word.to_owned()).collect();
    }

    /// Configures the node for the network namespace and address of `end`. Call it before the first start.
    pub fn move_to(&mut self, end: &namespaces::End, settings: &Settings) {
        let Settings { trusted, fabric, extra, .. } = settings;
        let fabrics = fabric.map_or(String::new(), |fabric| format!("fabrics = [\"{fabric}\"]\n"));
        let ip = end.v4;
        let config = format!(
            "[net]\nlisten = [\"{ip}:7440\"]\ntrusted = {trusted}\n{fabrics}\
             [fabric.udp]\nlisten = \"{ip}:7442\"\n[gossip]\nlisten = \"{ip}:7440\"\n\
             [http]\nlisten = \"127.0.0.1:0\"\n{extra}"
        );
        fs::write(self.dir.join("velo.toml"), config).expect("its configuration");
        self.enter = ["ip", "netns", "exec", end.name()].map(str::to_owned).into();
    }

    /// Builds a `velo` command for this node.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut words = self.enter.clone();
        if arguments.first() == Some(&"up") {
            words.extend_from_slice(&self.wrapper);
        }
        let velo = self.executable.clone().unwrap_or_else(velo_executable);
        words.push(velo.to_str().expect("a path in UTF-8").to_owned());
        let mut command = Command::new(&words[0]);
        // The AWS profile of the person who runs the tests must not redirect a node.
        command.envs([("AWS_CONFIG_FILE", "/dev/null"), ("AWS_SHARED_CREDENTIALS_FILE", "/dev/null")]);
        command.args(&words[1..]).envs(self.environment.iter().map(|(name, value)| (name, value)));
        command.arg("--config").arg(self.dir.join("velo.toml")).arg("--data-dir").arg(self.dir.join("data"));
        command.args(arguments).stdin(Stdio::null());
        command
    }

    /// Runs a `velo` command to completion.
    pub fn run(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().expect("velo starts")
    }

    /// Runs a command that must succeed, and returns its standard output.
    pub fn ok(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments);
        assert!(
            output.status.success(),
            "velo {} failed ({}):\n{}{}\n--- log of the node:\n{}",
            arguments.join(" "),
            output.status,
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr),
            self.log_tail(),
        );
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Runs a command with `--json` that must succeed, and parses its output.
    pub fn json(&self, arguments: &[&str]) -> Value {
        let mut words = vec!["--json"];
        words.extend_from_slice(arguments);
        let text = self.ok(&words);
        serde_json::from_str(text.trim())
            .unwrap_or_else(|e| panic!("velo {arguments:?} printed no JSON ({e}): {text}"))
    }

    /// Starts `velo up` and waits until both processes are ready.
    pub fn up(&mut self, arguments: &[&str]) {
        use std::os::unix::process::CommandExt as _;
        let _ = fs::remove_file(self.dir.join("data/run/control.json"));
        let _ = fs::remove_file(self.dir.join("data/run/velod.json"));
        let log = fs::OpenOptions::new().create(true).append(true).open(self.dir.join("log")).expect("a log");
        let mut words = vec!["up"];
        words.extend_from_slice(arguments);
        let child = self
            .command(&words)
            .stdout(log.try_clone().expect("a second descriptor"))
            .stderr(log)
            .process_group(0)
            .spawn()
            .expect("velo up starts");
        self.up = Some((Watchdog::of(&child), child));
        let started_at = Instant::now();
        while self.http().is_none() || self.listen().is_none() {
            if let Some(status) = self.up.as_mut().and_then(|(_, child)| child.try_wait().ok().flatten()) {
                panic!("velo up ended with {status}:\n{}", self.log_tail());
            }
            assert!(started_at.elapsed() < TIMEOUT, "velo up is not ready:\n{}", self.log_tail());
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn run_file(&self, name: &str) -> Option<Value> {
        serde_json::from_slice(&fs::read(self.dir.join("data/run").join(name)).ok()?).ok()
    }

    /// Address on which velod listens for peers.
    pub fn listen(&self) -> Option<SocketAddr> {
        self.run_file("velod.json")?["listen"][0].as_str()?.parse().ok()
    }

    /// Address of the HTTP API.
    pub fn http(&self) -> Option<SocketAddr> {
        self.run_file("control.json")?["http"].as_str()?.parse().ok()
    }

    /// Address of the Hugging Face endpoint.
    pub fn hub(&self) -> Option<SocketAddr> {
        self.run_file("control.json")?["hub"].as_str()?.parse().ok()
    }

    /// Address of the mirror for container registries.
    pub fn oci(&self) -> Option<SocketAddr> {
        self.run_file("control.json")?["oci"].as_str()?.parse().ok()
    }

    /// Address of the S3 endpoint.
    pub fn s3(&self) -> Option<SocketAddr> {
        self.run_file("control.json")?["s3"].as_str()?.parse().ok()
    }

    /// Address of the Git endpoint.
    pub fn git(&self) -> Option<SocketAddr> {
        self.run_file("control.json")?["git"].as_str()?.parse().ok()
    }

    /// Address of the package mirror.
    pub fn packages(&self) -> Option<SocketAddr> {
        self.run_file("control.json")?["packages"].as_str()?.parse().ok()
    }

    /// Address of the build cache.
    pub fn builds(&self) -> Option<SocketAddr> {
        self.run_file("control.json")?["builds"].as_str()?.parse().ok()
    }

    /// Bearer token of the HTTP API.
    pub fn token(&self) -> String {
        fs::read_to_string(self.dir.join("data/run/token")).expect("a token file").trim().to_owned()
    }

    /// Address of velod's first UDP worker.
    pub fn udp(&self) -> Option<SocketAddr> {
        let status = self.socket().status().expect("velod responds");
        let line = status.workers.iter().find_map(|line| line.strip_prefix("udp 0 at "))?;
        line.split(": ").next()?.parse().ok()
    }

    /// velod's process id.
    pub fn velod_pid(&self) -> i32 {
        self.run_file("velod.json").and_then(|v| v["pid"].as_i64()).expect("velod runs") as i32
    }

    /// velo-control's process id.
    pub fn control_pid(&self) -> i32 {
        self.run_file("control.json").and_then(|v| v["pid"].as_i64()).expect("velo-control runs") as i32
    }

    /// This node's id.
    pub fn id(&self) -> String {
        self.run_file("velod.json").and_then(|v| v["node"].as_str().map(str::to_owned)).expect("velod runs")
    }

    /// Returns whether the node was started, and not killed or stopped since.
    pub fn is_up(&self) -> bool {
        self.up.is_some()
    }

    /// Kills all processes of the node with SIGKILL.
    pub fn kill(&mut self) {
        if let Some((_watchdog, mut child)) = self.up.take() {
            if let Some(pid) = Pid::from_raw(child.id() as i32) {
                let _ = kill_process_group(pid, Signal::KILL);
            }
            let _ = child.wait();
            self.wait_for_locks();
        }
    }

    /// Waits until the killed daemons have released the data directory. One that is in a system call such as
    /// `fsync` outlives its supervisor. Does not panic, because `drop` calls it.
    fn wait_for_locks(&self) {
        let deadline = Instant::now() + TIMEOUT;
        for name in ["data/store/LOCK", "data/run/control.lock"] {
            let Ok(file) = fs::File::open(self.dir.join(name)) else { continue };
            while matches!(file.try_lock(), Err(fs::TryLockError::WouldBlock)) && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(5));
            }
            // A child that another thread is spawning may hold a copy of the descriptor.
            let _ = file.unlock();
        }
    }

    /// Stops the node with SIGTERM and waits for it to exit.
    pub fn stop(&mut self) {
        if let Some((_watchdog, mut child)) = self.up.take() {
            if let Some(pid) = Pid::from_raw(child.id() as i32) {
                let _ = kill_process(pid, Signal::TERM);
            }
            let started_at = Instant::now();
            while child.try_wait().ok().flatten().is_none() {
                assert!(started_at.elapsed() < TIMEOUT, "velo up does not stop:\n{}", self.log_tail());
                std::thread::sleep(Duration::from_millis(20));
            }
        }
    }

    /// A connection to velod's local socket.
    pub fn socket(&self) -> velo_socket::Client {
        velo_socket::Client::connect(&self.dir.join("data/run/velod.sock")).expect("velod's socket answers")
    }

    /// Returns a counter or gauge of velod, or 0 if it does not exist. `name` omits the prefix `velo_`. A
    /// name without labels gives the sum over all labels.
    pub fn counter(&self, name: &str) -> u64 {
        let status = self.socket().status().expect("velod responds");
        status
            .counters
            .iter()
            .chain(&status.gauges)
            .filter(|(found, _)| found == name || found.split('{').next() == Some(name))
            .map(|(_, value)| value)
            .sum()
    }

    /// Returns a metric of velo-control by its full name with labels, or 0 if it does not exist.
    pub fn metric(&self, name: &str) -> u64 {
        self.exact_metric(name) as u64
    }

    /// Like [`Self::metric`], with the fraction.
    pub fn exact_metric(&self, name: &str) -> f64 {
        let url = format!("http://{}/metrics", self.http().expect("velo-control runs"));
        let token = format!("Bearer {}", self.token());
        let (_, _, text) = services::http("GET", &url, &[("Authorization", &token)], b"");
        let text = String::from_utf8_lossy(&text).into_owned();
        let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.and_then(|value| value.trim().parse::<f64>().ok()).unwrap_or(0.0)
    }

    /// The end of the node's log.
    pub fn log_tail(&self) -> String {
        let log = fs::read(self.dir.join("log")).unwrap_or_default();
        String::from_utf8_lossy(&log[log.len().saturating_sub(6000)..]).into_owned()
    }

    /// The whole log.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.dir.join("log")).unwrap_or_default()).into_owned()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = self.log_tail();
            let lines: Vec<&str> = log.lines().collect();
            let last = lines[lines.len().saturating_sub(LINES_AFTER_FAILURE)..].join("\n");
            eprintln!("--- the end of the log of {}\n{last}", self.dir.display());
        }
        self.kill();
    }
}

/// The nodes of one cluster. The first holds the authority.
pub struct Cluster {
    /// The nodes.
    pub nodes: Vec<Node>,
    /// Temporary directory for all files of the test.
    pub scratch: tempfile::TempDir,
}

impl Cluster {
    /// Starts `count` nodes and waits until they all know each other.
    pub fn start(count: usize) -> Self {
        Self::start_with(count, &Settings::default())
    }

    /// Starts `count` nodes that prefer `fabric`.
    pub fn over(fabric: &'static str, count: usize) -> Self {
        Self::start_with(count, &Settings { fabric: Some(fabric), ..Settings::default() })
    }

    /// Asserts that content was transferred over `fabric`. For TCP, no other fabric may have been used.
    pub fn assert_carried_by(&self, fabric: &str) {
        let received = |fabric: &str| -> u64 {
            let name = format!("fabric_received_bytes_total{{fabric=\"{fabric}\"}}");
            self.nodes.iter().map(|node| node.counter(&name)).sum()
        };
        let fabric_bytes = received(fabric);
        let total_bytes = self.nodes.iter().map(received_by).sum::<u64>();
        eprintln!("{fabric_bytes} of {total_bytes} bytes over {fabric}");
        let log = || self.nodes.iter().map(Node::log_tail).collect::<String>();
        assert!(fabric_bytes > 0, "nothing came over {fabric}:\n{}", log());
        assert!(
            fabric != "tcp" || fabric_bytes == total_bytes,
            "{fabric_bytes} of {total_bytes} bytes over TCP:\n{}",
            log()
        );
    }

    /// Starts `count` nodes with the given settings.
    pub fn start_with(count: usize, settings: &Settings) -> Self {
        let mut cluster = Self { nodes: Vec::new(), scratch: settings.scratch() };
        let mut first = Node::new(&cluster.scratch.path().join("node0"), settings);
        first.ok(&["cluster", "init"]);
        first.up(&[]);
        cluster.nodes.push(first);
        for _ in 1..count {
            cluster.join(settings);
        }
        cluster.wait_for_members();
        cluster
    }

    /// Starts one node at each end of a link.
    pub fn at_ends(link: &namespaces::Link, settings: &Settings) -> Self {
        Self::within([&link.a, &link.b], settings)
    }

    /// Starts one node in each of these connected network namespaces.
    pub fn within<'a>(ends: impl IntoIterator<Item = &'a namespaces::End>, settings: &Settings) -> Self {
        Self::within_zones(ends, |_| settings.clone())
    }

    /// Like [`Cluster::within`], with separate settings for each node.
    pub fn within_zones<'a>(
        ends: impl IntoIterator<Item = &'a namespaces::End>,
        settings: impl Fn(usize) -> Settings,
    ) -> Self {
        let mut cluster = Self { nodes: Vec::new(), scratch: settings(0).scratch() };
        for (index, end) in ends.into_iter().enumerate() {
            let settings = settings(index);
            let mut node = Node::new(&cluster.scratch.path().join(format!("node{index}")), &settings);
            node.move_to(end, &settings);
            if index == 0 {
                node.ok(&["cluster", "init"]);
                node.up(&[]);
                cluster.nodes.push(node);
            } else {
                cluster.join_as(node);
            }
        }
        cluster.wait_for_members();
        cluster
    }

    /// Starts another node, which joins with a new token.
    pub fn join(&mut self, settings: &Settings) -> &mut Node {
        let node = Node::new(&self.scratch.path().join(format!("node{}", self.nodes.len())), settings);
        self.join_as(node)
    }

    /// Starts this node, which joins with a new token.
    pub fn join_as(&mut self, mut node: Node) -> &mut Node {
        let token = self.nodes[0].json(&["cluster", "token"])["token"].as_str().expect("a token").to_owned();
        let address = self.nodes[0].listen().expect("the first node listens").to_string();
        node.up(&["--join", &address, "--token", &token]);
        self.nodes.push(node);
        self.nodes.last_mut().expect("just added")
    }

    /// Waits until every node lists every other.
    pub fn wait_for_members(&self) {
        for node in &self.nodes {
            wait_until("all nodes know each other", || {
                node.json(&["peers"])["peers"].as_array().is_some_and(|peers| {
                    peers.iter().filter(|peer| peer["state"] == "alive").count() >= self.nodes.len()
                })
            });
        }
    }

    /// Waits until all nodes agree on the names with this prefix. A writer waits only briefly for them.
    pub fn wait_for_names(&self, prefix: &str) {
        let names = |node: &Node| -> Vec<[Value; 2]> {
            let listed = node.json(&["ref", "ls", prefix]);
            let views = listed["refs"].as_array().expect("a list");
            views.iter().map(|view| [view["name"].clone(), view["id"].clone()]).collect()
        };
        wait_until("all nodes have the same names", || {
            self.nodes.windows(2).all(|pair| names(&pair[0]) == names(&pair[1]))
        });
    }

    /// A path in the scratch directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }
}
