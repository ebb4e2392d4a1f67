//! Compares a transfer of many small files on a trusted network with an rsync daemon.

use std::process::Command;

use velo_tests::content;

use super::{NAME, Run, clear, cluster, get, timed_command};
use crate::nodes::{pids, put};
use crate::report::{Report, Thresholds};
use crate::rounds::{Contender, remove, rounds};
use crate::timing::timed;
use crate::tools;

pub(super) fn row(report: &mut Report, run: &Run<'_>) -> anyhow::Result<()> {
    let count = if run.quick { 2_000 } else { 20_000 };
    let name = format!("{count} small files, trusted, velo get");
    if !report.is_selected(&name) {
        return Ok(());
    }
    let source = run.scratch.join("small");
    let dest = run.scratch.join("dest");
    content::many_files(&source, 3, count, 4096);
    let daemon = match tools::rsync_daemon(run.scratch, &source) {
        Ok(daemon) => daemon,
        Err(missing) => {
            report.note(format!("small files are not measured: {missing}"));
            return Ok(());
        }
    };
    let cluster = cluster(run.scratch, 2, None, true);
    let id = put(&cluster.nodes[0], &source, &["--name", NAME])?;
    let receiver = &cluster.nodes[1];
    let pids = pids(&cluster.nodes);
    let by_get = || {
        let timing = timed(&pids, || get(receiver, &dest));
        clear(receiver, &id.to_string(), &dest);
        timing
    };
    let mut rsync = Command::new("rsync");
    rsync.arg("-a").arg(format!("rsync://{}/files/", daemon.address)).arg(&dest);
    let work: Vec<Contender<'_>> = vec![
        ("velo get", Box::new(by_get)),
        ("rsync", Box::new(|| timed_command(&mut rsync, &daemon.pids, &dest))),
    ];
    let medians = rounds(run.rounds, count as u64 * (8 << 10), work)?;
    let ours = medians[0].seconds;
    let theirs = medians[1].seconds;
    report.ratio(
        &name,
        (ours, "s"),
        format!("rsync daemon {theirs:.2} s"),
        theirs / ours,
        Thresholds::new(1.0, 2.0),
    );
    remove(&source);
    Ok(())
}
