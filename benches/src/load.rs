//! The area `load`: measures loading weights in Python from this host and from another node, and following
//! new versions.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use anyhow::{Context as _, ensure};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use velo_tests::namespaces::{End, Hub};
use velo_tests::services::{add_torch, python_in};
use velo_tests::{Cluster, Node, Settings, velo_executable, wait_until};

use crate::report::{Report, Thresholds};
use crate::timing::median;

/// Name of the weights in `measure.py`.
const NAME: &str = "weights";
const PACKAGES: &[&str] = &["numpy", "safetensors", "huggingface_hub"];
const CLIENT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../control/python");
/// Number of nodes that follow the published weights.
const FOLLOWERS: usize = 4;
/// Rate of each node's link, low enough that the shared cores are not the bottleneck.
const MBIT: u32 = 20;

/// Result of one run of one loader.
#[derive(Deserialize)]
struct LoadSample {
    way: String,
    /// Seconds until the arrays are available.
    open_s: f64,
    /// Seconds until all arrays have been read.
    read_s: f64,
    private_bytes: f64,
}

/// Start and end time of publishing a version.
#[derive(Deserialize)]
struct PublishTimes {
    started: f64,
    ended: f64,
}

/// A follower's report of a received version.
#[derive(Deserialize)]
struct FollowerReport {
    /// Completion time, on the same clock as the publisher's times.
    ended: f64,
    /// Number of changed tensors.
    tensors: usize,
    received: u64,
}

/// Returns a command that runs `measure.py` against a node.
pub fn program(python: &Path, node: &Node, within: Option<&End>, arguments: &[&str]) -> Command {
    let mut command = Command::new(if within.is_some() { Path::new("ip") } else { python });
    if let Some(end) = within {
        command.args(["netns", "exec", end.name()]).arg(python);
    }
    command.arg(format!("{CLIENT}/tests/measure.py")).args(arguments);
    command.env("PYTHONPATH", CLIENT).env("VELO_EXECUTABLE", velo_executable());
    command.env("TMPDIR", &node.dir).env("VELO_DATA_DIR", node.dir.join("data")).stdin(Stdio::null());
    command
}

/// Runs the program to completion and parses each output line as JSON.
fn run<T: DeserializeOwned>(mut program: Command) -> anyhow::Result<Vec<T>> {
    let output = program.stderr(Stdio::inherit()).output()?;
    ensure!(output.status.success(), "{program:?}: {}", output.status);
    let lines = std::str::from_utf8(&output.stdout)?.lines();
    lines.map(|line| serde_json::from_str(line).with_context(|| line.to_owned())).collect()
}

/// A child process that performs one step per input line, and then prints one line.
pub struct SteppedProcess {
    child: Child,
    to: Option<ChildStdin>,
    from: BufReader<ChildStdout>,
}

impl SteppedProcess {
    pub fn start(mut program: Command) -> anyhow::Result<Self> {
        let mut child = program.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let from = BufReader::new(child.stdout.take().context("a pipe")?);
        Ok(Self { to: child.stdin.take(), from, child })
    }

    pub fn begin(&mut self) -> anyhow::Result<()> {
        Ok(self.to.as_mut().context("a pipe")?.write_all(b"\n")?)
    }

    pub fn end<T: DeserializeOwned>(&mut self) -> anyhow::Result<T> {
        let mut line = String::new();
        self.from.read_line(&mut line)?;
        serde_json::from_str(&line).with_context(|| format!("measure.py has ended: {line:?}"))
    }
}

