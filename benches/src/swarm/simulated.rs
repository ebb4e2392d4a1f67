//! Simulates distributing a file from one node to many, piece by piece, with velod's planner and announcements.

use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Instant;

use anyhow::Context as _;
use velo_tests::sim::swarm::{FinalState, GBIT, Outcome, Scenario, World, chaos};

use crate::chart::{self, Curve, Scale};
use crate::report::Report;

const MODEL_BYTES: u64 = 140_000_000_000;
/// Most rows move a shard, because a model for 512 nodes would take most of an hour. The start and the end of a swarm take
/// a fixed time, so their limits are the delays that a model may have.
const BYTES: u64 = 20_000_000_000;
const MODEL_BOUND_S: f64 = MODEL_BYTES as f64 / RATE;
const RATE: f64 = 100.0 * GBIT;
const SWARMS: [usize; 3] = [8, 64, 512];

struct Run {
    setting: Scenario,
    outcome: Outcome,
    makespan_s: f64,
    bound_s: f64,
}

impl Run {
    fn ratio(&self) -> f64 {
        self.makespan_s / self.bound_s
    }

    fn delay_s(&self) -> f64 {
        self.makespan_s - self.bound_s
    }
}

/// Runs the simulations in parallel, because each takes minutes. Sharing a core does not affect virtual time.
fn run_all(report: &mut Report, plans: Vec<(String, Scenario)>) -> anyhow::Result<Vec<(String, Run)>> {
    let outcomes: Vec<_> = thread::scope(|scope| {
        let simulate = |setting: &Scenario| {
            let started = Instant::now();
            (World::new(setting.clone()).run(20.0 * setting.bound_s()), started.elapsed())
        };
        let runs: Vec<_> = plans.iter().map(|(_, setting)| scope.spawn(move || simulate(setting))).collect();
        runs.into_iter().map(|run| run.join().expect("a simulation panicked")).collect()
    });
    let mut runs = Vec::new();
    for ((name, setting), (outcome, elapsed)) in plans.into_iter().zip(outcomes) {
        let bound_s = setting.bound_s();
        let makespan_s =
            outcome.makespan_s(&setting).with_context(|| format!("{name}: a healthy node did not finish"))?;
        report.note(format!(
            "{name}: {makespan_s:.2} s, of which {bound_s:.2} s are the bound; simulated in {:.0} s",
            elapsed.as_secs_f64()
        ));
        runs.push((name, Run { setting, outcome, makespan_s, bound_s }));
    }
    Ok(runs)
}

pub(super) fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let swarms = if quick { &SWARMS[..2] } else { &SWARMS[..] };
    let setting = |nodes| Scenario::one_zone(1, if quick { BYTES / 2 } else { BYTES }, nodes, RATE);
    let one_zone = |nodes| format!("simulated, {nodes} nodes in one zone: time beyond the bound");
    let model = "simulated, 140 GB to 64 nodes: time / bound";
    let zones = "simulated, 3 zones of 8 nodes: copies over a WAN link";
    let lossy = if quick { 64 } else { 128 };
    let failures = format!("simulated, {lossy} nodes, 10 % lost, 5 % slow: time beyond the bound");

    let mut plans: Vec<(String, Scenario)> =
        swarms.iter().map(|&nodes| (one_zone(nodes), setting(nodes))).collect();
    plans.push((zones.to_owned(), setting(24).three_zones()));
    plans.push((failures.clone(), setting(lossy).with_failures()));
    plans.extend((!quick).then(|| (model.to_owned(), Scenario::one_zone(1, MODEL_BYTES, 64, RATE))));
    plans.retain(|(name, _)| report.is_selected(name));
    let mut curve = Vec::new();
    for (name, run) in run_all(report, plans)? {
        if name == zones {
            report.at_most(&name, run.outcome.wan_copies, "copies", 1.05, 1.0);
            report.info("the same: time / bound", run.ratio(), "×");
        } else if name == failures {
            report.at_most(&name, run.delay_s(), "s", 0.3 * MODEL_BOUND_S, 0.15 * MODEL_BOUND_S);
        } else if name == model {
            report.at_most(&name, run.ratio(), "×", 1.15, 1.05);
        } else {
            report.at_most(&name, run.delay_s(), "s", 0.15 * MODEL_BOUND_S, 0.05 * MODEL_BOUND_S);
            curve.push((run.setting.nodes.len() - 1, run));
        }
    }
    if !quick && curve.len() == swarms.len() {
        draw(report, &curve)?;
    }
    faults(report, if quick { 20 } else { 200 });
    Ok(())
}

/// Injects random faults, and counts stuck nodes, accepted corrupt pieces and exceeded memory limits.
fn faults(report: &mut Report, seeds: u64) {
    let name = format!("simulated, 16 nodes, faults of {seeds} seeds: nodes that hang");
    if !report.is_selected(&name) {
        return;
    }
    let mut stuck = 0;
    let mut bad = 0;
    let mut over_limit = 0;
    for seed in 0..seeds {
        let setting = chaos(seed);
        let outcome = World::new(setting.clone()).run(600.0);
        stuck += outcome.ends.iter().filter(|end| matches!(end, FinalState::Stuck(_))).count();
        bad += outcome.bad_pieces;
        over_limit += u32::from(!outcome.keeps_limits(&setting));
    }
    report.at_most(&name, stuck as f64, "", 0.0, 0.0);
    report.at_most("the same: damaged pieces that were taken", bad as f64, "", 0.0, 0.0);
    let name = "the same: seeds in which a planner kept more than it may";
    report.at_most(name, f64::from(over_limit), "", 0.0, 0.0);
}

/// Plots time over the number of nodes: Velo, the lower bound, and every node downloading from the source.
fn draw(report: &mut Report, runs: &[(usize, Run)]) -> anyhow::Result<()> {
    let points: Vec<String> = runs.iter().map(|(nodes, _)| nodes.to_string()).collect();
    let curve = |name: &str, metric: &dyn Fn(&(usize, Run)) -> f64| Curve {
        name: name.to_owned(),
        values: runs.iter().map(metric).collect(),
    };
    let curves = [
        curve("Velo", &|(_, run)| run.makespan_s),
        curve("the bound", &|(_, run)| run.bound_s),
        curve("all from the source", &|(nodes, run)| *nodes as f64 * run.setting.size_bytes as f64 / RATE),
    ];
    let title = "20 GB from one node of 100 Gbit/s to many, in seconds (simulated)";
    let path = chart::write("swarm", title, "nodes", Scale::Decades(0, 5), &points, &curves)?;
    if !rasterise(&path) {
        report.note("rsvg-convert (Debian: librsvg2-bin) is missing: the chart is an SVG only");
    }
    Ok(())
}

fn rasterise(svg: &Path) -> bool {
    let mut command = Command::new("rsvg-convert");
    command.args(["--zoom", "2", "--output"]).arg(svg.with_extension("png")).arg(svg);
    command.status().is_ok_and(|status| status.success())
}
