//! Measures wall time and CPU time, including that of other processes.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use nix::time::{ClockId, clock_getcpuclockid};
use nix::unistd::Pid;

/// Wall time and CPU time of one run.
#[derive(Debug, Clone, Copy, Default)]
pub struct Timing {
    /// Wall time.
    pub seconds: f64,
    /// User and system time of the measured processes.
    pub cpu_seconds: f64,
}

/// Times `work`. The CPU time covers this process, its reaped children, and all threads of `pids`.
pub fn timed(pids: &[i32], work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<Timing> {
    let cpu = || processor_seconds(pids) + own_cpu_seconds();
    let cpu_before = cpu();
    let started = Instant::now();
    work()?;
    let seconds = started.elapsed().as_secs_f64();
    Ok(Timing { seconds, cpu_seconds: cpu() - cpu_before })
}

/// The processor seconds, user and system, that these processes have used with all their threads.
pub fn processor_seconds(pids: &[i32]) -> f64 {
    pids.iter().map(|&pid| process_cpu_seconds(pid)).sum()
}

fn stat_fields(pid: &str) -> Vec<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The name may hold spaces: fields are counted from after its closing bracket. utime is the 14th of all.
    let Some((_, rest)) = stat.rsplit_once(')') else { return Vec::new() };
    rest.split_whitespace().map(|field| field.parse().unwrap_or(0)).collect()
}

/// Returns 0 for a process that has ended. The ticks of `/proc` would be too coarse for an idle node.
fn process_cpu_seconds(pid: i32) -> f64 {
    clock_getcpuclockid(Pid::from_raw(pid)).map_or(0.0, seconds_on)
}

/// The processor seconds of the calling thread.
pub fn thread_seconds() -> f64 {
    seconds_on(ClockId::CLOCK_THREAD_CPUTIME_ID)
}

fn seconds_on(clock: ClockId) -> f64 {
    clock.now().map_or(0.0, |time| Duration::from(time).as_secs_f64())
}

/// Returns the result of `work`, and the load of all processors meanwhile.
pub fn with_busy_percent<T>(work: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<(T, f64)> {
    let (busy_before, all_before) = processor_ticks()?;
    let result = work()?;
    let (busy, all) = processor_ticks()?;
    Ok((result, 100.0 * (busy - busy_before) as f64 / (all - all_before).max(1) as f64))
}

/// Returns the busy and the total time of all processors.
fn processor_ticks() -> anyhow::Result<(u64, u64)> {
    let text = fs::read_to_string("/proc/stat")?;
    let ticks: Vec<u64> =
        text.split_whitespace().skip(1).take(8).map(str::parse).collect::<Result<_, _>>()?;
    let all = ticks.iter().sum::<u64>();
    // The fourth and fifth are idle time and waiting for disks.
    Ok((all - ticks.get(3..5).context("/proc/stat is too short")?.iter().sum::<u64>(), all))
}

/// Returns the CPU seconds of this process and its reaped children.
fn own_cpu_seconds() -> f64 {
    let fields = stat_fields("self");
    let ticks: u64 = (11..15).map(|at| fields.get(at).copied().unwrap_or(0)).sum();
    ticks as f64 / rustix::param::clock_ticks_per_second() as f64
}

/// Returns a field of `/proc/PID/io`, or 0 if the process has ended.
pub fn io_counter(pid: i32, field: &str) -> u64 {
    let text = fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
    text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(": ")?.parse().ok()).unwrap_or(0)
}

/// Returns the upper median, or NaN if there are no values.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

/// Returns the median wall time and the median CPU time.
pub fn median_run(runs: &[Timing]) -> Timing {
    let mut sorted = runs.to_vec();
    sorted.sort_by(|a, b| a.seconds.total_cmp(&b.seconds));
    Timing {
        seconds: sorted.get(runs.len() / 2).map_or(f64::NAN, |run| run.seconds),
        cpu_seconds: median(runs.iter().map(|run| run.cpu_seconds).collect()),
    }
}