impl Drop for SteppedProcess {
    fn drop(&mut self) {
        drop(self.to.take());
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let Some(python) = python_in("python-load", PACKAGES) else {
        report.note(format!("the Python packages {} are missing", PACKAGES.join(", ")));
        return Ok(());
    };
    if report.is_selected("load") {
        load(report, &python, quick)?;
    }
    if report.is_selected("a new version") {
        follow(report, &python, quick)?;
    }
    Ok(())
}

fn load(report: &mut Report, python: &Path, quick: bool) -> anyhow::Result<()> {
    let (bytes, size, runs) = if quick { (256 << 20, "256 MiB", "1") } else { (4u64 << 30, "4 GiB", "5") };
    let cluster = Cluster::start_with(2, &Settings::default());
    let [first, second] = [0, 1].map(|at| &cluster.nodes[at]);
    let folder = cluster.path("weights").display().to_string();
    run::<()>(program(python, first, None, &["make", &folder, &bytes.to_string()]))?;
    first.ok(&["put", &folder, "--name", NAME]);
    wait_until("the name is known", || second.run(&["stat", NAME]).status.success());

    let has_torch = !quick && add_torch(python);
    let samples: Vec<LoadSample> = run(program(python, first, None, &["warm", &folder, runs]))?;
    let both = ["velo", "safetensors"];
    for (until, metric) in UNTIL {
        let [own, other] = both.map(|loader| median_of(&samples, loader, metric));
        let name = format!("load {size} of this host, until {until}");
        let against = format!("safetensors.safe_open for numpy, which copies, {:.1} ms", other * 1e3);
        report.ratio(&name, (own * 1e3, "ms"), against, other / own, Thresholds::new(1.0, 1.0));
    }
    let [own, other] = both.map(|loader| median_of(&samples, loader, |run| run.private_bytes) / bytes as f64);
    let name = format!("load {size} of this host, memory of its own / size");
    report.at_most(&name, own, "×", 0.01, 0.0);
    report.info("the same with safetensors.safe_open", other, "×");
    if has_torch {
        for (until, metric) in UNTIL {
            let [own, other] =
                ["velo, torch", "safetensors, torch"].map(|loader| median_of(&samples, loader, metric));
            let name = format!("load {size} of this host for torch, until {until}");
            let against = format!("safetensors.safe_open for torch, which maps, {:.1} ms", other * 1e3);
            report.ratio(&name, (own * 1e3, "ms"), against, other / own, Thresholds::NONE);
        }
    }

    let samples: Vec<LoadSample> = run(program(python, second, None, &["cold", &folder, runs]))?;
    for (until, metric) in UNTIL {
        let [own, other] = ["velo", "hub"].map(|loader| median_of(&samples, loader, metric));
        let name = format!("load {size} of another node, until {until}");
        let against = format!("huggingface_hub and safetensors {other:.2} s");
        report.ratio(&name, (own, "s"), against, other / own, Thresholds::new(1.3, 2.0));
    }
    let [own, other] = ["velo", "download"].map(|loader| median_of(&samples, loader, |run| run.open_s));
    let name = format!("fetch {size} of another node");
    let against = format!("huggingface_hub alone {other:.2} s");
    report.ratio(&name, (own, "s"), against, other / own, Thresholds::NONE);
    Ok(())
}

type Metric = fn(&LoadSample) -> f64;
const UNTIL: [(&str, Metric); 2] =
    [("there are arrays", |run| run.open_s), ("all arrays were read", |run| run.read_s)];

fn median_of(samples: &[LoadSample], loader: &str, metric: Metric) -> f64 {
    median(samples.iter().filter(|run| run.way == loader).map(metric).collect())
}

/// Measures how fast new versions reach followers. Each node has its own network namespace. Stores are in a
/// tmpfs, because real nodes do not share a disk.
fn follow(report: &mut Report, python: &Path, quick: bool) -> anyhow::Result<()> {
    let (bytes, size, runs) = if quick { (64 << 20, "64 MiB", 1) } else { (1u64 << 30, "1 GiB", 5) };
    let hub = match Hub::new(1 + FOLLOWERS as u8) {
        Ok(hub) => hub,
        Err(error) => {
            report.note(format!("new versions: network namespaces cannot be made here: {error}"));
            return Ok(());
        }
    };
    let memory = Path::new("/dev/shm");
    let within = memory.is_dir().then(|| memory.to_owned());
    let cluster = Cluster::within(&hub.ends, &Settings { within, ..Settings::default() });
    let start = |at: usize, arguments: &[&str]| {
        SteppedProcess::start(program(python, &cluster.nodes[at], Some(&hub.ends[at]), arguments))
    };
    #[derive(Deserialize)]
    struct First {
        tensors: usize,
    }
    let mut training = start(0, &["publish", &bytes.to_string()])?;
    let First { tensors } = training.end()?;
    let mut followers = (1..=FOLLOWERS).map(|at| start(at, &["follow"])).collect::<Result<Vec<_>, _>>()?;
    let wait_for_all = |followers: &mut [SteppedProcess]| -> anyhow::Result<Vec<FollowerReport>> {
        let followed =
            followers.iter_mut().map(SteppedProcess::end).collect::<Result<Vec<FollowerReport>, _>>()?;
        ensure!(followed.iter().all(|version| version.tensors == tensors), "every tensor has changed");
        Ok(followed)
    };
    followers.iter_mut().try_for_each(SteppedProcess::begin)?;
    wait_for_all(&mut followers)?;
    (0..=FOLLOWERS).try_for_each(|at| hub.limit_rate(at, MBIT)).context("`tc … tbf`")?;

    let mut received = Vec::new();
    let mut publishing = Vec::new();
    let mut samples = [Vec::new(), Vec::new()];
    for _ in 0..runs {
        for (count, samples) in [1, FOLLOWERS].into_iter().zip(&mut samples) {
            let (watched, others) = followers.split_at_mut(count);
            watched.iter_mut().try_for_each(SteppedProcess::begin)?;
            training.begin()?;
            let PublishTimes { started, ended } = training.end()?;
            let followed = wait_for_all(watched)?;
            samples.push(followed.iter().map(|version| version.ended).fold(0.0, f64::max) - started);
            publishing.push(ended - started);
            received.extend(followed.iter().map(|version| version.received as f64 / bytes as f64));
            // The other followers must catch up before the next version.
            others.iter_mut().try_for_each(SteppedProcess::begin)?;
            wait_for_all(others)?;
            for node in &cluster.nodes {
                node.ok(&["prune", "--old-versions"]);
            }
        }
    }
    let name = format!("a new version of {size}, 5 % of the values changed");
    report.at_most(&format!("{name}: received / size"), median(received), "×", 0.15, 0.1);
    let [one, all] = samples.map(median);
    let name = format!("{name}, links of {MBIT} Mbit/s");
    report.at_most(&format!("{name}: time for {FOLLOWERS} followers / for one"), all / one, "×", 1.5, 1.2);
    report.info("the same: one follower has it", one, "s");
    report.info("the same: publishing, which is a part of that", median(publishing), "s");
    Ok(())
}
