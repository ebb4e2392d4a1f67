//! The simulated directory: its cost per node, and lookups after many nodes have failed.

use std::time::{Duration, Instant};

use velo_object::{BlobId, NodeId};
use velo_peers::directory::{Directory, Indexer, Key};
use velo_swarm::{Candidate, neighbours};
use velo_tests::full;
use velo_tests::sim::directory::{Results, Scenario, run};

fn show(figures: &Results) {
    let Scenario { nodes, ids, zones, .. } = figures.scenario;
    println!(
        "{ids} ids over {nodes} nodes in {zones} zones: a node sent {:.0} KB, indexes {:.0} entries ({} at most)",
        figures.sent_bytes / 1e3,
        figures.entries,
        figures.max_entries,
    );
    println!(
        "  a tenth left: {} of {} ids found at once, all after {:.1} s; as many came: all after {:.1} s; {:.0} KB sent for both",
        figures.found_immediately,
        figures.live_ids,
        figures.all_found.as_secs_f64(),
        figures.all_found_after_joins.as_secs_f64(),
        figures.moved_bytes / 1e3,
    );
}

#[test]
fn lookups_recover_from_failures_and_cost_scales_with_ids_per_node() {
    let (nodes, ids) = if full() { (1000, 1_000_000) } else { (60, 6_000) };
    let of = |nodes, ids, zones| {
        let figures = run(Scenario { nodes, ids, zones, seed: 1 });
        show(&figures);
        figures
    };
    let full_size = of(nodes, ids, 3);
    // Only the first run is measured, because the allocator does not return freed memory.
    println!(
        "a node's directory takes {:.0} KB, what the simulator keeps of it among that",
        full_size.memory_bytes / 1e3
    );
    let half = of(nodes / 2, ids / 2, 3);
    // With one zone an id has only two indexers, and some ids lose both.
    let single = of(nodes, ids, 1);
    for figures in [&full_size, &half, &single] {
        assert!(figures.all_found < Duration::from_secs(30), "{figures:?}");
        assert!(figures.all_found_after_joins < Duration::from_secs(30), "{figures:?}");
        assert!(figures.max_entries as f64 <= 2.0 * figures.entries, "{figures:?}");
        // One and a half copies of an id on average, two index holders in each zone; an announcement costs
        // 130 bytes more than its ids.
        let held = 1.5 * ids as f64 / nodes as f64;
        let indexed = held * 2.0 * figures.scenario.zones as f64;
        assert!(figures.sent_bytes <= indexed * 136.0, "{figures:?}");
    }
    // Twice the ids over twice the nodes: the same for each node.
    assert!((full_size.entries / half.entries - 1.0).abs() < 0.02, "{half:?} {full_size:?}");
}

#[test]
fn two_thousand_requesters_find_the_holder_and_the_same_gateways() {
    let member = |number: u32| NodeId::from_bytes(*BlobId::of(&number.to_le_bytes()).as_bytes());
    let now = Instant::now();
    let blob = BlobId::of(b"weights");
    let holder = member(0);
    let mut directory = Directory::new(now, holder, "zone", &[7; 32], 0.5);
    let indexer = |number| Indexer { node: member(number), zone: "zone".to_owned(), started_ms: 1 };
    directory.handle_members(now, (0..2000).map(indexer));
    directory.handle_holdings(now, vec![Key::of(&blob)]);
    for number in 1..2000 {
        directory.find(now, Key::of(&blob), member(number), true, 32);
    }
    let mut gateway_sets = Vec::new();
    for requester in (1..2000).step_by(37) {
        let named = directory.find(now, Key::of(&blob), member(requester), true, 32);
        assert!(named.contains(&holder) && named.len() <= 64, "{} are named", named.len());
        let candidate = |node: &NodeId| Candidate { node: *node, distance: 1, full: *node == holder };
        let candidates: Vec<Candidate> = named.iter().map(candidate).collect();
        gateway_sets.push(neighbours(&member(requester), &blob, &candidates, 0).0);
    }
    gateway_sets.dedup();
    assert_eq!(gateway_sets.len(), 1, "all know the same");
}
