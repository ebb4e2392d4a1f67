//! `velo put` of the big file: copied beside `cp`, and in place beside `b3sum`.

use std::process::Command;

use super::{Run, cluster, cp, writing};
use crate::nodes::{pids, put};
use crate::report::{Bars, Report};
use crate::rounds::{Contender, gb_per_s, rounds};
use crate::timing::timed;
use crate::tools;

pub(super) fn rows(report: &mut Report, run: &Run<'_>) -> anyhow::Result<()> {
    if !report.wants("velo put") {
        return Ok(());
    }
    let cluster = cluster(run.scratch, 1, None, false);
    let (node, pids) = (&cluster.nodes[0], pids(&cluster.nodes));
    let by_velo = |more: &[&str]| {
        let mut id = None;
        let taken = timed(&pids, || put(node, run.big, more).map(|put| id = Some(put)))?;
        id.inspect(|id| drop(node.ok(&["rm", &id.to_string()])));
        Ok(taken)
    };
    let copy = run.scratch.join("copy");
    let mut work: Vec<Contender<'_>> = vec![
        ("velo put", Box::new(|| by_velo(&[]))),
        ("cp", Box::new(|| writing(&mut cp(run.big, &copy), &[], &copy))),
    ];
    if tools::find("b3sum").is_some() {
        work.push(("velo put --in-place", Box::new(|| by_velo(&["--in-place"]))));
        work.push(("b3sum", Box::new(|| timed(&[], || tools::run(Command::new("b3sum").arg(run.big))))));
    } else {
        report.note("`velo put --in-place` is not measured: b3sum is not installed");
    }
    let medians = rounds(run.rounds, run.big_bytes, work)?;
    let rows =
        [("velo put", "cp", Bars::new(1.0, 1.3)), ("velo put --in-place", "b3sum", Bars::new(0.9, 1.0))];
    for ((name, other, bars), pair) in rows.into_iter().zip(medians.chunks(2)) {
        let [ours, theirs] = [pair[0], pair[1]].map(|taken| gb_per_s(run.big_bytes, taken));
        report.ratio(name, (ours, "GB/s"), format!("{other} {theirs:.2} GB/s"), ours / theirs, bars);
    }
    Ok(())
}
