//! Simulated S3 writes: nodes converge, no write is lost, and connected nodes serialise the writes of a key.

use velo_tests::full;
use velo_tests::sim::uploads::{Counts, run};

#[test]
fn concurrent_uploads_survive_crashes_departures_and_partitions() {
    let mut counts = Counts::default();
    if let Ok(seed) = std::env::var("VELO_SEED") {
        return run(seed.parse().expect("a number"), &mut counts);
    }
    let seeds = if full() { 10_000 } else { 300 };
    (0..seeds).for_each(|seed| run(seed, &mut counts));
    println!("{seeds} seeds: {counts:?}");
    assert!(counts.conditional.min(counts.conflicts).min(counts.faults) > seeds, "{counts:?}");
}
