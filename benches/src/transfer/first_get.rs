//! Compares the first `velo get` of a new node with each forced fabric, and with nginx and curl over TLS.

use std::path::Path;

use velo_tests::content;

use super::{NAME, Run, cluster, get, timed_command};
use crate::nodes::put;
use crate::report::{Report, Thresholds};
use crate::rounds::{gb_per_s, remove};
use crate::timing::{Timing, median_run, timed};
use crate::tools;
use crate::warm_memory::with_warm_memory;

const SMALL_BYTES: u64 = 256 << 20;

pub(super) fn rows(report: &mut Report, run: &Run<'_>) -> anyhow::Result<()> {
    let name = |bytes: u64| format!("first get of {} MiB", bytes >> 20);
    if run.big_bytes > SMALL_BYTES && report.is_selected(&name(SMALL_BYTES)) {
        let small = run.scratch.join("first-get");
        content::random_file(&small, 3, SMALL_BYTES);
        compare(report, run, &name(SMALL_BYTES), &small, None)?;
        remove(&small);
    }
    if report.is_selected(&name(run.big_bytes)) {
        let server = tools::nginx(run.scratch, run.source, true);
        let server =
            server.map_err(|missing| report.note(format!("not compared with nginx: {missing}"))).ok();
        compare(report, run, &name(run.big_bytes), run.big, server.as_ref())?;
    }
    Ok(())
}

fn compare(
    report: &mut Report,
    run: &Run<'_>,
    name: &str,
    file: &Path,
    server: Option<&tools::Server>,
) -> anyhow::Result<()> {
    let bytes = file.metadata()?.len();
    let dest = run.scratch.join("dest");
    let fabrics = [None, Some("tcp"), Some("udp")];
    let mut gets = fabrics.map(|_| Vec::new());
    let mut curls = Vec::new();
    for round in 0..run.rounds {
        for index in (0..fabrics.len()).map(|step| (round + step) % fabrics.len()) {
            let cluster = cluster(run.scratch, 2, fabrics[index], false);
            put(&cluster.nodes[0], file, &["--in-place", "--name", NAME])?;
            gets[index].push(with_warm_memory(bytes, || timed(&[], || get(&cluster.nodes[1], &dest)))??);
            remove(&dest);
        }
        if let Some(server) = server {
            let mut curl = tools::curl(server, true, "big", &dest);
            curls.push(with_warm_memory(bytes, || timed_command(&mut curl, &[], &dest))??);
        }
    }
    let rate = |runs: Vec<Timing>| gb_per_s(bytes, median_run(&runs));
    let [ours, tcp, udp] = gets.map(rate);
    let curl = rate(curls);
    let against = format!("forced TCP {tcp:.2} GB/s, forced UDP {udp:.2} GB/s");
    report.ratio(name, (ours, "GB/s"), against, ours / tcp.max(udp), Thresholds::new(0.9, 1.0));
    if server.is_some() {
        let against = format!("nginx + curl with TLS {curl:.2} GB/s");
        report.ratio(
            &format!("{name}, beside nginx"),
            (ours, "GB/s"),
            against,
            ours / curl,
            Thresholds::new(1.2, 2.5),
        );
    }
    Ok(())
}
