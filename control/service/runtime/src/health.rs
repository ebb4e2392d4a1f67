//! The failures of a node's tasks, for its metrics and problem reports.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use velo_order::CollectMap as _;

#[derive(Default)]
struct Failures {
    count: u64,
    latest: Option<Instant>,
}

/// The failures of each loop, including those of the tasks that it has started.
#[derive(Default)]
pub struct Health(Mutex<BTreeMap<String, Failures>>);

impl Health {
    /// Lists a loop before it fails. Prometheus sees no increase in the first sample of a series.
    pub fn register(&self, name: &str) {
        self.0.lock().entry(name.to_owned()).or_default();
    }

    /// Counts a failure.
    pub fn record_failure(&self, name: &str) {
        let mut loops = self.0.lock();
        let failures = loops.entry(name.to_owned()).or_default();
        failures.count += 1;
        failures.latest = Some(Instant::now());
    }

    /// Returns the number of failures of each loop.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        self.0.lock().iter().map(|(name, failures)| (name.clone(), failures.count)).collect_map()
    }

    /// Returns the loops that have failed during the last `period`.
    pub fn failed_within(&self, period: Duration) -> Vec<String> {
        let is_recent = |failures: &Failures| failures.latest.is_some_and(|at| at.elapsed() < period);
        self.0
            .lock()
            .iter()
            .filter(|(_, failures)| is_recent(failures))
            .map(|(name, _)| name.clone())
            .collect()
    }
}
