//! The index: the members that hold or fetch each id. Its size is limited, and its entries expire.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use slab::Slab;
use velo_object::NodeId;
use velo_pacing::{Rate, TokenBucket};

use crate::directory::{Announcement, Key};
use crate::limits::MAX_MEMBERS;

/// Maximum number of entries. Each member has an equal quota. In a larger cluster, each index holder covers
/// fewer ids, so smaller quotas suffice.
pub const MAX_ENTRIES: usize = 4 << 20;
/// Maximum number of recorded fetches of one member.
const MAX_PULLS: u32 = 4096;
/// Maximum number of recorded fetches in total.
const MAX_ALL_PULLS: usize = 256 << 10;
/// Rate-limit tokens charged for verifying an announcement. Each id costs one more.
const ANNOUNCEMENT_COST: u64 = 32;
/// Time in which a member's token bucket refills completely.
const REFILL_PERIOD: Duration = Duration::from_mins(10);
/// Maximum delivery delay of an announcement. Its request has timed out by then.
const MAX_DELAY: Duration = Duration::from_secs(30);

/// The reason for refusing an announcement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// It is malformed or not signed by its sender.
    #[error("the announcement is malformed or not signed by its sender")]
    Signature,
    /// It is not newer than the last.
    #[error("the announcement is older than the previous one")]
    Replay,
    /// The sender exceeds its rate limit.
    #[error("too many announcements: retry in {0:?}")]
    TooFast(Duration),
    /// The sender exceeds its share of the table.
    #[error("this member has exceeded its index quota")]
    Full,
}

#[derive(Debug)]
struct Sender {
    node: NodeId,
    entries: u32,
    pulls: u32,
    last_ms: u64,
    /// Time of its last accepted announcement.
    accepted_at: Instant,
    /// Token bucket, in ids.
    tokens: TokenBucket,
}

/// The size of an index.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TableCounts {
    /// Members that have announced something.
    pub senders: usize,
    /// Pairs of id and holder.
    pub entries: usize,
    /// Pairs of id and fetching member.
    pub pulls: usize,
}

/// The index of one node.
#[derive(Debug)]
pub struct Table {
    base: Instant,
    slots: HashMap<NodeId, u16>,
    senders: Slab<Sender>,
    /// Key (48 bits) and holder's slot (16 bits) → expiry in seconds after `base`.
    holders: BTreeMap<u64, u32>,
    /// The same for members that are fetching.
    pullers: BTreeMap<u64, u32>,
}

fn entry_key(key: Key, slot: u16) -> u64 {
    key.number() << 16 | u64::from(slot)
}

impl Table {
    pub fn new(now: Instant) -> Self {
        Self {
            base: now,
            slots: HashMap::new(),
            senders: Slab::new(),
            holders: BTreeMap::new(),
            pullers: BTreeMap::new(),
        }
    }

    pub fn counts(&self) -> TableCounts {
        TableCounts { senders: self.slots.len(), entries: self.holders.len(), pulls: self.pullers.len() }
    }

    fn seconds_since_base(&self, at: Instant) -> u32 {
        u32::try_from(at.saturating_duration_since(self.base).as_secs()).unwrap_or(u32::MAX)
    }

    fn get_or_insert_slot(&mut self, now: Instant, node: NodeId) -> Option<u16> {
        if let Some(slot) = self.slots.get(&node) {
            return Some(*slot);
        }
        let sender = Sender {
            node,
            entries: 0,
            pulls: 0,
            last_ms: 0,
            accepted_at: now,
            tokens: TokenBucket::new(now, f64::INFINITY),
        };
        if self.senders.len() >= MAX_MEMBERS {
            return None;
        }
        let slot = u16::try_from(self.senders.insert(sender)).ok()?;
        self.slots.insert(node, slot);
        Some(slot)
    }

    /// Resets a member's replay protection after [`MAX_DELAY`] without an accepted announcement, because its
    /// clock may have been set back. Call this only for announcements received directly from their signer.
    pub fn expire_replay_guard(&mut self, now: Instant, node: NodeId) {
        let Some(&slot) = self.slots.get(&node) else { return };
        let sender = &mut self.senders[usize::from(slot)];
        if now.saturating_duration_since(sender.accepted_at) > MAX_DELAY {
            sender.last_ms = 0;
        }
    }

