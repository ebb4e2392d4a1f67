//! Attributes the bytes that coding saves on the whole node to its jobs. That is an estimate while several jobs run.

use std::collections::HashMap;

use velo_socket::{JobId, JobStatus, Status};

/// The state between samples.
#[derive(Default)]
pub(super) struct Efficiency {
    counters: HashMap<&'static str, u64>,
    /// The share that coding saved in the last interval with traffic.
    coding_share: f64,
    /// Received and saved bytes.
    jobs: HashMap<JobId, (u64, u64)>,
}

impl Efficiency {
    pub(super) fn sample(&mut self, status: &Status, jobs: &[JobStatus]) {
        let mut increase = |prefix: &'static str| {
            let series = status.counters.iter().filter(|(name, _)| name.starts_with(prefix));
            let value: u64 = series.map(|(_, value)| value).sum();
            value.saturating_sub(self.counters.insert(prefix, value).unwrap_or(0))
        };
        let saved = increase("coding_received_saved_bytes_total");
        let received = increase("fabric_received_bytes_total");
        if received > 0 {
            self.coding_share = saved as f64 / (saved + received) as f64;
        }
        let update = |job: &JobStatus| {
            let (received, saved) = self.jobs.get(&job.job).copied().unwrap_or_default();
            let newly_saved = job.received_bytes.saturating_sub(received) as f64 * self.coding_share;
            (job.job, (job.received_bytes, saved + newly_saved as u64))
        };
        self.jobs = jobs.iter().map(update).collect();
    }

    pub(super) fn saved_by_coding_bytes(&self, job: JobId) -> u64 {
        self.jobs.get(&job).map_or(0, |(_, saved)| *saved)
    }
}
