//! The area `engine`: a cold model from a bucket or a peer into the tensors of an engine, with the iterator of the
//! loaders for vLLM and SGLang. The baselines are the Run:ai streamer, and s5cmd with safetensors.
//!
//! The bucket's files are in a tmpfs, and all tools load into memory. Everything runs in a network namespace that has
//! only loopback.

mod hosts;
pub mod load;

use std::path::Path;

use anyhow::Context as _;
use velo_tests::namespaces::End;
use velo_tests::services::{add_torch, python_in};
use velo_tests::{Cluster, Settings};

use self::load::{Bucket, HUB_URL, Link, Model, Sample, URL};
use crate::nodes::put;
use crate::report::{Report, Thresholds};
use crate::timing::median;
use crate::tools;

/// More than twice the model, so that the tier does not hurry to write it to the disk.
pub const TIER: &str = "5GiB";
const SHARED: Link = Link { bytes_per_s: 300_000_000, has_tls: false };
const PACKAGES: [&str; 6] = [
    "huggingface_hub",
    "libtorrent",
    "numpy",
    "runai-model-streamer",
    "runai-model-streamer-s3",
    "safetensors",
];
/// The settings of which each rival gets its best: the streamer's threads, and the parts and their size of s5cmd.
const RIVALS: [(&str, &str, [&str; 3]); 2] = [
    ("runai", "Run:ai streamer, concurrency", ["4", "8", "32"]),
    ("s5cmd", "safetensors after s5cmd cp", ["-c 1 -p 64", "-c 2 -p 32", "-c 8 -p 16"]),
];

/// Measures the whole area.
pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    if tools::find("s5cmd").is_none() {
        report.note("this area needs s5cmd");
        return Ok(());
    }
    within_namespace(report, |report, python| {
        let (shards, rounds) = if quick { (8, 1) } else { (16, 5) };
        report.note(format!(
            "{shards} shards of 128 MiB in a tmpfs, and one for the bucket of 20 MB/s; medians of {rounds}; all hosts share this machine"
        ));
        let model = Model::make(python, shards)?;
        let bucket = model.serve(Link::UNLIMITED)?;
        let mut run = Run { report, model: &model, rounds, rivals: None };
        let settings =
            [("", Some(TIER), Thresholds::new(1.2, 2.0)), (", defaults", None, Thresholds::new(0.9, 1.5))];
        run.compare("one host, no limit", &bucket, 1, &settings)?;
        let settings = [("", Some(TIER), Thresholds::new(1.9, 2.8))];
        run.compare("three hosts that share 300 MB/s", &model.serve(SHARED)?, 3, &settings)?;
        run.hub_row(&bucket)?;
        run.traffic_rows(&bucket)?;
        run.peer_rows(&bucket)?;
        hosts::measure(report, python, rounds)
    })
}

/// Installs the loaders, and calls `measure` with their interpreter in a namespace that has only loopback.
pub fn within_namespace(
    report: &mut Report,
    measure: impl FnOnce(&mut Report, &Path) -> anyhow::Result<()> + Send,
) -> anyhow::Result<()> {
    let python = match std::env::var_os("VELO_PYTHON") {
        Some(python) => python.into(),
        None => python_in("engine", &PACKAGES)
            .filter(|python| add_torch(python))
            .context("torch and the other loaders cannot be installed")?,
    };
    let Ok(namespace) = End::alone(1) else {
        report.note("this area needs root and iproute2");
        return Ok(());
    };
    namespace.ip(&["link", "set", "lo", "up"])?;
    namespace.run(|| measure(report, &python))
}

struct Run<'a> {
    report: &'a mut Report,
    model: &'a Model,
    rounds: usize,
    /// The best setting of each of [`RIVALS`].
    rivals: Option<[&'static str; 2]>,
}

fn median_of(samples: &[Sample], value: fn(&Sample) -> f64) -> f64 {
    median(samples.iter().map(value).collect())
}

