//! Git repositories: how soon a push is everywhere and what it costs between zones, and how long the first copy takes.

mod first;
mod pushes;
mod wan;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use velo_tests::Node;
use velo_tests::repository::{assert_same_repository, git, refs};

use crate::report::Report;

/// Nothing takes longer than this.
const PATIENCE: Duration = Duration::from_secs(300);

pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    first::measure(report, quick)?;
    pushes::measure(report, quick)
}

fn text(path: &Path) -> anyhow::Result<&str> {
    path.to_str().context("a path in UTF-8")
}

/// Where a node has a repository.
fn copy(node: &Node, name: &str) -> PathBuf {
    node.dir.join(format!("data/repositories/{name}.git"))
}

/// Waits until all nodes have the refs of `origin`; seconds since `began`.
fn wait_for_all(nodes: &[Node], origin: &Path, name: &str, began: Instant) -> anyhow::Result<f64> {
    let wanted = refs(origin);
    for node in nodes {
        let here = copy(node, name);
        while !here.is_dir() || refs(&here) != wanted {
            ensure!(
                began.elapsed() < PATIENCE,
                "a replica is behind after {PATIENCE:?}: {}",
                node.log_tail()
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }
    Ok(began.elapsed().as_secs_f64())
}

fn check_all(nodes: &[Node], origin: &Path, name: &str) {
    nodes.iter().for_each(|node| assert_same_repository(origin, &copy(node, name)));
}

/// Bytes of all packs.
fn pack_bytes(repository: &Path) -> anyhow::Result<u64> {
    let counts = git(repository, &["count-objects", "-v"]);
    let size = counts.lines().find_map(|line| line.strip_prefix("size-pack: "));
    Ok(size.context("git says how large packs are")?.parse::<u64>()? * 1024)
}
