//! One node's part in the directory, without I/O or clock. It announces what the node holds to the index
//! holders, and indexes what others announce.
//!
//! The live members determine who indexes an id ([`Placement`]). When they change, the holders announce their
//! content to the new index holders. So the index survives the loss of an index holder, and content without
//! live holders drops out. All content is announced again every [`RENEW_INTERVAL`], and entries expire after
//! [`LEASE`].

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::{Duration, Instant};

use velo_object::NodeId;
use velo_object::rendezvous::{node_key, weight};
use velo_pacing::Backoff;

use super::table::Table;
use crate::directory::{Announcement, Indexer, Key, MAX_HOT, MAX_KEYS, Placement, Refusal, TableCounts};
use crate::refs::CLOCK_SKEW_MS;
use crate::signed::{self, Signed};

/// Interval at which all content is announced again.
pub const RENEW_INTERVAL: Duration = Duration::from_mins(30);
/// Lifetime of an index entry.
pub const LEASE: Duration = Duration::from_mins(95);
/// Time for which a requester counts as fetching an id.
const PULL_LEASE: Duration = Duration::from_secs(30);
/// Time for which membership changes are batched.
const DEBOUNCE: Duration = Duration::from_secs(1);
/// Number of signatures that are verified together.
const BATCH: usize = 64;
/// Maximum wait for a batch to fill.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// Maximum number of announcements that await a response.
const MAX_IN_FLIGHT: usize = 16;
/// Initial and maximum delay after a refused announcement.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Interval at which expired entries are removed.
const PURGE_INTERVAL: Duration = Duration::from_secs(60);
/// Number of recent requesters that makes content hot. Holders announce hot content by gossip.
const HOT_THRESHOLD: usize = 8;
/// Window in which requesters are counted, and minimum interval between two gossiped announcements.
const HOT_WINDOW: Duration = Duration::from_secs(30);
/// Lifetime of a gossiped entry.
const HOT_LEASE: Duration = Duration::from_secs(120);
/// Maximum number of ids whose requesters are counted.
const MAX_TRACKED_KEYS: usize = 1024;
/// Maximum number of entries that one member may invalidate between two purges.
const MAX_INVALIDATIONS: usize = 256;
/// Minimum interval between two broadcast queries for an id, per member of the cluster.
const BROADCAST_INTERVAL_PER_MEMBER: Duration = Duration::from_millis(20);
/// Number of fetching nodes that every response includes, so that all agree on which node reads the origin.
const MIN_ORIGIN_READERS: usize = 4;
/// Number of fetching nodes of the requester's zone that every response includes. They are the zone gateways,
/// which fetch for the others.
const ZONE_GATEWAYS: usize = 16;
/// Number of holders that a response includes, however many nodes are fetching.
const MIN_HOLDERS: usize = 8;
/// Maximum number of nodes in a response beyond the requested limit.
pub const MAX_EXTRA_RESULTS: usize = MIN_ORIGIN_READERS + ZONE_GATEWAYS + MIN_HOLDERS;

/// The outcome of sending an announcement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    /// The recipient has indexed the announcement.
    Accepted,
    /// The announcement must be sent again after at least this delay.
    RetryAfter(Duration),
}

/// The unacknowledged changes for one index holder.
#[derive(Debug)]
struct Pending {
    changes: BTreeMap<Key, bool>,
    /// The changes in flight.
    sent: Vec<(Key, bool)>,
    /// The last key sent. The next announcement continues after it, so that repeatedly refused keys do not
    /// starve the others.
    last_sent_key: Option<Key>,
    not_before: Instant,
    backoff: Backoff,
}

#[derive(Debug)]
struct Received {
    ticket: u64,
    from: NodeId,
    signed: Signed,
}

