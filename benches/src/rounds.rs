//! Runs several tools in turn, so that all of them see the same machine.

use std::fs;
use std::io::Write as _;
use std::path::Path;

use anyhow::Context as _;
use velo_fabric::pool::{Pool, PoolOptions};
use velo_object::PageBuffer;

use crate::timing::{Taken, median_run};

/// A tool's name, and one run of it.
pub type Contender<'a> = (&'static str, Box<dyn FnMut() -> anyhow::Result<Taken> + 'a>);

/// Runs every tool `count` times and returns their medians. Each run finds `writes_bytes` of memory that was just in use in the tmpfs `scratch`.
/// The order changes with every round: a virtual machine gives memory back meanwhile, and the tool after the slowest one would always find the least.
pub fn rounds(
    count: usize,
    scratch: &Path,
    writes_bytes: u64,
    mut tools: Vec<Contender<'_>>,
) -> anyhow::Result<Vec<Taken>> {
    let mut taken = vec![Vec::new(); tools.len()];
    for round in 0..count {
        let mut order: Vec<usize> = (0..tools.len()).collect();
        if round % 2 == 1 {
            order.reverse();
        }
        for at in order {
            let (name, run) = &mut tools[at];
            touch_memory(scratch, writes_bytes)?;
            taken[at].push(run().with_context(|| (*name).to_owned())?);
        }
    }
    Ok(taken.iter().map(|runs| median_run(runs)).collect())
}

/// Fills `bytes` of the tmpfs and frees them. A virtual machine gives free memory back to its host after some seconds, and
/// the tool that takes it next would pay several times its own work for getting it back.
fn touch_memory(scratch: &Path, bytes: u64) -> anyhow::Result<()> {
    // Large pages come from other parts of the memory than small ones.
    drop(Pool::with(PoolOptions { bytes: bytes.max(1 << 20), huge_pages: true, populate: true })?);
    let mut file = tempfile::tempfile_in(scratch)?;
    let zeros = PageBuffer::new(1 << 20);
    for _ in 0..bytes.div_ceil(zeros.len() as u64) {
        file.write_all(&zeros)?;
    }
    Ok(())
}

/// The rate of a run that moved `bytes`.
pub fn gb_per_s(bytes: u64, taken: Taken) -> f64 {
    bytes as f64 / 1e9 / taken.seconds
}

/// Removes what a run has written.
pub fn remove(path: &Path) {
    let _ = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
}
