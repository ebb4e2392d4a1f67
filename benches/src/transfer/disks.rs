//! `velo get` with default settings onto a disk, beside `cp` and `sync`: the time, and the space that is used afterwards.

use std::process::Command;
use std::time::Duration;

use super::volume::{EXT4, Volume, XFS};
use super::{NAME, Run, clear, cluster, cp, get};
use crate::nodes::{pids, put};
use crate::report::{Bars, Report};
use crate::rounds::{Contender, gb_per_s, remove, rounds};
use crate::timing::{median, timed};
use crate::tools;

pub(super) fn rows(report: &mut Report, run: &Run<'_>) -> anyhow::Result<()> {
    for kind in [EXT4, XFS] {
        let name = format!("velo get onto {}", kind.name);
        if !report.wants(&name) {
            continue;
        }
        match Volume::new(kind, 3 * run.big_bytes + (1 << 30)) {
            Ok(volume) => on(report, run, &name, &volume)?,
            Err(missing) => report.note(format!("{name} is not measured: {missing:#}")),
        }
    }
    Ok(())
}

fn on(report: &mut Report, run: &Run<'_>, name: &str, volume: &Volume) -> anyhow::Result<()> {
    let cluster = cluster(volume.path(), 2, None, false);
    // Both tools read the same file in memory.
    let id = put(&cluster.nodes[0], run.big, &["--in-place", "--name", NAME])?;
    let (receiver, pids, dest) = (&cluster.nodes[1], pids(&cluster.nodes), volume.path().join("dest"));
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
    let mut used = Vec::new();
    let by_get = || {
        let before = empty()?;
        let taken = timed(&pids, || get(receiver, &dest).and_then(|()| sync()));
        used.push(volume.settle()?.saturating_sub(before) as f64 / run.big_bytes as f64);
        clear(receiver, &id.to_string(), &dest);
        taken
    };
    let by_cp = || {
        empty()?;
        let taken = timed(&[], || tools::run(&mut cp(run.big, &dest)).and_then(|()| sync()));
        remove(&dest);
        taken
    };
    let work: Vec<Contender<'_>> = vec![("velo get", Box::new(by_get)), ("cp", Box::new(by_cp))];
    let medians = rounds(run.rounds, run.scratch, run.big_bytes, work)?;
    let [ours, theirs] = [medians[0], medians[1]].map(|taken| gb_per_s(run.big_bytes, taken));
    let against = format!("cp and sync {theirs:.2} GB/s");
    report.ratio(name, (ours, "GB/s"), against, ours / theirs, Bars::new(1.0 / 1.15, 1.0));
    report.at_most(&format!("{name}, disk usage"), median(used), "× size", 1.02, 1.0);
    Ok(())
}
