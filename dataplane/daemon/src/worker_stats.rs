//! Statistics of one worker: its status line, its fabric's counters and the peak rates of its port.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use velo_fabric::FabricCounters;

use crate::carrier::{Carrier, PortInfo};

/// Bounds of the window for a rate sample. A longer window means that the worker was idle.
const MIN_WINDOW_US: u64 = 200_000;
const MAX_WINDOW_US: u64 = 2_000_000;

/// Tracks the peak rate of a byte counter.
#[derive(Debug, Default)]
struct PeakRate {
    /// Time of the last sample, relative to the worker's start.
    sampled_us: AtomicU64,
    bytes: AtomicU64,
    peak_bytes_per_s: AtomicU64,
}

impl PeakRate {
    fn sample(&self, now_us: u64, bytes: u64) {
        let elapsed_us = now_us.saturating_sub(self.sampled_us.load(Relaxed));
        if elapsed_us < MIN_WINDOW_US {
            return;
        }
        if elapsed_us < MAX_WINDOW_US {
            let rate = (bytes - self.bytes.load(Relaxed).min(bytes)) * 1_000_000 / elapsed_us;
            self.peak_bytes_per_s.fetch_max(rate, Relaxed);
        }
        self.sampled_us.store(now_us, Relaxed);
        self.bytes.store(bytes, Relaxed);
    }
}

/// Statistics that one worker writes and any thread reads.
#[derive(Debug)]
pub(crate) struct WorkerStats {
    description: Mutex<String>,
    /// The core and the polling mode, set when the thread starts.
    pub(crate) placement: OnceLock<String>,
    port: Mutex<Option<PortInfo>>,
    fabric: &'static str,
    names: Vec<&'static str>,
    values: Vec<AtomicU64>,
    /// Totals of the worker's previous carriers.
    previous_totals: Vec<AtomicU64>,
    started: Instant,
    /// Total idle time, excluding and including the current idle period.
    idle_before_us: AtomicU64,
    idle_us: AtomicU64,
    received: PeakRate,
    sent: PeakRate,
}

impl WorkerStats {
    pub(crate) fn new(carrier: &dyn Carrier, description: String, port: Option<PortInfo>) -> Self {
        let mut names: Vec<_> =
            FabricCounters::default().named().map(|(name, _)| metric_name(name)).collect();
        carrier.extra_counters(&mut |name, _| names.push(name));
        let zeros = || names.iter().map(|_| AtomicU64::new(0)).collect();
        let values = zeros();
        let base = zeros();
        Self {
            description: Mutex::new(description),
            placement: OnceLock::new(),
            port: Mutex::new(port),
            fabric: carrier.name(),
            names,
            values,
            previous_totals: base,
            started: Instant::now(),
            idle_before_us: AtomicU64::new(0),
            idle_us: AtomicU64::new(0),
            received: PeakRate::default(),
            sent: PeakRate::default(),
        }
    }