/// One node's part in the directory.
#[derive(Debug)]
pub struct Directory {
    node: NodeId,
    zone: String,
    cluster: [u8; 8],
    /// The placement for the current live members.
    placement: Placement,
    /// The placement for which the content has been announced.
    announced: Placement,
    reannounce_at: Option<Instant>,
    local_keys: Vec<Key>,
    pending: BTreeMap<NodeId, Pending>,
    in_flight: usize,
    last_ms: u64,
    renew_at: Instant,
    purge_at: Instant,
    table: Table,
    received: Vec<Received>,
    verify_at: Option<Instant>,
    verdicts: VecDeque<(u64, Result<(), Refusal>)>,
    /// Time of the last broadcast query for each key.
    last_broadcast: HashMap<Key, Instant>,
    /// Number of entries that each member has invalidated since the last purge.
    invalidated: HashMap<NodeId, usize>,
    /// The recent requesters of local content.
    requesters: BTreeMap<Key, BTreeSet<NodeId>>,
    gossip_at: Instant,
}

impl Directory {
    /// Creates an empty directory. `jitter` is a random number in `0..1`, so that nodes that start together
    /// do not renew together.
    pub fn new(now: Instant, node: NodeId, zone: &str, cluster: &[u8; 32], jitter: f64) -> Self {
        Self {
            node,
            zone: zone.to_owned(),
            cluster: cluster_prefix(cluster),
            placement: Placement::default(),
            announced: Placement::default(),
            reannounce_at: None,
            local_keys: Vec::new(),
            pending: BTreeMap::new(),
            in_flight: 0,
            last_ms: 0,
            renew_at: now + RENEW_INTERVAL.mul_f64(0.5 + jitter / 2.0),
            purge_at: now + PURGE_INTERVAL,
            table: Table::new(now),
            received: Vec::new(),
            verify_at: None,
            verdicts: VecDeque::new(),
            last_broadcast: HashMap::new(),
            invalidated: HashMap::new(),
            requesters: BTreeMap::new(),
            gossip_at: now + HOT_WINDOW,
        }
    }

    /// Makes all later announcements newer than `stamp_ms`, which this node may have used before its clock
    /// was set back. A value more than a day ahead is ignored, because release 0.1.0 refuses such
    /// announcements.
    pub fn set_min_timestamp(&mut self, stamp_ms: u64, wall_ms: u64) {
        if stamp_ms <= wall_ms.saturating_add(CLOCK_SKEW_MS) {
            self.last_ms = stamp_ms.max(self.last_ms);
        }
    }

    /// The time of the last announcement.
    pub fn last_ms(&self) -> u64 {
        self.last_ms
    }

    /// Sets the live members, including this node.
    pub fn handle_members(&mut self, now: Instant, members: impl IntoIterator<Item = Indexer>) {
        let placement = Placement::new(members);
        if placement != self.placement {
            self.placement = placement;
            self.reannounce_at.get_or_insert(now + DEBOUNCE);
        }
    }

    /// Sets the complete list of local content.
    pub fn handle_holdings(&mut self, now: Instant, mut keys: Vec<Key>) {
        keys.sort_unstable();
        keys.dedup();
        let missing_from = |sorted: &[Key], candidates: &[Key]| {
            candidates.iter().copied().filter(|key| sorted.binary_search(key).is_err()).collect::<Vec<_>>()
        };
        let new = missing_from(&self.local_keys, &keys);
        let dropped = missing_from(&keys, &self.local_keys);
        self.local_keys = keys;
        for (keys, holds) in [(dropped, false), (new, true)] {
            self.enqueue(now, &keys, holds, |placement, range, zone| placement.holders(range, zone));
        }
    }

    /// Adds to the local content, ahead of the next complete list.
    pub fn add_holdings(&mut self, now: Instant, mut keys: Vec<Key>) {
        keys.sort_unstable();
        keys.dedup();
        keys.retain(|key| self.local_keys.binary_search(key).is_err());
        self.local_keys.extend(&keys);
        // This sort merges the two sorted runs.
        self.local_keys.sort();
        self.enqueue(now, &keys, true, |placement, range, zone| placement.holders(range, zone));
    }

