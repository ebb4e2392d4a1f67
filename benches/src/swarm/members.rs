//! Simulates membership, as the tests do, but with more seeds.

use std::time::Duration;

use velo_tests::sim::members::{Scenario, death, frozen, partition};

use crate::report::Report;

const NODES: usize = 16;

/// Returns the 99th percentile in seconds.
fn p99(mut samples: Vec<Duration>) -> f64 {
    samples.sort_unstable();
    samples[(samples.len() * 99).div_ceil(100) - 1].as_secs_f64()
}

pub(super) fn measure(report: &mut Report, quick: bool) {
    let (seeds, hours) = if quick { (10, 1) } else { (200, 24) };
    let name = "16 nodes: a dead one is known everywhere, p99";
    if report.is_selected(name) {
        let detection_times = (0..seeds).flat_map(|seed| death(Scenario::datacentre(NODES, seed))).collect();
        report.at_most(name, p99(detection_times), "s", 10.0, 5.0);
    }
    let name = format!("16 nodes, one frozen 2 s of 10, {hours} h: deaths");
    if report.is_selected(&name) {
        let (deaths, _) = frozen(Scenario::datacentre(NODES, 1), Duration::from_hours(hours));
        report.at_most(&name, deaths as f64, "", 0.0, 0.0);
    }
    let name = "16 nodes: one view after a partition, p99";
    if report.is_selected(name) {
        let recovery_times = (0..seeds).map(|seed| partition(Scenario::datacentre(NODES, seed))).collect();
        report.at_most(name, p99(recovery_times), "s", 15.0, 5.0);
    }
}
