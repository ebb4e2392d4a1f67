//! Measures CI jobs in three zones, through a mirror and directly. The forge is 80 ms away from each zone, and so are
//! the other zones. Its repository has 20,000 refs, and gets a push every second.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use velo_tests::forge::Forge;
use velo_tests::gate::{Backend, Gate};
use velo_tests::namespaces::End;
use velo_tests::repository::{Author, git};
use velo_tests::{Cluster, Settings, wait_until};

use crate::report::Report;
use crate::timing::median;
use crate::wan::{Link, Wan};

const ROW: &str = "jobs at a mirror";
const ZONES: usize = 3;
const LINK: Link =
    Link { mbit: 100, delay: Duration::from_millis(40), queue: Duration::from_millis(100), loss: 0.0 };
const PULL_REQUESTS: usize = 20_000;
const PUSH_INTERVAL: Duration = Duration::from_secs(1);
const JOB_INTERVAL: Duration = Duration::from_millis(700);

/// Even jobs clone the default branch. Odd ones fetch its newest commit by its id, as `actions/checkout` does. Returns
/// the job's seconds.
fn job(number: usize, url: &str, origin: &Path, scratch: &Path) -> anyhow::Result<f64> {
    let dir = tempfile::tempdir_in(scratch)?;
    let commit = git(origin, &["rev-parse", "main"]);
    let url = url.replace("://", &format!("://job:{number}@"));
    let started = Instant::now();
    if number.is_multiple_of(2) {
        git(dir.path(), &["clone", "--quiet", "--bare", "--depth=1", &url, "."]);
    } else {
        git(dir.path(), &["init", "--quiet", "--bare"]);
        git(dir.path(), &["fetch", "--quiet", "--no-tags", "--depth=1", &url, commit.trim()]);
    }
    Ok(started.elapsed().as_secs_f64())
}

/// Starts jobs in turn in each zone, with its URL, while the forge gets pushes. Returns their seconds.
fn run_jobs(
    count: usize,
    zones: &[(&End, String)],
    author: &mut Author,
    scratch: &Path,
) -> anyhow::Result<Vec<f64>> {
    let is_done = AtomicBool::new(false);
    let origin = &author.dir().to_owned();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Relaxed) {
                let next = Instant::now() + PUSH_INTERVAL;
                author.write("main", 1);
                std::thread::sleep(next.saturating_duration_since(Instant::now()));
            }
        });
        let start = |number: usize| {
            std::thread::sleep(JOB_INTERVAL);
            let (end, url) = &zones[number % zones.len()];
            scope.spawn(move || end.run(|| job(number, url, origin, scratch)))
        };
        let jobs: Vec<_> = (0..count).map(start).collect();
        let results: Vec<_> =
            jobs.into_iter().map(|job| job.join().ok().context("a job has failed")?).collect();
        is_done.store(true, Relaxed);
        results.into_iter().collect()
    })
}

pub(super) fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    if !report.is_selected(ROW) {
        return Ok(());
    }
    let wan = match Wan::new(ZONES as u8 + 1, LINK) {
        Ok(wan) => wan,
        Err(error) => {
            report.note(format!("{ROW}: tun devices or namespaces cannot be made here: {error}"));
            return Ok(());
        }
    };
    let (forge_end, ends) = wan.ends.split_first().context("an end")?;
    let settings = |at: usize| Settings {
        extra: "[repositories]\nlisten = \"127.0.0.1:0\"\n".to_owned(),
        environment: vec![("VELO_NODE_ZONE", format!("zone{at}"))],
        ..Settings::default()
    };
    let cluster = Cluster::within_zones(ends, settings);
    let count = if quick { 6 } else { 100 };
    let scratch = cluster.scratch.path();
    let mut author = Author::new(&cluster.path("forge/team/private.git"), 5);
    author.write("main", 400);
    let commits = git(author.dir(), &["rev-list", "main"]);
    let refs = commits
        .lines()
        .cycle()
        .zip(0..PULL_REQUESTS)
        .map(|(id, number)| format!("{id} refs/pull/{number}/head\n"));
    std::fs::write(author.dir().join("packed-refs"), refs.collect::<String>())?;
    git(author.dir(), &["gc", "--quiet"]);
    let gate = forge_end
        .run(|| Gate::start(forge_end.v4, Backend::Server(Forge::start(&cluster.path("forge")).url.clone())));
    gate.state.lock().admitted = (0..=count).map(|number| format!("job:{number}")).collect();
    let url = format!("{}/team/private.git", gate.url);
    cluster.nodes[0].ok(&["repo", "add", &url.replace("://", &format!("://job:{count}@")), "--follow"]);
    let mut direct = Vec::new();
    let mut mirrored = Vec::new();
    for (end, node) in ends.iter().zip(&cluster.nodes) {
        wait_until("the first copy is everywhere", || {
            node.run(&["repo", "fetch", "team/private"]).status.success()
        });
        direct.push((end, url.clone()));
        mirrored.push((end, format!("http://{}/team/private.git", node.git().context("a Git port")?)));
    }
    let mut measure = |name: &str, zones: &[(&End, String)]| {
        gate.state.lock().sent_bytes = 0;
        let seconds = run_jobs(count, zones, &mut author, scratch)?;
        let sent_mb = gate.state.lock().sent_bytes as f64 / 1e6;
        report.info(&format!("{ROW}: the forge sends, {name}"), sent_mb, "MB");
        report.info(&format!("{ROW}: slowest job, {name}"), seconds.iter().copied().fold(0.0, f64::max), "s");
        report.info(&format!("{ROW}: median job, {name}"), median(seconds), "s");
        anyhow::Ok(sent_mb)
    };
    let mirrored_mb = measure("with the mirror", &mirrored)?;
    cluster.nodes[0].ok(&["repo", "remove", "team/private"]);
    let share = mirrored_mb / measure("without it", &direct)?;
    report.at_most(&format!("{ROW}: {count} jobs, share of the forge's bytes"), share, "×", 0.2, 0.05);
    Ok(())
}
