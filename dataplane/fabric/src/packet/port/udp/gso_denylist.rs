//! Destinations for which the kernel refuses segmentation offload (GSO), for example because IPsec protects
//! the route.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Time after which GSO is tried again, because routes and policies change.
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// Maximum number of entries. An evicted entry only costs one failed system call.
const MAX_ENTRIES: usize = 256;

#[derive(Debug, Default)]
pub(super) struct GsoDenylist(Vec<(SocketAddr, Instant)>);

impl GsoDenylist {
    /// Records that GSO failed for `to`.
    pub(super) fn add(&mut self, now: Instant, to: SocketAddr) {
        self.0.retain(|(other, until)| *other != to && now < *until);
        if self.0.len() == MAX_ENTRIES {
            self.0.remove(0);
        }
        self.0.push((to, now + RETRY_AFTER));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, now: Instant, to: &SocketAddr) -> bool {
        self.0.iter().any(|(other, until)| other == to && now < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_expire_and_the_oldest_is_evicted() {
        let mut gso_denied = GsoDenylist::default();
        let now = Instant::now();
        let to = |port: usize| SocketAddr::from(([10, 0, 0, 1], port as u16));
        gso_denied.add(now, to(1));
        assert!(
            gso_denied.contains(now, &to(1))
                && !gso_denied.contains(now, &to(2))
                && !gso_denied.contains(now + RETRY_AFTER, &to(1))
        );
        for port in 2..=MAX_ENTRIES + 1 {
            gso_denied.add(now, to(port));
        }
        assert!(
            !gso_denied.contains(now, &to(1))
                && gso_denied.contains(now, &to(2))
                && gso_denied.0.len() == MAX_ENTRIES
        );
        gso_denied.add(now + RETRY_AFTER, to(3));
        assert_eq!(gso_denied.0.len(), 1);
    }
}