    /// Copies the carrier's counters. Only the worker calls this.
    pub(crate) fn publish(&self, carrier: &dyn Carrier, now: Instant) {
        let mut slots = self.values.iter().zip(&self.previous_totals);
        let mut store = |_: &'static str, value| {
            if let Some((slot, base)) = slots.next() {
                slot.store(base.load(Relaxed) + value, Relaxed);
            }
        };
        carrier.counters().named().for_each(|(name, value)| store(name, value));
        carrier.extra_counters(&mut store);
        let now_us = now.saturating_duration_since(self.started).as_micros() as u64;
        self.received.sample(now_us, self.value("received_bytes"));
        self.sent.sample(now_us, self.value("sent_bytes"));
    }

    /// Records the length of the current idle period, and whether it has ended. Only the worker calls this.
    pub(crate) fn record_idle(&self, idle_time: Duration, ended: bool) {
        let idle = self.idle_before_us.load(Relaxed) + idle_time.as_micros() as u64;
        self.idle_us.store(idle, Relaxed);
        if ended {
            self.idle_before_us.store(idle, Relaxed);
        }
    }

    pub(crate) fn idle_sample(&self, worker_index: usize) -> (String, u64) {
        let labels = format!("{{fabric=\"{}\",worker=\"{worker_index}\"}}", self.fabric);
        (format!("worker_idle_microseconds_total{labels}"), self.idle_us.load(Relaxed))
    }

    pub(crate) fn fabric(&self) -> &'static str {
        self.fabric
    }

    pub(crate) fn has_port(&self, label: &str) -> bool {
        self.port.lock().as_ref().is_some_and(|port| port.name == label)
    }

    pub(crate) fn set_failed(&self, reason: &str) {
        if let Some(port) = &mut *self.port.lock() {
            port.failure = Some(reason.to_owned());
        }
    }

    /// Accounts for a replacement carrier, whose counters start at zero.
    pub(crate) fn carrier_replaced(&self, description: String, info: PortInfo) {
        for (value, base) in self.values.iter().zip(&self.previous_totals) {
            base.store(value.load(Relaxed), Relaxed);
        }
        *self.description.lock() = description;
        *self.port.lock() = Some(info);
    }

    fn value(&self, name: &str) -> u64 {
        let index = self.names.iter().position(|candidate| *candidate == name);
        index.map_or(0, |index| self.values[index].load(Relaxed))
    }

    /// Formats the status line. For a port it includes the peak rates and the share of the fabric's traffic.
    pub(crate) fn status_line(&self, workers: &[Arc<Self>]) -> String {
        let description = self.description.lock().clone();
        let mut line = format!("{description}: {}", self.placement.get().map_or("starting", String::as_str));
        let port = self.port.lock();
        let Some(port) = &*port else { return line };
        let rate = port.rate_bytes_per_s;
        for (direction, name, meter) in
            [("received", "received_bytes", &self.received), ("sent", "sent_bytes", &self.sent)]
        {
            let port_bytes = self.value(name);
            let peak = meter.peak_bytes_per_s.load(Relaxed);
            let total: u64 = workers
                .iter()
                .filter(|other| other.fabric == self.fabric)
                .map(|other| other.value(name))
                .sum();
            if port_bytes == 0 {
                continue;
            }
            let share = port_bytes as f64 * 100.0 / total.max(port_bytes) as f64;
            line += &format!("; {direction} up to {:.2} Gbit/s", peak as f64 * 8.0 / 1e9);
            if let Some(rate) = rate.filter(|rate| *rate > 0) {
                line += &format!(" ({:.1} % of its rate)", peak as f64 * 100.0 / rate as f64);
            }
            line += &format!(", {share:.0} % of what {} has {direction}", self.fabric);
        }
        if let Some(reason) = &port.failure {
            line += &format!("; currently unusable: {reason}");
        }
        line
    }

    /// Appends the per-port metrics, if the worker has a port.
    pub(crate) fn append_port_samples(
        &self,
        counters: &mut Vec<(String, u64)>,
        gauges: &mut Vec<(String, u64)>,
    ) {
        let port = self.port.lock();
        let Some(info) = &*port else { return };
        let labels = format!("{{fabric=\"{}\",port=\"{}\"}}", self.fabric, info.name);
        for name in ["received_bytes", "sent_bytes"] {
            counters.push((format!("fabric_port_{name}_total{labels}"), self.value(name)));
        }
        let peak = |meter: &PeakRate| Some(meter.peak_bytes_per_s.load(Relaxed));
        for (name, value) in [
            ("rate_bytes_per_second", info.rate_bytes_per_s),
            ("best_received_bytes_per_second", peak(&self.received)),
            ("best_sent_bytes_per_second", peak(&self.sent)),
            ("registered_bytes", Some(info.registered_bytes)),
            ("registration_microseconds", Some(info.registered_us)),
            ("usable", Some(u64::from(info.failure.is_none()))),
        ] {
            gauges.extend(value.map(|value| (format!("fabric_port_{name}{labels}"), value)));
        }
    }
}

