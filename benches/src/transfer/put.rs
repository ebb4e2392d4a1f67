//! Compares `velo put` of a large file with `cp`, and `velo put --in-place` with `b3sum`.

use std::process::Command;

use super::{Run, cluster, cp, timed_command};
use crate::nodes::{pids, put};
use crate::report::{Report, Thresholds};
use crate::rounds::{Contender, gb_per_s, rounds};
use crate::timing::timed;
use crate::tools;

pub(super) fn rows(report: &mut Report, run: &Run<'_>) -> anyhow::Result<()> {
    if !report.is_selected("velo put") {
        return Ok(());
    }
    let cluster = cluster(run.scratch, 1, None, false);
    let node = &cluster.nodes[0];
    let pids = pids(&cluster.nodes);
    let by_velo = |extra: &[&str]| {
        let mut id = None;
        let timing = timed(&pids, || put(node, run.big, extra).map(|put| id = Some(put)))?;
        id.inspect(|id| drop(node.ok(&["rm", &id.to_string()])));
        Ok(timing)
    };
    let copy = run.scratch.join("copy");
    let mut work: Vec<Contender<'_>> = vec![
        ("velo put", Box::new(|| by_velo(&[]))),
        ("cp", Box::new(|| timed_command(&mut cp(run.big, &copy), &[], &copy))),
    ];
    if tools::find("b3sum").is_some() {
        work.push(("velo put --in-place", Box::new(|| by_velo(&["--in-place"]))));
        work.push(("b3sum", Box::new(|| timed(&[], || tools::run(Command::new("b3sum").arg(run.big))))));
    } else {
        report.note("`velo put --in-place` is not measured: b3sum is not installed");
    }
    let medians = rounds(run.rounds, run.big_bytes, work)?;
    let rows = [
        ("velo put", "cp", Thresholds::new(1.0, 1.3)),
        ("velo put --in-place", "b3sum", Thresholds::new(0.9, 1.0)),
    ];
    for ((name, other, thresholds), pair) in rows.into_iter().zip(medians.chunks(2)) {
        let [ours, theirs] = [pair[0], pair[1]].map(|timing| gb_per_s(run.big_bytes, timing));
        report.ratio(name, (ours, "GB/s"), format!("{other} {theirs:.2} GB/s"), ours / theirs, thresholds);
    }
    Ok(())
}
