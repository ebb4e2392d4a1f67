//! The area `fleet`: many real nodes, each behind its own slow link, get one file at the same time. The baselines are
//! the least possible time, libtorrent and the simulator.

mod hosts;
mod idle;
mod nodes;
mod torrent;

use velo_tests::sim::swarm::{Scenario, World};

use self::hosts::{Hosts, Run, Setting};
use self::nodes::Fleet;
use crate::report::{Report, Thresholds};
use crate::timing::median;

const QUICK: Setting = Setting { nodes: 8, mbit: 100, mib: 48, mtu: 9000 };
/// Small enough that the links are the limit even on a slow machine.
const SMALL: Setting = Setting { nodes: 12, mbit: 30, mib: 64, mtu: 9000 };
const MEDIUM: Setting = Setting { nodes: 24, mbit: 40, mib: 192, mtu: 9000 };
const LARGE: Setting = Setting { nodes: 64, mbit: 25, mib: 128, mtu: 1500 };
/// Above this load of the machine, a real run says little about the links.
const MAX_BUSY_PERCENT: f64 = 70.0;

/// Measures the whole area.
pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let (settings, count) = if quick { (vec![QUICK], 1) } else { (vec![SMALL, MEDIUM, LARGE], 3) };
    for setting in settings {
        let name = format!("{} nodes, {} Mbit/s, {} MiB", setting.nodes, setting.mbit, setting.mib);
        let [start, seed, web] =
            ["start", "from a seed", "from a web server"].map(|row| format!("{name}, {row}"));
        if ![&start, &seed, &web].iter().any(|row| report.is_selected(row)) {
            continue;
        }
        let hosts = match Hosts::new(setting) {
            Ok(hosts) => hosts,
            Err(error) => {
                report.note(format!("this area needs root and iproute2: {error:#}"));
                return Ok(());
            }
        };
        let (fleet, start_s) = Fleet::start(&hosts)?;
        report.at_most(&format!("{start}: until all see all"), start_s, "s", 15.0, 5.0);
        if report.is_selected(&web) && [QUICK, MEDIUM].contains(&setting) {
            let runs =
                (0..count).map(|number| fleet.get_from_web(number)).collect::<anyhow::Result<Vec<_>>>()?;
            add_rows(report, &web, setting, &runs, Some([[1.3, 1.1], [1.1, 1.0]]));
        }
        if report.is_selected(&seed) {
            let runs =
                (0..count).map(|number| fleet.get_from_seed(number)).collect::<anyhow::Result<Vec<_>>>()?;
            drop(fleet);
            add_rows(
                report,
                &seed,
                setting,
                &runs,
                (setting == MEDIUM).then_some([[1.25, 1.1], [1.15, 1.02]]),
            );
            compare_with_simulator(report, &seed, setting, &runs);
            if [QUICK, LARGE].contains(&setting) {
                compare_with_libtorrent(report, &seed, &hosts, &runs);
            }
        }
    }
    // The largest fleet may fail on a small machine.
    report.write("fleet")?;
    if quick { Ok(()) } else { idle::measure(report) }
}

fn median_of(runs: &[Run], value: impl Fn(&Run) -> f64) -> f64 {
    median(runs.iter().map(value).collect())
}

/// `bounds` are the limit and the goal of the time, and those of the copies.
fn add_rows(report: &mut Report, name: &str, setting: Setting, runs: &[Run], bounds: Option<[[f64; 2]; 2]>) {
    let rows = [
        ("time / least possible", median_of(runs, |run| run.seconds) / setting.least_seconds()),
        ("copies from the source", median_of(runs, |run| run.copies)),
    ];
    for (number, (row, value)) in rows.into_iter().enumerate() {
        match bounds.filter(|_| setting != QUICK).map(|bounds| bounds[number]) {
            Some([bar, goal]) => report.at_most(&format!("{name}: {row}"), value, "×", bar, goal),
            None => report.info(&format!("{name}: {row}"), value, "×"),
        }
    }
    let deaths = runs.iter().map(|run| run.deaths).sum::<usize>();
    report.at_most(&format!("{name}: live members declared down"), deaths as f64, "", 0.0, 0.0);
    report.info(&format!("{name}: machine busy"), median_of(runs, |run| run.busy_percent), "%");
}

fn compare_with_simulator(report: &mut Report, name: &str, setting: Setting, runs: &[Run]) {
    let simulate = |seed| {
        let scenario = Scenario::one_zone(
            seed,
            setting.bytes(),
            usize::from(setting.nodes) - 1,
            setting.payload_per_s(),
        );
        let outcome = World::new(scenario.clone()).run(100.0 * setting.least_seconds());
        outcome.makespan_s(&scenario).unwrap_or(f64::INFINITY)
    };
    let simulated_s = median((1..=3).map(simulate).collect());
    report.info(
        &format!("{name}: simulated time / least possible"),
        simulated_s / setting.least_seconds(),
        "×",
    );
    let ratio = simulated_s / median_of(runs, |run| run.seconds);
    let row = format!("{name}: error of the simulator");
    let error_percent = 100.0 * (ratio - 1.0).abs();
    if median_of(runs, |run| run.busy_percent) < MAX_BUSY_PERCENT && setting != QUICK {
        report.at_most(&row, error_percent, "%", 15.0, 5.0);
    } else {
        report.info(&row, error_percent, "%");
    }
}

fn compare_with_libtorrent(report: &mut Report, name: &str, hosts: &Hosts, runs: &[Run]) {
    match runs.iter().map(|_| torrent::distribute(hosts)).collect::<anyhow::Result<Vec<_>>>() {
        Ok(theirs) => {
            let [own_s, their_s] = [runs, &theirs].map(|runs| median_of(runs, |run| run.seconds));
            let busy_percent = median_of(&theirs, |run| run.busy_percent);
            let against = format!("libtorrent: {their_s:.1} s, machine {busy_percent:.0} % busy");
            let thresholds =
                if hosts.setting == LARGE { Thresholds::new(1.3, 2.0) } else { Thresholds::new(0.0, 1.0) };
            report.ratio(&format!("{name}: time"), (own_s, "s"), against, their_s / own_s, thresholds);
        }
        Err(error) => report.note(format!("libtorrent (python3-libtorrent): {error:#}")),
    }
}
