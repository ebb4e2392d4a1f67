//! Simulates hundreds of nodes that concurrently request a file that only an origin has, with the nodes' real
//! logic.

use std::thread;
use std::time::Instant;

use anyhow::Context as _;
use velo_tests::sim::cold::{Outcome, Scenario, World};
use velo_tests::sim::swarm::GBIT;

use crate::report::Report;

const BYTES: u64 = 140_000_000_000;
const NODES: usize = 512;
/// Unit of transfer between nodes. It is larger than a piece, because the nodes together need 68 million pieces.
const UNIT_BYTES: u64 = 32 << 20;

pub(super) fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let nodes = if quick { 40 } else { NODES };
    let name = format!("simulated, {nodes} nodes, 140 GB from an origin of 10 Gbit/s");
    if !report.is_selected(&name) {
        return Ok(());
    }
    let healthy = Scenario::new(1, BYTES, nodes, 10.0 * GBIT, 100.0 * GBIT);
    let healthy = Scenario { unit_bytes: UNIT_BYTES, ..healthy };
    let settings = [(healthy.clone(), ""), (healthy.with_crashes(), ", a tenth of them lost")];
    let outcomes: Vec<(Outcome, f64)> = thread::scope(|scope| {
        let simulate = |setting: &Scenario| {
            let started = Instant::now();
            (World::new(setting.clone()).run(20.0 * setting.bound_s()), started.elapsed().as_secs_f64())
        };
        let runs: Vec<_> =
            settings.iter().map(|(setting, _)| scope.spawn(move || simulate(setting))).collect();
        runs.into_iter().map(|run| run.join().expect("a simulation panicked")).collect()
    });
    for ((setting, fault), (outcome, elapsed_s)) in settings.iter().zip(outcomes) {
        let makespan_s =
            outcome.makespan_s.with_context(|| format!("{name}{fault}: a node did not finish"))?;
        let limit = if fault.is_empty() { 1.02 } else { 1.1 };
        report.at_most(
            &format!("{name}{fault}: origin's bytes read"),
            outcome.amplification,
            "×",
            limit,
            1.01,
        );
        let ratio = makespan_s / setting.bound_s();
        report.at_most(&format!("{name}{fault}: time / bound"), ratio, "×", 1.15, 1.05);
        report.note(format!("{name}{fault}: {makespan_s:.1} s; simulated in {elapsed_s:.0} s"));
    }
    Ok(())
}
