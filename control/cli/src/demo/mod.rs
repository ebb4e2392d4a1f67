//! `velo demo`: starts nodes on this machine, copies a directory to all of them, and compares every byte.

mod baseline;
mod compare;
mod fleet;
mod source;

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, bail};
use baseline::{CpuTimes, cp, disk_bytes_per_s};
use compare::{Comparison, compare};
use fleet::Fleet;
use serde_json::{Value, json};
use source::{Size, Source, measure};
use velo_context::exit::FAILED;
use velo_context::interrupt::Interrupt;
use velo_context::node::Node;
use velo_context::output::{self, Output};

/// Content bytes that a node's velod has sent.
const SENT_BYTES_COUNTER: &str = "fabric_sent_bytes_total";

/// Start several nodes on this machine, copy a directory to all of them, and compare every byte
///
/// The demo changes nothing outside its own temporary directory. It ends with exit status 1 if any file
/// differs from its source.
#[derive(Debug, clap::Args)]
pub struct Demo {
    /// Directory to copy [default: up to 2 GB of the Rust toolchain, else generated files]
    #[arg(long)]
    path: Option<PathBuf>,
    /// Number of nodes
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(2..=64))]
    nodes: u16,
    /// Keep the directories and logs of the nodes
    #[arg(long)]
    keep: bool,
}

/// Result of one receiving node.
struct Receiver {
    name: String,
    seconds: f64,
    received_bytes: u64,
    sent_bytes: u64,
    comparison: Comparison,
}

/// Result of the demo.
struct Report {
    size: Size,
    put_seconds: f64,
    seconds: f64,
    source_sent_bytes: u64,
    receivers: Vec<Receiver>,
    /// CPU utilisation during the transfer, from 0 to 1.
    cpu_utilisation: Option<f64>,
    /// Time that `cp` takes for the same number of copies.
    cp_seconds: Option<f64>,
    disk_bytes_per_s: f64,
}

