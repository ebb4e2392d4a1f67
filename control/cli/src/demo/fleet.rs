//! The demo's nodes. Each is a `velo up` process on loopback with its own directory.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use velo_context::interrupt::Interrupt;

const START_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Nodes of one cluster on this machine. They are stopped when this is dropped.
#[derive(Debug, Default)]
pub struct Fleet {
    /// In the order of their start; the first has the authority.
    pub nodes: Vec<DemoNode>,
}

/// A node of the demo.
#[derive(Debug)]
pub struct DemoNode {
    pub name: String,
    /// Node id.
    pub node: String,
    /// Address of its velod.
    pub listen: String,
    dir: PathBuf,
    process: Option<Child>,
}

impl Fleet {
    /// Starts `count` nodes below `scratch`.
    pub fn start(count: usize, scratch: &Path, interrupt: &Interrupt) -> anyhow::Result<Self> {
        let mut fleet = Self::default();
        let mut first = DemoNode::prepare(1, scratch)?;
        first.run_json(["cluster", "init"], interrupt)?;
        let ready = first.spawn(&[])?;
        fleet.nodes.push(first);
        fleet.nodes[0].wait_until_ready(&ready, interrupt)?;
        let reply =
            fleet.nodes[0].run_json(["cluster", "token", "--uses", &(count - 1).to_string()], interrupt)?;
        let token = reply["token"].as_str().context("no token in the response")?;
        let address = fleet.nodes[0].listen.clone();
        let mut waiting = Vec::new();
        for number in 2..=count {
            let mut node = DemoNode::prepare(number, scratch)?;
            waiting.push(node.spawn(&["--join", &address, "--token", token])?);
            fleet.nodes.push(node);
        }
        for (node, ready) in fleet.nodes[1..].iter_mut().zip(waiting) {
            node.wait_until_ready(&ready, interrupt)?;
        }
        fleet.wait_for_membership(interrupt)?;
        Ok(fleet)
    }

    fn wait_for_membership(&self, interrupt: &Interrupt) -> anyhow::Result<()> {
        let started = Instant::now();
        for node in &self.nodes {
            loop {
                let result = node.run_json(["peers"], interrupt)?;
                let peers = result["peers"].as_array().map(Vec::as_slice).unwrap_or_default();
                let alive = peers.iter().filter(|peer| peer["state"] == "alive").count();
                if alive >= self.nodes.len() {
                    break;
                }
                if started.elapsed() > START_TIMEOUT {
                    bail!("{} sees only {alive} of {} nodes", node.name, self.nodes.len());
                }
                std::thread::sleep(Duration::from_millis(50));
            }
        }
        Ok(())
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        // Signal all nodes first, so that they stop in parallel.
        self.nodes.iter().for_each(DemoNode::terminate);
        self.nodes.clear();
    }
}

impl DemoNode {
    fn prepare(number: usize, scratch: &Path) -> anyhow::Result<Self> {
        let name = format!("node{number}");
        let dir = scratch.join(&name);
        std::fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
        let config = format!(
            "[node]\nname = \"{name}\"\n[net]\nlisten = [\"127.0.0.1:0\"]\n[fabric.udp]\nlisten = \"127.0.0.1:0\"\n\
             [gossip]\nlisten = \"127.0.0.1:0\"\n[http]\nlisten = \"127.0.0.1:0\"\n"
        );
        std::fs::write(dir.join("velo.toml"), config)?;
        Ok(Self { name, node: String::new(), listen: String::new(), dir, process: None })
    }

