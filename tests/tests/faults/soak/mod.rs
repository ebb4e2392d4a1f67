//! The soak test: three nodes run a mixed workload under faults of network, disk, clock and memory, and are
//! never restarted.
//!
//! A warm-up without faults sets the baseline. Each later round runs the workload under faults and ends with
//! a checkpoint. A checkpoint removes all content and requires that descriptors, threads, memory and disk
//! usage return to the baseline. A failed check does not stop the run. The test fails at its end.
//!
//! | variable | meaning |
//! |---|---|
//! | `VELO_SOAK_SECONDS` | duration of all rounds together: 15 by default, 3 hours with `VELO_FULL` |
//! | `VELO_SEED` | seed of the operations, the content and the faults. Their interleaving depends on the machine |

mod client;
mod faults;
mod journal;
mod pushes;
mod steps;
mod usage;
mod web;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use velo_tests::{full, skip};

use self::client::Client;
use self::pushes::Pushes;
use self::usage::Usage;
use self::world::{NODES, World};

/// The longest time between two checkpoints.
const ROUND: Duration = Duration::from_mins(10);
/// The number of clients that work at the same time, besides the one that pushes.
const CLIENTS: usize = 2;
/// The pause of a client between two operations. It keeps the load below a quarter of one core.
const PAUSE: Duration = Duration::from_millis(550);

fn number(variable: &str) -> Option<u64> {
    let value = std::env::var(variable).ok()?;
    Some(value.parse().unwrap_or_else(|_| panic!("{variable} is not a number: {value}")))
}

/// Runs a part of the test, and records its panic as a failed check.
fn guarded(world: &World, part: impl FnOnce()) {
    if catch_unwind(AssertUnwindSafe(part)).is_err() {
        world.journal.fail("a part of the test panicked; its message is above");
    }
}

/// Runs the workload for `duration`, checks all content on all nodes and removes it. Without `longest_fault`
/// there are no faults.
fn round(world: &World, random: &mut SmallRng, duration: Duration, longest_fault: Option<Duration>) {
    let mut clients: Vec<_> =
        (0..CLIENTS).map(|number| Client::new(world, number, random.random())).collect();
    let mut pushes = Pushes::new(world, random.random());
    let end = Instant::now() + duration;
    thread::scope(|scope| {
        for client in &mut clients {
            scope.spawn(move || {
                while Instant::now() < end || !client.has_done_everything() {
                    guarded(world, || client.operate());
                    thread::sleep(PAUSE);
                }
            });
        }
        scope.spawn(|| {
            while Instant::now() < end {
                guarded(world, || pushes.push());
                thread::sleep(8 * PAUSE);
            }
        });
        let Some(longest) = longest_fault else { return };
        for kinds in faults::LANES {
            let seed = random.random();
            scope.spawn(move || guarded(world, || faults::inject(world, kinds, seed, longest, end)));
        }
    });
    guarded(world, || pushes.finish());
    for client in clients {
        guarded(world, || client.finish());
    }
    guarded(world, || steps::overflow_the_store(world, random.random_range(0..NODES)));
    guarded(world, || steps::empty_the_stores(world));
}

#[test]
fn resources_return_to_their_baseline() {
    let duration =
        Duration::from_secs(number("VELO_SOAK_SECONDS").unwrap_or(if full() { 3 * 3600 } else { 15 }));
    let seed = number("VELO_SEED").unwrap_or_else(|| if full() { rand::random() } else { 1 });
    let world = match World::start() {
        Ok(world) => world,
        Err(error) => {
            return skip(&format!("the soak test needs root, loop devices, nftables and faketime: {error}"));
        }
    };
    let journal = &world.journal;
    journal.print(&format!("VELO_SEED={seed} VELO_SOAK_SECONDS={}", duration.as_secs()));
    let mut random = SmallRng::seed_from_u64(seed);

    round(&world, &mut random, (duration / 10).min(Duration::from_secs(60)), None);
    let baseline = Usage::when_idle(&world);
    journal.print(&format!("baseline\n{}", baseline.table(&baseline)));

    // In long runs, faults outlast the 20 s after which a node gives up a silent session.
    let longest_fault = (duration / 10).min(Duration::from_secs(40));
    let rounds = duration.as_secs().div_ceil(ROUND.as_secs()) as u32;
    let started_at = Instant::now();
    for number in 1..=rounds {
        let left = (duration * number / rounds).saturating_sub(started_at.elapsed());
        round(&world, &mut random, left, Some(longest_fault));
        guarded(&world, || {
            let usage = Usage::returned_to(&baseline, &world);
            let table = usage.table(&baseline);
            let counts = journal.counts();
            journal.print(&format!("checkpoint {number} of {rounds}\n{table}{counts}"));
            usage.excesses(&baseline).iter().for_each(|excess| journal.fail(excess));
        });
    }

    for (node_index, node) in world.nodes().iter().enumerate() {
        if let Some(line) = node.log().lines().find(|line| line.contains("panicked at")) {
            journal.fail(&format!("a daemon of node {node_index} panicked: {line}"));
        }
    }
    if world.evictions() == 0 {
        journal.fail("no store evicted content");
    }
    let failures = journal.failures();
    assert!(
        failures.is_empty(),
        "VELO_SEED={seed}: {} checks failed:\n{}",
        failures.len(),
        failures.join("\n")
    );
}
