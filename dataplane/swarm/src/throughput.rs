//! Estimates this node's total download rate and the latency of seeds, and derives the budget for outstanding
//! bytes.

/// A transfer reads one more blob at a time for each multiple of this rate. It is well below the write rate
/// of one file, and above the rate of a rotating disk, which needs sequential access.
const BYTES_PER_S_PER_BLOB: u64 = 500_000_000;
const SAMPLE_US: u64 = 250_000;
/// The budget covers this many seconds at the current rate. Further requests would only queue at uplinks that
/// other nodes need.
const BUDGET_S: u64 = 2;
const MIN_BUDGET_BYTES: u64 = 15 << 20;
/// The budget while reads within the zone wait in queues. Each further one only adds a flow that loses packets.
const QUEUED_BUDGET_MS: u64 = 700;
const MIN_QUEUED_BUDGET_BYTES: u64 = 6 << 20;
/// The budget while readers are active. It is small because an urgent piece is verified and written after all
/// earlier arrivals.
const READER_BUDGET_MS: u64 = 20;
const MIN_READER_BUDGET_BYTES: u64 = 8 << 20;

#[derive(Debug, Default)]
pub(crate) struct Throughput {
    sample_bytes: u64,
    sample_start_us: u64,
    /// Bytes per second. Rises immediately and falls gradually.
    rate: u64,
    seed_latency_us: u64,
    /// The smoothed latency of reads within the zone. A read from another zone resets it.
    zone_latency_us: u64,
}

impl Throughput {
    /// Records a read. `zone_latency_us` is `None` for a source in another zone.
    pub(crate) fn record_read(&mut self, bytes: u64, zone_latency_us: Option<u64>) {
        self.sample_bytes += bytes;
        let previous = self.zone_latency_us;
        self.zone_latency_us =
            zone_latency_us.map_or(0, |latency_us| previous - previous / 4 + latency_us / 4);
    }

    pub(crate) fn zone_latency_us(&self) -> u64 {
        self.zone_latency_us
    }

    pub(crate) fn bytes_per_s(&self) -> u64 {
        self.rate
    }

    /// Returns the number of blobs to read at a time. A source's rate is known sooner than the total.
    pub(crate) fn parallel_blobs(&self, source_rate: u64) -> usize {
        1 + (self.rate.max(source_rate) / BYTES_PER_S_PER_BLOB) as usize
    }

    pub(crate) fn record_seed_latency(&mut self, latency_us: u64) {
        let previous = if self.seed_latency_us == 0 { latency_us } else { self.seed_latency_us };
        self.seed_latency_us = previous - previous / 4 + latency_us / 4;
    }

    /// Returns the smoothed time for reading a piece from a seed.
    pub(crate) fn seed_latency_us(&self) -> u64 {
        self.seed_latency_us
    }

    pub(crate) fn tick(&mut self, now: u64) {
        let elapsed_us = now.saturating_sub(self.sample_start_us);
        if elapsed_us >= SAMPLE_US {
            let sample = (u128::from(self.sample_bytes) * 1_000_000 / u128::from(elapsed_us)) as u64;
            self.rate = sample.max(self.rate - self.rate / 4 + sample / 4);
            (self.sample_bytes, self.sample_start_us) = (0, now);
        }
    }

    pub(crate) fn budget_bytes(&self, has_readers: bool, queued_us: u64) -> u64 {
        if has_readers {
            (self.rate / 1_000 * READER_BUDGET_MS).max(MIN_READER_BUDGET_BYTES)
        } else if self.zone_latency_us > queued_us {
            (self.rate / 1_000 * QUEUED_BUDGET_MS).max(MIN_QUEUED_BUDGET_BYTES)
        } else {
            (self.rate * BUDGET_S).max(MIN_BUDGET_BYTES)
        }
    }
}
