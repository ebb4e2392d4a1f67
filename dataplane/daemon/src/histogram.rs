//! A lock-free histogram of durations, exported in the Prometheus format.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Upper bounds of the buckets in milliseconds, with their `le` labels.
const BOUNDS: [(u64, &str); 12] = [
    (10, "0.01"),
    (50, "0.05"),
    (250, "0.25"),
    (1_000, "1"),
    (5_000, "5"),
    (15_000, "15"),
    (60_000, "60"),
    (300_000, "300"),
    (900_000, "900"),
    (3_600_000, "3600"),
    (14_400_000, "14400"),
    (u64::MAX, "+Inf"),
];

#[derive(Debug, Default)]
pub(crate) struct DurationHistogram {
    counts: [AtomicU64; BOUNDS.len()],
    sum_ms: AtomicU64,
}

impl DurationHistogram {
    pub(crate) fn record(&self, duration: Duration) {
        let ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX - 1);
        let bucket = BOUNDS.iter().position(|(bound, _)| ms <= *bound).unwrap_or(BOUNDS.len() - 1);
        self.counts[bucket].fetch_add(1, Relaxed);
        self.sum_ms.fetch_add(ms, Relaxed);
    }

    /// Appends the samples of `NAME_milliseconds`. The bounds are labelled in seconds, as Prometheus expects.
    pub(crate) fn append_samples(&self, name: &str, counters: &mut Vec<(String, u64)>) {
        let mut count = 0;
        for ((_, bound), entry) in BOUNDS.iter().zip(&self.counts) {
            count += entry.load(Relaxed);
            counters.push((format!("{name}_milliseconds_bucket{{le=\"{bound}\"}}"), count));
        }
        counters.push((format!("{name}_milliseconds_sum"), self.sum_ms.load(Relaxed)));
        counters.push((format!("{name}_milliseconds_count"), count));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_cumulative() {
        let durations = DurationHistogram::default();
        for ms in [10, 11, 1_000, 99_999_999] {
            durations.record(Duration::from_millis(ms));
        }
        let mut samples = Vec::new();
        durations.append_samples("x", &mut samples);
        let value = |name: &str| samples.iter().find(|(entry, _)| entry == name).map(|(_, value)| *value);
        assert_eq!(value("x_milliseconds_bucket{le=\"0.01\"}"), Some(1));
        assert_eq!(value("x_milliseconds_bucket{le=\"0.05\"}"), Some(2));
        assert_eq!(value("x_milliseconds_bucket{le=\"14400\"}"), Some(3));
        assert_eq!(value("x_milliseconds_bucket{le=\"+Inf\"}"), Some(4));
        assert_eq!(
            (value("x_milliseconds_count"), value("x_milliseconds_sum")),
            (Some(4), Some(100_001_020))
        );
    }
}
