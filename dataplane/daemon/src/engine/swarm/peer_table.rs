//! The peers that this node may read from: their connection state, and this node's subscriptions to their
//! blobs.

use std::collections::{BTreeSet, HashMap, HashSet};

use velo_object::plural;
use velo_object::{BlobId, NodeId};
use velo_pacing::Backoff;

use crate::engine::peers::Peers;
use crate::session::PeerMessage;

/// Table size at which peers without a session are removed.
const MAX_PEERS: usize = 16_384;
/// At 32 bytes per id, this stays far below the maximum frame size.
const MAX_IDS_PER_MESSAGE: usize = 8192;
/// Delay between two dials.
const REDIAL: Backoff = Backoff::from_micros(250_000, 10_000_000);
const DIAL_TIMEOUT_US: u64 = 10_000_000;
/// After this many failed dials, a peer counts as unreachable for [`UNREACHABLE_US`].
const MAX_DIAL_FAILURES: u32 = 3;
const UNREACHABLE_US: u64 = 60_000_000;
/// Time after which a job stops expecting a response to a dial or a subscription.
const RESPONSE_TIMEOUT_US: u64 = 3_000_000;

#[derive(Debug, Default)]
pub(super) struct Peer {
    up: bool,
    /// Time of the last dial or disconnect.
    dialled_at: Option<u64>,
    dialling: bool,
    dial_failures: u32,
    down_reason: Option<String>,
    subscriptions: Subscriptions,
    /// Whether the planner has the peer as a source.
    pub(super) is_source: bool,
    /// The route that the planner has for this source.
    pub(super) route: Vec<String>,
    /// Last known delivery rate in bytes per second, or 0.
    pub(super) rate: u64,
}

/// This node's subscriptions within one session.
#[derive(Debug, Default)]
struct Subscriptions {
    sent: HashSet<BlobId>,
    last_sent_at: u64,
    unanswered: HashSet<BlobId>,
    /// Blobs that the peer lacks, but will probably start to fetch soon.
    expected: HashSet<BlobId>,
    /// Changes that have not been sent yet.
    to_add: BTreeSet<BlobId>,
    to_remove: BTreeSet<BlobId>,
}

impl Subscriptions {
    /// Returns whether the peer must be notified.
    fn remove(&mut self, blob: &BlobId) -> bool {
        self.to_add.remove(blob);
        self.unanswered.remove(blob);
        self.expected.remove(blob);
        let was_sent = self.sent.remove(blob);
        if was_sent {
            self.to_remove.insert(*blob);
        }
        was_sent
    }
}

impl Peer {
    pub(super) fn is_up(&self) -> bool {
        self.up
    }

    pub(super) fn record_session_up(&mut self) {
        self.reset_session();
        (self.up, self.dial_failures, self.dialled_at) = (true, 0, None);
    }

    /// Records a disconnect or a failed dial.
    pub(super) fn record_session_down(&mut self, now: u64, reason: &str) {
        self.down_reason = Some(reason.to_owned());
        if !self.up {
            self.dial_failures = self.dial_failures.saturating_add(1);
        }
        self.dialled_at = Some(now);
        self.reset_session();
    }

    fn reset_session(&mut self) {
        (self.up, self.dialling, self.is_source) = (false, false, false);
        self.subscriptions = Subscriptions::default();
    }

    /// Returns whether the peer should be dialled now, and records the dial if so.
    pub(super) fn start_dial(&mut self, now: u64) -> bool {
        let backoff = REDIAL.delay_us(self.dial_failures);
        let delay = if self.dialling { DIAL_TIMEOUT_US } else { backoff };
        let due = !self.up && self.dialled_at.is_none_or(|at| now >= at + delay);
        if due {
            (self.dialled_at, self.dialling) = (Some(now), true);
        }
        due
    }

    pub(super) fn reset_backoff(&mut self) {
        self.dial_failures = 0;
    }

    pub(super) fn is_unreachable(&self, now: u64) -> bool {
        !self.up
            && self.dial_failures >= MAX_DIAL_FAILURES
            && self.dialled_at.is_none_or(|at| now < at + UNREACHABLE_US)
    }

    /// Returns whether a first dial is in progress and is younger than `timeout_us`.
    pub(super) fn is_connecting(&self, now: u64, timeout_us: u64) -> bool {
        self.dialling && self.dial_failures == 0 && self.dialled_at.is_some_and(|at| now < at + timeout_us)
    }

    /// Returns whether a response to a subscription or to a first dial is still expected.
    pub(super) fn may_respond(&self, now: u64) -> bool {
        let Subscriptions { unanswered, last_sent_at, .. } = &self.subscriptions;
        (!unanswered.is_empty() && now < last_sent_at + RESPONSE_TIMEOUT_US)
            || self.is_connecting(now, RESPONSE_TIMEOUT_US)
    }

