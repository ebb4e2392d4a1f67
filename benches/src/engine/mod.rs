//! The area `engine`: a cold model from a bucket or a peer into the tensors of an engine, with the iterator of the
//! loaders for vLLM and SGLang. The baselines are the Run:ai streamer, and s5cmd with safetensors.
//!
//! The bucket's files are in a tmpfs, and all tools load into memory. Everything runs in a network namespace that has
//! only loopback.

mod load;

use anyhow::Context as _;
use velo_tests::namespaces::End;
use velo_tests::services::{add_torch, python_in};
use velo_tests::{Cluster, Settings};

use self::load::{Bucket, Model, Sample, URL};
use crate::nodes::put;
use crate::report::{Report, Thresholds};
use crate::timing::median;
use crate::tools;

/// More than twice the model, so that the tier does not hurry to write it to the disk.
const TIER: &str = "5GiB";
const SHARED_BYTES_PER_S: u64 = 300_000_000;
/// The settings of which each rival gets its best: the streamer's threads, and the parts and their size of s5cmd.
const RIVALS: [(&str, &str, [&str; 3]); 2] = [
    ("runai", "Run:ai streamer, concurrency", ["4", "8", "32"]),
    ("s5cmd", "safetensors after s5cmd cp", ["-c 1 -p 64", "-c 2 -p 32", "-c 8 -p 16"]),
];

/// Measures the whole area.
pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let python = match std::env::var_os("VELO_PYTHON") {
        Some(python) => python.into(),
        None => {
            python_in("engine", &["numpy", "safetensors", "runai-model-streamer", "runai-model-streamer-s3"])
                .filter(|python| add_torch(python))
                .context("torch and the Run:ai streamer cannot be installed")?
        }
    };
    let Some(namespace) = End::alone(1).ok().filter(|_| tools::find("s5cmd").is_some()) else {
        report.note("this area needs root, iproute2 and s5cmd");
        return Ok(());
    };
    namespace.ip(&["link", "set", "lo", "up"])?;
    let scratch = tempfile::tempdir_in("/dev/shm")?;
    let (shards, rounds) = if quick { (8, 1) } else { (16, 5) };
    let model = Model::make(python, scratch.path(), shards)?;
    report.note(format!(
        "{shards} shards of 128 MiB in a tmpfs; medians of {rounds}; all hosts share this machine"
    ));
    namespace.run(|| {
        let bucket = model.serve(0)?;
        let mut run = Run { report, model: &model, rounds, rivals: None };
        run.compare("one host, no limit", &bucket, 1, Thresholds::new(1.0, 1.4))?;
        let shared = model.serve(SHARED_BYTES_PER_S)?;
        run.compare("three hosts that share 300 MB/s", &shared, 3, Thresholds::new(1.9, 2.8))?;
        run.traffic_rows(&bucket)?;
        run.peer_rows(&bucket)
    })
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
        let bucket = self.model.serve(0)?;
        let mut best = [(f64::MAX, ""); 2];
        for ((way, _, settings), best) in RIVALS.iter().zip(&mut best) {
            for setting in settings.iter().take(if self.rounds == 1 { 1 } else { usize::MAX }) {
                let seconds = bucket.load([way, URL, setting], &[None])?.seconds;
                *best = if seconds < best.0 { (seconds, *setting) } else { *best };
            }
        }
        Ok(*self.rivals.insert(best.map(|(_, setting)| setting)))
    }

    fn compare(
        &mut self,
        name: &str,
        bucket: &Bucket<'_>,
        hosts: usize,
        thresholds: Thresholds,
    ) -> anyhow::Result<()> {
        if !self.report.is_selected(name) {
            return Ok(());
        }
        let settings = self.tune_rivals()?;
        let mut samples = [Vec::new(), Vec::new(), Vec::new()];
        for _ in 0..self.rounds {
            samples[0].push(bucket.load_on_new_nodes("velo", (hosts, 1))?);
            for ((rival, setting), samples) in RIVALS.iter().zip(settings).zip(&mut samples[1..]) {
                samples.push(bucket.load([rival.0, URL, setting], &vec![None; hosts])?);
            }
        }
        let [ours, rivals @ ..] = samples.map(|samples| self.gb_per_s(&samples));
        let labels = [0, 1].map(|at| format!("{} {} {:.2} GB/s", RIVALS[at].1, settings[at], rivals[at]));
        let ratio = ours / rivals[0].max(rivals[1]);
        self.report.ratio(name, (ours, "GB/s"), labels.join("; "), ratio, thresholds);
        Ok(())
    }

    fn gb_per_s(&self, samples: &[Sample]) -> f64 {
        self.model.bytes as f64 / 1e9 / median_of(samples, |sample| sample.seconds)
    }

    fn traffic_rows(&mut self, bucket: &Bucket<'_>) -> anyhow::Result<()> {
        let name = "four ranks of one host, bytes over loopback";
        if self.report.is_selected(name) {
            self.report.at_most(
                name,
                bucket.load_on_new_nodes("velo", (1, 4))?.traffic,
                "× the model",
                1.05,
                1.0,
            );
        }
        for (way, part) in [("layers", "the tensors"), ("rows", "the rows of tensors of 72 MiB")] {
            for source in ["URL", "name"] {
                let name = format!("an eighth of {part}, by {source}, bytes moved");
                if self.report.is_selected(&name) {
                    let sample = match source {
                        "URL" => bucket.load_on_new_nodes(way, (1, 1))?,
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
        let id = put(&cluster.nodes[0], &self.model.folder, &[])?.to_string();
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
