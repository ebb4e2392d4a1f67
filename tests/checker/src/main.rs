//! Checks the promises of `docs/reference/retention.md` after random operations and faults.
//!
//! `generator` chooses the operations of a seed, and `run` performs them in a `world`, through `client`. `model`
//! derives from their results what must stay and what must go, and `oracle` compares that with the `disks`.
//! `campaign` runs each seed in a process of its own.

mod campaign;
mod client;
mod content;
mod disks;
mod generator;
mod manifest;
mod model;
mod operation;
mod oracle;
mod processes;
mod report;
mod run;
mod simulated;
mod world;

use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;

use crate::campaign::{Campaign, WorldKind};
use crate::generator::Scale;
use crate::processes::Processes;
use crate::report::Report;

/// Relays run above 32 nodes. A large file is too large for a pack.
const SIMULATED: Scale = Scale {
    nodes: &[(2, 8), (3, 40), (4, 25), (5, 14), (7, 10), (12, 2), (40, 1)],
    max_nodes: 48,
    large_file_bytes: 132 << 10,
    imports_trees: false,
    steps: 40,
};

/// A large file has two pieces, so that `velo get` keeps it in place. The size of a tensor's delta varies by about 1 KiB
/// with its content. It must not straddle the end of a block, or the repeated job seems to grow.
const PROCESSES: Scale = Scale {
    nodes: &[(3, 3), (4, 2), (5, 1)],
    max_nodes: 12,
    large_file_bytes: 1104 << 10,
    imports_trees: true,
    steps: 40,
};

fn main() -> Result<ExitCode> {
    let campaign = Campaign::parse();
    let Some(seed) = campaign.child else { return campaign.run() };
    let is_live = campaign.trace;
    let report = match campaign.world {
        WorldKind::Simulated => {
            simulated::run(seed, async move |world| run::run(world, seed, &SIMULATED, is_live).await)
        }
        WorldKind::Processes => run_processes(seed, is_live)?,
    };
    println!("{}", serde_json::to_string(&report)?);
    Ok(ExitCode::SUCCESS)
}

#[tokio::main(flavor = "current_thread")]
async fn run_processes(seed: u64, is_live: bool) -> Result<Report> {
    // One more node restores the backup.
    let mut world = Processes::new(PROCESSES.max_nodes + 1)?;
    let report = run::run(&mut world, seed, &PROCESSES, is_live).await;
    if std::env::var_os("VELO_LOG").is_some() {
        world.print_logs();
    }
    Ok(report)
}