    /// Applies a verified announcement. Each of the `members` has an equal share of the table.
    ///
    /// # Errors
    /// [`Refusal`]. After [`Refusal::Full`], the entries that fit have been added.
    pub fn apply(
        &mut self,
        now: Instant,
        node: NodeId,
        announcement: &Announcement,
        lease: Duration,
        members: usize,
    ) -> Result<(), Refusal> {
        let quota = (MAX_ENTRIES / members.max(4)) as u64;
        let expiry = self.seconds_since_base(now + lease);
        let slot = self.get_or_insert_slot(now, node).ok_or(Refusal::Full)?;
        let sender = &mut self.senders[usize::from(slot)];
        if announcement.sent_ms <= sender.last_ms {
            return Err(Refusal::Replay);
        }
        // The burst is twice the share, so that a change of placement can directly follow a renewal.
        let burst = (2 * quota + 64 * ANNOUNCEMENT_COST) as f64;
        let rate = Rate { per_s: burst / REFILL_PERIOD.as_secs_f64(), burst };
        let cost = ANNOUNCEMENT_COST + (announcement.holds.len() + announcement.dropped.len()) as u64;
        if let Err(wait) = sender.tokens.try_spend(now, rate, cost as f64) {
            return Err(Refusal::TooFast(wait + Duration::from_secs(1)));
        }
        (sender.last_ms, sender.accepted_at) = (announcement.sent_ms, now);
        for key in &announcement.dropped {
            sender.entries -= u32::from(self.holders.remove(&entry_key(*key, slot)).is_some());
        }
        let mut refused = false;
        for key in &announcement.holds {
            if let Some(stored_expiry) = self.holders.get_mut(&entry_key(*key, slot)) {
                *stored_expiry = expiry.max(*stored_expiry);
            } else if u64::from(sender.entries) < quota {
                self.holders.insert(entry_key(*key, slot), expiry);
                sender.entries += 1;
            } else {
                refused = true;
            }
        }
        if refused { Err(Refusal::Full) } else { Ok(()) }
    }

    /// Records that a member is fetching an id.
    pub fn record_pull(&mut self, now: Instant, node: NodeId, key: Key, lease: Duration) {
        let expiry = self.seconds_since_base(now + lease);
        let Some(slot) = self.get_or_insert_slot(now, node) else { return };
        let sender = &mut self.senders[usize::from(slot)];
        if let Some(stored_expiry) = self.pullers.get_mut(&entry_key(key, slot)) {
            *stored_expiry = expiry;
        } else if sender.pulls < MAX_PULLS && self.pullers.len() < MAX_ALL_PULLS {
            self.pullers.insert(entry_key(key, slot), expiry);
            sender.pulls += 1;
        }
    }

    /// Returns the holders of an id, and the members that fetch it.
    pub fn find(&self, now: Instant, key: Key) -> (Vec<NodeId>, Vec<NodeId>) {
        let now = self.seconds_since_base(now);
        let live_nodes = |entries: &BTreeMap<u64, u32>| {
            let unexpired = entries
                .range(entry_key(key, 0)..=entry_key(key, u16::MAX))
                .filter(|(_, expiry)| **expiry > now);
            unexpired.map(|(packed_key, _)| self.senders[usize::from(*packed_key as u16)].node).collect()
        };
        (live_nodes(&self.holders), live_nodes(&self.pullers))
    }

    /// Returns the holders of ids with this 32-bit prefix.
    pub fn find_prefix(&self, now: Instant, prefix: u32) -> Vec<NodeId> {
        let now = self.seconds_since_base(now);
        let from = u64::from(prefix) << 32;
        let unexpired = self.holders.range(from..=from | 0xffff_ffff).filter(|(_, expiry)| **expiry > now);
        let mut nodes: Vec<NodeId> =
            unexpired.map(|(packed_key, _)| self.senders[usize::from(*packed_key as u16)].node).collect();
        nodes.sort();
        nodes.dedup();
        nodes
    }

    /// Removes a holder's entry, and returns whether it existed. Fetch entries stay, because a fetching
    /// member may have no piece yet.
    pub fn invalidate(&mut self, node: NodeId, key: Key) -> bool {
        let Some(&slot) = self.slots.get(&node) else { return false };
        let sender = &mut self.senders[usize::from(slot)];
        let removed = self.holders.remove(&entry_key(key, slot)).is_some();
        sender.entries -= u32::from(removed);
        removed
    }

    /// Removes expired entries, and senders without entries.
    pub fn purge(&mut self, now: Instant) {
        let seconds = self.seconds_since_base(now);
        let senders = &mut self.senders;
        self.holders.retain(|packed_key, expiry| {
            let retain = *expiry > seconds;
            senders[usize::from(*packed_key as u16)].entries -= u32::from(!retain);
            retain
        });
        self.pullers.retain(|packed_key, expiry| {
            let retain = *expiry > seconds;
            senders[usize::from(*packed_key as u16)].pulls -= u32::from(!retain);
            retain
        });
        self.slots.retain(|_, slot| {
            let sender = &senders[usize::from(*slot)];
            // Keep a sender for a while, so that it can neither replay announcements nor reset its rate
            // limit.
            let retain = sender.entries > 0
                || sender.pulls > 0
                || now.saturating_duration_since(sender.tokens.refilled_at()) < 2 * REFILL_PERIOD;
            if !retain {
                senders.remove(usize::from(*slot));
            }
            retain
        });
    }
}

