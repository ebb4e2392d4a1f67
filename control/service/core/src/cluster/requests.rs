//! Requests to many members at once.

use std::collections::HashSet;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use velo_object::NodeId;
use velo_peers::membership::Liveness;
use velo_peers::messages::{PeerRequest, PeerResponse, SignedRecord};
use velo_runtime::boxed;

use super::Cluster;
use crate::peers::{CALL_TIMEOUT, PeerError, QUERY_TIMEOUT};

const MAX_CONCURRENT_REQUESTS: usize = 32;

impl Cluster {
    /// Returns the timeout of a query that is not repeated. Silence then counts as absent content, so a member
    /// that gossip regards as alive gets time to recover from a pause.
    pub fn query_timeout(&self, node: &NodeId) -> Duration {
        let is_active = self.roster().get(node).is_some_and(|entry| self.is_active(entry));
        if is_active { CALL_TIMEOUT } else { QUERY_TIMEOUT }
    }

    /// Returns the members that count as active only because gossip has not reported on them yet, and do not respond.
    #[boxed]
    pub async fn silent_members(&self) -> HashSet<NodeId> {
        let unknown =
            self.members_where(|entry| entry.liveness == Liveness::Unknown && self.tenure(entry).is_up());
        let replies = self.request_each(unknown, &PeerRequest::Down).await;
        let silent =
            replies.into_iter().filter(|(_, reply)| reply.as_ref().is_err_and(|error| !error.is_busy()));
        silent.map(|(node, _)| node).collect()
    }

    /// Sends one request to each of these members. The replies are in the order of their arrival.
    pub(crate) async fn request_each(
        &self,
        members: Vec<NodeId>,
        request: &PeerRequest,
    ) -> Vec<(NodeId, Result<PeerResponse, PeerError>)> {
        let requests = members.into_iter().map(|node| async move {
            (node, self.peers.request(node, request, self.query_timeout(&node)).await)
        });
        stream::iter(requests).buffer_unordered(MAX_CONCURRENT_REQUESTS).collect().await
    }

    /// Pushes records to all reachable members. Returns those that confirmed all records, and the others.
    #[boxed]
    pub async fn broadcast(&self, records: Vec<SignedRecord>) -> (Vec<NodeId>, Vec<NodeId>) {
        let request = PeerRequest::Push(records);
        let confirmed = self.reachable_members().into_iter().map(|node| {
            let request = &request;
            async move {
                let reply = self.peers.request(node, request, CALL_TIMEOUT).await;
                if let Ok(PeerResponse::Refused(records)) = &reply {
                    tracing::warn!(node = %node.short(), ?records, "a member rejected an update from this node");
                }
                (node, matches!(reply, Ok(PeerResponse::Done)))
            }
        });
        let confirmed: Vec<_> =
            stream::iter(confirmed).buffer_unordered(MAX_CONCURRENT_REQUESTS).collect().await;
        let (confirmed, unconfirmed): (Vec<_>, Vec<_>) =
            confirmed.into_iter().partition(|(_, confirmed)| *confirmed);
        let nodes = |list: Vec<(NodeId, bool)>| list.into_iter().map(|(node, _)| node).collect();
        (nodes(confirmed), nodes(unconfirmed))
    }
}
