//! Simulated distribution: its duration compared with the lower bound, and its behaviour under faults.

use velo_tests::full;
use velo_tests::sim::swarm::{FinalState, GBIT, Outcome, Scenario, World, chaos};

const BYTES: u64 = 140_000_000_000;
const RATE: f64 = 100.0 * GBIT;
/// Unit of transfer. `velo-benches swarm` simulates up to 2,000 nodes, and single pieces for small swarms.
const UNIT_BYTES: u64 = 32 << 20;

fn one_zone(seed: u64, pullers: usize) -> Scenario {
    Scenario::one_zone(seed, BYTES, pullers, RATE).in_units_of(UNIT_BYTES, 16)
}

fn run(scenario: &Scenario) -> (Outcome, f64) {
    let outcome = World::new(scenario.clone()).run(20.0 * scenario.bound_s());
    let makespan_s = outcome.makespan_s(scenario).unwrap_or_else(|| panic!("not all have it: {outcome:?}"));
    let ratio = makespan_s / scenario.bound_s();
    println!(
        "{} nodes, seed {}: {makespan_s:.2} s, {ratio:.3} × the bound",
        scenario.nodes.len(),
        scenario.seed
    );
    (outcome, ratio)
}

/// Expands pairs of a node count and a number of seeds into one entry per seed.
fn swarms(quick: &[(usize, u64)], thorough: &[(usize, u64)]) -> Vec<(usize, u64)> {
    let chosen = if full() { thorough } else { quick };
    chosen.iter().flat_map(|&(nodes, seeds)| (1..=seeds).map(move |seed| (nodes, seed))).collect()
}

#[test]
fn distribution_time_is_near_the_lower_bound() {
    for (nodes, seed) in swarms(&[(8, 1), (40, 1)], &[(8, 10), (64, 5), (512, 1)]) {
        let (_, ratio) = run(&one_zone(seed, nodes));
        assert!(ratio <= 1.15, "{nodes} nodes, seed {seed}: {ratio}");
    }
}

#[test]
fn a_piece_costs_far_fewer_announcements_than_a_node_has_neighbours() {
    const NODES: usize = 24;
    const PIECES: u64 = 192;
    let (outcome, ratio) = run(&Scenario::one_zone(1, PIECES << 20, NODES, 0.04 * GBIT));
    assert!(ratio <= 1.25, "{ratio}");
    assert!(outcome.announcements <= 6 * PIECES * NODES as u64, "{}", outcome.announcements);
}

#[test]
fn one_copy_crosses_each_link_between_zones() {
    for (nodes, seed) in swarms(&[(30, 1)], &[(30, 5), (63, 2)]) {
        let (outcome, _) = run(&one_zone(seed, nodes).three_zones());
        assert!(outcome.wan_copies <= 1.05, "{nodes} nodes, seed {seed}: {}", outcome.wan_copies);
    }
}

#[test]
fn nodes_that_die_or_are_slow_hardly_delay_the_others() {
    for (nodes, seed) in swarms(&[(40, 2)], &[(64, 10), (512, 2)]) {
        let (_, ratio) = run(&one_zone(seed, nodes).with_failures());
        assert!(ratio <= 1.3, "{nodes} nodes, seed {seed}: {ratio}");
    }
}

#[test]
fn random_faults_cause_no_corruption_and_no_stuck_node() {
    let seeds = if full() { 200 } else { 12 };
    let mut complete = 0;
    let mut waiting = 0;
    for seed in 0..seeds {
        let scenario = chaos(seed);
        let outcome = World::new(scenario.clone()).run(600.0);
        assert_eq!(outcome.bad_pieces, 0, "seed {seed}: damaged pieces were taken");
        assert_eq!(outcome.false_accusations, 0, "seed {seed}: honest nodes were charged");
        assert!(
            outcome.keeps_limits(&scenario),
            "seed {seed}: {:?} under {:?}",
            outcome.peak_usage,
            scenario.limits()
        );
        for (node, end) in outcome.ends.iter().enumerate() {
            let faults = &scenario.faults;
            assert!(
                !matches!(end, FinalState::Stuck(_)),
                "seed {seed}: node {node}: {end:?} after {faults:?}"
            );
            complete += u32::from(*end == FinalState::Complete);
            waiting += u32::from(matches!(end, FinalState::Waiting(_)));
        }
    }
    println!("{seeds} seeds: {complete} nodes have all, {waiting} wait for what nobody has");
    assert!(complete > waiting);
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let trace = |seed| World::new(chaos(seed)).run(600.0).trace;
    assert_eq!(trace(3), trace(3));
    assert_ne!(trace(3), trace(4));
}

#[test]
fn slow_links_cost_the_source_about_one_copy() {
    let scenario = Scenario::one_zone(1, 192 << 20, 23, 0.04 * GBIT);
    let (outcome, ratio) = run(&scenario);
    let copies = outcome.sent_bytes[0] as f64 / scenario.size_bytes as f64;
    assert!(ratio <= 1.25 && copies <= 1.15, "{ratio} × the bound, {copies} copies");
}