    /// Queues changes for the index holders that `recipients` selects.
    fn enqueue(
        &mut self,
        now: Instant,
        keys: &[Key],
        holds: bool,
        recipients: impl Fn(&Placement, u16, &str) -> Vec<(NodeId, u64)>,
    ) {
        for keys in keys.chunk_by(|a, b| a.range() == b.range()) {
            for (node, _) in recipients(&self.announced, keys[0].range(), &self.zone) {
                if node == self.node {
                    continue;
                }
                let pending = self.pending.entry(node).or_insert_with(|| Pending {
                    changes: BTreeMap::new(),
                    sent: Vec::new(),
                    last_sent_key: None,
                    not_before: now,
                    backoff: Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY),
                });
                pending.changes.extend(keys.iter().map(|key| (*key, holds)));
            }
        }
    }

    /// Returns the next announcement to sign and send, with its recipient. Report the outcome to
    /// [`Directory::handle_delivery`].
    pub fn poll_transmit(&mut self, now: Instant, wall_ms: u64) -> Option<(NodeId, Announcement)> {
        if self.in_flight >= MAX_IN_FLIGHT {
            return None;
        }
        let ready = |pending: &Pending| pending.sent.is_empty() && pending.not_before <= now;
        let (node, pending) = self.pending.iter_mut().find(|(_, pending)| ready(pending))?;
        if pending.changes.len() <= MAX_KEYS {
            pending.sent = std::mem::take(&mut pending.changes).into_iter().collect();
        } else {
            let after_last = (pending.last_sent_key.map_or(Unbounded, Excluded), Unbounded);
            let next = pending.changes.range(after_last).chain(&pending.changes).take(MAX_KEYS);
            pending.sent = next.map(|(key, holds)| (*key, *holds)).collect();
            pending.sent.iter().for_each(|(key, _)| _ = pending.changes.remove(key));
        }
        pending.last_sent_key = pending.sent.last().map(|(key, _)| *key);
        self.in_flight += 1;
        self.last_ms = wall_ms.max(self.last_ms + 1);
        let keys_where = |holds: bool| {
            pending.sent.iter().filter(|(_, held)| *held == holds).map(|(key, _)| *key).collect()
        };
        let announcement = Announcement {
            cluster: self.cluster,
            sent_ms: self.last_ms,
            holds: keys_where(true),
            dropped: keys_where(false),
        };
        Some((*node, announcement))
    }

    /// Handles the outcome of the announcement to `node`.
    pub fn handle_delivery(&mut self, now: Instant, node: NodeId, delivery: Delivery) {
        let Some(pending) = self.pending.get_mut(&node).filter(|pending| !pending.sent.is_empty()) else {
            return;
        };
        self.in_flight -= 1;
        let sent = std::mem::take(&mut pending.sent);
        if let Delivery::RetryAfter(delay) = delivery {
            for (key, holds) in sent {
                pending.changes.entry(key).or_insert(holds);
            }
            pending.not_before = now + delay.max(pending.backoff.next_delay()).min(MAX_RETRY_DELAY);
        } else {
            pending.backoff.reset();
        }
        let is_listed = self.announced.is_member(&node) || self.placement.is_member(&node);
        if pending.changes.is_empty() || !is_listed {
            self.pending.remove(&node);
        }
    }

    /// Queues a received announcement. [`Directory::poll_verdict`] returns the result under `ticket`.
    pub fn receive(&mut self, now: Instant, ticket: u64, from: NodeId, signed: Signed) {
        self.received.push(Received { ticket, from, signed });
        if self.received.len() >= BATCH {
            self.verify_at = Some(now);
        } else {
            self.verify_at.get_or_insert(now + BATCH_DELAY);
        }
    }

    /// Returns the ticket and result of the next processed announcement.
    pub fn poll_verdict(&mut self) -> Option<(u64, Result<(), Refusal>)> {
        self.verdicts.pop_front()
    }

    /// Returns when to call [`Directory::handle_timeout`].
    pub fn poll_timeout(&self) -> Instant {
        let waiting = self.pending.values().filter(|pending| pending.sent.is_empty());
        let retry_at = if self.in_flight < MAX_IN_FLIGHT {
            waiting.map(|pending| pending.not_before).min()
        } else {
            None
        };
        let due = [self.verify_at, self.reannounce_at, retry_at].into_iter().flatten();
        due.fold(self.renew_at.min(self.purge_at), Instant::min)
    }

    /// Runs the expired timers.
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.verify_at.is_some_and(|at| at <= now) {
            self.verify_received(now);
        }
        if self.reannounce_at.is_some_and(|at| at <= now) {
            self.reannounce_at = None;
            self.announce_to_new_indexers(now);
        }
        if self.renew_at <= now {
            self.renew_at = now + RENEW_INTERVAL;
            let local_keys = std::mem::take(&mut self.local_keys);
            self.enqueue(now, &local_keys, true, |placement, range, zone| placement.holders(range, zone));
            self.local_keys = local_keys;
        }
        if self.purge_at <= now {
            self.purge_at = now + PURGE_INTERVAL;
            self.table.purge(now);
            self.last_broadcast.retain(|_, at| now.saturating_duration_since(*at) < PURGE_INTERVAL);
            self.invalidated.clear();
        }
    }

    fn verify_received(&mut self, now: Instant) {
        self.verify_at = None;
        let received = std::mem::take(&mut self.received);
        let (tickets, signed): (Vec<_>, Vec<_>) =
            received.into_iter().map(|entry| ((entry.ticket, entry.from), entry.signed)).unzip();
        for ((ticket, from), opened) in
            tickets.into_iter().zip(signed::open_all::<Announcement>(&signed, BATCH))
        {
            let valid = opened.ok().filter(|(signer, announcement)| {
                let ids = announcement.holds.len() + announcement.dropped.len();
                *signer == from && announcement.cluster == self.cluster && ids <= MAX_KEYS
            });
            let verdict = match valid {
                None => Err(Refusal::Signature),
                Some((_, verified)) => {
                    self.table.expire_replay_guard(now, from);
                    self.table.apply(now, from, &verified, LEASE, self.placement.member_count())
                }
            };
            self.verdicts.push_back((ticket, verdict));
        }
    }

    /// Announces the local content to its new index holders after a membership change.
    fn announce_to_new_indexers(&mut self, now: Instant) {
        let previous_placement = std::mem::replace(&mut self.announced, self.placement.clone());
        let local_keys = std::mem::take(&mut self.local_keys);
        self.enqueue(now, &local_keys, true, |placement, range, zone| {
            let previous_holders = previous_placement.holders(range, zone);
            let mut holders = placement.holders(range, zone);
            holders.retain(|holder| !previous_holders.contains(holder));
            holders
        });
        self.local_keys = local_keys;
        let placement = &self.announced;
        self.pending.retain(|node, pending| !pending.sent.is_empty() || placement.is_member(node));
    }

    /// Records that a member wants to fetch this content from this node.
    pub fn note_requester(&mut self, key: Key, requester: NodeId) {
        let has_capacity = self.requesters.len() < MAX_TRACKED_KEYS || self.requesters.contains_key(&key);
        if has_capacity && self.local_keys.binary_search(&key).is_ok() {
            let requesters = self.requesters.entry(key).or_default();
            if requesters.len() < HOT_THRESHOLD {
                requesters.insert(requester);
            }
        }
    }

    /// Returns an announcement of hot local content to sign and gossip, if one is due. Call it periodically.
    pub fn poll_hot(&mut self, now: Instant, wall_ms: u64) -> Option<Announcement> {
        let hot: Vec<Key> = self
            .requesters
            .iter()
            .filter(|(_, requesters)| requesters.len() >= HOT_THRESHOLD)
            .map(|(key, _)| *key)
            .take(MAX_HOT)
            .collect();
        if self.gossip_at > now {
            return None;
        }
        self.requesters.clear();
        self.gossip_at = now + HOT_WINDOW;
        if hot.is_empty() {
            return None;
        }
        self.last_ms = wall_ms.max(self.last_ms + 1);
        Some(Announcement { cluster: self.cluster, sent_ms: self.last_ms, holds: hot, dropped: Vec::new() })
    }

    /// Indexes a gossiped announcement whose signature has been verified.
    pub fn note_hot_holdings(&mut self, now: Instant, node: NodeId, announcement: &Announcement) {
        if announcement.cluster == self.cluster && announcement.holds.len() <= MAX_HOT && node != self.node {
            let _ = self.table.apply(now, node, announcement, HOT_LEASE, self.placement.member_count());
        }
    }

    /// Returns the index holders of a key, nearest first. This node may be among them.
    pub fn indexers(&self, key: Key) -> Vec<NodeId> {
        self.placement.holders_of_key(key, &self.zone)
    }

    /// Returns whether a member is in another zone than this node.
    pub fn is_in_other_zone(&self, node: &NodeId) -> bool {
        self.placement.zone(node).is_some_and(|zone| zone != self.zone)
    }

    /// Returns live members that hold or fetch this id: at most `max` plus [`MAX_EXTRA_RESULTS`]. If
    /// `pulling`, records `requester` as fetching it.
    pub fn find(
        &mut self,
        now: Instant,
        key: Key,
        requester: NodeId,
        pulling: bool,
        max: usize,
    ) -> Vec<NodeId> {
        let (mut nodes, mut pullers) = self.table.find(now, key);
        if pulling {
            self.table.record_pull(now, requester, key, PULL_LEASE);
        }
        if self.local_keys.binary_search(&key).is_ok() {
            nodes.push(self.node);
        }
        let is_eligible = |node: &NodeId| *node != requester && self.placement.is_member(node);
        nodes.retain(is_eligible);
        pullers.retain(is_eligible);
        // The selection varies by requester, but always includes the origin readers and zone gateways.
        let zone = self.placement.zone(&requester);
        let requester_key = node_key(&requester);
        let is_same_zone = |node: &NodeId| self.placement.zone(node) == zone;
        let order = |node: &NodeId| (!is_same_zone(node), weight(requester_key, node_key(node)));
        nodes.sort_by_cached_key(order);
        let mut required: Vec<NodeId> = nodes.iter().copied().take(MIN_HOLDERS).collect();
        pullers.sort_by_cached_key(|node| std::cmp::Reverse(weight(key.number(), node_key(node))));
        required.extend(pullers.iter().take(MIN_ORIGIN_READERS));
        required.extend(pullers.iter().filter(|node| is_same_zone(node)).take(ZONE_GATEWAYS));
        nodes.extend(pullers);
        nodes.sort();
        nodes.dedup();
        if nodes.len() <= max {
            return nodes;
        }
        // Prefer the requester's zone, but take a quarter from other zones.
        nodes.sort_by_cached_key(order);
        let same_zone_count = nodes.partition_point(is_same_zone);
        let same_zone_limit =
            same_zone_count.min((max * 3 / 4).max(max.saturating_sub(nodes.len() - same_zone_count)));
        let other_zones = nodes.split_off(same_zone_count);
        nodes.truncate(same_zone_limit);
        nodes.extend(other_zones.into_iter().take(max - same_zone_limit));
        nodes.extend(required);
        nodes.sort();
        nodes.dedup();
        nodes
    }

    /// Returns the live holders of ids with this 32-bit prefix.
    pub fn find_prefix(&self, now: Instant, prefix: u32) -> Vec<NodeId> {
        let mut nodes = self.table.find_prefix(now, prefix);
        nodes.retain(|node| self.placement.is_member(node));
        nodes
    }

    /// Removes the entry of a holder that, according to `reporter`, lacks the content. Returns whether it was
    /// removed.
    pub fn invalidate(&mut self, reporter: NodeId, node: NodeId, key: Key) -> bool {
        let invalidations = self.invalidated.entry(reporter).or_default();
        // The limit keeps a member from emptying the index.
        if *invalidations >= MAX_INVALIDATIONS && reporter != self.node {
            return false;
        }
        let is_listed = self.table.invalidate(node, key);
        *invalidations += usize::from(is_listed);
        is_listed
    }

    /// Rate-limits broadcast queries for keys without a known holder. The interval grows with the cluster.
    pub fn may_broadcast(&mut self, now: Instant, keys: &[Key]) -> bool {
        let delay =
            (BROADCAST_INTERVAL_PER_MEMBER * self.placement.member_count() as u32).min(PURGE_INTERVAL);
        let is_recent = |at: &Instant| now.saturating_duration_since(*at) < delay;
        if keys.iter().all(|key| self.last_broadcast.get(key).is_some_and(is_recent)) {
            return false;
        }
        self.last_broadcast.extend(keys.iter().map(|key| (*key, now)));
        true
    }

    /// Returns the size of the local index.
    pub fn counts(&self) -> TableCounts {
        self.table.counts()
    }

    /// Returns the number of index holders with unacknowledged changes.
    pub fn pending_announcements(&self) -> usize {
        self.pending.len()
    }
}

