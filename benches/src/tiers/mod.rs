//! The area `tiers`: latency of each tier, the cost of a failed tier, and read amplification at the origin.

mod cold;
mod lookups;
mod once;

use std::path::Path;

use crate::report::Report;

/// Measures the whole area.
pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    lookups::measure(report, quick)?;
    once::measure(report, quick)?;
    cold::measure(report, quick)
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a path in UTF-8")
}
