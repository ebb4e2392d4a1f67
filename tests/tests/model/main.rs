//! Model-based test of integrity: random commands on two real nodes, while files inside and outside their
//! stores are edited, deleted, renamed, linked and damaged between the steps.
//!
//! Three oracles apply:
//! - No route returns wrong bytes with success. After silent damage, which leaves a file's metadata
//!   unchanged, routes other than `get` are exempt until the next scrub. See [`reads`].
//! - No step makes pinned content unobtainable. See [`model`].
//! - Without roots and names, `prune --all` empties the store. See [`retention`].
//!
//! Every third sequence has stores that hold half of its content, and some steps run beside a second user.
//!
//! A run consists of independent sequences, each with its own seed and cluster. A seed fixes the content and
//! the random choices. The nodes also repair content in the background, so a replay can differ.
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `VELO_SEED` | seed of the first sequence | 0 |
//! | `VELO_STEPS` | steps in total, not counting faults | 800; one sequence with `VELO_SEED` |
//! | `VELO_JOBS` | concurrent sequences | 4 |

mod catalog;
mod commands;
mod faults;
mod model;
mod reads;
mod retention;
mod sequence;
mod statistics;
mod thin;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use parking_lot::Mutex;

use crate::faults::FAULTS;
use crate::retention::SecondUser;
use crate::sequence::{Action, Sequence};
use crate::statistics::{Outcome, Statistics};

const STEPS_PER_SEQUENCE: u64 = 200;
/// Probability of a fault before a step.
const FAULT_PROBABILITY: f64 = 0.25;
/// Probability that another user runs a command during a step.
const SECOND_USER_PROBABILITY: f64 = 0.08;

/// Direct reads have large weights because they start no process, and cost a fraction of a command.
const STEPS: &[Action] = &[
    ("put", 10, commands::put_copy),
    ("put --in-place", 14, commands::put_in_place),
    ("put --base", 6, commands::put_with_base),
    ("pin", 8, commands::pin),
    ("unpin", 8, commands::unpin),
    ("replicate", 2, commands::replicate),
    ("replicate rm", 3, commands::remove_policy),
    ("rm", 18, commands::remove),
    ("prune", 12, commands::prune),
    ("verify", 4, commands::verify),
    ("restart", 1, commands::restart),
    ("vm put", 3, commands::vm_put),
    ("vm put --base", 12, commands::vm_put_with_base),
    ("vm squash", 4, commands::vm_squash),
    ("vm rm", 5, commands::vm_remove),
    ("vm watch", 2, commands::vm_watch),
    ("put with a rule", 6, retention::put_with_rule),
    ("upload", 6, retention::upload),
    ("delete upload", 2, retention::delete_upload),
    ("interrupted transfer", 6, retention::interrupt_transfer),
    ("vm get", 8, reads::vm_get),
    ("vm serve", 2, reads::vm_serve),
    ("get", 10, reads::get),
    ("update", 14, reads::update),
    ("get -", 5, reads::get_to_stdout),
    ("HTTP", 45, reads::http),
    ("S3", 20, reads::s3),
    ("descriptor", 45, reads::descriptor),
    ("mount", 14, reads::mount),
];

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

/// Runs one sequence and returns whether it passed. A failure prints its trace.
fn run_sequence(seed: u64, statistics: &Mutex<Statistics>) -> bool {
    let Ok(mut sequence) = catch_unwind(|| Sequence::start(seed)) else { return false };
    let result = catch_unwind(AssertUnwindSafe(|| {
        for step in 0..STEPS_PER_SEQUENCE {
            sequence.begin_step(step);
            if sequence.chance(FAULT_PROBABILITY) {
                let (kind, _) = sequence.perform_one_of(FAULTS);
                statistics.lock().count_fault(kind);
            }
            let start = Instant::now();
            let second_user =
                sequence.chance(SECOND_USER_PROBABILITY).then(|| SecondUser::start(&mut sequence));
            let (kind, outcome) = sequence.perform_one_of(STEPS);
            second_user.into_iter().for_each(|user| user.finish(&mut sequence));
            retention::release_expired(&mut sequence);
            sequence.assert_pins_survived();
            statistics.lock().count_step(kind, outcome, start.elapsed());
        }
        reads::get_all_pinned(&mut sequence);
        retention::empty_the_stores(&mut sequence);
        sequence.stop();
    }));
    if let Err(panic) = &result {
        let reason = panic.downcast_ref::<String>().map_or("see the panic above", String::as_str);
        println!("--- trace of seed {seed}\n{}\nFAILED with VELO_SEED={seed}: {reason}", sequence.report());
    }
    result.is_ok()
}

#[test]
fn reads_are_correct_and_pinned_content_survives() {
    let seed = variable("VELO_SEED");
    let default_count = if seed.is_some() { 1 } else { 4 };
    let count = variable("VELO_STEPS").map_or(default_count, |steps| steps.div_ceil(STEPS_PER_SEQUENCE));
    let seeds = Mutex::new((seed.unwrap_or(0)..).take(count as usize));
    let next_seed = || seeds.lock().next();
    let statistics = Mutex::new(Statistics::default());
    let start = Instant::now();
    std::thread::scope(|scope| {
        for _ in 0..variable("VELO_JOBS").unwrap_or(4) {
            scope.spawn(|| {
                while let Some(seed) = next_seed() {
                    let passed = run_sequence(seed, &statistics);
                    let mut statistics = statistics.lock();
                    statistics.count_sequence(seed, passed);
                    println!("{:>5} s: {}", start.elapsed().as_secs(), statistics.summary());
                }
            });
        }
    });
    let statistics = statistics.into_inner();
    println!("{statistics}");
    assert!(statistics.failed_seeds.is_empty(), "failed seeds: {:?}", statistics.failed_seeds);
    let thin_packs = thin::SEEN.lock().len();
    println!("{thin_packs} packs were thin");
    assert!(thin_packs > 0 || count < 4, "no trees shared their files");
    // Most steps are allowed to fail, so a route that never works would satisfy the oracles.
    for (kind, ..) in STEPS {
        let [succeeded, failed] =
            [Outcome::Succeeded, Outcome::Failed].map(|outcome| statistics.count(kind, outcome));
        assert!(succeeded > 0 || failed < 30, "`{kind}` failed all {failed} times");
    }
}
