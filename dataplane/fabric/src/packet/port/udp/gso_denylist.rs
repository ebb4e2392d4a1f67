//! Destinations for which the kernel refuses segmentation offload (GSO), for example because IPsec protects the route.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Time after which GSO is tried again, because routes and policies change.
const AGAIN: Duration = Duration::from_secs(60);
/// Maximum number of entries. An evicted entry only costs one failed system call.
const MOST: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Uncut(Vec<(SocketAddr, Instant)>);

impl Uncut {
    /// Records that GSO failed for `to`.
    pub(super) fn add(&mut self, now: Instant, to: SocketAddr) {
        self.0.retain(|(other, until)| *other != to && now < *until);
        if self.0.len() == MOST {
            self.0.remove(0);
        }
        self.0.push((to, now + AGAIN));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn has(&self, now: Instant, to: &SocketAddr) -> bool {
        self.0.iter().any(|(other, until)| other == to && now < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_is_tried_again_and_the_oldest_are_forgotten() {
        let (mut uncut, now) = (Uncut::default(), Instant::now());
        let to = |port: usize| SocketAddr::from(([10, 0, 0, 1], port as u16));
        uncut.add(now, to(1));
        assert!(uncut.has(now, &to(1)) && !uncut.has(now, &to(2)) && !uncut.has(now + AGAIN, &to(1)));
        for port in 2..=MOST + 1 {
            uncut.add(now, to(port));
        }
        assert!(!uncut.has(now, &to(1)) && uncut.has(now, &to(2)) && uncut.0.len() == MOST);
        uncut.add(now + AGAIN, to(3));
        assert_eq!(uncut.0.len(), 1);
    }
}
