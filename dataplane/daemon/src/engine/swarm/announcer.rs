//! Peers' subscriptions to this node's blobs. A subscriber first gets a have-map, and then updates as pieces
//! arrive.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use velo_object::{BlobId, NodeId, PIECE_BYTES, PieceSet, Pieces};
use velo_swarm::{Announcements, NewPiece, Pace, Planner};

use crate::engine::peers::Peers;
use crate::engine::store_tasks::{HaveMap, StoreTask};
use crate::engine::task_queue::TaskQueue;
use crate::engine::wants::{Stage, Want, Wants};
use crate::metrics::{Metrics, add};
use crate::session::PeerMessage;

const MAX_PIECES_PER_MESSAGE: usize = 16_384;
/// Maximum number of subscriptions, and of pending store lookups, for one peer: 1 MiB of ids.
const MAX_SUBSCRIPTIONS: usize = 32_768;

pub(in crate::engine) struct Announcer {
    by_blob: HashMap<BlobId, Announcements<NodeId>>,
    by_peer: HashMap<NodeId, HashSet<BlobId>>,
    /// Number of pending store lookups for each peer. A reconnect does not reset it.
    lookups: HashMap<NodeId, usize>,
    /// Blobs with unannounced pieces.
    updated: HashSet<BlobId>,
    /// Whether a piece has arrived since the last announcements.
    has_fresh_pieces: bool,
    sessions: Arc<dyn Peers>,
    tasks: Arc<TaskQueue<StoreTask>>,
}

impl Announcer {
    pub(super) fn new(sessions: Arc<dyn Peers>, tasks: Arc<TaskQueue<StoreTask>>) -> Self {
        Self {
            by_blob: HashMap::new(),
            by_peer: HashMap::new(),
            lookups: HashMap::new(),
            updated: HashSet::new(),
            has_fresh_pieces: false,
            sessions,
            tasks,
        }
    }

    pub(super) fn subscribers(&self, blob: &BlobId) -> impl Iterator<Item = NodeId> {
        self.by_blob.get(blob).into_iter().flat_map(Announcements::subscribers)
    }

    pub(super) fn is_subscribed(&self, node: &NodeId, blob: &BlobId) -> bool {
        self.by_peer.get(node).is_some_and(|blobs| blobs.contains(blob))
    }

    /// Adds a peer's subscriptions. Responds immediately for wanted blobs, and after a store lookup for the
    /// others. Returns the wanted ones.
    pub(super) fn subscribe(
        &mut self,
        node: NodeId,
        mut blobs: Vec<BlobId>,
        wants: &Wants,
        metrics: &Metrics,
    ) -> Vec<BlobId> {
        // A response can be a large have-map, so send only one for each blob.
        blobs.sort();
        blobs.dedup();
        let mut wanted = Vec::new();
        let mut to_look_up = Vec::new();
        let lookups = self.lookups.get(&node).copied().unwrap_or(0);
        let subscriptions = self.by_peer.entry(node).or_default();
        for blob in blobs {
            let is_new = !subscriptions.contains(&blob);
            if is_new && subscriptions.len().max(lookups + to_look_up.len()) >= MAX_SUBSCRIPTIONS {
                add(&metrics.counters.peer_limit_total, 1);
                self.sessions.send(node, PeerMessage::HaveNot { blob });
                continue;
            }
            subscriptions.insert(blob);
            self.by_blob.entry(blob).or_default().subscribe(node);
            if let Some(want) = wants.get(&blob) {
                self.sessions.send(node, have_message(blob, want));
                wanted.push(blob);
            } else if is_new {
                to_look_up.push(blob);
            }
        }
        if !to_look_up.is_empty() {
            self.lookups.insert(node, lookups + to_look_up.len());
            self.tasks.push(StoreTask::LookUpHaves { node, blobs: to_look_up });
        }
        wanted
    }

    pub(crate) fn unsubscribe(&mut self, node: NodeId, blob: &BlobId) {
        if let Some(blobs) = self.by_peer.get_mut(&node) {
            blobs.remove(blob);
        }
        if let Some(nodes) = self.by_blob.get_mut(blob) {
            nodes.unsubscribe(node);
            if nodes.subscribers().len() == 0 {
                self.by_blob.remove(blob);
            }
        }
    }

    pub(super) fn unsubscribe_all(&mut self, node: NodeId) {
        for blob in self.by_peer.remove(&node).unwrap_or_default() {
            self.unsubscribe(node, &blob);
        }
    }

