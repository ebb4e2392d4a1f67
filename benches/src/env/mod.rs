//! Environments of real projects compared with uv, npm and pnpm, and the start of a tenant.
//!
//! The packages come from the configured registries. `--only` takes `Python`, `Node` or `velo run`.

mod node;
mod python;
mod tenant;
mod workspace;

use crate::report::Report;
use workspace::Workspace;

pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    if report.is_selected("Python") {
        python::rows(report, &mut Workspace::new(quick))?;
    }
    if report.is_selected("Node") {
        node::rows(report, &Workspace::new(quick))?;
    }
    if report.is_selected("velo run") {
        tenant::rows(report, &Workspace::new(quick))?;
    }
    Ok(())
}
