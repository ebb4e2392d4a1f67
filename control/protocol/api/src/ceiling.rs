//! The cost of each stage of a transfer, and the highest rate that follows from it.
//!
//! More cores speed up a parallel stage. A serial stage that takes `t` seconds for each GB limits a node to
//! `1 / t` GB/s on any host.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use velo_socket::Status;

const THREAD_CPU: &str = "thread_cpu_microseconds_total";
const THREAD_WAIT: &str = "thread_runqueue_microseconds_total";
const TOTAL_CPU: &str = "dataplane_cpu_microseconds_total";
const WRITE_LOCK: &str = "store_write_lock_microseconds_total";
const CHANGE_LOCK: &str = "store_change_lock_microseconds_total";
const CORES: &str = "dataplane_cores";

/// The link rates of the sizing table.
pub const LINKS_GBIT_PER_S: [u32; 3] = [25, 100, 400];
/// Utilisation from which a resource counts as the limit. A short test includes its own start.
const SATURATED: f64 = 0.7;
/// Share of the time that a thread waits for a core, from which the cores count as the limit.
const STARVED: f64 = 0.25;

/// Response of `GET /v1/usage/{node}`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct Usage {
    /// Processor and lock times since the start of velod, and its number of cores.
    pub metrics: BTreeMap<String, u64>,
}

impl Usage {
    /// Selects the metrics from velod's status.
    pub fn from_status(status: Status) -> Self {
        let families = [THREAD_CPU, THREAD_WAIT, TOTAL_CPU, WRITE_LOCK, CHANGE_LOCK, CORES];
        let all = status.counters.into_iter().chain(status.gauges);
        Self {
            metrics: all.filter(|(name, _)| families.iter().any(|family| name.starts_with(family))).collect(),
        }
    }

    /// Returns the increase in seconds of each counter whose name starts with `prefix`.
    fn seconds_since(&self, before: &Self, prefix: &str) -> Vec<f64> {
        let counters = self.metrics.iter().filter(|(name, _)| name.starts_with(prefix));
        counters
            .map(|(name, us)| us.saturating_sub(*before.metrics.get(name).unwrap_or(&0)) as f64 / 1e6)
            .collect()
    }
}

/// A measured transfer.
#[derive(Debug, Clone, Copy)]
pub struct Workload {
    /// The size of all files.
    pub bytes: u64,
    /// The number of files, which have equal sizes.
    pub files: u32,
    /// The duration.
    pub seconds: f64,
}

/// A group of threads, or a lock.
#[derive(Debug, Clone, Serialize)]
pub struct Stage {
    /// The name.
    pub name: &'static str,
    /// Whether more cores leave it as slow as it is.
    pub serial: bool,
    /// Processor time. For a lock, the time held.
    pub seconds_per_gb: f64,
}

/// The costs of one node in a transfer.
#[derive(Debug, Clone, Serialize)]
pub struct Ceiling {
    /// All stages.
    pub stages: Vec<Stage>,
    /// The processor time of velod.
    pub cpu_seconds_per_gb: f64,
    /// The time under the write locks of all files. It is serial if the content is one file.
    pub write_lock_seconds_per_gb: f64,
    /// The cores that velod may use.
    pub cores: u64,
    /// The computed number of busy cores for each of [`LINKS_GBIT_PER_S`].
    pub cores_for_gbit_per_s: BTreeMap<u32, u32>,
    /// The computed rate that the slowest serial stage permits. `None` if they took no time.
    pub max_gbit_per_s: Option<f64>,
    /// The saturated resource: `cores`, or the name of a stage.
    pub limit: Option<&'static str>,
}

