//! Token buckets that limit the cluster's external downloads. Each downloading node uses its share of the
//! limit, so requests need no coordination.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::note_waiting;

/// Capacity of a bucket, as time at the full rate.
const BURST: Duration = Duration::from_millis(250);
/// Maximum sleep before the share is read again. It grows when other nodes finish.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// Time for which a node counts as downloading after its last use of the limit.
const READS_STILL: Duration = Duration::from_secs(5);

/// The cluster's rate limits, and this node's use of its share.
#[derive(Debug)]
pub(crate) struct Limit {
    /// The limit for all nodes together. 0 means unlimited.
    bytes_per_s: u64,
    requests_per_s: u64,
    /// Number of nodes that share the limit.
    nodes: AtomicU64,
    bytes: Mutex<Account>,
    requests: Mutex<Account>,
}

/// The cumulative requested and granted amounts of one resource.
#[derive(Debug, Clone, Copy)]
struct Account {
    taken: f64,
    given: f64,
    at: Instant,
    /// Time of the last request.
    used: Option<Instant>,
}

impl Default for Account {
    fn default() -> Self {
        Self { taken: 0.0, given: 0.0, at: Instant::now(), used: None }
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
    pub(crate) fn share_among(&self, nodes: usize) {
        self.nodes.store(nodes.max(1) as u64, Ordering::Relaxed);
    }

    /// Whether a limit is set and this node has used it recently.
    pub(crate) fn is_used(&self) -> bool {
        let lately =
            |account: &Mutex<Account>| account.lock().used.is_some_and(|used| used.elapsed() < READS_STILL);
        lately(&self.bytes) || lately(&self.requests)
    }

    /// Waits until one more request may be made.
    pub(super) async fn request(&self, url: &str) {
        self.take(&self.requests, self.requests_per_s, 1, url).await;
    }

    /// Accounts for received bytes, and waits until the limit covers them.
    pub(super) async fn came(&self, bytes: usize, url: &str) {
        self.take(&self.bytes, self.bytes_per_s, bytes as u64, url).await;
    }

    async fn take(&self, account: &Mutex<Account>, of_all: u64, amount: u64, url: &str) {
        if of_all == 0 {
            return;
        }
        let mut mine = None;
        loop {
            let share = of_all as f64 / self.nodes.load(Ordering::Relaxed) as f64;
            let left = {
                let (mut account, now) = (account.lock(), Instant::now());
                let saved = account.taken + share * BURST.as_secs_f64();
                account.given += share * now.duration_since(account.at).as_secs_f64();
                account.given = account.given.min(saved);
                (account.at, account.used) = (now, Some(now));
                let mine = *mine.get_or_insert_with(|| {
                    account.taken += amount as f64;
                    account.taken
                });
                (mine - account.given) / share
            };
            // Below the timer's resolution.
            if left < 1e-4 {
                return;
            }
            let pause = Duration::from_secs_f64(left.min(LOOK_AGAIN.as_secs_f64()));
            if pause == LOOK_AGAIN {
                note_waiting(url, "the limits of the section [origin] are reached", pause);
            }
            tokio::time::sleep(pause).await;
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
        let begun = Instant::now();
        for _ in 0..10 {
            limit.came(500, URL).await;
        }
        assert_eq!(begun.elapsed().as_secs(), 5, "5000 bytes at 1000 a second");
        let begun = Instant::now();
        futures_util::future::join_all((0..3).map(|_| limit.request(URL))).await;
        assert_eq!(begun.elapsed().as_secs(), 2, "a quarter of a second is saved up");
        tokio::time::sleep(Duration::from_secs(60)).await;
        let begun = Instant::now();
        limit.came(1250, URL).await;
        assert_eq!(begun.elapsed().as_secs(), 1, "and no more than that");
        let begun = Instant::now();
        Limit::default().came(usize::MAX, URL).await;
        assert_eq!(begun.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn who_waits_goes_on_as_soon_as_fewer_nodes_read() {
        let limit = Limit::new(0, 10);
        assert!(!limit.is_used());
        limit.share_among(1000);
        let begun = Instant::now();
        let fewer = async {
            tokio::time::sleep(Duration::from_secs(2)).await;
            limit.share_among(1);
        };
        tokio::join!(limit.request(URL), fewer);
        assert!(
            begun.elapsed().as_secs() < 4,
            "with its first share it would wait for {:?}",
            begun.elapsed()
        );
        assert!(limit.is_used());
        tokio::time::sleep(READS_STILL).await;
        assert!(!limit.is_used());
    }
}
