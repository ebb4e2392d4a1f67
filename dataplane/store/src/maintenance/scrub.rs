//! The background scrub: hashes all content at a limited rate, to find damage that leaves no trace in a stamp.
//!
//! It visits blobs in the order of their ids. The book has its position, so a pass continues after a restart.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use serde::{Deserialize, Serialize};
use velo_object::BlobId;

use crate::maintenance::CheckQueue;
use crate::store::{Inner, lock};
use crate::verify::Watch;
use crate::{ScrubOptions, StoreError};

const TABLE: &str = "store.scrub";
const KEY: &[u8] = b"position";
const SAVE_EVERY: Duration = Duration::from_secs(60);
/// The pause between two passes, and between two readings of the clock.
const IDLE: Duration = Duration::from_secs(1);
/// Minimum cost of a read. It limits the number of small files and holes per second.
const MIN_COST_BYTES: u64 = 64 << 10;

/// Times are seconds since 1970.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Position {
    /// The start of the last pass, or the first start of the scrub.
    started_s: u64,
    /// The end of the last complete pass, or 0.
    completed_s: u64,
    /// The last blob of an unfinished pass.
    after: Option<BlobId>,
}

/// A rate limit without bursts.
#[derive(Debug)]
pub(crate) struct Pacer {
    rate_bytes_per_s: u64,
    next: Mutex<Instant>,
    checks: Arc<CheckQueue>,
}

impl Pacer {
    /// Waits until the rate allows a read. Returns false if the scrub must end.
    pub fn admit(&self, bytes: u64) -> bool {
        self.checks.sleep(self.delay(Instant::now(), bytes))
    }

    fn delay(&self, now: Instant, bytes: u64) -> Duration {
        let mut next = lock(&self.next);
        let start = now.max(*next);
        *next =
            start + Duration::from_secs_f64(bytes.max(MIN_COST_BYTES) as f64 / self.rate_bytes_per_s as f64);
        start - now
    }
}

fn now_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

fn save(inner: &Inner, position: &Position) {
    let bytes = postcard::to_stdvec(position).expect("plain data");
    if let Err(error) = inner.book.put_if(TABLE, KEY, Some(&bytes), None) {
        tracing::debug!(%error, "cannot save the position of the scrub");
    }
}

/// Runs until the maintenance ends.
pub(crate) fn run(inner: &Inner, options: ScrubOptions) {
    let saved = inner.book.get(TABLE, KEY).ok().flatten().and_then(|bytes| postcard::from_bytes(&bytes).ok());
    let mut position = saved.unwrap_or_else(|| {
        let first = Position { started_s: now_s(), ..Position::default() };
        save(inner, &first);
        first
    });
    inner.shared.counts.scrub_completed_s.store(position.completed_s, Relaxed);
    let (rate_bytes_per_s, next) = (options.rate_bytes_per_s.get(), Mutex::new(Instant::now()));
    let watch = Watch::paced(Pacer { rate_bytes_per_s, next, checks: inner.checks.clone() });
    while inner.checks.sleep(IDLE) {
        // The distance counts in both directions, because the clock may have been wrong.
        if position.after.is_none() && now_s().abs_diff(position.started_s) < options.interval.as_secs() {
            continue;
        }
        let result = pass(inner, &mut position, &watch);
        save(inner, &position);
        if let Err(error) = result {
            tracing::warn!(%error, "the scrub cannot list the store; retrying");
            inner.checks.sleep(SAVE_EVERY);
        }
    }
}

fn pass(inner: &Inner, position: &mut Position, watch: &Watch) -> Result<(), StoreError> {
    let (counts, mut saved) = (&inner.shared.counts, Instant::now());
    let started_s = if position.after.is_some() { position.started_s } else { now_s() };
    loop {
        let stored = inner.index.files(position.after.as_ref(), 1)?.pop().map(|(id, _)| id);
        let Some(id) = stored.into_iter().chain(inner.references.ids(position.after).next()).min() else {
            break;
        };
        let own = inner.index.file(&id)?.map(|record| inner.scrub(id, record, watch));
        let locations = inner.references.locations(&id);
        for result in own.into_iter().chain(locations.iter().map(|one| inner.scrub_reference(one, watch))) {
            match result {
                Ok(damage) => _ = counts.scrub_damaged.fetch_add(damage.is_some().into(), Relaxed),
                Err(StoreError::Ended(_)) => {}
                Err(error) => tracing::warn!(blob = %id, %error, "the scrub skips a file"),
            }
        }
        if inner.checks.is_closed() {
            return Ok(());
        }
        (position.started_s, position.after) = (started_s, Some(id));
        if saved.elapsed() >= SAVE_EVERY {
            save(inner, position);
            saved = Instant::now();
        }
    }
    *position = Position { started_s, completed_s: now_s(), after: None };
    counts.scrub_completed_s.store(position.completed_s, Relaxed);
    counts.scrub_passes.fetch_add(1, Relaxed);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_keep_the_rate_and_idle_time_earns_no_burst() {
        let start = Instant::now();
        let pacer = Pacer { rate_bytes_per_s: 1 << 20, next: Mutex::new(start), checks: Arc::default() };
        for now in [start, start + Duration::from_secs(100)] {
            let delays = [1 << 20, 1, 1].map(|bytes| pacer.delay(now, bytes).as_millis());
            assert_eq!(delays, [0, 1000, 1062]);
        }
    }
}
