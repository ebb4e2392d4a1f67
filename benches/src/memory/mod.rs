//! The area `memory`: one large file between memory tiers, compared with a store in a tmpfs and with Mooncake.

use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use velo_api::ceiling::{Ceiling, Usage, Workload};
use velo_files::stamp::is_on_tmpfs;
use velo_object::ObjectId;
use velo_tests::services::{add_torch, python_in};
use velo_tests::{Cluster, Node, Settings, TIMEOUT, rdma, velo_executable, wait_at_most, wait_until};

use crate::nodes::{node_id, pids, pull, put, text};
use crate::report::{Report, Thresholds};
use crate::timing::{median, processor_seconds, timed};
use crate::warm_memory::with_warm_memory;

const PROGRAM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/memory/weights.py");
const CLIENT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../control/python");
/// More than twice the file, so that the tier does not hurry to write it to the disk.
const TIER: &str = "9GiB";

struct Run {
    python: PathBuf,
    source: PathBuf,
    bytes: u64,
    rounds: usize,
}

/// Two nodes, of which the first has the file.
struct Pair {
    cluster: Cluster,
    id: ObjectId,
}

/// The costs of one transfer.
struct Sample {
    /// Processor seconds of each side for a GB.
    cpu_per_gb: [f64; 2],
    gb_per_s: f64,
    /// The longest serial stage of either side, in seconds for a GB.
    serial_per_gb: f64,
    copied_bytes: f64,
}

/// Measures the whole area.
pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let python = match std::env::var_os("VELO_PYTHON") {
        Some(python) => python.into(),
        None => {
            let python = python_in("memory", &["numpy", "mooncake-transfer-engine-non-cuda"]);
            python.filter(|python| add_torch(python)).context("torch and Mooncake cannot be installed")?
        }
    };
    let scratch = tempfile::tempdir()?;
    let (size, rounds) = if quick { (512u64 << 20, 1) } else { (4 << 30, 5) };
    let mut run = Run { python, source: scratch.path().join("model.safetensors"), bytes: size, rounds };
    run.python_seconds(None, &["make", text(&run.source)?, &size.to_string()])?;
    run.bytes = run.source.metadata()?.len();
    for (name, trusted) in [("tcp plain", true), ("tcp TLS", false)] {
        if report.is_selected(name) {
            run.tcp_rows(report, name, trusted)?;
        }
    }
    if report.is_selected("rdma") {
        run.rdma_rows(report)?;
    }
    if report.is_selected("torch") {
        run.torch_rows(report)?;
    }
    Ok(())
}

fn tcp(trusted: bool) -> Settings {
    Settings { fabric: Some("tcp"), trusted, ..Settings::default() }
}

fn median_of(samples: &[Sample], value: impl Fn(&Sample) -> f64) -> f64 {
    median(samples.iter().map(value).collect())
}

impl Run {
    fn pair(&self, settings: &Settings) -> anyhow::Result<Pair> {
        let cluster = Cluster::start_with(2, settings);
        let id = put(&cluster.nodes[0], &self.source, &[])?;
        let is_in_memory =
            || cluster.nodes[0].socket().open(id.blob, false).is_ok_and(|(file, ..)| is_on_tmpfs(file));
        wait_at_most(5 * TIMEOUT, "the file is in memory", is_in_memory);
        Ok(Pair { cluster, id })
    }

    fn tiers(&self, settings: Settings) -> anyhow::Result<Pair> {
        self.pair(&Settings { memory: Some(TIER), ..settings })
    }

    fn transfer(&self, pair: &Pair) -> anyhow::Result<Sample> {
        let nodes = &pair.cluster.nodes;
        let state = |side: usize| {
            anyhow::Ok((
                Usage::from_status(nodes[side].socket().status()?),
                processor_seconds(&pids(&nodes[side..=side])),
            ))
        };
        let holder = node_id(&nodes[0])?;
        let (before, seconds, after) = with_warm_memory(self.bytes, || {
            let before = [state(0)?, state(1)?];
            let seconds = timed(&[], || pull(&nodes[1], pair.id.blob, vec![holder]))?.seconds;
            anyhow::Ok((before, seconds, [state(0)?, state(1)?]))
        })??;
        pair.clear();
        let gb = self.bytes as f64 / 1e9;
        let workload = Workload { bytes: self.bytes, files: 1, seconds };
        let stages = (0..2).flat_map(|side| Ceiling::new(&before[side].0, &after[side].0, workload).stages);
        let increase = |side: usize, name: &str| {
            let [before, after] =
                [&before, &after].map(|state| state[side].0.metrics.get(name).copied().unwrap_or(0));
            (after - before) as f64
        };
        Ok(Sample {
            cpu_per_gb: [0, 1].map(|side| (after[side].1 - before[side].1) / gb),
            gb_per_s: gb / seconds,
            serial_per_gb: stages
                .filter(|stage| stage.serial)
                .map(|stage| stage.seconds_per_gb)
                .fold(0.0, f64::max),
            copied_bytes: increase(0, "serve_copied_bytes_total") + increase(1, "store_copied_bytes_total"),
        })
    }

