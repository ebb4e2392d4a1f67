//! Tells whether this host's processors limit the exchange with peers.
//!
//! A byte from a server needs less processor time than one from a peer. So a node that lacks processors gets faster by
//! reading from the server what its peers have, and a busy fleet would read the content several times.

use std::collections::HashMap;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;
use velo_core::velod::Velod;

/// The shortest and the longest time between two samples that are compared.
const WINDOW: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(10)];
/// Processors are short if a thread of velod has waited for one during 1/n of the time.
const WAIT_SHARE: u32 = 4;
/// Even a busy host exchanges more than this. A lower rate has another cause, such as a slow peer.
const MIN_BYTES_PER_S: f64 = 8e6;

/// velod's counters at one time.
struct Sample {
    at: Instant,
    /// The time for which each thread has waited for a processor, by the labels of its counter.
    waited_us: HashMap<String, u64>,
    exchanged_bytes: u64,
}

impl Sample {
    fn new(at: Instant, counters: Vec<(String, u64)>) -> Self {
        let mut sample = Self { at, waited_us: HashMap::new(), exchanged_bytes: 0 };
        for (name, value) in counters {
            match name.split_once('{').unwrap_or((&name, "")) {
                ("thread_runqueue_microseconds_total", labels) => {
                    _ = sample.waited_us.insert(labels.to_owned(), value)
                }
                ("fabric_received_bytes_total" | "fabric_sent_bytes_total", _) => {
                    sample.exchanged_bytes += value
                }
                _ => {}
            }
        }
        sample
    }

    fn shows_shortage_since(&self, earlier: &Self) -> bool {
        let elapsed = self.at - earlier.at;
        let has_waited = |(thread, total_us): (&String, &u64)| {
            let waited_us =
                earlier.waited_us.get(thread).map_or(0, |before| total_us.saturating_sub(*before));
            Duration::from_micros(waited_us) >= elapsed / WAIT_SHARE
        };
        let bytes = self.exchanged_bytes.saturating_sub(earlier.exchanged_bytes);
        elapsed <= WINDOW[1]
            && bytes as f64 >= MIN_BYTES_PER_S * elapsed.as_secs_f64()
            && self.waited_us.iter().any(has_waited)
    }
}

/// The last sample of all downloads, and its result.
pub(super) struct Shortage {
    velod: Velod,
    last: Mutex<Option<(Sample, bool)>>,
}

impl Shortage {
    pub(super) fn new(velod: Velod) -> Self {
        Self { velod, last: Mutex::default() }
    }

    /// Whether processors were short since an earlier call. A trial of the server takes longer to begin than the first
    /// measurement does.
    pub(super) async fn is_present(&self) -> bool {
        let mut last = self.last.lock().await;
        if last.as_ref().is_none_or(|(sample, _)| sample.at.elapsed() >= WINDOW[0])
            && let Ok(status) = self.velod.status().await
        {
            let sample = Sample::new(Instant::now(), status.counters);
            let is_present = last.as_ref().is_some_and(|(earlier, _)| sample.shows_shortage_since(earlier));
            *last = Some((sample, is_present));
        }
        last.as_ref().is_some_and(|(_, is_present)| *is_present)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortage_needs_a_waiting_thread_and_traffic() {
        let start = Instant::now();
        let sample = |seconds, waited_ms: [u64; 2], megabytes: u64| {
            let counters = vec![
                ("thread_runqueue_microseconds_total{thread=\"worker-0\"}".to_owned(), waited_ms[0] * 1000),
                ("thread_runqueue_microseconds_total{thread=\"worker-1\"}".to_owned(), waited_ms[1] * 1000),
                ("thread_cpu_microseconds_total{thread=\"worker-0\"}".to_owned(), seconds * 1_000_000),
                ("fabric_received_bytes_total{fabric=\"tcp\"}".to_owned(), megabytes * 1_000_000),
            ];
            Sample::new(start + Duration::from_secs(seconds), counters)
        };
        let first = sample(0, [9000, 9000], 1000);
        let is_short = |seconds, waited_ms, megabytes| {
            sample(seconds, waited_ms, megabytes).shows_shortage_since(&first)
        };
        assert!(is_short(2, [9000, 10_000], 1100));
        assert!(!is_short(2, [9300, 9300], 9000), "a fast host whose threads all wait a little");
        assert!(!is_short(2, [9000, 10_000], 1002), "a slow peer of a busy host");
        assert!(!is_short(60, [9000, 60_000], 9000), "an earlier transfer");
    }
}
