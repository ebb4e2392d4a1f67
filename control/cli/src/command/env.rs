//! `velo env`: Python and Node environments from packages that the cluster builds once.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::json;
use velo_api::{RefsQuery, routes};
use velo_context::interrupt::Interrupt;
use velo_context::node::Node;
use velo_context::output::{self, count};
use velo_env::{Cluster, Options, Project, Summary};
use velo_peers::refs::{ENVIRONMENTS, is_package};

use crate::environments::{NodeCluster, PoolOption};

/// Create Python and Node environments from packages that the cluster builds once
#[derive(Debug, clap::Subcommand)]
pub enum Env {
    /// Create or update .venv and node_modules from uv.lock, pylock.toml, requirements.txt or package-lock.json
    Sync {
        #[command(flatten)]
        project: ProjectOptions,
        /// Copy files instead of linking them, so that they can be edited
        #[arg(long)]
        copy: bool,
    },
    /// Write the tree of each package to velo.lock, which `velo env sync` then uses
    Lock(ProjectOptions),
    Prune(Prune),
}

/// The options of `sync` and `lock`.
#[derive(Debug, clap::Args)]
pub struct ProjectOptions {
    /// Directory of the project, or one inside it
    #[arg(default_value = ".")]
    dir: PathBuf,
    /// Python interpreter: a version or a path
    #[arg(long)]
    python: Option<String>,
    /// Omit development dependencies
    #[arg(long)]
    no_dev: bool,
    /// Include these optional dependencies of uv.lock
    #[arg(long, value_name = "NAME")]
    extra: Vec<String>,
    /// Include this dependency group of uv.lock
    #[arg(long, value_name = "NAME")]
    group: Vec<String>,
    /// Include all members of a uv workspace
    #[arg(long)]
    all_packages: bool,
    /// Include all optional dependencies of uv.lock
    #[arg(long)]
    all_extras: bool,
    /// Install this member of a uv workspace
    #[arg(long, value_name = "NAME")]
    package: Vec<String>,
    /// Install only the dependencies of a uv project
    #[arg(long)]
    no_install_project: bool,
    /// Fail if uv.lock does not match pyproject.toml
    #[arg(long)]
    locked: bool,
    /// Make a venv that can be moved. Its commands then start through /bin/sh
    #[arg(long, env = "UV_VENV_RELOCATABLE", value_parser = clap::builder::FalseyValueParser::new())]
    relocatable: bool,
    /// Also share builds from source and the results of install scripts. They run outside the project
    #[arg(long)]
    share_builds: bool,
    /// Give shared builds this further environment variable, and make it a part of their keys
    #[arg(long, value_name = "NAME")]
    build_env: Vec<String>,
    /// Build from source again, without caches, and replace the shared builds
    #[arg(long)]
    rebuild: bool,
    /// Run no install scripts of npm
    #[arg(long)]
    ignore_scripts: bool,
    /// Share builds, but only under this label, for example for other system libraries
    #[arg(long, value_name = "LABEL")]
    variant: Option<String>,
    /// Hash the files in the pool, even if their timestamps show no change
    #[arg(long)]
    checksum: bool,
    /// Take over the build of a node that has not responded for this time
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = humantime::parse_duration)]
    takeover_after: Duration,
    #[command(flatten)]
    pool: PoolOption,
}

/// Remove the trees of the pool that no environment or tenant uses
#[derive(Debug, clap::Args)]
pub struct Prune {
    /// Also remove trees that environments link to. These environments keep working
    #[arg(long)]
    all: bool,
    /// Also remove the cluster's names of packages that no running node has
    #[arg(long)]
    names: bool,
    #[command(flatten)]
    pool: PoolOption,
}

impl Env {
    pub fn run(self, node: &Node) -> Result<()> {
        match self {
            Self::Sync { project, copy } => project.run(node, copy, |project| project.sync(), describe_sync),
            Self::Lock(project) => project.run(node, false, |project| project.lock(), describe_lock),
            Self::Prune(prune) => prune.run(node),
        }
    }
}