/// Returns the prefix of the cluster id that announcements contain.
fn cluster_prefix(cluster: &[u8; 32]) -> [u8; 8] {
    let [a, b, c, d, e, f, g, h, ..] = *cluster;
    [a, b, c, d, e, f, g, h]
}

#[cfg(test)]
mod tests {
    use velo_object::BlobId;

    use super::*;

    #[test]
    fn refused_keys_do_not_starve_the_others() {
        let mut now = Instant::now();
        let own = NodeId::from_bytes([1; 32]);
        let other = NodeId::from_bytes([2; 32]);
        let mut directory = Directory::new(now, own, "zone", &[7; 32], 0.5);
        let indexer = |node| Indexer { node, zone: "zone".to_owned(), started_ms: 1 };
        directory.handle_members(now, [own, other].map(indexer));
        now += DEBOUNCE;
        directory.handle_timeout(now);
        let keys: Vec<Key> =
            (0..3 * MAX_KEYS as u32).map(|number| Key::of(&BlobId::of(&number.to_le_bytes()))).collect();
        directory.handle_holdings(now, keys.clone());
        let mut sent = BTreeSet::new();
        for _ in 0..3 {
            let (node, announcement) = directory.poll_transmit(now, 0).expect("a pending announcement");
            assert_eq!((node, announcement.holds.len()), (other, MAX_KEYS));
            sent.extend(announcement.holds);
            directory.handle_delivery(now, node, Delivery::RetryAfter(Duration::ZERO));
            now += MAX_RETRY_DELAY;
        }
        assert_eq!(sent.len(), keys.len(), "each key was sent once");
    }

    #[test]
    fn announcement_timestamps_increase_across_restarts() {
        let now = Instant::now();
        let own = NodeId::from_bytes([1; 32]);
        let other = NodeId::from_bytes([2; 32]);
        let first = |stamp_ms| {
            let mut directory = Directory::new(now, own, "zone", &[7; 32], 0.5);
            directory.set_min_timestamp(stamp_ms, 1000);
            directory.handle_members(
                now,
                [own, other].map(|node| Indexer { node, zone: "zone".to_owned(), started_ms: 1 }),
            );
            directory.handle_timeout(now + DEBOUNCE);
            directory.handle_holdings(now, vec![Key::of(&BlobId::of(b"x"))]);
            directory.poll_transmit(now, 1000).expect("a pending announcement").1.sent_ms
        };
        assert_eq!((first(0), first(5000)), (1000, 5001));
        assert_eq!(first(2 * CLOCK_SKEW_MS), 1000, "an implausible timestamp is ignored");
    }
}
