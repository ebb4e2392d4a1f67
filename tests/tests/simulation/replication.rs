//! Simulated replication: lost copies are replaced with little extra traffic, and deficits are reported.

use std::collections::BTreeMap;
use std::time::Duration;

use velo_peers::replication::CopyRequirement;
use velo_tests::full;
use velo_tests::sim::replication::{Copies, Scenario, World, disk_and_zone};

fn scenario(seed: u64) -> Scenario {
    let (per_zone, ids) = if full() { (20, 1000) } else { (4, 200) };
    Scenario { per_zone, ids, seed }
}

#[test]
fn a_lost_disk_and_a_lost_zone_are_repaired_with_no_more_than_was_lost() {
    for seed in 0..if full() { 10 } else { 1 } {
        let figures = disk_and_zone(scenario(seed));
        let ratio = figures.repaired_bytes as f64 / figures.lost_bytes as f64;
        println!("{figures:?}\n  moved {ratio:.3} of what was lost");
        assert!(ratio <= 1.1, "{ratio}");
        assert!(figures.evictions > 0 && figures.below_minimum == 0, "{figures:?}");
    }
}

#[test]
fn the_deficit_of_a_missing_zone_is_reported_and_repaired_on_its_return() {
    let each = (0..3).map(|zone| (World::zone(zone), 1)).collect();
    let mut world = World::new(scenario(1), &CopyRequirement::new(3, each).expect("a valid policy"));
    world.run_until(Copies { min: 3, max: 3 });
    world.run(Duration::from_secs(120));
    let zone = world.of_zone(2);
    let before = world.moved_bytes();
    let lost = world.kept_bytes(zone[0]);
    zone.iter().for_each(|index| world.set_alive(*index, false));
    world.run(Duration::from_secs(1200));
    assert_eq!(
        (world.copies(), world.moved_bytes()),
        (Copies { min: 2, max: 2 }, before),
        "nothing else would do"
    );
    let (count, report) = world.deficits();
    let report = report.expect("a report");
    println!("{report}");
    assert!(
        count == scenario(1).ids && report.contains("no member of zone zone-2 is up"),
        "{count} {report}"
    );

    // One of them comes back without its disk.
    world.lose_disk(zone[0]);
    zone.iter().for_each(|index| world.set_alive(*index, true));
    let elapsed = world.run_until(Copies { min: 3, max: 3 });
    world.run(Duration::from_secs(120));
    let moved = world.moved_bytes() - before;
    println!("repaired after {elapsed:?}: {moved} bytes moved for {lost} lost");
    assert!(moved as f64 <= 1.1 * lost as f64);
    assert_eq!(world.deficits().0, 0, "{:?}", world.deficits());
}

#[test]
fn both_sides_of_a_partition_keep_enough_copies_and_converge() {
    let mut world =
        World::new(scenario(2), &CopyRequirement::new(3, BTreeMap::new()).expect("a valid policy"));
    let three = Copies { min: 3, max: 3 };
    world.run_until(three);
    world.run(Duration::from_secs(120));
    let before = world.moved_bytes();
    // A partition within the grace period causes no transfers.
    world.cut(Some(0));
    world.run(Duration::from_secs(120));
    world.cut(None);
    world.run(Duration::from_mins(10));
    assert_eq!((world.moved_bytes(), world.copies()), (before, three));
    // In a longer one, each side replaces the unreachable copies. The surplus is released afterwards.
    world.cut(Some(0));
    world.run(Duration::from_mins(30));
    let apart = world.moved_bytes();
    assert!(apart > before && world.copies().max > 3);
    world.cut(None);
    let elapsed = world.run_until(three);
    world.run(Duration::from_mins(10));
    println!(
        "{} bytes moved while cut, {} after; one again in {elapsed:?}",
        apart - before,
        world.moved_bytes() - apart
    );
    assert_eq!((world.moved_bytes(), world.copies()), (apart, three));
}

#[test]
fn full_failing_and_unresponsive_members_are_skipped() {
    let mut world =
        World::new(scenario(3), &CopyRequirement::new(3, BTreeMap::new()).expect("a valid policy"));
    let three = Copies { min: 3, max: 3 };
    // One store is full from the start, and all fetches of another node fail.
    world.fill(0);
    world.break_fetches(1);
    world.run_until(three);
    world.run(Duration::from_mins(5));
    // The copies of a node that gossips but ignores requests are replaced eventually.
    world.set_unresponsive(5, true);
    world.lose_disk(5);
    let elapsed = world.run_until(three);
    println!("the copies of an unresponsive node were replaced in {elapsed:?}");
}

/// Three full nodes, each of which must keep a copy of one id.
fn three_full_nodes() -> World {
    let scenario = Scenario { per_zone: 1, ids: 1, seed: 4 };
    let mut world = World::new(scenario, &CopyRequirement::new(3, BTreeMap::new()).expect("a valid policy"));
    (0..3).for_each(|index| world.fill(index));
    world.run(Duration::from_secs(320));
    assert_eq!(
        world.deficits().1.as_deref(),
        Some("2 copies missing: no other member responds, takes copies and has room")
    );
    world
}

#[test]
fn copies_are_made_as_soon_as_members_have_free_space() {
    let mut world = three_full_nodes();
    (0..3).for_each(|index| world.restore_space(index));
    let elapsed = world.run_until(Copies { min: 3, max: 3 });
    assert!(elapsed <= Duration::from_secs(10), "{elapsed:?}");
}

#[test]
fn copies_are_made_as_soon_as_a_silent_member_answers_again() {
    for (silent, seconds) in (0..3).flat_map(|index| (60..120).step_by(10).map(move |time| (index, time))) {
        let mut world = three_full_nodes();
        world.set_unresponsive(silent, true);
        (0..3).for_each(|index| world.restore_space(index));
        world.run(Duration::from_secs(seconds));
        world.set_unresponsive(silent, false);
        let elapsed = world.run_until(Copies { min: 3, max: 3 });
        assert!(elapsed <= Duration::from_secs(20), "node {silent}, silent for {seconds} s: {elapsed:?}");
    }
}

#[test]
fn a_member_that_restarts_with_free_space_gets_its_copy_at_once() {
    for restarted in 0..3 {
        let mut world = three_full_nodes();
        world.set_alive(restarted, false);
        world.run(Duration::from_secs(20));
        (0..3).for_each(|index| world.restore_space(index));
        world.set_alive(restarted, true);
        let elapsed = world.run_until(Copies { min: 3, max: 3 });
        assert!(elapsed <= Duration::from_secs(15), "node {restarted}: {elapsed:?}");
    }
}