impl ProjectOptions {
    fn run(
        self,
        node: &Node,
        copy: bool,
        action: fn(&Project<'_>) -> Result<Vec<Summary>>,
        describe: fn(&Summary) -> String,
    ) -> Result<()> {
        let started = Instant::now();
        let options = Options {
            python: self.python,
            no_dev: self.no_dev,
            extras: self.extra,
            groups: self.group,
            all_packages: self.all_packages,
            all_extras: self.all_extras,
            packages: self.package,
            no_install_project: self.no_install_project,
            locked: self.locked,
            relocatable: self.relocatable,
            share_builds: self.share_builds || self.variant.is_some(),
            build_variables: self.build_env,
            rebuild: self.rebuild,
            ignore_scripts: self.ignore_scripts,
            variant: self.variant,
            copy,
            checksum: self.checksum,
            takeover_timeout: self.takeover_after,
        };
        let pool = self.pool.open()?;
        let cluster = NodeCluster::new(node, Interrupt::catch()?);
        let summaries = action(&Project::open(&self.dir, &cluster, &pool, &options)?)?;
        for summary in summaries.iter().filter(|summary| !summary.written.messages.is_empty()) {
            node.output.note(&summary.written.messages);
        }
        for reason in summaries.iter().filter_map(|summary| summary.written.copy_reason.as_ref()) {
            node.output.note(format!("packages were copied, because {reason}"));
        }
        let received_bytes = cluster.received_bytes();
        let seconds = started.elapsed().as_secs_f64();
        let result = json!({ "ok": true, "environments": summaries, "received_bytes": received_bytes, "seconds": seconds });
        node.output.result(&result, || {
            let lines: Vec<_> = summaries.iter().map(describe).collect();
            format!(
                "{}\nDone in {}, {} received.",
                lines.join("\n"),
                output::seconds(seconds),
                output::bytes(received_bytes)
            )
        })
    }
}

fn describe_sync(Summary { path, trees, work, written, handed_over, .. }: &Summary) -> String {
    if handed_over.is_some() {
        return format!("{path}: installed without shared packages");
    }
    let files = match (written.linked_files, written.copied_files) {
        (0, 0) => "up to date".into(),
        (linked, 0) => format!("{} linked", count(linked, "file")),
        (linked, copied) => format!("{} copied, {linked} linked", count(copied, "file")),
    };
    format!("{path}: {}, {} built here, {files}", count(*trees, "tree"), work.built)
}

fn describe_lock(Summary { source, platform, trees, work, .. }: &Summary) -> String {
    format!("velo.lock: {} for {source} on {platform}, {} built here", count(*trees, "tree"), work.built)
}

impl Prune {
    fn run(self, node: &Node) -> Result<()> {
        let removed_names = if self.names { remove_unused_names(node)? } else { 0 };
        let pruned = self.pool.open()?.prune(self.all)?;
        let mut result = json!(pruned);
        (result["ok"], result["removed_names"]) = (true.into(), removed_names.into());
        node.output.result(&result, || {
            let names =
                if self.names { format!(" and {}", count(removed_names, "name")) } else { String::new() };
            let trees = count(pruned.removed, "tree");
            let freed = output::bytes(pruned.freed_bytes);
            format!("Removed {trees}{names}: {freed} freed, {} in use.", count(pruned.kept, "tree"))
        })
    }
}

/// Claims of running builds are removed too, which at worst repeats a build.
fn remove_unused_names(node: &Node) -> Result<u64> {
    let cluster = NodeCluster::new(node, Interrupt::never());
    let mut names = node.control()?.send(routes::ListRefs::request(&RefsQuery::prefix(ENVIRONMENTS)))?;
    // Users may have names with the same prefix.
    names.retain(|view| is_package(&view.name));
    let ids = names.iter().map(|view| view.id.parse()).collect::<Result<Vec<_>, _>>()?;
    let mut removed = 0;
    for (view, _) in names.iter().zip(cluster.available(&ids)?).filter(|(_, is_available)| !is_available) {
        cluster.remove_name(&view.name, Some(view.version))?;
        removed += 1;
    }
    Ok(removed)
}
