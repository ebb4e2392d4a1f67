//! Compares `velo get` onto a disk with `cp` and `sync`, with default settings and without direct I/O. Also
//! measures disk usage.

use std::process::Command;
use std::time::Duration;

use velo_tests::Settings;

use super::{NAME, Run, clear, cluster, cp, get};
use crate::nodes::{pids, put};
use crate::report::{Report, Thresholds};
use crate::rounds::{Contender, gb_per_s, remove, rounds};
use crate::timing::{Timing, median, timed};
use crate::tools;
use crate::volume::{EXT4, Volume, XFS};

pub(super) fn rows(report: &mut Report, run: &Run<'_>) -> anyhow::Result<()> {
    for kind in [EXT4, XFS] {
        let name = format!("velo get onto {}", kind.name);
        if !report.is_selected(&name) {
            continue;
        }
        match Volume::new(kind, 3 * run.big_bytes + (1 << 30)) {
            Ok(volume) => measure_volume(report, run, &name, &volume)?,
            Err(missing) => report.note(format!("{name} is not measured: {missing:#}")),
        }
    }
    Ok(())
}

fn measure_volume(report: &mut Report, run: &Run<'_>, name: &str, volume: &Volume) -> anyhow::Result<()> {
    let mut cluster = cluster(volume.path(), 2, None, false);
    let extra = "[store]\ndirect_io = false\n".to_owned();
    cluster.join(&Settings { extra, fabric: None, ..Settings::default() });
    cluster.wait_for_members();
    // Both tools read the same file in memory.
    let id = put(&cluster.nodes[0], run.big, &["--in-place", "--name", NAME])?;
    let pids = pids(&cluster.nodes);
    let dest = volume.path().join("dest");
    let sync = || tools::run(Command::new("sync").arg(&dest));
    // XFS frees the space of a removed file in the background.
    let empty = || {
        let mut used = volume.settle()?;
        loop {
            std::thread::sleep(Duration::from_millis(200));
            let before = std::mem::replace(&mut used, volume.settle()?);
            if used >= before {
                return anyhow::Ok(used);
            }
        }
    };
    let by_get = |node: usize, used: &mut Vec<f64>| {
        let before = empty()?;
        let receiver = &cluster.nodes[node];
        let timing = timed(&pids, || get(receiver, &dest).and_then(|()| sync()));
        used.push(volume.settle()?.saturating_sub(before) as f64 / run.big_bytes as f64);
        clear(receiver, &id.to_string(), &dest);
        timing
    };
    let by_cp = || {
        empty()?;
        let timing = timed(&[], || tools::run(&mut cp(run.big, &dest)).and_then(|()| sync()));
        remove(&dest);
        timing
    };
    let mut used = Vec::new();
    let work: Vec<Contender<'_>> = vec![
        ("velo get", Box::new(|| by_get(1, &mut used))),
        ("cp", Box::new(by_cp)),
        ("velo get without direct I/O", Box::new(|| by_get(2, &mut Vec::new()))),
    ];
    let medians = rounds(run.rounds, run.big_bytes, work)?;
    let mut row = |name: &str, timing: Timing| {
        let [ours, theirs] = [timing, medians[1]].map(|timing| gb_per_s(run.big_bytes, timing));
        let cores = timing.cpu_seconds / timing.seconds;
        let against = format!("cp and sync {theirs:.2} GB/s; the nodes kept {cores:.1} cores busy");
        report.ratio(name, (ours, "GB/s"), against, ours / theirs, Thresholds::NONE);
    };
    row(name, medians[0]);
    row(&format!("{name}, without direct I/O"), medians[2]);
    report.at_most(&format!("{name}, disk usage"), median(used), "× size", 1.02, 1.0);
    Ok(())
}
