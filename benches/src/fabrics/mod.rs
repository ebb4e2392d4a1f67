//! The area `fabrics`: compares the packet fabric over each port with iperf3 and the port's bare loop, from
//! memory to memory (no hashing, no store). Also measures goodput in the simulator, rings and pools.

mod endpoints;
mod engines;
mod flood;
mod frames;
pub mod libfabric;
pub mod memif;
mod packets;
mod port_loop;
pub mod rdma;
mod region;
mod simulated;
mod sockets;
mod tcp;
mod threads;
mod xdp;

use crate::report::Report;
use crate::timing::median;

/// Measures the whole area.
pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let rounds = if quick { 3 } else { 7 };
    threads::measure(report, rounds, quick)?;
    frames::rows(report);
    endpoints::rows(report, rounds, quick);
    sockets::rows(report, rounds, quick)?;
    engines::rows(report, rounds, quick)?;
    flood::row(report, rounds, quick)?;
    xdp::rows(report, rounds, quick)?;
    memif::rows(report, rounds, quick)?;
    simulated::measure(report, quick)?;
    Ok(())
}

/// Returns the median of the per-round ratios. Values are paired because the machine's speed varies between
/// rounds.
fn median_ratio(values: &[f64], against: &[f64]) -> f64 {
    median(values.iter().zip(against).map(|(value, against)| value / against).collect())
}

/// Pins this thread to the allowed CPU with this index, modulo their number.
fn pin(index: usize) {
    use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
    let Ok(allowed) = sched_getaffinity(None) else { return };
    let cpus: Vec<usize> = (0..CpuSet::MAX_CPU).filter(|&cpu| allowed.is_set(cpu)).collect();
    let mut one = CpuSet::new();
    one.set(cpus[index % cpus.len()]);
    let _ = sched_setaffinity(None, &one);
}
