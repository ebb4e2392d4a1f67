//! The system under test: two nodes, a web server and a repository.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process, kill_process_group, test_kill_process};
use velo_object::{BlobId, ObjectId, ObjectKind, Tree};
use velo_tests::repository::{Author, assert_same_repository, git, git_command, refs, try_git};
use velo_tests::{Cluster, Node, Settings, TIMEOUT, local, text, wait_until};

use super::server::Server;

pub const NODES: usize = 2;
/// A command that runs longer counts as hung.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5 * TIMEOUT.as_secs());

/// A fault that interrupts running operations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Interruption {
    /// The program that the user started is killed.
    Client,
    /// velod is killed, and `velo up` starts it again.
    Velod,
    /// velo-control is killed, and `velo up` starts it again.
    Control,
    /// All processes of a node are killed, and the node is started again.
    Node,
    /// The node is stopped gracefully and started again.
    Restart,
}

pub struct World {
    pub cluster: Cluster,
    pub server: Server,
    pub author: Author,
    /// The repository at its primary, the first node.
    pub origin: PathBuf,
}

impl World {
    /// Starts the system. `number` must be unique among concurrent instances.
    pub fn start(number: usize) -> Self {
        // Nodes have fixed addresses. Otherwise they could not find each other after both have restarted.
        let process = std::process::id();
        let settings = |node: usize| {
            let first = 10 + (number * NODES + node) % 200;
            let ip = format!("127.{first}.{}.{}", (process >> 8) & 255, process & 255);
            let listen = ["VELO_NET_LISTEN", "VELO_GOSSIP_LISTEN"].map(|name| (name, format!("{ip}:7440")));
            let mut environment = listen.to_vec();
            environment.push(("VELO_HTTP_LISTEN", format!("{ip}:7441")));
            Settings { environment, ..Settings::default() }
        };
        let mut cluster = Cluster::start_with(1, &settings(0));
        (1..NODES).for_each(|node| _ = cluster.join(&settings(node)));
        cluster.wait_for_members();
        let mut author = Author::new(&cluster.path("work.git"), 1);
        let origin = cluster.path("origin.git");
        author.write("main", 5);
        git(author.dir(), &["clone", "--quiet", "--mirror", text(author.dir()), text(&origin)]);
        cluster.nodes[0].ok(&["repo", "add", text(&origin), "--name", "project", "--ack", "zone"]);
        let world = Self { cluster, server: Server::start(), author, origin };
        wait_until("the replica is there", || world.replica().is_dir());
        world
    }

    fn replica(&self) -> PathBuf {
        self.cluster.nodes[1].dir.join("data/repositories/project.git")
    }

    /// Starts a command with captured output.
    pub fn spawn(command: &mut Command) -> Child {
        let command = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.process_group(0).spawn().expect("the program starts")
    }

    /// A push of branches to the primary.
    pub fn push(&self, branches: &[&String]) -> Command {
        let mut command = git_command(self.author.dir());
        command.args(["push", "--quiet", text(&self.origin)]);
        command.args(branches.iter().map(|branch| format!("refs/heads/{branch}:refs/heads/{branch}")));
        command
    }

    /// Injects a fault into the client or a node. On return, the node is running or restarting.
    pub fn interrupt(&mut self, interruption: Interruption, node_index: usize, client: u32) {
        let node = &mut self.cluster.nodes[node_index];
        match interruption {
            Interruption::Client => {
                let _ = Pid::from_raw(client as i32).map(|group| kill_process_group(group, Signal::KILL));
            }
            Interruption::Velod => kill(node.velod_pid()),
            Interruption::Control => kill(node.control_pid()),
            Interruption::Node => {
                cut_power(node);
                start(node);
            }
            Interruption::Restart => {
                node.stop();
                start(node);
            }
        }
    }

    /// Waits until all nodes answer again.
    pub fn wait_for_nodes(&self) {
        for node in &self.cluster.nodes {
            wait_until("the node answers again", || {
                let socket = velo_socket::Client::connect(&node.dir.join("data/run/velod.sock"));
                socket.is_ok() && node.run(&["repo", "ls"]).status.success()
            });
        }
    }

    /// The commit of a branch at the primary.
    pub fn commit(&self, branch: &str) -> Option<String> {
        let name = format!("refs/heads/{branch}");
        let found = try_git(&self.origin, &["rev-parse", "--verify", "--quiet", &name]);
        found.status.success().then(|| String::from_utf8_lossy(&found.stdout).trim().to_owned())
    }

    /// Waits until the replica has what the primary has.
    pub fn wait_for_replica(&self) {
        wait_until("the replica follows", || refs(&self.replica()) == refs(&self.origin));
        git(&self.replica(), &["fsck", "--connectivity-only", "--no-dangling"]);
    }

    /// Kills and restarts all nodes. Each must still have all `ids`, and the repositories must be equal.
    pub fn end(mut self, ids: &[String]) {
        self.cluster.nodes.iter_mut().for_each(cut_power);
        self.cluster.nodes.iter_mut().for_each(start);
        for node in &self.cluster.nodes {
            let mut socket = node.socket();
            let mut read = |blob: BlobId| {
                let bytes = local::read(&mut socket, blob);
                assert_eq!(BlobId::of(&bytes), blob, "other bytes than the id says");
                bytes
            };
            for id in ids {
                let id: ObjectId = id.parse().expect("an id");
                let bytes = read(id.blob);
                if id.kind == ObjectKind::Tree {
                    let tree = Tree::parse(bytes).expect("a tree");
                    tree.packs().chain(tree.blobs()).for_each(|part| _ = read(part.blob));
                }
            }
            let log = node.log();
            assert!(!log.contains("panicked at"), "a daemon panicked:\n{log}");
        }
        self.wait_for_nodes();
        self.wait_for_replica();
        assert_same_repository(&self.origin, &self.replica());
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in &self.cluster.nodes {
                eprintln!("--- log of {}:\n{}", node.dir.display(), node.log_tail());
            }
        }
    }
}

fn kill(process: i32) {
    let Some(pid) = Pid::from_raw(process) else { return };
    let _ = kill_process(pid, Signal::KILL);
    wait_until("the daemon is gone", || test_kill_process(pid).is_err());
}

/// Kills all processes of a node. The system may take a moment to end the daemons, and until then they hold
/// the locks of their files.
fn cut_power(node: &mut Node) {
    let daemons = [node.velod_pid(), node.control_pid()];
    node.kill();
    let runs = |process: &i32| {
        let stat = fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
        let threads = fs::read_dir(format!("/proc/{process}/task")).map_or(0, Iterator::count);
        // A zombie holds no locks, once its other threads have ended too.
        threads > 1 || stat.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with('Z'))
    };
    wait_until("the daemons have ended", || !daemons.iter().any(runs));
}

/// Starts a node and waits for "velo is up". Only from then on does `velo up` restart killed daemons.
fn start(node: &mut Node) {
    let ready_count = |node: &Node| {
        fs::read_to_string(node.dir.join("log")).unwrap_or_default().matches("velo is up:").count()
    };
    let before = ready_count(node);
    node.up(&[]);
    wait_until("the node says that it is up", || ready_count(node) > before);
}

/// Waits until a program has ended.
pub fn output(mut child: Child, description: &str) -> Output {
    let started_at = Instant::now();
    while child.try_wait().expect("a child").is_none() {
        if started_at.elapsed() > COMMAND_TIMEOUT {
            let _ = child.kill();
            panic!("{description} does not end");
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    child.wait_with_output().expect("its output")
}
