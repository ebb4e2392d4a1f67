//! Measures whether a core is free during a transfer, within this process's affinity and CPU quota.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};

use crate::topology::{self, Core};

/// Length of a measurement. The kernel reports idle time in steps of 10 ms.
const INTERVAL: Duration = Duration::from_millis(100);
/// A longer pause between two queries discards the measurement, because the load between transfers does not
/// predict the load during one.
const MAX_PAUSE: Duration = Duration::from_millis(50);
/// Idle cores from which one counts as free, and below which it no longer does. Coding itself takes the
/// difference.
const ENTER_CORES: f64 = 0.9;
const LEAVE_CORES: f64 = 0.4;

pub(super) struct CpuLoad {
    /// The kernel's numbers of the permitted cores, sorted.
    cpus: Vec<usize>,
    quota_cores: f64,
    has_free_core: AtomicBool,
    /// The time of the last query, and the start of the current measurement.
    state: Mutex<(Instant, Option<Sample>)>,
}

#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    idle_s: f64,
    process_s: f64,
}

impl CpuLoad {
    pub(super) fn new(cores: &[Core]) -> Self {
        let mut cpus: Vec<_> = cores.iter().map(|core| core.cpu).collect();
        cpus.sort_unstable();
        let quota_cores = topology::usable_core_count(cores) as f64;
        Self { cpus, quota_cores, has_free_core: false.into(), state: Mutex::new((Instant::now(), None)) }
    }

    /// Returns false until a run of frequent queries has shown a free core. Never waits for another thread.
    pub(super) fn has_free_core(&self) -> bool {
        self.query(Instant::now(), |at| {
            let ticks =
                File::open("/proc/stat").map_or(0, |file| idle_ticks(BufReader::new(file), &self.cpus));
            let idle_s = ticks as f64 / rustix::param::clock_ticks_per_second() as f64;
            Sample { at, idle_s, process_s: cpu_time(ClockId::ProcessCPUTime).as_secs_f64() }
        })
    }

    fn query(&self, now: Instant, sample: impl FnOnce(Instant) -> Sample) -> bool {
        let mut is_free = self.has_free_core.load(Relaxed);
        let Some(mut state) = self.state.try_lock() else { return is_free };
        let (queried_at, start) = *state;
        let start = match start {
            _ if now - queried_at > MAX_PAUSE => {
                is_free = false;
                None
            }
            None => Some(sample(now)),
            Some(start) if now - start.at < INTERVAL => Some(start),
            Some(start) => {
                let end = sample(now);
                let seconds = (now - start.at).as_secs_f64();
                let unused_quota = self.quota_cores - (end.process_s - start.process_s) / seconds;
                let idle_cores = unused_quota.min((end.idle_s - start.idle_s) / seconds);
                is_free = idle_cores >= if is_free { LEAVE_CORES } else { ENTER_CORES };
                Some(end)
            }
        };
        *state = (now, start);
        self.has_free_core.store(is_free, Relaxed);
        is_free
    }
}

/// Reads a clock of processor time.
pub(super) fn cpu_time(clock: ClockId) -> Duration {
    clock_gettime(clock).try_into().unwrap_or_default()
}

/// Sums the columns `idle` and `iowait` of some cores in `/proc/stat`, whose first line is the total.
fn idle_ticks(stat: impl BufRead, cpus: &[usize]) -> u64 {
    let lines = stat.lines().map_while(Result::ok).skip(1);
    let ticks = lines.map_while(|line| {
        let mut fields = line.strip_prefix("cpu")?.split(' ').flat_map(str::parse::<u64>);
        let is_permitted = cpus.binary_search(&(fields.next()? as usize)).is_ok();
        Some(if is_permitted { fields.skip(3).take(2).sum::<u64>() } else { 0 })
    });
    ticks.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_permitted_cores_count() {
        let stat =
            "cpu  3 3 3 700 70 3\ncpu0 1 1 1 100 10 1\ncpu1 1 1 1 200 20 1\ncpu12 1 1 1 400 40 1\nintr 0";
        assert_eq!(idle_ticks(stat.as_bytes(), &[0, 12]), 550);
    }

    #[test]
    fn a_free_core_needs_idle_time_and_quota_during_the_transfer() {
        let load = CpuLoad { quota_cores: 4.0, ..CpuLoad::new(&[]) };
        let mut sample = Sample { at: Instant::now(), idle_s: 0.0, process_s: 0.0 };
        let mut run = |queries, step_s: f64, idle_cores: f64, own_cores: f64| {
            (0..queries).fold(false, |_, _| {
                sample.at += Duration::from_secs_f64(step_s);
                sample.idle_s += idle_cores * step_s;
                sample.process_s += own_cores * step_s;
                load.query(sample.at, |_| sample)
            })
        };
        assert!(!run(30, 0.01, 0.6, 1.0));
        assert!(run(30, 0.01, 2.0, 1.0));
        assert!(run(30, 0.01, 0.6, 2.0), "hysteresis");
        assert!(!run(30, 0.01, 60.0, 3.9), "the quota is used up");
        assert!(run(30, 0.01, 2.0, 1.0));
        assert!(!run(1, 5.0, 4.0, 0.0) && !run(5, 0.01, 4.0, 0.0), "a new transfer");
    }
}
