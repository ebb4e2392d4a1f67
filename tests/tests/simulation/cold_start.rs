//! Simulated cold starts: the time until all nodes have a file from the origin, and the read amplification.

use velo_tests::full;
use velo_tests::sim::cold::{Outcome, Scenario, World};
use velo_tests::sim::swarm::GBIT;

/// Uses a file of 8 GiB. `velo-benches tiers` simulates 140 GB and 512 nodes.
fn scenario(nodes: usize) -> Scenario {
    let scenario = Scenario::new(1, 8 << 30, nodes, 10.0 * GBIT, 100.0 * GBIT);
    Scenario { unit_bytes: 8 << 20, ..scenario }
}

fn run(scenario: &Scenario) -> (Outcome, f64) {
    let outcome = World::new(scenario.clone()).run(20.0 * scenario.bound_s());
    let makespan_s = outcome.makespan_s.unwrap_or_else(|| panic!("not all have it: {outcome:?}"));
    let ratio = makespan_s / scenario.bound_s();
    println!("{} nodes: {ratio:.3} × the bound, {outcome:?}", scenario.nodes);
    (outcome, ratio)
}

#[test]
fn an_origin_is_read_once_and_never_waits() {
    for nodes in if full() { vec![8, 24, 64] } else { vec![8, 24] } {
        let (outcome, ratio) = run(&scenario(nodes));
        assert!(ratio <= 1.15, "{nodes} nodes: {ratio}");
        assert!(outcome.amplification <= 1.02, "{nodes} nodes: {outcome:?}");
    }
}

#[test]
fn only_the_runs_of_crashed_readers_are_read_again() {
    let (outcome, _) = run(&scenario(24).with_crashes());
    assert!(outcome.amplification <= 1.1, "{outcome:?}");
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let scenario = scenario(12).with_crashes();
    assert_eq!(World::new(scenario.clone()).run(600.0), World::new(scenario).run(600.0));
}
