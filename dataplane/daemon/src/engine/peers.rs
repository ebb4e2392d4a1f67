//! [`Peers`]: the engine's interface to the session layer, which tests replace with fakes.

use velo_object::NodeId;

use crate::session::{PeerMessage, Sessions};

/// Connects to other nodes and sends them messages. No method may block.
pub trait Peers: Send + Sync {
    /// Dials a node unless it has a session. `SessionEvent::Up` or `Down` follows.
    fn connect(&self, node: NodeId);
    /// Sends a message, or drops it if there is no session.
    fn send(&self, node: NodeId, message: PeerMessage);
    /// Opens `count` data streams. `SessionEvent::Stream` follows for each.
    fn open_streams(&self, node: NodeId, count: usize);
    /// Keeps the session with a node from counting as idle.
    fn mark_used(&self, _node: &NodeId) {}
    /// Returns 1 for a node in this zone and 2 for a node in another.
    fn distance(&self, node: &NodeId) -> u8 {
        let _ = node;
        1
    }
    /// Returns whether a connected node is drained.
    fn is_drained(&self, _node: &NodeId) -> bool {
        false
    }
    /// Returns whether the session with a node crosses gateways, which forward only TCP.
    fn is_relayed(&self, _node: &NodeId) -> bool {
        false
    }
    /// Returns the remote zones on the way to a node, ending with its own.
    fn zones_to(&self, _node: &NodeId) -> Vec<String> {
        Vec::new()
    }
    /// Returns a number that changes whenever the zone of a node may have changed.
    fn members_version(&self) -> u64 {
        0
    }
    /// Returns whether reads from a zone need credit.
    fn is_limited(&self, _zone: &str) -> bool {
        false
    }
    /// Requests credit for a limited zone. `SessionEvent::Credit` follows.
    fn request_credit(&self, _zone: String) {}
}

impl Peers for Sessions {
    fn connect(&self, node: NodeId) {
        Self::connect(self, node);
    }

    fn send(&self, node: NodeId, message: PeerMessage) {
        Self::send(self, node, message);
    }

    fn open_streams(&self, node: NodeId, count: usize) {
        Self::open_streams(self, node, count);
    }

    fn mark_used(&self, node: &NodeId) {
        Self::mark_used(self, node);
    }

    fn distance(&self, node: &NodeId) -> u8 {
        if self.is_in_other_zone(node) { 2 } else { 1 }
    }

    fn is_drained(&self, node: &NodeId) -> bool {
        Self::is_drained(self, node)
    }

    fn is_relayed(&self, node: &NodeId) -> bool {
        Self::is_relayed(self, node)
    }

    fn zones_to(&self, node: &NodeId) -> Vec<String> {
        Self::zones_to(self, node)
    }

    fn members_version(&self) -> u64 {
        Self::members_version(self)
    }

    fn is_limited(&self, zone: &str) -> bool {
        self.zone_limit(zone).is_some()
    }

    fn request_credit(&self, zone: String) {
        Self::request_credit(self, zone);
    }
}
