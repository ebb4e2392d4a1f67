//! The area `ceiling`: the cost of each stage of a transfer, and the rate and cores that follow from it.
//!
//! The figures come from the nodes' own metrics, like those of `velo bench`.

use std::path::Path;
use std::process::Command;

use anyhow::Context as _;
use velo_api::ceiling::{Ceiling, LINKS_GBIT_PER_S, Usage, Workload};
use velo_tests::{Cluster, Settings, content};

use crate::nodes::{put, text};
use crate::report::Report;
use crate::rounds::remove;
use crate::timing::{median, processor_seconds, timed};
use crate::tools;
use crate::volume::{EXT4, Volume, XFS};
use crate::warm_memory::with_warm_memory;

const FILES: u32 = 32;

struct Run<'a> {
    /// A folder in a tmpfs.
    scratch: &'a Path,
    bytes: u64,
    rounds: usize,
}

/// Measures the whole area.
pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let scratch = tempfile::Builder::new().prefix("velo-bench-").tempdir_in("/dev/shm")?;
    let (bytes, rounds) = if quick { (512 << 20, 1) } else { (2 << 30, 5) };
    let run = Run { scratch: scratch.path(), bytes, rounds };
    let source = scratch.path().join("source");
    std::fs::create_dir(&source)?;
    for index in 0..FILES {
        content::random_file(&source.join(index.to_string()), u64::from(index) + 1, bytes / u64::from(FILES));
    }
    for (name, fabric, trusted) in
        [("tcp TLS", "tcp", false), ("tcp plain", "tcp", true), ("udp sealed", "udp", false)]
    {
        if report.is_selected(name) {
            let settings = Settings { fabric: Some(fabric), trusted, ..within(run.scratch) };
            let [sender, receiver] = run.transfers(&settings, &source, FILES)?;
            stage_rows(report, &format!("{name}, sender"), &sender);
            stage_rows(report, &format!("{name}, receiver"), &receiver);
        }
    }
    remove(&source);
    content::random_file(&source, 1, bytes);
    run.direct_io_rows(report, &source)?;
    if report.is_selected("HTTP") {
        run.http_rows(report)?;
    }
    Ok(())
}

fn within(folder: &Path) -> Settings {
    Settings { within: Some(folder.to_owned()), ..Settings::default() }
}

fn stage_rows(report: &mut Report, name: &str, runs: &[Ceiling]) {
    let median_of = |value: &dyn Fn(&Ceiling) -> f64| median(runs.iter().map(value).collect());
    for (index, stage) in runs[0].stages.iter().enumerate() {
        let cost = median_of(&|costs| costs.stages[index].seconds_per_gb);
        if stage.serial {
            report.at_most(&format!("{name}, {}, serial", stage.name), cost, "s/GB", 0.04, 0.02);
        } else {
            report.info(&format!("{name}, {}, parallel", stage.name), cost, "s/GB");
        }
    }
    let max_rate = median_of(&|costs| costs.max_gbit_per_s.unwrap_or(f64::NAN));
    report.info(&format!("{name}, serial ceiling, computed"), max_rate, "Gbit/s");
    for link in LINKS_GBIT_PER_S {
        let cores = median_of(&|costs| costs.cores_for_gbit_per_s[&link].into());
        report.info(&format!("{name}, {link} Gbit/s, computed"), cores, "cores");
    }
}

impl Run<'_> {
    /// Returns the costs of the sender and of the receiver in each round.
    fn transfers(&self, settings: &Settings, source: &Path, files: u32) -> anyhow::Result<[Vec<Ceiling>; 2]> {
        let cluster = Cluster::start_with(2, settings);
        let id = put(&cluster.nodes[0], source, &["--in-place"])?.to_string();
        let dest = cluster.path("dest");
        let usage = |side: usize| anyhow::Ok(Usage::from_status(cluster.nodes[side].socket().status()?));
        let mut runs = [Vec::new(), Vec::new()];
        for _ in 0..self.rounds {
            with_warm_memory(self.bytes, || {
                let before = [usage(0)?, usage(1)?];
                let mut get = cluster.nodes[1].command(&["get", &id, text(&dest)?]);
                let workload = Workload {
                    bytes: self.bytes,
                    files,
                    seconds: timed(&[], || tools::run(&mut get))?.seconds,
                };
                for (side, runs) in runs.iter_mut().enumerate() {
                    runs.push(Ceiling::new(&before[side], &usage(side)?, workload));
                }
                anyhow::Ok(())
            })??;
            cluster.nodes[1].ok(&["rm", &id]);
            remove(&dest);
        }
        Ok(runs)
    }

    fn direct_io_rows(&self, report: &mut Report, file: &Path) -> anyhow::Result<()> {
        for kind in [EXT4, XFS] {
            let name = format!("direct I/O onto {}, lock of one file", kind.name);
            if !report.is_selected(&name) {
                continue;
            }
            // On ext4, Velo allocates ahead only while 8 GiB are free.
            let spare_bytes = if kind.name == EXT4.name { 10 << 30 } else { 1 << 30 };
            match Volume::new(kind, 2 * self.bytes + spare_bytes) {
                Ok(volume) => {
                    let extra = "[store]\ndirect_io = true\n".to_owned();
                    let settings = Settings { extra, fabric: Some("tcp"), ..within(volume.path()) };
                    let [_, runs] = self.transfers(&settings, file, 1)?;
                    let lock = median(runs.iter().map(|costs| costs.write_lock_seconds_per_gb).collect());
                    report.at_most(&name, lock, "s/GB", 0.08, 0.02);
                }
                Err(missing) => report.note(format!("{name} is not measured: {missing:#}")),
            }
        }
        Ok(())
    }

    /// Measures the paths through velo-control: the import of a URL, and a read from the HTTP API.
    fn http_rows(&self, report: &mut Report) -> anyhow::Result<()> {
        let server = tools::nginx(self.scratch, self.scratch, false);
        let Ok(server) = server.map_err(|missing| report.note(format!("HTTP is not measured: {missing}")))
        else {
            return Ok(());
        };
        let mut runs = Vec::new();
        for _ in 0..self.rounds {
            let cluster = Cluster::start_with(1, &within(self.scratch));
            let node = &cluster.nodes[0];
            let dest = cluster.path("dest");
            let spent = || [node.control_pid(), node.velod_pid()].map(|pid| processor_seconds(&[pid]));
            let get = ["get", &format!("http://{}/source", server.address), text(&dest)?];
            let before = spent();
            let result = with_warm_memory(3 * self.bytes, || node.json(&get))?;
            let imported = spent();
            let (address, id) = node.http().zip(result["id"].as_str()).context("an address and an id")?;
            let url = format!("http://{address}/v1/blobs/{id}");
            tools::run(Command::new("curl").args([
                "-sSf",
                "-o",
                "/dev/null",
                "--oauth2-bearer",
                &node.token(),
                &url,
            ]))?;
            runs.push([imported[0] - before[0], imported[1] - before[1], spent()[0] - imported[0]]);
        }
        for (index, name) in
            ["get URL, velo-control", "get URL, velod", "endpoint, velo-control"].iter().enumerate()
        {
            let seconds = median(runs.iter().map(|run| run[index]).collect());
            report.info(
                &format!("HTTP, {name}, parallel by file"),
                seconds * 1e9 / self.bytes as f64,
                "s/GB",
            );
        }
        Ok(())
    }
}