    /// Returns whether a have-map of `blob` is expected, and the last subscription is younger than
    /// `timeout_us`.
    pub(super) fn may_announce(&self, now: u64, blob: &BlobId, timeout_us: u64) -> bool {
        let Subscriptions { unanswered, expected, last_sent_at, .. } = &self.subscriptions;
        (unanswered.contains(blob) || expected.contains(blob)) && now < last_sent_at + timeout_us
    }

    pub(super) fn has_failed_dials(&self) -> bool {
        self.dial_failures > 0
    }

    pub(super) fn has_subscriptions(&self) -> bool {
        !self.subscriptions.sent.is_empty()
    }

    pub(super) fn has_subscription(&self, blob: &BlobId) -> bool {
        self.subscriptions.sent.contains(blob)
    }

    pub(super) fn record_have(&mut self, blob: &BlobId) {
        self.subscriptions.unanswered.remove(blob);
        self.subscriptions.expected.remove(blob);
    }

    pub(super) fn record_have_not(&mut self, blob: BlobId, may_start_soon: bool) {
        if self.subscriptions.unanswered.remove(&blob) && may_start_soon {
            self.subscriptions.expected.insert(blob);
        }
    }

    /// Explains why a waiting job gets nothing from this peer.
    pub(super) fn describe_outcome(&self) -> String {
        match &self.down_reason {
            _ if self.up && !self.subscriptions.unanswered.is_empty() => {
                "has not reported its content".to_owned()
            }
            _ if self.up => "has none of the missing content".to_owned(),
            Some(reason) => format!(
                "cannot be reached, tried {}: {reason}",
                plural::count(self.dial_failures.max(1).into(), "time")
            ),
            None => "has not answered yet".to_owned(),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct PeerTable {
    peers: HashMap<NodeId, Peer>,
    /// Peers that may have unsent subscription changes.
    changed: HashSet<NodeId>,
}

impl PeerTable {
    pub(super) fn get(&self, node: &NodeId) -> Option<&Peer> {
        self.peers.get(node)
    }

    pub(super) fn get_mut(&mut self, node: &NodeId) -> Option<&mut Peer> {
        self.peers.get_mut(node)
    }

    pub(super) fn get_or_insert(&mut self, node: NodeId) -> &mut Peer {
        if self.peers.len() >= MAX_PEERS && !self.peers.contains_key(&node) {
            self.peers.retain(|_, peer| peer.up);
        }
        self.peers.entry(node).or_default()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&NodeId, &Peer)> {
        self.peers.iter()
    }

    pub(super) fn connected(&self) -> impl Iterator<Item = NodeId> {
        self.iter().filter(|(_, peer)| peer.up).map(|(node, _)| *node)
    }

    /// Queues a subscription, if the peer has a session.
    pub(super) fn subscribe(&mut self, node: NodeId, blob: BlobId) {
        let peer = self.get_or_insert(node);
        if peer.up && !peer.has_subscription(&blob) && peer.subscriptions.to_add.insert(blob) {
            self.changed.insert(node);
        }
    }

    /// Ends a subscription. Returns whether it had been sent.
    pub(super) fn unsubscribe(&mut self, node: NodeId, blob: &BlobId) -> bool {
        let was_sent = self.peers.get_mut(&node).is_some_and(|peer| peer.subscriptions.remove(blob));
        if was_sent {
            self.changed.insert(node);
        }
        was_sent
    }

    /// Ends the subscriptions to a blob at all peers.
    pub(super) fn unsubscribe_blob(&mut self, blob: &BlobId) {
        for (node, peer) in &mut self.peers {
            if peer.subscriptions.remove(blob) {
                self.changed.insert(*node);
            }
        }
    }

    /// Ends all subscriptions at one peer.
    pub(super) fn unsubscribe_peer(&mut self, node: NodeId) {
        let subscriptions = &mut self.get_or_insert(node).subscriptions;
        let Subscriptions { sent, mut to_remove, .. } = std::mem::take(subscriptions);
        to_remove.extend(sent);
        subscriptions.to_remove = to_remove;
        self.changed.insert(node);
    }

    /// Sends the queued changes. Removals go first, so that a renewed subscription gets a new have-map.
    pub(super) fn send_changes(&mut self, now: u64, sessions: &dyn Peers) {
        for node in self.changed.drain() {
            let Some(Peer { subscriptions, .. }) = self.peers.get_mut(&node) else { continue };
            let removed: Vec<_> = std::mem::take(&mut subscriptions.to_remove).into_iter().collect();
            let added: Vec<_> = std::mem::take(&mut subscriptions.to_add).into_iter().collect();
            for blobs in removed.chunks(MAX_IDS_PER_MESSAGE) {
                sessions.send(node, PeerMessage::Done { blobs: blobs.to_vec() });
            }
            for blobs in added.chunks(MAX_IDS_PER_MESSAGE) {
                subscriptions.sent.extend(blobs);
                subscriptions.unanswered.extend(blobs);
                subscriptions.last_sent_at = now;
                sessions.send(node, PeerMessage::Interest { blobs: blobs.to_vec() });
            }
        }
    }
}
