//! Supplies a run with memory that a virtual machine does not have to reclaim from its host.
//!
//! A guest reports its free memory to the host every few seconds, and the next use of such a page costs
//! several times the work of writing it. Memory that is touched and freed before a run is therefore lost
//! again in the middle of the run. So it is kept in use, and freed just ahead of the tool.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use velo_fabric::pool::{Pool, PoolOptions};

/// The amount that is freed at once.
const STEP_BYTES: u64 = 32 << 20;
/// The amount that is kept free for the tool.
const LEAD_BYTES: u64 = 128 << 20;
/// Interval between checks of the free memory. A tool that writes 10 GB/s does not use up the lead meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Calls `run`, which fills about `writes_bytes` of memory, and supplies it with memory that was in use a
/// moment ago.
pub fn with_warm_memory<T>(writes_bytes: u64, run: impl FnOnce() -> T) -> anyhow::Result<T> {
    // The tools need buffers too.
    let steps = (writes_bytes + writes_bytes / 4).div_ceil(STEP_BYTES);
    let step = PoolOptions { bytes: STEP_BYTES, huge_pages: true, populate: true };
    let mut pools: Vec<Pool> = Vec::new();
    for _ in 0..steps {
        // Reserved huge pages are taken first, and no tool would get them.
        loop {
            pools.push(Pool::with(step)?);
            if !pools.last().is_some_and(Pool::is_huge) {
                break;
            }
        }
    }
    pools.retain(|pool| !pool.is_huge());
    let mut reserve = Reserve::new(pools, free_bytes());
    reserve.release(free_bytes());
    let (running, ended) = mpsc::channel::<()>();
    Ok(std::thread::scope(|scope| {
        scope.spawn(move || {
            while ended.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                reserve.release(free_bytes());
            }
        });
        let _running = running;
        run()
    }))
}

/// Allocated blocks that are released to keep the system's free memory at a target.
struct Reserve<T> {
    steps: Vec<T>,
    target_bytes: u64,
}

impl<T> Reserve<T> {
    fn new(steps: Vec<T>, free_bytes: u64) -> Self {
        Self { steps, target_bytes: free_bytes + LEAD_BYTES }
    }

    /// Releases enough blocks to reach the target.
    fn release(&mut self, free_bytes: u64) {
        let deficit = self.target_bytes.saturating_sub(free_bytes).div_ceil(STEP_BYTES);
        self.steps.truncate(self.steps.len().saturating_sub(deficit as usize));
    }
}

fn free_bytes() -> u64 {
    let info = rustix::system::sysinfo();
    info.freeram * u64::from(info.mem_unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_frees_the_lead_and_then_what_the_tool_uses() {
        let free = 1 << 30;
        let mut reserve = Reserve::new(vec![(); 10], free);
        for (free_now, left) in [(free, 6), (free + LEAD_BYTES, 6), (free + LEAD_BYTES - 1, 5), (0, 0)] {
            reserve.release(free_now);
            assert_eq!(reserve.steps.len(), left);
        }
    }
}