impl Demo {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let output = &node.output;
        let interrupt = Interrupt::catch()?;
        let scratch = tempfile::Builder::new().prefix("velo-demo-").tempdir();
        let mut scratch = scratch.context("cannot create a temporary directory: check TMPDIR")?;
        scratch.disable_cleanup(self.keep);
        if self.keep {
            output.note(format!("the nodes stay in {}", scratch.path().display()));
        }
        let result = self.run_in(scratch.path(), output, &interrupt);
        if !self.keep {
            // Close explicitly, because `Drop` would hide errors.
            let path = scratch.path().to_owned();
            if let Err(error) = scratch.close() {
                output.warn(format!("cannot remove {}: {error}", path.display()));
            }
        }
        // Ctrl-C also makes the child commands fail. Report the interrupt instead of their errors.
        interrupt.check()?;
        let (description, report) = result?;
        let mismatches = report.mismatches();
        let files = output::count(mismatches, "file");
        let differ = output::agree(mismatches, "differs", "differ");
        let failed = (mismatches > 0).then(|| (FAILED, format!("{files} {differ} from the source")));
        output.result_with_status(&report.json(), failed, || report.text(&description))
    }

    fn run_in(
        &self,
        scratch: &Path,
        output: &Output,
        interrupt: &Interrupt,
    ) -> anyhow::Result<(String, Report)> {
        let source = Source::choose(self.path.as_deref(), scratch, output, interrupt)?;
        let size = measure(&source.path)?;
        let nodes = usize::from(self.nodes);
        check_space(scratch, size.bytes, nodes, self.keep)?;
        let files = output::count(size.files, "file");
        let bytes = output::bytes(size.bytes);
        output.note(format!("source: {}, {files}, {bytes}", source.description));
        output.note(format!("starting {nodes} nodes"));
        let fleet = Fleet::start(nodes, scratch, interrupt)?;

        output.note("adding the directory to node1");
        let put = fleet.nodes[0].run_json(["put".as_ref(), source.path.as_os_str()], interrupt)?;
        let id = put["id"].as_str().context("no id in the output of `velo put`")?.to_owned();
        let put_seconds = put["seconds"].as_f64().unwrap_or_default();

        output.note(format!("copying it to {} at the same time", output::count(nodes as u64 - 1, "node")));
        let sent_before: Vec<u64> =
            fleet.nodes.iter().map(|node| node.counter(SENT_BYTES_COUNTER)).collect::<anyhow::Result<_>>()?;
        let cpu_before = CpuTimes::now();
        let started = Instant::now();
        let mut gets = Vec::with_capacity(nodes - 1);
        for node in &fleet.nodes[1..] {
            let dest = node.destination();
            gets.push((node, node.command(["get".as_ref(), id.as_ref(), dest.as_os_str()])?));
        }
        let outputs = fleet::run_concurrently(gets, interrupt)?;
        let seconds = started.elapsed().as_secs_f64();
        let busy = cpu_before.and_then(|before| CpuTimes::now()?.busy_since(before));
        let mut sent = Vec::with_capacity(nodes);
        for (node, before) in fleet.nodes.iter().zip(sent_before) {
            sent.push(node.counter(SENT_BYTES_COUNTER)?.saturating_sub(before));
        }

        output.note("comparing every byte");
        let mut receivers = Vec::with_capacity(nodes - 1);
        for ((node, result), sent_bytes) in fleet.nodes[1..].iter().zip(&outputs).zip(&sent[1..]) {
            receivers.push(Receiver {
                name: node.name.clone(),
                seconds: result["seconds"].as_f64().unwrap_or_default(),
                received_bytes: result["received_bytes"].as_u64().unwrap_or_default(),
                sent_bytes: *sent_bytes,
                comparison: compare(&source.path, &node.destination(), interrupt)?,
            });
        }
        output.note("measuring cp and the disk for comparison");
        let copies: Vec<PathBuf> = fleet.nodes[1..].iter().map(|node| node.destination()).collect();
        // Running nodes would disturb the measurement, and `cp` needs the disk space of their copies.
        drop(fleet);
        let cp_destinations: Vec<PathBuf> = copies.iter().map(|copy| copy.with_extension("cp")).collect();
        if !self.keep {
            copies.iter().for_each(|copy| remove(copy));
        }
        // The comparison is optional, so a failure is only a warning.
        let cp_seconds = cp(&source.path, &cp_destinations, interrupt).map(|elapsed| elapsed.as_secs_f64());
        let cp_seconds = cp_seconds.inspect_err(|error| output.warn(format!("{error:#}"))).ok();
        cp_destinations.iter().for_each(|copy| remove(copy));
        let disk_bytes_per_s = disk_bytes_per_s(scratch, interrupt)?;
        let source_sent_bytes = sent[0];
        let report = Report {
            size,
            put_seconds,
            seconds,
            source_sent_bytes,
            receivers,
            cpu_utilisation: busy,
            cp_seconds,
            disk_bytes_per_s,
        };
        Ok((source.description, report))
    }
}

/// Removes a file or directory. Errors are ignored, because the temporary directory is removed later.
fn remove(path: &Path) {
    let _ = if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) };
}

/// Checks that there is space for all stores and destinations and, with `keep`, for the copies of `cp`.
fn check_space(scratch: &Path, bytes: u64, nodes: usize, keep: bool) -> anyhow::Result<()> {
    let stat = rustix::fs::statvfs(scratch)?;
    let free = stat.f_bavail.saturating_mul(stat.f_frsize);
    let copies = 2 * nodes as u64 - 1 + if keep { nodes as u64 - 1 } else { 0 };
    let needed = bytes.saturating_mul(copies).saturating_add(512 << 20);
    if needed > free {
        bail!(
            "the demo needs {} in {}, but only {} are free: set TMPDIR to another place, or choose a smaller --path or \
             fewer --nodes",
            output::bytes(needed),
            scratch.display(),
            output::bytes(free),
        );
    }
    Ok(())
}

impl Report {
    fn mismatches(&self) -> u64 {
        self.receivers.iter().map(|receiver| receiver.comparison.mismatches).sum()
    }

    /// Bytes of the copies of all receivers.
    fn all_bytes(&self) -> f64 {
        self.size.bytes as f64 * self.receivers.len() as f64
    }

    /// Returns the total throughput of all receivers.
    fn gb_per_s(&self) -> f64 {
        self.all_bytes() / self.seconds / 1e9
    }

    /// Returns the bytes that the first node sent, as a multiple of the content size.
    fn source_egress_ratio(&self) -> f64 {
        self.source_sent_bytes as f64 / self.size.bytes.max(1) as f64
    }

