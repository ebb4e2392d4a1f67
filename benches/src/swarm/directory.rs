//! Simulates the content directory, as the tests do: cost per node, and recovery time after nodes leave.

use velo_tests::sim::directory::{Scenario, run};

use crate::report::Report;

const ZONES: usize = 3;

pub(super) fn measure(report: &mut Report, quick: bool) {
    let (nodes, ids) = if quick { (60, 6_000) } else { (1_000, 1_000_000) };
    let name = format!("directory of {ids} ids over {nodes} nodes");
    if !report.is_selected(&name) {
        return;
    }
    // Run the larger simulation first, because the process does not return freed memory to the system.
    let full = run(Scenario { nodes, ids, zones: ZONES, seed: 1 });
    let half = run(Scenario { nodes: nodes / 2, ids: ids / 2, zones: ZONES, seed: 1 });
    report.info(&format!("{name}: a node has sent"), full.sent_bytes / 1e3, "KB");
    report.info("the same: a node's memory", full.memory_bytes / 1e3, "KB");
    let growth = full.entries / half.entries;
    report.at_most("the same: entries of a node, against half of both", growth, "×", 1.05, 1.0);
    let found_s = full.all_found.as_secs_f64();
    report.at_most("the same: all found after a tenth has left", found_s, "s", 30.0, 10.0);
}