    /// Sends the have-map of a wanted blob to its subscribers.
    pub(crate) fn announce_wanted(&self, blob: BlobId, wants: &Wants) {
        let Some(want) = wants.get(&blob) else { return };
        self.subscribers(&blob).for_each(|node| self.sessions.send(node, have_message(blob, want)));
    }

    /// Starts a store lookup of a blob's have-map for each subscriber.
    pub(crate) fn announce_stored(&self, blob: BlobId) {
        for node in self.subscribers(&blob) {
            self.tasks.push(StoreTask::LookUpHaves { node, blobs: vec![blob] });
        }
    }

    /// Sends the results of a store lookup to the subscriber.
    pub(crate) fn handle_lookup(
        &mut self,
        node: NodeId,
        haves: Vec<(BlobId, Option<HaveMap>)>,
        wants: &Wants,
    ) {
        if let Some(lookups) = self.lookups.remove(&node).filter(|lookups| *lookups > haves.len()) {
            self.lookups.insert(node, lookups - haves.len());
        }
        for (blob, have) in haves {
            // If a transfer started in the meantime, it has announced a newer have-map.
            if !self.is_subscribed(&node, &blob) || wants.stage(&blob) == Some(Stage::Active) {
                continue;
            }
            let message = match have {
                Some(HaveMap { size_bytes, have, holes }) => {
                    PeerMessage::Have { blob, size_bytes: Some(size_bytes), have, holes }
                }
                None => PeerMessage::HaveNot { blob },
            };
            self.sessions.send(node, message);
        }
    }

    /// Subscribers that only wait for their turn need no timer of their own, because the planner's runs meanwhile.
    pub(crate) fn has_updates(&self) -> bool {
        self.has_fresh_pieces
    }

    /// See [`Announcements::push`].
    pub(crate) fn add_piece(&mut self, blob: BlobId, piece: NewPiece, is_first_copy: bool) {
        if let Some(announcements) = self.by_blob.get_mut(&blob) {
            announcements.push(piece, is_first_copy);
            self.updated.insert(blob);
            self.has_fresh_pieces = true;
        }
    }

    pub(crate) fn cancel_update(&mut self, blob: &BlobId) {
        self.updated.remove(blob);
        self.by_blob.get_mut(blob).into_iter().for_each(Announcements::clear);
    }

    /// Announces new pieces to the subscribers whose turn it is.
    pub(crate) fn send_updates(&mut self, now: u64, wants: &Wants, planner: &Planner) {
        self.has_fresh_pieces = false;
        for blob in std::mem::take(&mut self.updated) {
            self.send(now, blob, wants, planner.pace(), |node, index| {
                planner.source_has(&node, &blob, index)
            });
        }
    }

    /// Announces all new pieces of a blob to all its subscribers.
    pub(crate) fn flush(&mut self, now: u64, blob: BlobId, wants: &Wants) {
        if self.updated.remove(&blob) {
            self.send(now, blob, wants, Pace::IMMEDIATE, |_, _| false);
        }
    }

    fn send(&mut self, now: u64, blob: BlobId, wants: &Wants, pace: Pace, has: impl Fn(NodeId, u64) -> bool) {
        let Some((want, announcements)) = wants.get(&blob).zip(self.by_blob.get_mut(&blob)) else { return };
        announcements.send(now, pace, has, |node, pieces| {
            if want.size_bytes.is_some_and(|size_bytes| size_bytes <= PIECE_BYTES) {
                return self.sessions.send(node, have_message(blob, want));
            }
            for pieces in pieces.chunks(MAX_PIECES_PER_MESSAGE) {
                self.sessions.send(node, PeerMessage::HaveMore { blob, pieces: pieces.to_vec() });
            }
        });
        if announcements.is_pending() {
            self.updated.insert(blob);
        }
    }
}

/// Builds the have-map of a wanted blob. It is empty until the blob is staged.
fn have_message(blob: BlobId, want: &Want) -> PeerMessage {
    let (size_bytes, have, holes) = match want.staging() {
        Some(staging) => (Some(staging.size_bytes()), staging.have(), staging.holes()),
        None => {
            let empty = PieceSet::new(want.size_bytes.map_or(0, |size| Pieces::new(size).count()));
            (want.size_bytes, empty.clone(), empty)
        }
    };
    PeerMessage::Have { blob, size_bytes, have, holes }
}
