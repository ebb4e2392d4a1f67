//! The area `swarm`: distribution to up to 512 simulated nodes and to real nodes with rate-limited links.
//! Also simulates membership, the directory and replication.

mod directory;
mod members;
mod real;
mod replication;
mod simulated;
mod zones;

use crate::report::Report;

/// Measures the whole area. The simulations take minutes, so their results are saved before the real nodes
/// run, which may fail.
pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    simulated::measure(report, quick)?;
    members::measure(report, quick);
    replication::measure(report, quick);
    directory::measure(report, quick);
    report.write("swarm")?;
    zones::measure(report, quick)?;
    real::measure(report, quick)
}
