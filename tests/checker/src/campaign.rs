//! Runs many seeds, each in a child process, and summarises their reports.

use std::collections::BTreeMap;
use std::ops::Range;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use parking_lot::Mutex;

use crate::report::{Counts, Report, variant_name};

/// The real time after which a seed counts as stuck, as an argument of `timeout`.
const SEED_TIMEOUT: &str = "30m";

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub enum WorldKind {
    /// The real services and stores in paused time
    Simulated,
    /// Real nodes and commands of VELO_EXECUTABLE. Needs root and libfaketime
    Processes,
}

/// Check a cluster's promises after random operations and faults
#[derive(Debug, clap::Parser)]
pub struct Campaign {
    /// Kind of cluster
    pub world: WorldKind,
    /// One seed, or a range such as 0..100 or 100..
    #[arg(long, alias = "seed", default_value = "0..", value_parser = parse_seeds)]
    seeds: Range<u64>,
    /// Start no further seed after this time
    #[arg(long, value_parser = humantime::parse_duration)]
    duration: Option<Duration>,
    /// Number of seeds that run at once
    #[arg(long, default_value_t = 1)]
    jobs: usize,
    /// Print each operation at once. VELO_LOG=info adds the logs of the nodes
    #[arg(long)]
    pub trace: bool,
    /// Continue after a violation, and group the seeds by their violations
    #[arg(long)]
    keep_going: bool,
    /// Run this seed in this process, and print its report as JSON
    #[arg(long, hide = true)]
    pub child: Option<u64>,
}

#[derive(Default)]
struct Summary {
    seeds: usize,
    failed_seeds: usize,
    counts: Counts,
    seeds_by_violation: BTreeMap<String, Vec<u64>>,
}

impl Campaign {
    pub fn run(&self) -> Result<ExitCode> {
        let started_at = Instant::now();
        let seeds = Mutex::new(self.seeds.clone());
        let summary = Mutex::new(Summary::default());
        let next_seed = || {
            let has_time = self.duration.is_none_or(|duration| started_at.elapsed() < duration);
            let continues = has_time && (self.keep_going || summary.lock().failed_seeds == 0);
            seeds.lock().next().filter(|_| continues)
        };
        let work = || {
            while let Some(seed) = next_seed() {
                let report = self.run_child(seed)?;
                self.add(&mut summary.lock(), seed, report);
            }
            anyhow::Ok(())
        };
        std::thread::scope(|scope| {
            let workers = Vec::from_iter((0..self.jobs).map(|_| scope.spawn(work)));
            workers.into_iter().try_for_each(|worker| worker.join().expect("a worker does not panic"))
        })?;

        let Summary { seeds, failed_seeds, counts, seeds_by_violation } = summary.into_inner();
        println!("{counts}");
        for (title, seeds) in seeds_by_violation {
            println!("{title}: {} seeds, such as {:?}", seeds.len(), &seeds[..seeds.len().min(8)]);
        }
        println!("{failed_seeds} of {seeds} seeds failed in {} s.", started_at.elapsed().as_secs());
        Ok(if failed_seeds == 0 && seeds > 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    fn world_name(&self) -> String {
        variant_name(&self.world).to_lowercase()
    }

    fn run_child(&self, seed: u64) -> Result<Report> {
        let mut command = Command::new("timeout");
        // This path leads to the same program even if a build has replaced its file.
        command.args(["--foreground", SEED_TIMEOUT, &format!("/proc/{}/exe", std::process::id())]);
        command.args([&self.world_name(), "--child", &seed.to_string()]);
        if self.trace {
            command.arg("--trace").stderr(Stdio::inherit());
        }
        let output = command.output().context("cannot start the program `timeout`")?;
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        let mut report: Report = serde_json::from_slice(&output.stdout).unwrap_or_default();
        if !output.status.success() {
            report.fail(format!("the run ends with {}", output.status), errors);
        } else if errors.contains("panicked at") {
            report.fail("a task panics".to_owned(), errors);
        }
        Ok(report)
    }

    fn add(&self, summary: &mut Summary, seed: u64, report: Report) {
        summary.seeds += 1;
        summary.counts.add(&report.counts);
        if report.violations.is_empty() {
            return;
        }
        summary.failed_seeds += 1;
        if !self.keep_going && !self.trace {
            println!("{}\n", report.trace.join("\n"));
        }
        for violation in report.violations {
            println!("seed {seed}: {}: {}", violation.title, violation.details);
            summary.seeds_by_violation.entry(violation.title).or_default().push(seed);
        }
        println!("Repeat it with `velo-checker {} --seed {seed} --trace`.\n", self.world_name());
    }
}

fn parse_seeds(text: &str) -> Result<Range<u64>> {
    Ok(match text.split_once("..") {
        Some((first, "")) => first.parse()?..u64::MAX,
        Some((first, end)) => first.parse()?..end.parse()?,
        None => text.parse().map(|seed: u64| seed..seed.saturating_add(1))?,
    })
}
