//! Measures the RTT and the delivery rate several times in a round, so that a growing queue is seen early.

/// Samples in one minimum RTT.
const SAMPLES_PER_RTT: u64 = 8;
/// A sample must outlast the pauses of a busy host.
const MIN_DURATION_NS: u64 = 5_000_000;
const MIN_PACKETS: u64 = 8;

/// The measurements of one interval.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub(super) min_rtt: u64,
    /// Bytes per second.
    pub(super) rate: u64,
}

/// The current interval.
#[derive(Debug, Default)]
pub(super) struct Sampler {
    started: u64,
    packets: u64,
    bytes: u64,
    min_rtt: u64,
}

impl Sampler {
    /// Records a packet, and returns the sample that it completes.
    pub(super) fn on_packet(&mut self, now: u64, bytes: u64, rtt: u64, path_min_rtt: u64) -> Option<Sample> {
        if self.packets == 0 {
            // The bytes of the first packet were transmitted before the interval.
            *self = Self { started: now, packets: 1, bytes: 0, min_rtt: rtt };
            return None;
        }
        self.packets += 1;
        self.bytes += bytes;
        self.min_rtt = self.min_rtt.min(rtt);
        let elapsed = now - self.started;
        if self.packets < MIN_PACKETS || elapsed < MIN_DURATION_NS.max(path_min_rtt / SAMPLES_PER_RTT) {
            return None;
        }
        self.packets = 0;
        let rate = (u128::from(self.bytes) * 1_000_000_000 / u128::from(elapsed)) as u64;
        Some(Sample { min_rtt: self.min_rtt, rate })
    }
}
