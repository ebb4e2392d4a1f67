//! Compares equal clones with `git http-backend`, and work trees with `git clone --depth 1`.
//!
//! `BENCH_REPOSITORY` is the path or URL of a real repository. Without it, a generated one is used.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use velo_tests::forge::Forge;
use velo_tests::repository::{Author, git, git_command};
use velo_tests::{Cluster, Node, Settings};

use super::{pack_bytes, text};
use crate::report::{Report, Thresholds};
use crate::timing::{median, timed};
use crate::tools;

const CLONES: usize = 20;
const FULL: &str = "CI: 20 equal full clones";
const SHALLOW: &str = "CI: 20 equal shallow clones";
const WORK_TREE: &str = "CI: work tree";
const GOAL: Thresholds = Thresholds::new(1.0, 5.0);

pub(super) fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    if ![FULL, SHALLOW, WORK_TREE].iter().any(|name| report.is_selected(name)) {
        return Ok(());
    }
    let extra = "[repositories]\nlisten = \"127.0.0.1:0\"\n".to_owned();
    let cluster = Cluster::start_with(1, &Settings { extra, ..Settings::default() });
    let node = &cluster.nodes[0];
    let scratch = cluster.scratch.path();
    let origin = cluster.path("ci.git");
    if let Ok(source) = std::env::var("BENCH_REPOSITORY") {
        git(Path::new("."), &["clone", "--quiet", "--bare", &source, text(&origin)?]);
    } else {
        report.note("CI: the repository is generated; BENCH_REPOSITORY selects a real one");
        Author::new(&origin, 1).write("main", if quick { 200 } else { 20_000 });
    }
    // Forges keep bitmaps, which make `git http-backend` much cheaper.
    if !std::fs::read_dir(origin.join("objects/pack"))?
        .flatten()
        .any(|file| file.path().extension() == Some("bitmap".as_ref()))
    {
        git(&origin, &["repack", "-adbq"]);
    }
    report.info("CI: packs of the repository", pack_bytes(&origin)? as f64 / 1e6, "MB");
    node.ok(&["repo", "add", text(&origin)?, "--name", "ci"]);
    let forge = Forge::start(scratch);
    let baseline = format!("{}/ci.git", forge.url);
    let velo = format!("http://{}/ci.git", node.git().context("a Git port")?);
    for (name, option) in [(FULL, "--no-single-branch"), (SHALLOW, "--depth=1")] {
        if !report.is_selected(name) {
            continue;
        }
        let baseline_s = clone_all(scratch, &baseline, option)?;
        let before = server_seconds(node)?;
        let velo_s = clone_all(scratch, &velo, option)?;
        let cpu_s = server_seconds(node)? - before;
        let baseline_cpu_s = std::mem::take(&mut forge.state.lock().cpu_seconds);
        let against = format!("git http-backend: {baseline_cpu_s:.2} s");
        report.ratio(
            &format!("{name}, processor time of the server"),
            (cpu_s, "s"),
            against,
            baseline_cpu_s / cpu_s,
            GOAL,
        );
        report.info(&format!("{name}, time"), velo_s, "s");
        report.info(&format!("{name}, time with git http-backend"), baseline_s, "s");
    }
    if report.is_selected(WORK_TREE) { work_trees(report, node, scratch, &baseline) } else { Ok(()) }
}

/// Returns the processor time of the daemons and their finished children.
fn server_seconds(node: &Node) -> anyhow::Result<f64> {
    let mut ticks = 0.0;
    for pid in [node.velod_pid(), node.control_pid()] {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
        let fields = stat.rsplit_once(") ").context("a process status")?.1.split(' ');
        ticks += fields.skip(11).take(4).map(str::parse::<f64>).sum::<Result<f64, _>>()?;
    }
    Ok(ticks / rustix::param::clock_ticks_per_second() as f64)
}

/// Returns the seconds of concurrent clones.
fn clone_all(scratch: &Path, url: &str, option: &str) -> anyhow::Result<f64> {
    let dir = tempfile::tempdir_in(scratch)?;
    let start = |index: usize| {
        git_command(dir.path()).args(["clone", "--quiet", "--bare", option, url, &index.to_string()]).spawn()
    };
    let timing = timed(&[], || {
        for mut child in (0..CLONES).map(start).collect::<Result<Vec<_>, _>>()? {
            ensure!(child.wait()?.success(), "git clone {url}");
        }
        Ok(())
    });
    Ok(timing?.seconds)
}

fn work_trees(report: &mut Report, node: &Node, scratch: &Path, url: &str) -> anyhow::Result<()> {
    let seconds = |command: &mut Command| timed(&[], || tools::run(command)).map(|timing| timing.seconds);
    let get = |age: u32| {
        seconds(
            node.command(&["get", "--delete", &format!("repo://ci@HEAD~{age}")]).arg(scratch.join("tree")),
        )
    };
    let first_s = get(3)?;
    let mut next = Vec::new();
    let mut clones = Vec::new();
    for age in (0..3).rev() {
        next.push(get(age)?);
        clones.push(seconds(git_command(scratch).args([
            "clone",
            "--quiet",
            "--depth=1",
            url,
            &format!("clone{age}"),
        ]))?);
    }
    // Git may convert line endings.
    let mut diff = Command::new("diff");
    tools::run(diff.current_dir(scratch).args([
        "-rq",
        "--no-dereference",
        "--strip-trailing-cr",
        "-x",
        ".git",
        "tree",
        "clone0",
    ]))?;
    let next_s = median(next);
    let clone_s = median(clones);
    report.info(&format!("{WORK_TREE} by velo get, first commit"), first_s, "s");
    let against = format!("git clone --depth 1: {clone_s:.2} s");
    report.ratio(
        &format!("{WORK_TREE} by velo get, next commit"),
        (next_s, "s"),
        against,
        clone_s / next_s,
        GOAL,
    );
    Ok(())
}
