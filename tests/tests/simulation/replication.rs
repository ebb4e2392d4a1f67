//! Simulated replication: lost copies are replaced with little extra traffic, and deficits are reported.

use std::collections::BTreeMap;
use std::time::Duration;

use velo_proto::replication::{STARTING, Wanted};
use velo_tests::full;
use velo_tests::sim::replication::{Copies, Setting, World, disk_and_zone};

fn setting(seed: u64) -> Setting {
    let (per_zone, ids) = if full() { (20, 1000) } else { (4, 200) };
    Setting { per_zone, ids, seed }
}

#[test]
fn a_lost_disk_and_a_lost_zone_are_repaired_with_no_more_than_was_lost() {
    for seed in 0..if full() { 10 } else { 1 } {
        let figures = disk_and_zone(setting(seed));
        let ratio = figures.repaired_bytes as f64 / figures.lost_bytes as f64;
        println!("{figures:?}\n  moved {ratio:.3} of what was lost");
        assert!(ratio <= 1.1, "{ratio}");
        assert!(figures.evictions > 0 && figures.below_minimum == 0, "{figures:?}");
    }
}

#[test]
fn what_a_missing_zone_should_have_is_reported_and_made_when_it_is_back() {
    let each = (0..3).map(|zone| (World::zone(zone), 1)).collect();
    let mut world = World::new(setting(1), &Wanted::new(3, each).expect("good"));
    world.run_until(Copies { fewest: 3, most: 3 });
    world.run(Duration::from_secs(120));
    let zone = world.of_zone(2);
    let (before, lost) = (world.moved_bytes(), world.kept_bytes(zone[0]));
    zone.iter().for_each(|place| world.set_alive(*place, false));
    world.run(Duration::from_secs(1200));
    assert_eq!(
        (world.copies(), world.moved_bytes()),
        (Copies { fewest: 2, most: 2 }, before),
        "nothing else would do"
    );
    let (count, told) = world.deficits();
    let told = told.expect("a report");
    println!("{told}");
    assert!(count == setting(1).ids && told.contains("no member of zone zone-2 is up"), "{count} {told}");

    // One of them comes back without its disk.
    world.lose_disk(zone[0]);
    zone.iter().for_each(|place| world.set_alive(*place, true));
    let took = world.run_until(Copies { fewest: 3, most: 3 });
    world.run(Duration::from_secs(120));
    let moved = world.moved_bytes() - before;
    println!("repaired after {took:?}: {moved} bytes moved for {lost} lost");
    assert!(moved as f64 <= 1.1 * lost as f64);
    assert_eq!(world.deficits().0, 0, "{:?}", world.deficits());
}

#[test]
fn two_sides_of_a_cut_keep_what_they_need_and_agree_when_it_heals() {
    let mut world = World::new(setting(2), &Wanted::new(3, BTreeMap::new()).expect("good"));
    let three = Copies { fewest: 3, most: 3 };
    world.run_until(three);
    world.run(Duration::from_secs(120));
    let before = world.moved_bytes();
    // A partition within the grace period causes no transfers.
    world.cut(Some(0));
    world.run(Duration::from_secs(120));
    world.cut(None);
    world.run(Duration::from_secs(600));
    assert_eq!((world.moved_bytes(), world.copies()), (before, three));
    // In a longer one, each side replaces the unreachable copies. The surplus is released afterwards.
    world.cut(Some(0));
    world.run(Duration::from_secs(1800));
    let apart = world.moved_bytes();
    assert!(apart > before && world.copies().most > 3);
    world.cut(None);
    let took = world.run_until(three);
    world.run(Duration::from_secs(600));
    println!(
        "{} bytes moved while cut, {} after; one again in {took:?}",
        apart - before,
        world.moved_bytes() - apart
    );
    assert_eq!((world.moved_bytes(), world.copies()), (apart, three));
}

#[test]
fn members_that_take_nothing_or_say_nothing_are_passed_over() {
    let mut world = World::new(setting(3), &Wanted::new(3, BTreeMap::new()).expect("good"));
    let three = Copies { fewest: 3, most: 3 };
    // One store is full from the start, and all fetches of another node fail.
    world.fill(0);
    world.break_fetches(1);
    world.run_until(three);
    world.run(Duration::from_secs(300));
    // The copies of a node that gossips but ignores requests are replaced eventually.
    world.set_mute(5, true);
    world.lose_disk(5);
    let took = world.run_until(three);
    println!("a node that says nothing was made up for in {took:?}");
}

/// Three full nodes, each of which must keep a copy of one id. The wait for members that may be starting is over.
fn three_full_nodes() -> World {
    let setting = Setting { per_zone: 1, ids: 1, seed: 4 };
    let mut world = World::new(setting, &Wanted::new(3, BTreeMap::new()).expect("good"));
    (0..3).for_each(|place| world.fill(place));
    world.run(Duration::from_secs(320));
    assert_eq!(world.deficits().1.as_deref(), Some("2 copies missing: no other member has room"));
    world
}

#[test]
fn copies_are_made_as_soon_as_members_have_room_again() {
    let mut world = three_full_nodes();
    (0..3).for_each(|place| world.make_room(place));
    let took = world.run_until(Copies { fewest: 3, most: 3 });
    assert!(took <= Duration::from_secs(10), "{took:?}");
}

#[test]
fn copies_are_made_as_soon_as_a_silent_member_answers_again() {
    for (silent, seconds) in (0..3).flat_map(|place| (60..120).step_by(10).map(move |time| (place, time))) {
        let mut world = three_full_nodes();
        world.set_mute(silent, true);
        (0..3).for_each(|place| world.make_room(place));
        world.run(Duration::from_secs(seconds));
        world.set_mute(silent, false);
        let took = world.run_until(Copies { fewest: 3, most: 3 });
        assert!(took <= Duration::from_secs(20), "node {silent}, silent for {seconds} s: {took:?}");
    }
}

#[test]
fn a_member_that_restarts_with_more_room_gets_its_copy_without_the_wait_for_dead_members() {
    for restarted in 0..3 {
        let mut world = three_full_nodes();
        world.set_alive(restarted, false);
        world.run(Duration::from_secs(20));
        (0..3).for_each(|place| world.make_room(place));
        world.set_alive(restarted, true);
        let took = world.run_until(Copies { fewest: 3, most: 3 });
        assert!(took <= STARTING + Duration::from_secs(15), "node {restarted}: {took:?}");
    }
}