/// Appends the counters of each fabric, summed over its workers.
pub(crate) fn append_fabric_samples(workers: &[Arc<WorkerStats>], counters: &mut Vec<(String, u64)>) {
    let mut sums: BTreeMap<(&str, &str), u64> = BTreeMap::new();
    for worker in workers {
        for (name, value) in worker.names.iter().zip(&worker.values) {
            *sums.entry((worker.fabric, name)).or_default() += value.load(Relaxed);
        }
    }
    counters.extend(
        sums.into_iter()
            .map(|((fabric, name), sum)| (format!("fabric_{name}_total{{fabric=\"{fabric}\"}}"), sum)),
    );
}

/// The name of a fabric's counter in the metrics.
fn metric_name(name: &'static str) -> &'static str {
    match name {
        "payload_bytes_in" => "received_bytes",
        "payload_bytes_out" => "sent_bytes",
        "bytes_in" => "wire_received_bytes",
        "bytes_out" => "wire_sent_bytes",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use velo_fabric::{Completion, Fabric, PathError, PathId, Read};

    use super::*;
    use crate::carrier::AnyPath;

    /// A fake fabric with fixed counts of received and sent bytes.
    struct FakeFabric(u64, u64);

    impl Fabric for FakeFabric {
        fn name(&self) -> &'static str {
            "rdma"
        }
        fn post_read(&mut self, _: PathId, read: Read) -> Result<(), Read> {
            Err(read)
        }
        fn cancel(&mut self, _: PathId, _: u64) {}
        fn poll(&mut self, _: Instant, _: &mut Vec<Completion>) -> usize {
            0
        }
        fn arm(&mut self, _: Instant) -> bool {
            true
        }
        fn close(&mut self, _: PathId) {}
        fn descriptor(&self) -> Option<std::os::fd::BorrowedFd<'_>> {
            None
        }
        fn next_deadline(&self) -> Option<Instant> {
            None
        }
        fn counters(&self) -> FabricCounters {
            let mut counters = FabricCounters::default();
            (counters.payload_bytes_in, counters.payload_bytes_out) = (self.0, self.1);
            counters
        }
    }

    impl Carrier for FakeFabric {
        fn adopt_path(&mut self, _: AnyPath) -> Result<(), PathError> {
            Err(PathError::ClosedLocally)
        }
    }

    fn info(name: &str) -> PortInfo {
        let name = name.to_owned();
        PortInfo { name, rate_bytes_per_s: Some(1_000_000_000), ..PortInfo::default() }
    }

    #[test]
    fn port_statistics_survive_a_device_replacement() {
        let stats =
            |name| Arc::new(WorkerStats::new(&FakeFabric(0, 0), "a port".to_owned(), Some(info(name))));
        let one = stats("rxe0:1");
        let other = stats("rxe1:1");
        let workers = [one.clone(), other.clone()];
        let at = |ms| one.started.max(other.started) + Duration::from_millis(ms);
        for (ms, bytes) in [(300, 0), (800, 50_000_000), (900, 51_000_000), (1_300, 100_000_000)] {
            one.publish(&FakeFabric(bytes, 0), at(ms));
        }
        other.publish(&FakeFabric(300_000_000, 0), at(1_000));
        let line = one.status_line(&workers);
        assert!(
            line.contains("received up to 0.80 Gbit/s (10.0 % of its rate), 25 % of what rdma"),
            "{line}"
        );
        assert!(!line.contains("sent"), "{line}");
        one.set_failed("its port is down");
        assert!(one.status_line(&workers).ends_with("currently unusable: its port is down"));
        one.carrier_replaced("the port again".to_owned(), info("rxe0:1"));
        // A long gap between samples does not affect the peak rate.
        one.publish(&FakeFabric(7, 0), at(9_000));
        let mut counters = Vec::new();
        let mut gauges = Vec::new();
        one.append_port_samples(&mut counters, &mut gauges);
        let labels = "{fabric=\"rdma\",port=\"rxe0:1\"}";
        assert!(counters.contains(&(format!("fabric_port_received_bytes_total{labels}"), 100_000_007)));
        let peak = format!("fabric_port_best_received_bytes_per_second{labels}");
        assert!(
            gauges.iter().any(|(name, value)| *name == peak && (99_000_000..=100_100_000).contains(value))
        );
        let line = one.status_line(&workers);
        assert!(line.starts_with("the port again") && !line.contains("currently unusable"), "{line}");
    }
}
