//! The area `links`: transfers between zones, and the processor time of UDP, which carries them.

mod emulated;
mod tcp_flow;

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use velo_simulation::transfer::long_path;
use velo_tests::{Cluster, Settings, content};

use crate::nodes::{pids, put, text};
use crate::report::{Report, Thresholds};
use crate::rounds::{Contender, remove, rounds};
use crate::timing::timed;

/// Measures the whole area.
pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let scratch = tempfile::Builder::new().prefix("velo-bench-").tempdir_in("/dev/shm")?;
    processor_time(report, scratch.path(), quick)?;
    emulated::rows(report, scratch.path(), quick)?;
    simulated(report, quick)
}

/// Compares the processor time of both nodes for `velo get` over loopback.
fn processor_time(report: &mut Report, scratch: &Path, quick: bool) -> anyhow::Result<()> {
    const NAME: &str = "processor time of encrypted UDP";
    if !report.is_selected(NAME) {
        return Ok(());
    }
    let (bytes, count) = if quick { (256 << 20, 3) } else { (1 << 30, 5) };
    let source = scratch.join("source");
    let dest = &scratch.join("dest");
    content::random_file(&source, 1, bytes);
    let clusters = ["udp", "tcp"].map(|fabric| {
        let settings =
            Settings { fabric: Some(fabric), within: Some(scratch.to_owned()), ..Settings::default() };
        (fabric, Cluster::start_with(2, &settings))
    });
    let mut contenders: Vec<Contender<'_>> = Vec::new();
    for (fabric, Cluster { nodes, .. }) in &clusters {
        let id = put(&nodes[0], &source, &["--in-place"])?.to_string();
        let get = move || {
            let timing = timed(&pids(nodes), || {
                nodes[1].ok(&["get", "--no-keep", &id, text(dest)?]);
                Ok(())
            });
            remove(dest);
            timing
        };
        contenders.push((fabric, Box::new(get)));
    }
    let medians = rounds(count, bytes, contenders)?;
    ensure!(clusters[0].1.nodes[1].counter("fabric_fallbacks_total") == 0, "UDP has failed");
    remove(&source);
    let [udp, tcp] = [0, 1].map(|at| medians[at].cpu_seconds * 1e9 / bytes as f64);
    let against = format!("TCP with TLS {tcp:.2} s/GB");
    report.ratio(NAME, (udp, "s/GB"), against, tcp / udp, Thresholds::new(1.0 / 1.1, 1.0 / 0.8));
    Ok(())
}

/// Simulates a whole transfer with an MTU of 1500, including slow start. It is deterministic, so it runs once.
fn simulated(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    const NAME: &str = "simulated 10 Gbit/s, 150 ms, one path";
    const RATE: u64 = 1_250_000_000;
    if !report.is_selected(NAME) {
        return Ok(());
    }
    let (gigabytes, thresholds) =
        if quick { (2, Thresholds::NONE) } else { (30, Thresholds::new(0.85, 0.92)) };
    let outcome = long_path(1, gigabytes * 1_000_000_000, RATE, Duration::from_millis(150)).run();
    ensure!(outcome.complete, "{outcome:?}");
    let goodput = outcome.goodput();
    let against = format!("the link; {gigabytes} GB");
    report.ratio(NAME, (goodput * 8e-9, "Gbit/s"), against, goodput / RATE as f64, thresholds);
    Ok(())
}
