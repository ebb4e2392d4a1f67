//! The requests that carry gossip over sessions and measure the network between members.

use serde::{Deserialize, Serialize};
use velo_object::NodeId;

use super::{MAX_PACKET_BYTES, MAX_SEALED_OVERHEAD_BYTES};

/// Maximum number of members in one survey.
pub const MAX_SURVEYED: usize = 32;
/// Maximum number of datagrams in one request.
pub(super) const MAX_BATCH: usize = 16;
/// The largest sealed datagram.
pub(super) const MAX_DATAGRAM_BYTES: usize = MAX_PACKET_BYTES + MAX_SEALED_OVERHEAD_BYTES;

/// A request about the network.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum NetworkRequest {
    /// Delivers sealed gossip datagrams. An empty list only opens the session. The response is `Done`.
    Gossip(Vec<Vec<u8>>),
    /// Measures the callee's paths to these members. The response is `Paths`.
    Survey(Vec<NodeId>),
}

impl NetworkRequest {
    /// Returns whether the request is within the size limits.
    pub fn within_limits(&self) -> bool {
        match self {
            Self::Gossip(batch) => {
                batch.len() <= MAX_BATCH && batch.iter().all(|datagram| datagram.len() <= MAX_DATAGRAM_BYTES)
            }
            Self::Survey(nodes) => nodes.len() <= MAX_SURVEYED,
        }
    }
}

/// The measured path to one member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathReport {
    /// Whether the member accepts a TCP connection.
    pub tcp: bool,
    /// Whether it answers a request.
    pub session: bool,
    /// The largest IP packet that reached it by UDP.
    pub packet_bytes: Option<u16>,
}
