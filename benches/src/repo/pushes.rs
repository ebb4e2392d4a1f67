//! Measures 200 pushes to one of three zones (30 ms round trip, 100 Mbit/s). The baseline is
//! `git push --mirror` to each zone.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use velo_tests::repository::{Author, git, git_command};
use velo_tests::{Cluster, Settings};

use super::first::Daemon;
use super::{check_all, text, wait_for_all};
use crate::report::{Report, Thresholds};
use crate::wan::{Link, Wan};

/// Name of the repository.
const NAME: &str = "pushed";
const ZONES: usize = 3;
const LINK: Link =
    Link { mbit: 100, delay: Duration::from_millis(15), queue: Duration::from_millis(100), loss: 0.0 };

pub(super) fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    if !report.is_selected("pushes") {
        return Ok(());
    }
    let wan = match Wan::new(ZONES as u8, LINK) {
        Ok(wan) => wan,
        Err(error) => {
            report.note(format!(
                "pushes between zones: tun devices or namespaces cannot be made here: {error}"
            ));
            return Ok(());
        }
    };
    let settings = |at: usize| Settings {
        trusted: true,
        environment: vec![("VELO_NODE_ZONE", format!("zone{at}"))],
        ..Settings::default()
    };
    let cluster = Cluster::within_zones(&wan.ends, settings);
    let origin = cluster.path("served/origin.git");
    let mut author = Author::new(&cluster.path("work.git"), 4);
    author.write("main", 300);
    git(author.dir(), &["clone", "--quiet", "--mirror", text(author.dir())?, text(&origin)?]);
    cluster.nodes[0].ok(&["repo", "add", text(&origin)?, "--name", NAME]);
    wait_for_all(&cluster.nodes, &origin, NAME, Instant::now())?;
    // Let the members finish announcing their content.
    std::thread::sleep(Duration::from_secs(5));

    let pushes: u64 = if quick { 20 } else { 200 };
    let before: Vec<u64> = (1..ZONES).map(|to| wan.carried(0, to)).collect();
    // The primary's HTTP API is reachable only in its namespace.
    let packed_bytes = || wan.ends[0].run(|| cluster.nodes[0].metric("velo_control_pushed_pack_bytes_total"));
    let packed = packed_bytes();
    let mut pushing = Duration::ZERO;
    let mut last = Instant::now();
    for number in 0..pushes {
        // Most pushes are small; every twentieth has many commits.
        author.write("main", if number % 20 == 19 { 40 } else { 1 + number % 3 });
        let started = Instant::now();
        // Push in the primary's namespace, because the hook calls its velo-control.
        let to = text(&origin)?;
        wan.ends[0].run(|| git(author.dir(), &["push", "--quiet", to, "main"]));
        last = Instant::now();
        pushing += last - started;
    }
    let behind_s = wait_for_all(&cluster.nodes, &origin, NAME, last)?;
    let packs = packed_bytes() - packed;
    check_all(&cluster.nodes, &origin, NAME);
    let name = format!("{pushes} pushes, 3 zones: the last is everywhere after");
    report.at_most(&name, behind_s, "s", 2.0, 0.5);
    let each_ms = pushing.as_secs_f64() * 1000.0 / pushes as f64;
    report.info("the same: one push", each_ms, "ms");
    let allowed = packs as f64 * 1.05 + pushes as f64 * 4096.0;
    for (to, before) in (1..ZONES).zip(before) {
        let carried = (wan.carried(0, to) - before) as f64;
        let name = format!("the same: payload to zone {to} / (1.05 × packs + 4 KiB a push)");
        report.at_most(&name, carried / allowed, "×", 1.0, 0.8);
    }
    report.info("the same: thin packs", packs as f64 / 1e6, "MB");
    mirrored(report, &wan, &cluster, &mut author, each_ms)
}

/// Measures the baseline: git itself sends similar pushes to every zone.
fn mirrored(
    report: &mut Report,
    wan: &Wan,
    cluster: &Cluster,
    author: &mut Author,
    each_ms: f64,
) -> anyhow::Result<()> {
    const PUSHES: u64 = 20;
    let dir = cluster.path("mirrors");
    let mut daemons = Vec::new();
    for (zone, end) in wan.ends.iter().enumerate().skip(1) {
        let at = dir.join(format!("zone{zone}"));
        let mirror = at.join("mirror.git");
        git(author.dir(), &["clone", "--quiet", "--mirror", text(author.dir())?, text(&mirror)?]);
        daemons.push(Daemon::start(Some(end.name()), &at, 9418)?);
    }
    let push = |dir: &Path, zone: usize| -> anyhow::Result<()> {
        let url = format!("git://{}/mirror.git", wan.ends[zone].v4);
        let mut command = git_command(dir);
        command.args(["push", "--quiet", "--mirror", &url]);
        let status = wan.ends[0].run(|| command.status()).context("git")?;
        anyhow::ensure!(status.success(), "git push --mirror {url}: {status}");
        Ok(())
    };
    let mut pushing = Duration::ZERO;
    for number in 0..PUSHES {
        author.write("main", 1 + number % 3);
        let started = Instant::now();
        (1..ZONES).try_for_each(|zone| push(author.dir(), zone))?;
        pushing += started.elapsed();
    }
    let theirs_ms = pushing.as_secs_f64() * 1000.0 / PUSHES as f64;
    let against = format!("git push --mirror to each zone: {theirs_ms:.0} ms");
    report.ratio(
        "one push, until whoever pushes may go on",
        (each_ms, "ms"),
        against,
        theirs_ms / each_ms,
        Thresholds::new(1.0, 3.0),
    );
    Ok(())
}
