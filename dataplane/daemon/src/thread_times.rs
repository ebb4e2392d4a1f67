//! The processor time of the threads that move content. The kernel counts it, so it costs them nothing.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::RwLock;
use rustix::time::{ClockId, clock_gettime};

/// The name and the `schedstat` file of each registered thread.
#[derive(Debug, Default)]
pub(crate) struct ThreadTimes(RwLock<Vec<(String, PathBuf)>>);

impl ThreadTimes {
    /// Adds the calling thread, which must live as long as the data plane.
    pub(crate) fn register_current(&self) {
        let name = std::thread::current().name().unwrap_or_default().replace("velod-", "");
        if let Ok(task) = fs::read_link("/proc/thread-self") {
            self.0.write().push((name, Path::new("/proc").join(task).join("schedstat")));
        }
    }

    pub(crate) fn append_samples(&self, counters: &mut Vec<(String, u64)>) {
        for (name, path) in self.0.read().iter() {
            let stat = fs::read_to_string(path).unwrap_or_default();
            for (kind, ns) in ["cpu", "runqueue"].into_iter().zip(stat.split(' ').flat_map(str::parse::<u64>))
            {
                counters.push((format!("thread_{kind}_microseconds_total{{thread=\"{name}\"}}"), ns / 1000));
            }
        }
        let total = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default();
        counters.push(("dataplane_cpu_microseconds_total".into(), total.as_micros() as u64));
    }
}