#[cfg(test)]
mod tests {
    use velo_object::BlobId;

    use super::*;

    const LEASE: Duration = Duration::from_secs(100);

    fn key(number: u32) -> Key {
        Key::of(&BlobId::of(&number.to_le_bytes()))
    }

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    fn announcement(
        sent_ms: u64,
        holds: std::ops::Range<u32>,
        dropped: std::ops::Range<u32>,
    ) -> Announcement {
        Announcement {
            cluster: [0; 8],
            sent_ms,
            holds: holds.map(key).collect(),
            dropped: dropped.map(key).collect(),
        }
    }

    #[test]
    fn entries_last_until_dropped_invalidated_or_expired() {
        let now = Instant::now();
        let mut table = Table::new(now);
        for (number, holds) in [(1, 0..10), (2, 5..15)] {
            table.apply(now, node(number), &announcement(1, holds, 0..0), LEASE, 4).expect("accepted");
        }
        assert_eq!(table.find(now, key(7)).0, [node(1), node(2)]);
        assert_eq!(table.find(now, key(15)).0, []);
        let prefix = (key(7).number() >> 16) as u32;
        assert_eq!(table.find_prefix(now, prefix), [node(1), node(2)]);
        assert_eq!(table.apply(now, node(1), &announcement(1, 0..20, 0..0), LEASE, 4), Err(Refusal::Replay));
        table.apply(now, node(1), &announcement(2, 0..0, 7..8), LEASE, 4).expect("accepted");
        assert!(table.invalidate(node(2), key(8)) && !table.invalidate(node(2), key(8)));
        assert_eq!((table.find(now, key(7)).0, table.find(now, key(8)).0), (vec![node(2)], vec![node(1)]));
        table.record_pull(now, node(3), key(7), LEASE / 10);
        assert_eq!(table.find(now, key(7)).1, [node(3)]);
        let later = now + LEASE;
        assert_eq!(table.find(later, key(7)), (vec![], vec![]));
        table.purge(later);
        assert_eq!(table.counts(), TableCounts { senders: 3, entries: 0, pulls: 0 });
        table.purge(now + 3 * REFILL_PERIOD);
        assert_eq!(table.counts(), TableCounts::default());
        table.apply(now + LEASE, node(9), &announcement(1, 0..1, 0..0), LEASE, 4).expect("a slot is free");
        assert_eq!(table.find(now + LEASE, key(0)).0, [node(9)]);
    }

    #[test]
    fn announcements_resume_after_a_clock_is_set_back() {
        let now = Instant::now();
        let mut table = Table::new(now);
        let mut announce = |at, sent_ms| {
            table.expire_replay_guard(at, node(1));
            table.apply(at, node(1), &announcement(sent_ms, 0..1, 0..0), LEASE, 4)
        };
        assert_eq!(announce(now, u64::MAX), Ok(()));
        assert_eq!(announce(now + MAX_DELAY, 5), Err(Refusal::Replay));
        assert_eq!(announce(now + 2 * MAX_DELAY, 6), Ok(()));
        assert_eq!(announce(now + 2 * MAX_DELAY, 5), Err(Refusal::Replay));
    }

    #[test]
    fn members_have_a_quota_and_a_rate_limit() {
        let now = Instant::now();
        let mut table = Table::new(now);
        let members = 4096;
        let quota = (MAX_ENTRIES / members) as u32;
        let result = table.apply(now, node(1), &announcement(1, 0..quota + 10, 0..0), LEASE, members);
        assert_eq!((result, table.counts().entries), (Err(Refusal::Full), quota as usize));
        let mut sent = 1;
        let refused = loop {
            sent += 1;
            match table.apply(now, node(1), &announcement(sent, 0..100, 0..0), LEASE, members) {
                Ok(()) => assert!(sent < 1000, "the rate limit never applied"),
                Err(refused) => break refused,
            }
        };
        let Refusal::TooFast(wait) = refused else { panic!("{refused:?}") };
        table
            .apply(now + wait, node(1), &announcement(sent, 0..100, 0..0), LEASE, members)
            .expect("accepted after the delay");
        table
            .apply(now, node(2), &announcement(1, 0..100, 0..0), LEASE, members)
            .expect("other members are not rate-limited");
        for number in 0..MAX_PULLS + 10 {
            table.record_pull(now, node(3), key(number), LEASE);
        }
        assert_eq!(table.counts().pulls, MAX_PULLS as usize);
    }
}
