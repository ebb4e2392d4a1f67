//! Compares a transfer from one node to four on a trusted network with nginx and four curl processes.

use velo_tests::content;

use super::{NAME, Run, clear, cluster, get};
use crate::nodes::{pids, put};
use crate::report::{Report, Thresholds};
use crate::rounds::{Contender, remove, rounds};
use crate::timing::timed;
use crate::tools;

const RECEIVERS: usize = 4;

pub(super) fn rows(report: &mut Report, run: &Run<'_>) -> anyhow::Result<()> {
    for (name, fabric) in
        [("1 to 4 nodes, trusted, velo get", None), ("1 to 4 nodes, tcp plain, velo get", Some("tcp"))]
    {
        if report.is_selected(name) {
            row(report, run, name, fabric)?;
        }
    }
    Ok(())
}

fn row(report: &mut Report, run: &Run<'_>, name: &str, fabric: Option<&'static str>) -> anyhow::Result<()> {
    let server = match tools::nginx(run.scratch, run.source, false) {
        Ok(server) => server,
        Err(missing) => {
            report.note(format!("1 to 4 nodes is not measured: {missing}"));
            return Ok(());
        }
    };
    let file = run.source.join("quarter");
    content::random_file(&file, 2, run.big_bytes / RECEIVERS as u64);
    let cluster = cluster(run.scratch, 1 + RECEIVERS, fabric, true);
    let id = put(&cluster.nodes[0], &file, &["--name", NAME])?;
    let receivers = &cluster.nodes[1..];
    let pids = pids(&cluster.nodes);
    let dest = |at: usize| run.scratch.join(format!("dest-{at}"));
    let by_get = || {
        let timing = timed(&pids, || concurrently(|at| get(&receivers[at], &dest(at))));
        (0..RECEIVERS).for_each(|at| clear(&receivers[at], &id.to_string(), &dest(at)));
        timing
    };
    let by_curl = || {
        let curl = |at| tools::run(&mut tools::curl(&server, false, "quarter", &dest(at)));
        let timing = timed(&server.pids, || concurrently(curl));
        (0..RECEIVERS).for_each(|at| remove(&dest(at)));
        timing
    };
    let work: Vec<Contender<'_>> = vec![("velo get", Box::new(by_get)), ("curl", Box::new(by_curl))];
    let medians = rounds(run.rounds, run.big_bytes, work)?;
    let ours = medians[0].seconds;
    let theirs = medians[1].seconds;
    report.ratio(
        name,
        (ours, "s"),
        format!("nginx + 4 curl {theirs:.2} s"),
        theirs / ours,
        Thresholds::new(0.9, 1.4),
    );
    Ok(())
}

/// Runs `work` for all receivers concurrently.
fn concurrently(work: impl Fn(usize) -> anyhow::Result<()> + Sync) -> anyhow::Result<()> {
    let work = &work;
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..RECEIVERS).map(|at| scope.spawn(move || work(at))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("no panic"))
    })
}