impl Ceiling {
    /// Computes the costs from a node's usage before and after a transfer.
    pub fn new(before: &Usage, after: &Usage, workload: Workload) -> Self {
        let gb = workload.bytes.max(1) as f64 / 1e9;
        let seconds = |prefix: &str| after.seconds_since(before, prefix);
        let sum = |values: &[f64]| values.iter().fold(0.0, |sum, value| sum + value);
        let max = |values: &[f64]| values.iter().copied().fold(0.0, f64::max);
        let [workers, verifiers, engine] =
            ["worker", "verify", "engine"].map(|name| seconds(&format!("{THREAD_CPU}{{thread=\"{name}")));
        let [total, named, write_locks, change_lock] =
            [TOTAL_CPU, THREAD_CPU, WRITE_LOCK, CHANGE_LOCK].map(|name| sum(&seconds(name)));
        let write_lock = write_locks / f64::from(workload.files.max(1));
        // The last column is the time that decides saturation. A stream is bound to its worker, but any
        // verifier can take a piece.
        let stages = [
            ("workers", false, sum(&workers), max(&workers)),
            ("verifiers", false, sum(&verifiers), sum(&verifiers) / verifiers.len().max(1) as f64),
            ("other threads", false, (total - named).max(0.0), 0.0),
            ("engine", true, sum(&engine), sum(&engine)),
            ("lock of each file", true, write_lock, write_lock),
            ("lock of the store", true, change_lock, change_lock),
        ];
        let cores = after.metrics.get(CORES).copied().unwrap_or(1);
        let saturated_s = SATURATED * workload.seconds;
        let lacks_cores =
            total >= saturated_s * cores as f64 || max(&seconds(THREAD_WAIT)) >= STARVED * workload.seconds;
        let busiest =
            stages.map(|(name, _, _, busy_s)| (name, busy_s)).into_iter().max_by(|a, b| a.1.total_cmp(&b.1));
        let saturated = busiest.filter(|(_, busy_s)| *busy_s >= saturated_s).map(|(name, _)| name);
        let serial_s = max(&stages.map(|(_, serial, spent_s, _)| if serial { spent_s } else { 0.0 }));
        Self {
            stages: stages
                .map(|(name, serial, spent_s, _)| Stage { name, serial, seconds_per_gb: spent_s / gb })
                .into(),
            cpu_seconds_per_gb: total / gb,
            write_lock_seconds_per_gb: write_locks / gb,
            cores,
            cores_for_gbit_per_s: LINKS_GBIT_PER_S
                .map(|link| (link, (f64::from(link) / 8.0 * total / gb).ceil() as u32))
                .into(),
            max_gbit_per_s: (serial_s > 0.0).then(|| 8.0 * gb / serial_s),
            limit: if lacks_cores { Some("cores") } else { saturated },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ceiling(cores: u64, files: u32, seconds: f64) -> Ceiling {
        let thread = |name| format!("{THREAD_CPU}{{thread=\"{name}\"}}");
        let usage = |transfers: u64| {
            let ms = [
                (thread("worker-0"), 400),
                (thread("worker-1"), 100),
                (thread("engine"), 40),
                (TOTAL_CPU.into(), 2000),
                (WRITE_LOCK.into(), 500),
            ];
            let counters = ms.map(|(name, ms)| (name, transfers * ms * 1000)).into();
            Usage::from_status(Status { counters, gauges: vec![(CORES.into(), cores)], ..Status::default() })
        };
        Ceiling::new(&usage(3), &usage(4), Workload { bytes: 2_000_000_000, files, seconds })
    }

    #[test]
    fn the_slowest_serial_stage_sets_the_ceiling() {
        assert_eq!([1, 32].map(|files| ceiling(8, files, 1.0).max_gbit_per_s), [Some(32.0), Some(400.0)]);
        assert_eq!(ceiling(8, 1, 1.0).cores_for_gbit_per_s, [(25, 4), (100, 13), (400, 50)].into());
    }

    #[test]
    fn only_a_saturated_resource_is_a_limit() {
        assert_eq!(ceiling(2, 32, 1.0).limit, Some("cores"));
        assert_eq!(ceiling(64, 32, 0.5).limit, Some("workers"));
        assert_eq!(ceiling(64, 1, 0.5).limit, Some("lock of each file"));
        assert_eq!(ceiling(64, 1, 5.0).limit, None);
    }
}
