//! Two nodes with their pools, and the projects and caches of one comparison.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use velo_tests::Cluster;

use crate::nodes::pids;
use crate::report::{Report, Thresholds};
use crate::timing::{Timing, median_run, timed};
use crate::tools;

pub struct Workspace {
    pub cluster: Cluster,
    pub quick: bool,
    /// `PATH` of all commands.
    pub path: String,
}

impl Workspace {
    pub fn new(quick: bool) -> Self {
        Self { cluster: Cluster::start(2), quick, path: std::env::var("PATH").unwrap_or_default() }
    }

    fn configure(&self, mut command: Command) -> Command {
        command.current_dir(&self.cluster.scratch).env("PATH", &self.path);
        command.env("UV_CACHE_DIR", self.cluster.path("uv-cache")).env("UV_PYTHON_DOWNLOADS", "never");
        command.env("npm_config_cache", self.cluster.path("npm-cache"));
        command.env("PNPM_HOME", self.cluster.path("pnpm"));
        command.envs(["audit", "fund", "update_notifier"].map(|key| (format!("npm_config_{key}"), "false")));
        command
    }

    pub fn shell(&self, script: &str) -> Command {
        let mut shell = self.configure(Command::new("sh"));
        shell.args(["-ec", script]);
        shell
    }

    /// Runs a script, and returns its output.
    pub fn run(&self, script: &str) -> Result<String> {
        output(&mut self.shell(script))
    }

    pub fn velo(&self, node: usize, arguments: &[&str]) -> Command {
        let mut velo = self.configure(self.cluster.nodes[node].command(arguments));
        velo.env("VELO_POOL", self.cluster.path(&format!("pool{node}")));
        velo
    }

    /// Syncs a project, and returns a number of the result by its JSON pointer.
    pub fn sync(&self, node: usize, project: &str, pointer: &str) -> Result<f64> {
        let result: serde_json::Value =
            output(&mut self.velo(node, &["env", "sync", "--json", project]))?.parse()?;
        result.pointer(pointer).and_then(|value| value.as_f64()).context("a number")
    }

    /// Times a command, with the daemons of one node.
    pub fn time(&self, node: usize, command: &mut Command) -> Result<Timing> {
        timed(&pids(&self.cluster.nodes[node..=node]), || tools::run(command))
    }

    /// Returns the medians of interleaved runs. Each runs in a new copy of `template` at `copy`.
    pub fn compare<const N: usize>(&self, mut commands: [Command; N]) -> Result<[Timing; N]> {
        let mut timings = [(); N].map(|()| Vec::new());
        for _ in 0..if self.quick { 1 } else { 5 } {
            for (command, timings) in commands.iter_mut().zip(&mut timings) {
                // Copies are kept, because ext4 allocates inodes slowly right after many were freed.
                self.run("[ ! -e copy ] || mv copy $(mktemp -d -p .); cp -r template copy")?;
                timings.push(self.time(0, command.current_dir(self.cluster.path("copy")))?);
            }
        }
        Ok(timings.map(|runs| median_run(&runs)))
    }

    /// Returns the disk usage of the last path, without the files that it shares with the others.
    pub fn disk_bytes(&self, paths: &str) -> Result<f64> {
        Ok(self.run(&format!("du -sB1 {paths} | tail -n 1 | cut -f 1"))?.trim().parse()?)
    }

    /// Reports the disk usage of the project `copy` beside `first`.
    pub fn disk_row(&self, report: &mut Report, language: &str) -> Result<()> {
        let percent = 100.0 * self.disk_bytes("first copy")? / self.disk_bytes("first")?;
        report.at_most(&format!("{language}: disk for a second environment"), percent, "%", 5.0, 5.0);
        Ok(())
    }

    /// Reports the traffic of the second node after one small package of `first` has changed.
    pub fn change_row(&self, report: &mut Report, language: &str) -> Result<()> {
        self.sync(0, "first", "/received_bytes")?;
        let megabytes = self.sync(1, "first", "/received_bytes")? / 1e6;
        report.at_most(
            &format!("{language}: received after one small package changed"),
            megabytes,
            "MB",
            2.0,
            2.0,
        );
        Ok(())
    }
}

pub fn speed_row(
    report: &mut Report,
    name: &str,
    ours: Timing,
    (tool, theirs): (&str, Timing),
    thresholds: Thresholds,
) {
    let against = format!("{tool} {:.2} s", theirs.seconds);
    report.ratio(
        &format!("{name}, against {tool}"),
        (ours.seconds, "s"),
        against,
        theirs.seconds / ours.seconds,
        thresholds,
    );
}

fn output(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    ensure!(output.status.success(), "{command:?}: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}
