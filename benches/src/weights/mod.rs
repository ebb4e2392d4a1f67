//! The area `weights`: transfers of real models and of their new versions.

mod coding;
mod deltas;
mod models;
mod publish;

use std::path::Path;

use velo_tests::Settings;

use crate::report::Report;

/// Inputs that all rows of a run share.
struct Run<'a> {
    /// A folder in a tmpfs.
    scratch: &'a Path,
    rounds: usize,
    quick: bool,
}

impl Run<'_> {
    /// Returns the settings of a default node with its store in the scratch folder.
    fn settings(&self) -> Settings {
        Settings { within: Some(self.scratch.to_owned()), ..Settings::default() }
    }
}

/// Measures the whole area.
pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let scratch = tempfile::Builder::new().prefix("velo-bench-").tempdir_in("/dev/shm")?;
    let run = Run { scratch: scratch.path(), rounds: if quick { 3 } else { 5 }, quick };
    coding::rows(report, &run)?;
    deltas::rows(report, &run)?;
    publish::rows(report, &run)?;
    Ok(())
}