    fn tcp_rows(&self, report: &mut Report, name: &str, trusted: bool) -> anyhow::Result<()> {
        let executable = std::env::var_os("VELO_BASELINE").map(PathBuf::from);
        let version = Command::new(executable.clone().unwrap_or_else(velo_executable))
            .arg("--version")
            .output()?
            .stdout;
        let label = format!("{} with its store in a tmpfs", String::from_utf8_lossy(&version).trim());
        let baseline =
            self.pair(&Settings { executable, within: Some("/dev/shm".into()), ..tcp(trusted) })?;
        let tiers = self.tiers(tcp(trusted))?;
        let mut ours = Vec::new();
        let mut theirs = Vec::new();
        for _ in 0..self.rounds {
            ours.push(self.transfer(&tiers)?);
            theirs.push(self.transfer(&baseline)?);
        }
        let mut compare = |row: &str, value: &dyn Fn(&Sample) -> f64, bounds: Option<(f64, f64)>| {
            let [ours, theirs] = [&ours, &theirs].map(|samples| median_of(samples, value));
            let thresholds =
                bounds.map_or(Thresholds::NONE, |(most, goal)| Thresholds::new(1.0 / most, 1.0 / goal));
            report.ratio(
                &format!("{name}, {row}"),
                (ours, "s/GB"),
                format!("{label} {theirs:.3}"),
                theirs / ours,
                thresholds,
            );
        };
        compare(
            "processor time of the receiver",
            &|sample| sample.cpu_per_gb[1],
            trusted.then_some((0.9, 0.75)),
        );
        compare(
            "processor time of both sides",
            &|sample| sample.cpu_per_gb.iter().sum(),
            (!trusted).then_some((0.9, 0.7)),
        );
        compare("elapsed time", &|sample| 1.0 / sample.gb_per_s, None);
        report.at_most(
            &format!("{name}, longest serial stage"),
            median_of(&ours, |sample| sample.serial_per_gb),
            "s/GB",
            0.04,
            0.01,
        );
        Ok(())
    }

    fn rdma_rows(&self, report: &mut Report) -> anyhow::Result<()> {
        if let Err(missing) = velo_fabric::rdma::device::Plugin::open("tcp", None) {
            report.note(format!("RDMA is not measured: {missing}"));
            return Ok(());
        }
        let tiers = self.tiers(rdma::settings("provider = \"tcp\"\ndevices = \"lo\"\n"))?;
        rdma::warm_up(&tiers.cluster, 1, 0);
        let samples = (0..self.rounds).map(|_| self.transfer(&tiers)).collect::<anyhow::Result<Vec<_>>>()?;
        let received = tiers.cluster.nodes[1].counter("fabric_received_bytes_total{fabric=\"rdma\"}");
        ensure!(received >= self.rounds as u64 * self.bytes * 99 / 100, "only {received} bytes came by RDMA");
        let outboard_bytes = velo_object::Outboard::encoded_bytes(self.bytes) as f64;
        let copied = median_of(&samples, |sample| (sample.copied_bytes - outboard_bytes).max(0.0));
        report.at_most("rdma over libfabric's tcp, content that Velo copies", copied, "bytes", 0.0, 0.0);
        let serial = median_of(&samples, |sample| sample.serial_per_gb);
        report.at_most("rdma over libfabric's tcp, longest serial stage", serial, "s/GB", 0.04, 0.01);
        Ok(())
    }

    fn torch_rows(&self, report: &mut Report) -> anyhow::Result<()> {
        let tiers = self.tiers(tcp(true))?;
        let reader = &tiers.cluster.nodes[1];
        let id = tiers.id.to_string();
        let mut server = self
            .program(None, &["serve", text(&self.source)?])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let address = BufReader::new(server.stdout.take().context("a pipe")?)
            .lines()
            .next()
            .context("Mooncake has ended")??;
        let mut seconds = [Vec::new(), Vec::new(), Vec::new()];
        for _ in 0..self.rounds {
            let ways =
                [["velo", &id, "1"], ["mooncake", &address, "new"], ["mooncake", &address, "resident"]];
            for (seconds, arguments) in seconds.iter_mut().zip(ways) {
                seconds
                    .push(with_warm_memory(self.bytes, || self.python_seconds(Some(reader), &arguments))??);
                if arguments[0] == "velo" {
                    tiers.clear();
                }
            }
        }
        drop(server.stdin.take());
        server.wait()?;
        let [ours, new, resident] = seconds.map(|seconds| self.bytes as f64 / 1e9 / median(seconds));
        for (memory, theirs) in [("new", new), ("resident", resident)] {
            let name = format!("torch has read another node's weights; Mooncake into {memory} memory");
            let against = format!("Mooncake over TCP, unverified, {theirs:.2} GB/s");
            report.ratio(
                &name,
                (ours, "GB/s"),
                against,
                ours / theirs,
                Thresholds { floor: None, goal: Some(1.2) },
            );
        }
        let received = || reader.counter("fabric_received_bytes_total");
        let before = received();
        self.python_seconds(Some(reader), &["velo", &id, "8"])?;
        let share = (received() - before) as f64 / (self.bytes as f64 / 8.0);
        report.at_most(
            "torch reads an eighth of the tensors, bytes received",
            share,
            "× their size",
            1.2,
            1.05,
        );
        Ok(())
    }

    fn program(&self, node: Option<&Node>, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.python);
        command.arg(PROGRAM).args(arguments).env("PYTHONPATH", CLIENT).stdin(Stdio::null());
        command.envs(node.map(|node| ("VELO_DATA_DIR", node.dir.join("data"))));
        command
    }

    /// Runs the program, and returns the time that it prints.
    fn python_seconds(&self, node: Option<&Node>, arguments: &[&str]) -> anyhow::Result<f64> {
        let output = self.program(node, arguments).output()?;
        ensure!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?.lines().last().context("no output")?.parse()?)
    }
}

impl Pair {
    /// Removes the file from the receiver, and waits until its memory is free.
    fn clear(&self) {
        let receiver = &self.cluster.nodes[1];
        receiver.ok(&["rm", &self.id.to_string()]);
        wait_until("the memory is free", || receiver.counter("store_memory_used_bytes") == 0);
    }
}
