//! The identity of a member in the gossip protocol.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use velo_object::NodeId;

/// A member's identity in foca. The node id is the key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Peer {
    pub node: NodeId,
    pub generation: u64,
    pub address: SocketAddr,
}

impl foca::Identity for Peer {
    type Addr = NodeId;

    fn renew(&self) -> Option<Self> {
        Some(Self { generation: self.generation + 1, ..self.clone() })
    }

    fn addr(&self) -> NodeId {
        self.node
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        self.generation > adversary.generation
    }
}
