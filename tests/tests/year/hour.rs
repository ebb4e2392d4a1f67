//! One source sends content to very many nodes for an hour.
//!
//! All nodes have links of 10 Gbit/s, so the bound is the time that one copy needs on one link. The content
//! is planned in 4,000 large units, because pieces would take days to simulate. The delay until a unit has
//! reached all nodes therefore weighs a thousand times as much as that of a piece.

use velo_object::PIECE_BYTES;
use velo_swarm::Planner;
use velo_tests::full;
use velo_tests::sim::heap::{self, Account};
use velo_tests::sim::swarm::{GBIT, Scenario, World};
use velo_tests::sim::year::large_cluster;

const HOUR_S: f64 = 3600.0;
const RATE: f64 = 10.0 * GBIT;
const BYTES: u64 = (HOUR_S * RATE) as u64;
const UNITS: u64 = 4000;
const UNITS_IN_FLIGHT: u64 = 16;

fn nodes() -> usize {
    if full() { 10_000 } else { 60 }
}

/// Returns the mean memory of a planner.
fn planner_bytes(nodes: usize) -> usize {
    size_of::<Planner>() + heap::bytes(Account::Planner) / nodes
}

#[test]
fn distribution_time_is_near_the_lower_bound() {
    let nodes = nodes();
    let unit_us = (HOUR_S * 1e6) as u64 / UNITS;
    let mut scenario = Scenario::one_zone(1, BYTES, nodes, RATE)
        .in_units_of(BYTES / UNITS, UNITS_IN_FLIGHT)
        .with_delayed_announcements(7 * unit_us, 3 * unit_us);
    scenario.timeout_factor = scenario.unit_bytes / PIECE_BYTES;
    assert_eq!((scenario.bound_s(), scenario.units()), (HOUR_S, UNITS));

    let mut world = World::new(scenario.clone());
    let mut peak_bytes = 0;
    for minutes in (10..=60).step_by(10) {
        world.run(f64::from(minutes) * 60.0);
        peak_bytes = peak_bytes.max(planner_bytes(nodes));
    }
    let outcome = world.run(2.0 * HOUR_S);
    let makespan_s = outcome.makespan_s(&scenario).expect("all nodes have the content");
    let ratio = makespan_s / scenario.bound_s();
    let copies = outcome.sent_bytes[0] as f64 / BYTES as f64;
    println!(
        "{nodes} nodes: {makespan_s:.0} s, {ratio:.3} × the bound; the source sent {copies:.3} copies; {} events; {peak_bytes} bytes in each planner",
        outcome.events
    );
    assert!((1.0..=1.15).contains(&ratio), "{ratio}");
    assert!(copies <= 1.05, "{copies}");
    assert!((1_000..100_000).contains(&peak_bytes), "{peak_bytes}");
}

/// A planner has a bit for each piece and neighbour, so large units hide most of its memory. The number of
/// neighbours is the same in all large swarms.
#[test]
fn the_memory_of_a_planner_follows_from_the_pieces_and_the_neighbours() {
    let (bytes, nodes) = if full() { (BYTES / 4, 200) } else { (BYTES / 400, 60) };
    let mut scenario = Scenario::one_zone(1, bytes, nodes, RATE);
    scenario.nodes[0].up = RATE / 4.0;
    let mut world = World::new(scenario.clone());
    // A planner has a map of each neighbour that has announced a piece.
    let all_have_sent = (0..16).any(|step| {
        let outcome = world.run(1.5_f64.powi(step) * scenario.bound_s() / 5000.0);
        outcome.counters.verified >= 20 * nodes as u64 && outcome.sent_bytes.iter().all(|sent| *sent > 0)
    });
    let memory = planner_bytes(nodes);
    let map_bytes = scenario.units() as usize / 8;
    println!("{} pieces, {nodes} nodes: {memory} bytes in each planner", scenario.units());
    assert!(all_have_sent, "all nodes exchange pieces");
    assert!((16 * map_bytes..50 * map_bytes + 100_000).contains(&memory), "{memory}");
}

#[test]
fn members_and_directory_take_little_memory_for_each_member() {
    let members = nodes();
    let ids = if full() { 1000 } else { 50 };
    let measured = large_cluster(members, ids, 1);
    println!("{members} members with {ids} ids each: {measured:?}");
    assert!(measured.directory_entries >= members - 1, "it indexes the id that all hold");
    assert!((300..1200).contains(&(measured.members_heap_bytes / members)), "{measured:?}");
    assert!((100..800).contains(&(measured.directory_heap_bytes / members)), "{measured:?}");
}
