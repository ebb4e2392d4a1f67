//! Sends one request to many members through a tree, so that no node needs a session with each of them.
//!
//! The sender divides the members into groups. The first of each group serves the request, and passes it to the others
//! in the same way. The sender then deals directly with the members whose acknowledgement has not come back. So a
//! relay that fails costs time, but no delivery.

use std::time::Duration;

use futures_util::future::join_all;
use velo_object::NodeId;
use velo_peers::messages::{self, PeerRequest, PeerResponse, Relayed};
use velo_runtime::boxed;

use crate::cluster::Cluster;
use crate::peers::Peers;

/// The number of members up to which a sender needs no relays.
pub(crate) const MAX_DIRECT: usize = 32;
/// The number of groups of one sender or relay.
const GROUPS: usize = 16;
/// The time that the whole tree has for a write.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// Delivers a request that [may be relayed](PeerRequest::may_be_relayed). Returns the members to which the caller
/// must still send it, which are all of them in a small cluster.
#[boxed]
pub async fn relay(
    cluster: &Cluster,
    mut members: Vec<NodeId>,
    request: &PeerRequest,
    timeout: Duration,
) -> Vec<NodeId> {
    if members.len() <= MAX_DIRECT {
        return members;
    }
    {
        let roster = cluster.roster();
        let record = |node: &NodeId| roster.get(node).map(|entry| &entry.member.record);
        // A group rarely spans zones. Each sender begins with its successor, so that senders have different relays.
        members.sort_by_cached_key(|node| {
            (record(node).map(|record| &record.zone), *node < cluster.node, *node)
        });
    }
    deliver(&cluster.peers(), &members, request, timeout).await
}

/// Sends a request to the first member of each group. Returns the members without an acknowledgement.
pub(crate) async fn deliver(
    peers: &Peers,
    members: &[NodeId],
    request: &PeerRequest,
    timeout: Duration,
) -> Vec<NodeId> {
    let mut sends = Vec::new();
    for group in members.chunks(members.len().div_ceil(GROUPS).max(1)) {
        sends.push(deliver_to_group(peers, group, request, timeout));
    }
    join_all(sends).await.concat()
}

async fn deliver_to_group(
    peers: &Peers,
    group: &[NodeId],
    request: &PeerRequest,
    timeout: Duration,
) -> Vec<NodeId> {
    let first = group[0];
    let others = group[1..].to_vec();
    let response = if others.is_empty() {
        peers.request(first, request, timeout).await
    } else {
        // The relay must respond in time although one of its members does not.
        let timeout_ms = u16::try_from(timeout.as_millis() * 3 / 4).unwrap_or(u16::MAX);
        let relayed = Relayed { request: messages::encode(request), others, timeout_ms };
        peers.request(first, &PeerRequest::Relay(relayed), timeout).await
    };
    match response {
        Ok(PeerResponse::Unacknowledged(nodes)) => {
            group.iter().copied().filter(|node| nodes.contains(node)).collect()
        }
        Ok(response) if group.len() == 1 && response.is_acknowledgement() => Vec::new(),
        _ => group.to_vec(),
    }
}
