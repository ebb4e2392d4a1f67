//! Chooses between the page cache and direct I/O for one file, by their measured rates. No I/O and no clock.
//!
//! The page cache is preferred, because a file is usually read right after it arrives. But it takes one write
//! to a file at a time. If that limits the transfer, direct I/O gets a trial.

use std::time::{Duration, Instant};

const SAMPLE_BYTES: u64 = 256 << 20;
/// Share of a sample under the write lock from which that lock counts as the limit.
const SATURATED: f64 = 0.8;
/// Direct I/O must be this many times faster, to make up for reading the file back from the disk.
const MIN_SPEEDUP: u32 = 2;
/// Number of samples between a lost trial and the next one.
const RETRY_SAMPLES: u32 = 64;

#[derive(Debug, Default)]
pub(crate) struct WriteTrial {
    sample_start: Option<Instant>,
    sample_bytes: u64,
    sample_locked: Duration,
    /// The duration of the last buffered sample, while writes are direct.
    baseline: Option<Duration>,
    samples_until_retry: u32,
}

impl WriteTrial {
    pub(crate) fn is_direct(&self) -> bool {
        self.baseline.is_some()
    }

    /// Records a finished write, and the time for which it held the write lock.
    pub(crate) fn record(&mut self, now: Instant, bytes: u64, locked: Duration) {
        let elapsed = now - *self.sample_start.get_or_insert(now);
        self.sample_bytes += bytes;
        self.sample_locked += locked;
        if self.sample_bytes < SAMPLE_BYTES {
            return;
        }
        match self.baseline {
            Some(baseline) if elapsed * MIN_SPEEDUP <= baseline => {}
            Some(_) => (self.baseline, self.samples_until_retry) = (None, RETRY_SAMPLES),
            None if self.samples_until_retry > 0 => self.samples_until_retry -= 1,
            None => self.baseline = (self.sample_locked >= elapsed.mul_f64(SATURATED)).then_some(elapsed),
        }
        (self.sample_start, self.sample_bytes, self.sample_locked) = (Some(now), 0, Duration::ZERO);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the percentage of direct writes, given the time of a piece on the link and on the disk.
    fn direct_percent(link_us: u64, disk_us: impl Fn(u64) -> u64) -> u64 {
        const CACHE_US: u64 = 500;
        let mut trial = WriteTrial::default();
        let mut now = Instant::now();
        let mut direct = 0;
        for piece in 0..100_000 {
            let (write_us, locked_us) =
                if trial.is_direct() { (disk_us(piece), 0) } else { (CACHE_US, CACHE_US) };
            direct += u64::from(trial.is_direct());
            now += Duration::from_micros(write_us.max(link_us));
            trial.record(now, 1 << 20, Duration::from_micros(locked_us));
        }
        direct / 1000
    }

    #[test]
    fn direct_io_needs_a_saturated_lock_and_a_much_faster_disk() {
        assert_eq!(direct_percent(840, |_| 100), 0, "10 Gbit/s");
        assert_eq!(direct_percent(84, |_| 100), 99, "100 Gbit/s");
        assert_eq!(direct_percent(84, |_| 400), 1, "reading back would cost more");
        assert_eq!(direct_percent(84, |piece| if piece < 50_000 { 100 } else { 900 }), 50, "throttled");
    }
}
