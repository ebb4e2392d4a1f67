//! Token buckets that limit the cluster's external downloads. Each downloading node uses its share of the
//! limit, so requests need no coordination.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use velo_pacing::{Rate, TokenBucket};

use super::record_delay;

/// Capacity of a bucket, as time at the full rate.
const BURST: Duration = Duration::from_millis(250);
/// Maximum sleep before the share is read again. It grows when other nodes finish.
const MAX_SLEEP: Duration = Duration::from_secs(1);
/// Time for which a node counts as downloading after its last use of the limit.
const ACTIVITY_WINDOW: Duration = Duration::from_secs(5);

/// The cluster's rate limits, and this node's use of its share.
#[derive(Debug)]
pub struct Limit {
    /// The limit for all nodes together. 0 means unlimited.
    bytes_per_s: u64,
    requests_per_s: u64,
    /// Number of nodes that share the limit.
    nodes: AtomicU64,
    bytes: Mutex<Usage>,
    requests: Mutex<Usage>,
}

/// The use of one resource.
#[derive(Debug, Clone, Copy)]
struct Usage {
    bucket: TokenBucket<Instant>,
    /// The sum of all requests. A request does not wait for the debt of later ones.
    requested: u64,
    /// Time of the last request.
    last_used: Option<Instant>,
}

impl Default for Usage {
    fn default() -> Self {
        Self { bucket: TokenBucket::new(Instant::now(), 0.0), requested: 0, last_used: None }
    }
}

impl Default for Limit {
    fn default() -> Self {
        Self::new(0, 0)
    }
}

impl Limit {
    /// Creates the limits. This node has the full share until [`Self::share_among`] is called.
    pub(crate) fn new(bytes_per_s: u64, requests_per_s: u64) -> Self {
        let (bytes, requests) = (Mutex::default(), Mutex::default());
        Self { bytes_per_s, requests_per_s, nodes: AtomicU64::new(1), bytes, requests }
    }

    /// Sets the number of downloading nodes, including this one.
    pub fn share_among(&self, nodes: usize) {
        self.nodes.store(nodes.max(1) as u64, Ordering::Relaxed);
    }

    /// Whether a limit is set and this node has used it recently.
    pub fn is_used(&self) -> bool {
        let was_used_recently = |usage: &Mutex<Usage>| {
            usage.lock().last_used.is_some_and(|last_used| last_used.elapsed() < ACTIVITY_WINDOW)
        };
        was_used_recently(&self.bytes) || was_used_recently(&self.requests)
    }

    /// Waits until one more request may be made.
    pub(super) async fn acquire_request(&self, url: &str) {
        self.acquire(&self.requests, self.requests_per_s, 1, url).await;
    }

    /// Accounts for received bytes, and waits until the limit covers them.
    pub(super) async fn consume_bytes(&self, bytes: usize, url: &str) {
        self.acquire(&self.bytes, self.bytes_per_s, bytes as u64, url).await;
    }

    async fn acquire(&self, usage: &Mutex<Usage>, cluster_rate: u64, amount: u64, url: &str) {
        if cluster_rate == 0 {
            return;
        }
        let mut position = None;
        loop {
            let share = cluster_rate as f64 / self.nodes.load(Ordering::Relaxed) as f64;
            let rate = Rate::with_burst(share, BURST, 0.0);
            let wait = {
                let mut usage = usage.lock();
                let now = Instant::now();
                usage.bucket.refill(now, rate);
                usage.last_used = Some(now);
                let position = *position.get_or_insert_with(|| {
                    usage.bucket.spend(amount as f64);
                    usage.requested += amount;
                    usage.requested
                });
                let requested_later = (usage.requested - position) as f64;
                rate.time_for(-usage.bucket.level() - requested_later)
            };
            // Below the timer's resolution.
            if wait < Duration::from_micros(100) {
                return;
            }
            let delay = wait.min(MAX_SLEEP);
            if delay == MAX_SLEEP {
                record_delay(url, "the limits of the section [origin] are reached", delay);
            }
            tokio::time::sleep(delay).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const URL: &str = "http://limited.test/x";

    #[tokio::test(start_paused = true)]
    async fn each_node_takes_its_share() {
        let limit = Limit::new(4000, 4);
        limit.share_among(4);
        let started = Instant::now();
        for _ in 0..10 {
            limit.consume_bytes(500, URL).await;
        }
        assert_eq!(started.elapsed().as_secs(), 5, "5000 bytes at 1000 a second");
        let started = Instant::now();
        futures_util::future::join_all((0..3).map(|_| limit.acquire_request(URL))).await;
        assert_eq!(started.elapsed().as_secs(), 2, "the burst allowance is 250 ms");
        tokio::time::sleep(Duration::from_secs(60)).await;
        let started = Instant::now();
        limit.consume_bytes(1250, URL).await;
        assert_eq!(started.elapsed().as_secs(), 1, "idle time does not increase the burst");
        let started = Instant::now();
        Limit::default().consume_bytes(usize::MAX, URL).await;
        assert_eq!(started.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_request_benefits_from_a_larger_share() {
        let limit = Limit::new(0, 10);
        assert!(!limit.is_used());
        limit.share_among(1000);
        let started = Instant::now();
        let increase_share = async {
            tokio::time::sleep(Duration::from_secs(2)).await;
            limit.share_among(1);
        };
        tokio::join!(limit.acquire_request(URL), increase_share);
        assert!(
            started.elapsed().as_secs() < 4,
            "the larger share was ignored: waited for {:?}",
            started.elapsed()
        );
        assert!(limit.is_used());
        tokio::time::sleep(ACTIVITY_WINDOW).await;
        assert!(!limit.is_used());
    }
}
