//! The area `cost`: the processor seconds for each GB on each side of the main paths, beside their floor.
//!
//! They decide how many cores a link needs, and vary less than elapsed time. The model and the bucket are those of
//! `engine`. `--compare` shows the same rows of another release.

mod floor;

use std::fs::{self, File};
use std::io::Read as _;
use std::path::Path;
use std::time::Duration;

use velo_tests::{Cluster, Node};

use self::floor::Floor;
use crate::engine::load::{Bucket, Link, Model, URL};
use crate::engine::{TIER, within_namespace};
use crate::mount::MountGuard;
use crate::nodes::{pids, put, text};
use crate::report::{Report, Thresholds};
use crate::timing::{median, processor_seconds, thread_seconds};
use crate::warm_memory::with_warm_memory;

/// The time in which a new node finishes the work of its start.
const SETTLE: Duration = Duration::from_secs(15);
const IDLE_WINDOW: Duration = Duration::from_secs(10);

/// Measures the whole area.
pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    within_namespace(report, |report, python| {
        let (shards, rounds) = if quick { (8, 1) } else { (16, 5) };
        report.note(format!("{shards} shards of 128 MiB; medians of {rounds}; the ratio is floor / cost"));
        let model = Model::make(python, shards)?;
        let bucket = model.serve(Link::UNLIMITED)?;
        let floor = Floor::measure(5)?;
        floor_rows(report, &floor);
        let mut run = Run { report, model: &model, bucket: &bucket, rounds };
        let peers = [("sender", floor.sender()), ("receiver", floor.receiver())];
        for (setting, memory) in [("tier", Some(TIER)), ("defaults", None)] {
            let node = [("node", floor.downloader())];
            run.rows(&format!("bucket to loader, {setting}"), &node, |run| run.load_from_bucket(memory))?;
            run.rows(&format!("peer to loader, {setting}"), &peers, |run| run.load_from_peer(memory))?;
        }
        run.rows("velo get", &peers, Run::get)?;
        if File::open("/dev/fuse").is_ok() {
            run.rows("cold mount", &[peers[0], peers[1], ("mount and reader", floor.copy)], Run::mount)?;
        }
        run.idle_row();
        Ok(())
    })
}

fn floor_rows(report: &mut Report, floor: &Floor) {
    let steps = [
        ("AES-GCM", floor.cipher),
        ("BLAKE3", floor.hash),
        ("sending on loopback", floor.send),
        ("receiving on loopback", floor.receive),
        ("first touch of a huge page", floor.first_touch),
        ("copy", floor.copy),
    ];
    for (step, cost) in steps {
        report.info(&format!("floor: {step}"), cost, "s/GB");
    }
}

struct Run<'a> {
    report: &'a mut Report,
    model: &'a Model,
    bucket: &'a Bucket<'a>,
    rounds: usize,
}

/// Returns the processor seconds of each node during `work`.
fn seconds_of(nodes: &[Node], work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<Vec<f64>> {
    let spent = || Vec::from_iter(nodes.chunks(1).map(|node| processor_seconds(&pids(node))));
    let before = spent();
    work()?;
    Ok(spent().into_iter().zip(before).map(|(after, before)| after - before).collect())
}

impl Run<'_> {
    /// Reports each side with its floor, and their sum. `once` returns the processor seconds of the sides.
    fn rows(
        &mut self,
        path: &str,
        sides: &[(&str, f64)],
        once: impl Fn(&Self) -> anyhow::Result<Vec<f64>>,
    ) -> anyhow::Result<()> {
        if !self.report.is_selected(path) {
            return Ok(());
        }
        let runs = (0..self.rounds).map(|_| once(self)).collect::<anyhow::Result<Vec<_>>>()?;
        let mut row = |side: &str, floor: f64, seconds: Vec<f64>| {
            let cost = median(seconds) * 1e9 / self.model.bytes as f64;
            let against = format!("floor {floor:.2} s/GB");
            self.report.ratio(
                &format!("{path}: {side}"),
                (cost, "s/GB"),
                against,
                floor / cost,
                Thresholds::NONE,
            );
        };
        for (index, (side, floor)) in sides.iter().enumerate() {
            row(side, *floor, runs.iter().map(|run| run[index]).collect());
        }
        if sides.len() > 1 {
            row(
                "all",
                sides.iter().map(|side| side.1).sum(),
                runs.iter().map(|run| run.iter().sum()).collect(),
            );
        }
        Ok(())
    }

    fn load_from_bucket(&self, memory: Option<&'static str>) -> anyhow::Result<Vec<f64>> {
        let cluster = Cluster::start_with(1, &self.bucket.settings(memory));
        seconds_of(&cluster.nodes, || self.bucket.load(["velo", URL, ""], &[cluster.nodes.last()]).map(drop))
    }

    /// Starts a node that serves the model from its tmpfs, and a new node. Returns them with the model's id.
    fn pair(&self, memory: Option<&'static str>) -> anyhow::Result<(Cluster, String)> {
        let mut cluster = Cluster::start_with(1, &self.bucket.settings(None));
        let id = put(&cluster.nodes[0], self.model.folder(), &["--in-place"])?.to_string();
        cluster.join(&self.bucket.settings(memory));
        cluster.wait_for_members();
        Ok((cluster, id))
    }

    fn load_from_peer(&self, memory: Option<&'static str>) -> anyhow::Result<Vec<f64>> {
        let (cluster, id) = self.pair(memory)?;
        seconds_of(&cluster.nodes, || self.bucket.load(["velo", &id, ""], &[cluster.nodes.last()]).map(drop))
    }

    fn get(&self) -> anyhow::Result<Vec<f64>> {
        let (cluster, id) = self.pair(None)?;
        let copy = cluster.path("copy");
        let get = || text(&copy).map(|copy| drop(cluster.nodes[1].ok(&["get", &id, copy])));
        with_warm_memory(self.model.bytes, || seconds_of(&cluster.nodes, get))?
    }

    fn mount(&self) -> anyhow::Result<Vec<f64>> {
        let (cluster, id) = self.pair(None)?;
        let dir = cluster.path("mounted");
        let mut own_seconds = 0.0;
        let read = || {
            let before = thread_seconds();
            let mounted = MountGuard::of(&cluster.nodes[1], &id, &dir, &["--no-profile"])?;
            read_all(&dir)?;
            own_seconds = thread_seconds() - before + mounted.processor_seconds();
            Ok(())
        };
        let mut seconds = with_warm_memory(2 * self.model.bytes, || seconds_of(&cluster.nodes, read))??;
        seconds.push(own_seconds);
        Ok(seconds)
    }

    fn idle_row(&mut self) {
        let name = "idle node of two";
        if self.report.is_selected(name) {
            let cluster = Cluster::start(2);
            let daemons = pids(&cluster.nodes[1..]);
            std::thread::sleep(SETTLE);
            let percent = |_| {
                let before = processor_seconds(&daemons);
                std::thread::sleep(IDLE_WINDOW);
                100.0 * (processor_seconds(&daemons) - before) / IDLE_WINDOW.as_secs_f64()
            };
            self.report.info(name, median((0..self.rounds).map(percent).collect()), "% of a core");
        }
    }
}

/// Reads the files of a folder in order, into an aligned buffer as `dd` does.
fn read_all(dir: &Path) -> anyhow::Result<()> {
    let mut buffer = velo_object::PageBuffer::new(1 << 20);
    for entry in fs::read_dir(dir)? {
        let mut file = File::open(entry?.path())?;
        while file.read(&mut buffer)? > 0 {}
    }
    Ok(())
}
