//! Measures the cost of passing a piece between threads: one ring item and one pool buffer.

use std::hint::black_box;
use std::thread;
use std::time::{Duration, Instant};

use velo_fabric::pool::{Pool, PoolOptions};
use velo_fabric::ring::{Sleeper, ring};

use crate::report::Report;

/// Ring capacity, as in velod.
const RING: usize = 4096;
/// Items pushed and popped at once.
const BATCH: usize = 64;

pub(super) fn measure(report: &mut Report, rounds: usize, quick: bool) -> anyhow::Result<()> {
    let items = if quick { 2_000_000 } else { 20_000_000 };
    if report.is_selected("an item through a ring between two threads") {
        let mut samples = Vec::new();
        for _ in 0..rounds {
            samples.push(through_a_ring(items)?);
        }
        report.at_most(
            "an item through a ring between two threads, in batches",
            super::median(samples),
            "ns",
            50.0,
            10.0,
        );
    }
    if report.is_selected("a buffer from the pool") {
        let mut samples = Vec::new();
        for _ in 0..rounds {
            samples.push(from_the_pool(items / 10)?);
        }
        report.at_most("a buffer from the pool and back", super::median(samples), "ns", 100.0, 40.0);
    }
    Ok(())
}

/// Returns the nanoseconds per item of 16 bytes.
fn through_a_ring(items: u64) -> anyhow::Result<f64> {
    let sleeper = Sleeper::new()?;
    let (mut producer, mut consumer) = ring::<[u64; 2]>(RING, sleeper.waker());
    let started = Instant::now();
    let sum = thread::scope(|scope| {
        let consuming = scope.spawn(move || {
            let mut sum = 0u64;
            let mut received = 0;
            let mut popped = Vec::with_capacity(BATCH);
            while received < items {
                if consumer.pop_batch(&mut popped, BATCH) == 0 {
                    let is_ready = || !consumer.is_empty() || consumer.is_abandoned();
                    sleeper.sleep_unless(is_ready, &[], Some(Duration::from_millis(100)))?;
                    continue;
                }
                received += popped.len() as u64;
                sum = popped.drain(..).fold(sum, |sum, item| sum.wrapping_add(item[0]));
            }
            Ok::<_, std::io::Error>(sum)
        });
        let mut batch = Vec::with_capacity(BATCH);
        let mut next = 0;
        while next < items || !batch.is_empty() {
            while batch.len() < BATCH && next < items {
                batch.push([next, next]);
                next += 1;
            }
            if producer.push_batch(&mut batch) == 0 {
                // Let the consumer run if there are fewer cores than threads.
                thread::yield_now();
            }
        }
        consuming.join().expect("no panic")
    })?;
    let elapsed = started.elapsed();
    anyhow::ensure!(sum == items * (items - 1) / 2, "the ring lost an item");
    Ok(elapsed.as_nanos() as f64 / items as f64)
}

/// Returns the nanoseconds to take and release one buffer while 32 others are in use.
fn from_the_pool(count: u64) -> anyhow::Result<f64> {
    let pool = Pool::with(PoolOptions { bytes: 64 << 20, huge_pages: true, populate: true })?;
    let in_use: Vec<_> = std::iter::from_fn(|| pool.take()).take(32).collect();
    let started = Instant::now();
    for _ in 0..count {
        black_box(pool.take());
    }
    let elapsed = started.elapsed();
    anyhow::ensure!(in_use.len() == 32 && pool.counters().misses == 0, "the pool ran dry");
    Ok(elapsed.as_nanos() as f64 / count as f64)
}
