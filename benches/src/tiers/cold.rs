//! Hundreds of nodes want a file at once that only an origin has, in virtual time over the code that nodes run.

use std::thread;
use std::time::Instant;

use anyhow::Context as _;
use velo_tests::sim::cold::{Outcome, Setting, World};
use velo_tests::sim::swarm::GBIT;

use crate::report::Report;

const BYTES: u64 = 140_000_000_000;
const NODES: usize = 512;
/// What is sent as one between nodes: more than a piece, for there are half a million segments to bring.
const UNIT_BYTES: u64 = 32 << 20;

pub(super) fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let nodes = if quick { 40 } else { NODES };
    let name = format!("simulated, {nodes} nodes, 140 GB from an origin of 10 Gbit/s");
    if !report.wants(&name) {
        return Ok(());
    }
    let whole = Setting::new(1, BYTES, nodes, 10.0 * GBIT, 100.0 * GBIT);
    let whole = Setting { unit_bytes: UNIT_BYTES, ..whole };
    let settings = [(whole.clone(), ""), (whole.with_crashes(), ", a tenth of them lost")];
    let outcomes: Vec<(Outcome, f64)> = thread::scope(|scope| {
        let simulate = |setting: &Setting| {
            let began = Instant::now();
            (World::new(setting.clone()).run(20.0 * setting.bound_s()), began.elapsed().as_secs_f64())
        };
        let runs: Vec<_> =
            settings.iter().map(|(setting, _)| scope.spawn(move || simulate(setting))).collect();
        runs.into_iter().map(|run| run.join().expect("a simulation panicked")).collect()
    });
    for ((setting, fault), (outcome, took)) in settings.iter().zip(outcomes) {
        let makespan_s = outcome.makespan_s.with_context(|| format!("{name}{fault}: a node has not all"))?;
        let most = if fault.is_empty() { 1.02 } else { 1.1 };
        report.at_most(
            &format!("{name}{fault}: origin's bytes read"),
            outcome.amplification,
            "×",
            most,
            1.01,
        );
        let ratio = makespan_s / setting.bound_s();
        report.at_most(&format!("{name}{fault}: time / bound"), ratio, "×", 1.15, 1.05);
        report.note(format!("{name}{fault}: {makespan_s:.1} s; simulated in {took:.0} s"));
    }
    Ok(())
}
