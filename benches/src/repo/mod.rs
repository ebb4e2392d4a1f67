//! The area `repo`: measures push latency, traffic between zones, and initial replication of Git
//! repositories.

mod clones;
mod first;
mod jobs;
mod pushes;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use velo_tests::Node;
use velo_tests::repository::{assert_same_repository, git, refs};

use crate::report::Report;

/// Maximum wait for a replica.
const TIMEOUT: Duration = Duration::from_mins(5);

pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    first::measure(report, quick)?;
    clones::measure(report, quick)?;
    jobs::measure(report, quick)?;
    pushes::measure(report, quick)
}

fn text(path: &Path) -> anyhow::Result<&str> {
    path.to_str().context("a path in UTF-8")
}

/// Returns the path of a repository on a node.
fn replica_path(node: &Node, name: &str) -> PathBuf {
    node.dir.join(format!("data/repositories/{name}.git"))
}

/// Waits until all nodes have the refs of `origin`, and returns the seconds since `started`.
fn wait_for_all(nodes: &[Node], origin: &Path, name: &str, started: Instant) -> anyhow::Result<f64> {
    let expected = refs(origin);
    for node in nodes {
        let replica = replica_path(node, name);
        while !replica.is_dir() || refs(&replica) != expected {
            ensure!(
                started.elapsed() < TIMEOUT,
                "a replica is behind after {TIMEOUT:?}: {}",
                node.log_tail()
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }
    Ok(started.elapsed().as_secs_f64())
}

fn check_all(nodes: &[Node], origin: &Path, name: &str) {
    nodes.iter().for_each(|node| assert_same_repository(origin, &replica_path(node, name)));
}

/// Bytes of all packs.
fn pack_bytes(repository: &Path) -> anyhow::Result<u64> {
    let counts = git(repository, &["count-objects", "-v"]);
    let size = counts.lines().find_map(|line| line.strip_prefix("size-pack: "));
    Ok(size.context("git reported no pack size")?.parse::<u64>()? * 1024)
}