impl Run<'_> {
    /// Tries each setting of the rivals once, on one host without a limit.
    fn tune_rivals(&mut self) -> anyhow::Result<[&'static str; 2]> {
        if let Some(settings) = self.rivals {
            return Ok(settings);
        }
        let bucket = self.model.serve(Link::UNLIMITED)?;
        let mut best = [(f64::MAX, ""); 2];
        for ((way, _, settings), best) in RIVALS.iter().zip(&mut best) {
            for setting in settings.iter().take(if self.rounds == 1 { 1 } else { usize::MAX }) {
                let seconds = bucket.load([way, URL, setting], &[None])?.seconds;
                *best = if seconds < best.0 { (seconds, *setting) } else { *best };
            }
        }
        Ok(*self.rivals.insert(best.map(|(_, setting)| setting)))
    }

    /// Reports a row for each of Velo's settings: the end of its name, the memory tier, and its thresholds.
    fn compare(
        &mut self,
        name: &str,
        bucket: &Bucket<'_>,
        hosts: usize,
        ours: &[(&str, Option<&'static str>, Thresholds)],
    ) -> anyhow::Result<()> {
        if !self.report.is_selected(name) {
            return Ok(());
        }
        let settings = self.tune_rivals()?;
        let mut own_samples = vec![Vec::new(); ours.len()];
        let mut rival_samples = [Vec::new(), Vec::new()];
        for _ in 0..self.rounds {
            for ((_, memory, _), samples) in ours.iter().zip(&mut own_samples) {
                let cluster = Cluster::start_with(hosts, &bucket.settings(*memory));
                samples
                    .push(bucket.load(["velo", URL, ""], &Vec::from_iter(cluster.nodes.iter().map(Some)))?);
            }
            for ((rival, setting), samples) in RIVALS.iter().zip(settings).zip(&mut rival_samples) {
                samples.push(bucket.load([rival.0, URL, setting], &vec![None; hosts])?);
            }
        }
        let rivals = rival_samples.map(|samples| self.gb_per_s(&samples));
        let labels = [0, 1].map(|at| format!("{} {} {:.2} GB/s", RIVALS[at].1, settings[at], rivals[at]));
        for ((suffix, _, thresholds), samples) in ours.iter().zip(&own_samples) {
            let name = format!("{name}{suffix}");
            let rate = self.gb_per_s(samples);
            let ratio = rate / rivals[0].max(rivals[1]);
            self.report.ratio(&name, (rate, "GB/s"), labels.join("; "), ratio, *thresholds);
            if hosts > 1 {
                let copies = median_of(samples, |sample| sample.copies);
                self.report.at_most(
                    &format!("{name}, copies from the bucket"),
                    copies,
                    "× the model",
                    1.1,
                    1.02,
                );
            }
        }
        Ok(())
    }

    /// Velo checks the hub's SHA-256 of each file before the load ends. The hub's client does not check it.
    fn hub_row(&mut self, bucket: &Bucket<'_>) -> anyhow::Result<()> {
        let name = "one host, from a hub with SHA-256";
        if !self.report.is_selected(name) {
            return Ok(());
        }
        let mut samples = [Vec::new(), Vec::new()];
        for _ in 0..self.rounds {
            samples[1].push(bucket.load(["hub", HUB_URL, ""], &[None])?);
            let cluster = Cluster::start_with(1, &bucket.settings(Some(TIER)));
            samples[0].push(bucket.load(["velo", HUB_URL, ""], &[cluster.nodes.last()])?);
        }
        let [ours, theirs] = samples.map(|samples| self.gb_per_s(&samples));
        let against =
            format!("safetensors after snapshot_download, which checks no digest, {theirs:.2} GB/s");
        self.report.ratio(name, (ours, "GB/s"), against, ours / theirs, Thresholds::NONE);
        Ok(())
    }

    fn gb_per_s(&self, samples: &[Sample]) -> f64 {
        self.model.bytes as f64 / 1e9 / median_of(samples, |sample| sample.seconds)
    }

    fn traffic_rows(&mut self, bucket: &Bucket<'_>) -> anyhow::Result<()> {
        let name = "four ranks of one host, bytes over loopback";
        if self.report.is_selected(name) {
            self.report.at_most(name, bucket.load_on_new_node("velo", 4)?.traffic, "× the model", 1.05, 1.0);
        }
        for (way, part) in [("layers", "the tensors"), ("rows", "the rows of tensors of 72 MiB")] {
            for source in ["URL", "name"] {
                let name = format!("an eighth of {part}, by {source}, bytes moved");
                if self.report.is_selected(&name) {
                    let sample = match source {
                        "URL" => bucket.load_on_new_node(way, 1)?,
                        _ => self.load_from_peer(bucket, way, &bucket.settings(Some(TIER)))?,
                    };
                    self.report.at_most(&name, sample.traffic, "× their size", 1.3, 1.05);
                }
            }
        }
        Ok(())
    }

    /// Loads the model on a new node, from another that has it on its disk.
    fn load_from_peer(&self, bucket: &Bucket<'_>, way: &str, settings: &Settings) -> anyhow::Result<Sample> {
        let mut cluster = Cluster::start_with(1, &bucket.settings(None));
        let id = put(&cluster.nodes[0], self.model.folder(), &[])?.to_string();
        cluster.join(settings);
        cluster.wait_for_members();
        bucket.load([way, &id, ""], &[cluster.nodes.last()])
    }

    fn peer_rows(&mut self, bucket: &Bucket<'_>) -> anyhow::Result<()> {
        let name = "from a peer, time to the first tensor";
        if self.report.is_selected(name) {
            let load = |_| self.load_from_peer(bucket, "velo", &bucket.settings(Some(TIER)));
            let samples = (0..self.rounds).map(load).collect::<anyhow::Result<Vec<_>>>()?;
            let share = median_of(&samples, |sample| sample.first_seconds / sample.seconds);
            self.report.at_most(name, share, "× the load", 0.15, 0.05);
            self.report.info("from a peer", self.gb_per_s(&samples), "GB/s");
        }
        let name = "from a peer, a model of four times the store";
        if self.report.is_selected(name) {
            let large = bucket.settings(None);
            let mut small = bucket.settings(None);
            small.extra += &format!("[store]\ncapacity = {}\n", self.model.bytes / 4);
            let mut samples = [Vec::new(), Vec::new()];
            for _ in 0..self.rounds {
                for (samples, settings) in samples.iter_mut().zip([&small, &large]) {
                    samples.push(self.load_from_peer(bucket, "velo", settings)?);
                }
            }
            let [ours, large] = samples.map(|samples| self.gb_per_s(&samples));
            let against = format!("a large store on the same disk {large:.2} GB/s");
            self.report.ratio(name, (ours, "GB/s"), against, ours / large, Thresholds::new(0.8, 1.0));
        }
        Ok(())
    }
}