    fn json(&self) -> Value {
        let per_node: Vec<Value> = self
            .receivers
            .iter()
            .map(|receiver| {
                json!({
                    "node": receiver.name,
                    "seconds": receiver.seconds,
                    "gb_per_s": self.size.bytes as f64 / receiver.seconds / 1e9,
                    "files": receiver.comparison.files,
                    "bytes": receiver.comparison.bytes,
                    "received_bytes": receiver.received_bytes,
                    "sent_bytes": receiver.sent_bytes,
                    "mismatches": receiver.comparison.mismatches,
                    "differences": receiver.comparison.differences,
                })
            })
            .collect();
        json!({
            "ok": self.mismatches() == 0,
            "nodes": self.receivers.len() + 1,
            "files": self.size.files,
            "bytes": self.size.bytes,
            "put_seconds": self.put_seconds,
            "seconds": self.seconds,
            "gb_per_s": self.gb_per_s(),
            "source_sent_bytes": self.source_sent_bytes,
            "source_egress_ratio": self.source_egress_ratio(),
            "mismatches": self.mismatches(),
            "cpu_busy": self.cpu_utilisation,
            "cp_seconds": self.cp_seconds,
            "cp_gb_per_s": self.cp_seconds.map(|seconds| self.all_bytes() / seconds / 1e9),
            "disk_gb_per_s": self.disk_bytes_per_s / 1e9,
            "per_node": per_node,
        })
    }

    fn text(&self, description: &str) -> String {
        let rate = |seconds: f64| {
            format!("{}/s", output::bytes((self.size.bytes as f64 / seconds.max(1e-9)) as u64))
        };
        let mut rows = vec![vec![
            "node1".to_owned(),
            output::seconds(self.put_seconds),
            rate(self.put_seconds),
            output::bytes(self.source_sent_bytes),
            "source".to_owned(),
        ]];
        for receiver in &self.receivers {
            rows.push(vec![
                receiver.name.clone(),
                output::seconds(receiver.seconds),
                rate(receiver.seconds),
                output::bytes(receiver.sent_bytes),
                match receiver.comparison.mismatches {
                    0 => format!("{} equal", output::count(receiver.comparison.files, "file")),
                    count => format!("{count} {}", output::agree(count, "DIFFERS", "DIFFER")),
                },
            ]);
        }
        let mut text =
            output::table(&["node", "time", "speed", "sent to others", "result"], &[1, 2, 3], &rows);
        for difference in self.receivers.iter().flat_map(|receiver| &receiver.comparison.differences) {
            text.push_str(&format!("DIFFERS {difference}\n"));
        }
        let nodes = output::count(self.receivers.len() as u64, "node");
        let size = output::bytes(self.size.bytes);
        let elapsed = output::seconds(self.seconds);
        text.push_str(&format!("\nVelo copied {size} ({description}) to {nodes} in {elapsed}.\n"));
        text.push_str(&format!("node1 sent {:.2} times the data.\n\n", self.source_egress_ratio()));
        text.push_str(&self.baseline_text());
        text.push_str(
            "\nNext: `velo up --init` creates a cluster and prints the command for a second machine.\n",
        );
        text
    }

    /// Formats the comparison with `cp` and the disk.
    fn baseline_text(&self) -> String {
        let total =
            |seconds: f64| format!("{}/s", output::bytes((self.all_bytes() / seconds.max(1e-9)) as u64));
        let disk = format!("{}/s", output::bytes(self.disk_bytes_per_s as u64));
        let copies = output::count(self.receivers.len() as u64, "copy");
        let row = |name: &str, seconds: f64, note: String| {
            vec![name.to_owned(), output::seconds(seconds), total(seconds), note]
        };
        let mut rows =
            vec![row("velo", self.seconds, format!("{copies} over the network, encrypted and verified"))];
        let cp = self.cp_seconds;
        rows.extend(cp.map(|seconds| row("cp", seconds, format!("{copies} on the same disk, not verified"))));
        rows.push(vec!["disk".to_owned(), "-".to_owned(), disk, "limit for writing one file".to_owned()]);
        let mut text = output::table(&["comparison", "time", "total speed", ""], &[1, 2], &rows);
        if let Some(busy) = self.cpu_utilisation {
            let cores = std::thread::available_parallelism().map_or(1, usize::from) as u64;
            let bottleneck_note = if busy > 0.85 { ", so they were the limit" } else { "" };
            text.push_str(&format!(
                "\nAll nodes shared this machine. Its {} {} {:.0} % busy{bottleneck_note}.\n",
                output::count(cores, "core"),
                output::agree(cores, "was", "were"),
                busy * 100.0,
            ));
        }
        text
    }
}
