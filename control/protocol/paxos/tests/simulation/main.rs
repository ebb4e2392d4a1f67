//! Runs the protocol in virtual time, with concurrent writers, joining and leaving nodes, crashes, failing
//! disks, partitions, lost, late and duplicated messages, and wrong clocks.
//!
//! `VELO_FULL=1` runs 10,000 seeds, and `VELO_SEED` repeats one with a trace.

mod bugs;
mod executor;
mod history;
mod scenario;
mod world;

use bugs::Bug;
use scenario::{Mode, Statistics, run};

fn mode(seed: u64) -> Mode {
    [Mode::Connected, Mode::QuorumOnly, Mode::Partitioned, Mode::Partitioned][(seed % 4) as usize]
}

#[test]
fn histories_keep_the_guarantees() {
    let single = *world::SINGLE_SEED;
    let count = if std::env::var_os("VELO_FULL").is_some() { 10_000 } else { 400 };
    let mut totals = Statistics::new();
    let mut failures = Vec::new();
    for seed in single.map_or(0..count, |seed| seed..seed + 1) {
        *totals.entry("seeds").or_default() += 1;
        match run(seed, mode(seed), None) {
            Ok(statistics) => {
                statistics.into_iter().for_each(|(event, count)| *totals.entry(event).or_default() += count)
            }
            Err(violation) => failures.push(format!("VELO_SEED={seed} ({:?}): {violation}", mode(seed))),
        }
    }
    println!("{totals:#?}");
    assert!(failures.is_empty(), "{failures:#?}");
    assert!(single.is_some() || totals.values().all(|count| *count >= 100), "an event is too rare");
}

#[test]
fn the_checker_finds_injected_bugs() {
    let mut undetected = Vec::new();
    for (bug, mode) in [
        (Bug::IgnoreAccepted, Mode::QuorumOnly),
        (Bug::CountRejections, Mode::QuorumOnly),
        (Bug::VolatileProposals, Mode::QuorumOnly),
        (Bug::HandoverWithoutProposals, Mode::QuorumOnly),
        (Bug::HandoverWithoutStates, Mode::QuorumOnly),
        (Bug::ForgetElected, Mode::QuorumOnly),
        (Bug::ExpectWithoutQuorum, Mode::Partitioned),
        (Bug::VolatileLosers, Mode::Partitioned),
    ] {
        match (0..500).find_map(|seed| Some((seed, run(seed, mode, Some(bug)).err()?))) {
            Some((seed, violation)) => {
                println!("{bug:?}, seed {seed}: {violation}");
                run(seed, mode, None).expect("the seed passes without the bug");
            }
            None => undetected.push(bug),
        }
    }
    assert_eq!(undetected, []);
}

#[test]
fn the_same_seed_gives_the_same_run() {
    (0..8).for_each(|seed| assert_eq!(run(seed, mode(seed), None), run(seed, mode(seed), None)));
}
