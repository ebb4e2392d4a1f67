//! Interleaves the runs of several tools, so that changes in machine load affect all of them alike.

use std::fs;
use std::path::Path;

use anyhow::Context as _;

use crate::timing::{Timing, median_run};
use crate::warm_memory::with_warm_memory;

/// A tool's name, and one run of it.
pub type Contender<'a> = (&'static str, Box<dyn FnMut() -> anyhow::Result<Timing> + 'a>);

/// Runs every tool `count` times and returns their medians. Each run gets `writes_bytes` of warm memory. The
/// order changes with every round, so that no tool always follows the same other one.
pub fn rounds(count: usize, writes_bytes: u64, mut tools: Vec<Contender<'_>>) -> anyhow::Result<Vec<Timing>> {
    let mut timings = vec![Vec::new(); tools.len()];
    for round in 0..count {
        let mut order: Vec<usize> = (0..tools.len()).collect();
        if round % 2 == 1 {
            order.reverse();
        }
        for at in order {
            let (name, run) = &mut tools[at];
            timings[at].push(with_warm_memory(writes_bytes, run)?.with_context(|| (*name).to_owned())?);
        }
    }
    Ok(timings.iter().map(|runs| median_run(runs)).collect())
}

/// The rate of a run that moved `bytes`.
pub fn gb_per_s(bytes: u64, timing: Timing) -> f64 {
    bytes as f64 / 1e9 / timing.seconds
}

/// Removes the output of a run.
pub fn remove(path: &Path) {
    let _ = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
}
