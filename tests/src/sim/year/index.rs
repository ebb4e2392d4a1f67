//! The directory of the measured observer.

use std::time::{Duration, Instant};

use velo_object::NodeId;
use velo_peers::directory::{Announcement, Delivery, Directory, Indexer, Key, RENEW_INTERVAL};

use super::CLUSTER;
use super::node::Node;
use crate::sim::heap::{Account, charge};

/// The directory has handled changes and announcements after this time.
const PAUSE: Duration = Duration::from_secs(1);

pub(super) struct Index {
    directory: Directory,
    now: Instant,
}

impl Index {
    pub fn new(observer: &Node) -> Self {
        let now = Instant::now();
        let new = || Directory::new(now, observer.id, &observer.record.zone, &CLUSTER, 0.5);
        Self { directory: charge(Account::Directory, new), now }
    }

    /// Begins a renewal period with these living members and this content of the observer.
    pub fn begin(&mut self, members: &[Indexer], own: &[Key]) {
        self.now += RENEW_INTERVAL - PAUSE;
        charge(Account::Directory, || {
            self.directory.handle_members(self.now, members.iter().cloned());
            self.directory.handle_holdings(self.now, own.to_vec());
            self.directory.handle_timeout(self.now);
        });
    }

    /// A node announces its content.
    pub fn receive(&mut self, from: &Node, holds: Vec<Key>, dropped: Vec<Key>, now_ms: u64) {
        if holds.is_empty() && dropped.is_empty() {
            return;
        }
        let cluster = *CLUSTER.first_chunk().expect("32 bytes");
        let signed = from.signer.sign(&Announcement { cluster, sent_ms: now_ms, holds, dropped });
        charge(Account::Directory, || {
            self.directory.receive(self.now, 0, from.id, signed);
            self.handle_timeout();
        });
    }

    fn handle_timeout(&mut self) {
        self.directory.handle_timeout(self.now);
        while let Some((_, verdict)) = self.directory.poll_verdict() {
            assert_eq!(verdict, Ok(()));
        }
    }

    /// Ends the period: the observer sends its own announcements, which only running nodes take.
    pub fn end(&mut self, runs: impl Fn(&NodeId) -> bool, now_ms: u64) {
        self.now += PAUSE;
        charge(Account::Directory, || {
            self.handle_timeout();
            while let Some((node, _)) = self.directory.poll_transmit(self.now, now_ms) {
                let delivery =
                    if runs(&node) { Delivery::Accepted } else { Delivery::RetryAfter(Duration::ZERO) };
                self.directory.handle_delivery(self.now, node, delivery);
            }
        });
    }

    pub fn entries(&self) -> usize {
        self.directory.counts().entries
    }
}