    /// Builds a `velo` command for this node, without the user's `VELO_*` variables.
    pub fn command<A: AsRef<OsStr>>(
        &self,
        arguments: impl IntoIterator<Item = A>,
    ) -> anyhow::Result<Command> {
        let mut command = Command::new(std::env::current_exe().context("cannot find the velo executable")?);
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"VELO_"))
        {
            command.env_remove(name);
        }
        command.arg("--json").arg("--config").arg(self.dir.join("velo.toml"));
        command.arg("--data-dir").arg(self.dir.join("data")).args(arguments).stdin(Stdio::null());
        Ok(command)
    }

    /// Runs a command and returns its JSON output.
    pub fn run_json<A: AsRef<OsStr>>(
        &self,
        arguments: impl IntoIterator<Item = A>,
        interrupt: &Interrupt,
    ) -> anyhow::Result<Value> {
        Ok(run_concurrently(vec![(self, self.command(arguments)?)], interrupt)?.remove(0))
    }

    /// Starts `velo up`. The channel delivers its first line of output.
    fn spawn(&mut self, arguments: &[&str]) -> anyhow::Result<Receiver<String>> {
        let log = File::create(self.dir.join("log"))?;
        let parent_pid = std::process::id().to_string();
        let mut command = self.command(["up", "--with-parent", &parent_pid])?;
        // With a separate process group, Ctrl-C reaches only the demo, which then stops its nodes cleanly.
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        let mut child = command
            .args(arguments)
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .context("cannot start velo up")?;
        let stdout = child.stdout.take().context("cannot capture the output of velo up")?;
        self.process = Some(child);
        let (send, receive) = channel();
        std::thread::spawn(move || {
            let mut line = String::new();
            let _ = BufReader::new(stdout.take(1 << 20)).read_line(&mut line);
            let _ = send.send(line);
        });
        Ok(receive)
    }

    /// Waits until the node is ready.
    fn wait_until_ready(&mut self, ready: &Receiver<String>, interrupt: &Interrupt) -> anyhow::Result<()> {
        let started = Instant::now();
        let line = loop {
            interrupt.check()?;
            match ready.recv_timeout(Duration::from_millis(50)) {
                Ok(line) => break line,
                Err(RecvTimeoutError::Timeout) if started.elapsed() < START_TIMEOUT => {}
                Err(_) => break String::new(),
            }
        };
        let result: Value = serde_json::from_str(&line).unwrap_or_default();
        if result["ok"] != true {
            bail!("{} failed to start:\n{}", self.name, self.log_tail());
        }
        self.node = result["node"].as_str().unwrap_or_default().to_owned();
        self.listen = result["data"][0].as_str().context("no address in the ready line")?.to_owned();
        Ok(())
    }

    /// A counter of velod, summed over its labels.
    pub fn counter(&self, name: &str) -> anyhow::Result<u64> {
        let socket = self.dir.join("data/run/velod.sock");
        let status = velo_socket::Client::connect(&socket)?.status()?;
        let matching = status.counters.iter().filter(|(key, _)| key.split('{').next() == Some(name));
        Ok(matching.map(|(_, value)| value).sum())
    }

    /// Returns the destination of this node's `velo get`.
    pub fn destination(&self) -> PathBuf {
        self.dir.join("received")
    }

    pub fn log_tail(&self) -> String {
        let log = std::fs::read(self.dir.join("log")).unwrap_or_default();
        let tail = String::from_utf8_lossy(&log[log.len().saturating_sub(4000)..]).into_owned();
        format!("the end of the log of {}:\n{tail}", self.name)
    }

    fn terminate(&self) {
        if let Some(pid) = self.process.as_ref().and_then(|child| Pid::from_raw(child.id() as i32)) {
            let _ = kill_process(pid, Signal::TERM);
        }
    }
}

/// Runs commands concurrently and returns their JSON outputs in order.
pub fn run_concurrently(
    commands: Vec<(&DemoNode, Command)>,
    interrupt: &Interrupt,
) -> anyhow::Result<Vec<Value>> {
    let mut running: Vec<(&DemoNode, Option<Child>)> = Vec::with_capacity(commands.len());
    let result = (|| {
        for (node, mut command) in commands {
            let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
            running.push((node, Some(child.context("cannot start velo")?)));
        }
        let mut outputs = vec![Value::Null; running.len()];
        while running.iter().any(|(_, child)| child.is_some()) {
            interrupt.check()?;
            for ((node, slot), output) in running.iter_mut().zip(&mut outputs) {
                let Some(child) = slot else { continue };
                let Some(status) = child.try_wait()? else { continue };
                let mut out = String::new();
                let mut err = String::new();
                // Both outputs fit into the pipe buffer, so reading them after the exit cannot deadlock.
                if let (Some(stdout), Some(stderr)) = (&mut child.stdout, &mut child.stderr) {
                    stdout.read_to_string(&mut out)?;
                    stderr.read_to_string(&mut err)?;
                }
                *slot = None;
                if !status.success() {
                    bail!("{}: {}\n{}", node.name, err.trim(), node.log_tail());
                }
                *output = serde_json::from_str(&out)
                    .with_context(|| format!("{} printed invalid JSON", node.name))?;
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        Ok(outputs)
    })();
    // Stop the remaining commands after an error or an interrupt.
    for mut child in running.into_iter().filter_map(|(_, child)| child) {
        if let Some(pid) = Pid::from_raw(child.id() as i32) {
            let _ = kill_process(pid, Signal::TERM);
        }
        let _ = child.wait();
    }
    result
}

impl Drop for DemoNode {
    fn drop(&mut self) {
        self.terminate();
        let Some(mut child) = self.process.take() else { return };
        let started = Instant::now();
        while let Ok(None) = child.try_wait() {
            if started.elapsed() > STOP_TIMEOUT {
                let _ = child.kill();
                let _ = child.wait();
                break;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}
