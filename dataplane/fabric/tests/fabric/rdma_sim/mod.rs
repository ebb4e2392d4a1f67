//! The RDMA fabric over fake devices in virtual time: whatever they do, every read ends once, with the right
//! bytes or an error, and memory that is leased is used for nothing else.
//!
//! Every run follows from its seed. `VELO_SEED=N` runs one alone and prints its outcome; `VELO_FULL=1` runs
//! ten thousand instead of one thousand, `VELO_SEEDS=N` runs N.

mod descheduled;
mod node;
mod random;
mod run;

use std::sync::atomic::{AtomicU64, Ordering};

use run::run;
use velo_fabric::rdma::RdmaCounters;

#[test]
fn every_read_ends_once_with_the_right_bytes_or_an_error() {
    let from_env = |name: &str| std::env::var(name).ok().and_then(|value| value.parse::<u64>().ok());
    if let Some(seed) = from_env("VELO_SEED") {
        println!("{:#?}", run(seed));
        return;
    }
    let full = std::env::var_os("VELO_FULL").is_some();
    let seeds = from_env("VELO_SEEDS").unwrap_or(if full { 10_000 } else { 1_000 });
    let next = AtomicU64::new(0);
    let run_seeds = || {
        let mut faults = Vec::new();
        let mut sums = [0u64; 6];
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds {
                return (faults, sums);
            }
            match run(seed) {
                Err(fault) => faults.push(format!("VELO_SEED={seed}: {fault}")),
                Ok(outcome) => {
                    let count = |of: fn(&RdmaCounters) -> u64| outcome.counters.iter().map(of).sum::<u64>();
                    for (sum, more) in sums.iter_mut().zip([
                        outcome.over_rdma,
                        outcome.fallbacks,
                        count(|counters| counters.leases_expired),
                        count(|counters| counters.leases_ran_out),
                        count(|counters| counters.fabric.stalls),
                        count(|counters| counters.fabric.reads_failed),
                    ]) {
                        *sum += more;
                    }
                }
            }
        }
    };
    let (mut faults, mut sums) = on_two_threads(run_seeds);
    faults.sort();
    let [over_rdma, fallbacks, expired, ran_out, stalls, failed] = &mut sums;
    println!(
        "{seeds} seeds: {over_rdma} pieces by RDMA, {fallbacks} elsewhere; {failed} reads failed, {expired} leases expired, {ran_out} ran \
         out, {stalls} paths stalled"
    );
    assert!(faults.is_empty(), "{} of {seeds}: {:#?}", faults.len(), &faults[..faults.len().min(10)]);
    assert!(*over_rdma > *fallbacks && *fallbacks > 0 && *expired > 0 && *ran_out > 0 && *stalls > 0);
}

type Sums = (Vec<String>, [u64; 6]);

/// The same work on two threads.
fn on_two_threads(run_seeds: impl Fn() -> Sums + Sync) -> Sums {
    std::thread::scope(|scope| {
        let other = scope.spawn(&run_seeds);
        let (mut faults, mut sums) = run_seeds();
        let (more, others) = other.join().expect("a run panicked");
        faults.extend(more);
        sums.iter_mut().zip(others).for_each(|(sum, other)| *sum += other);
        (faults, sums)
    })
}
