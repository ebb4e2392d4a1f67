//! Simulates replication, as the tests do: a disk is lost, then a zone fails and returns.

use velo_tests::sim::replication::{Scenario, disk_and_zone};

use crate::report::Report;

pub(super) fn measure(report: &mut Report, quick: bool) {
    let (per_zone, ids) = if quick { (4, 200) } else { (20, 1_000) };
    let name = format!("{ids} ids, 3 copies, a disk and a zone lost: moved / lost");
    if !report.is_selected(&name) {
        return;
    }
    let figures = disk_and_zone(Scenario { per_zone, ids, seed: 1 });
    report.at_most(&name, figures.repaired_bytes as f64 / figures.lost_bytes as f64, "×", 1.1, 1.0);
    report.at_most("the same: evictions below the minimum", figures.below_minimum as f64, "", 0.0, 0.0);
    report.info("the same: the disk's copies are back after", figures.disk_repaired.as_secs_f64(), "s");
    report.info("the same: the zone's copies are back after", figures.zone_repaired.as_secs_f64(), "s");
}
