//! Exchanges names with other members.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use velo_object::{Failure, NodeId};
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_peers::refs::paxos::{Message, Request};
use velo_peers::refs::{RefState, SignedState};
use velo_runtime::boxed;

use super::{Names, run_to_completion};
use crate::peers::PeerError;
use crate::relay::{WRITE_TIMEOUT, relay};

/// Maximum wait for the members to confirm a change.
const BROADCAST_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of concurrent requests in a broadcast.
const MAX_CONCURRENT_REQUESTS: usize = 32;

impl Names {
    /// Sends a state to all members. It waits for them, so that a following read on another member sees the
    /// change. The timeout keeps an unresponsive member from blocking the caller.
    pub(super) async fn broadcast(self: &Arc<Self>, state: RefState) {
        let voters = self.voters();
        // The next writer waits until the voters have the state, so they get it directly.
        let (voters, others): (Vec<NodeId>, Vec<NodeId>) =
            self.cluster.reachable_members().into_iter().partition(|node| voters.contains(node));
        let this = Arc::clone(self);
        let broadcast = velo_runtime::spawn(async move {
            let message: Message<Request> = Message {
                learned: vec![state.clone()],
                voters: this.replica.voters(),
                ..Request::Learn.into()
            };
            let request = PeerRequest::Paxos(Box::new(message.into_signed()));
            let relayed = async {
                let remaining = relay(&this.cluster, others, &request, WRITE_TIMEOUT).await;
                this.push_each(remaining, &state).await;
            };
            tokio::join!(this.push_each(voters, &state), relayed);
        });
        let _ = tokio::time::timeout(BROADCAST_TIMEOUT, broadcast).await;
    }

    async fn push_each(&self, nodes: Vec<NodeId>, state: &RefState) {
        stream::iter(nodes).for_each_concurrent(MAX_CONCURRENT_REQUESTS, |node| self.push(node, state)).await;
    }

    async fn push(&self, node: NodeId, state: &RefState) {
        let request = Message { learned: vec![state.clone()], ..Request::Learn.into() };
        if let Err(error) = self.replica.call(node, request).await {
            tracing::debug!(%error, "a member will receive the name at the next synchronisation");
        }
    }

    /// Handles a request of the protocol.
    #[boxed]
    pub async fn handle_paxos(
        &self,
        from: NodeId,
        request: Message<Request, SignedState>,
    ) -> Result<PeerResponse, Failure> {
        let request = self.host.check(request).await.map_err(Failure::invalid)?;
        let response = self.replica.handle(from, request).await.map_err(Failure::unavailable)?;
        Ok(PeerResponse::Paxos(Box::new(response.into_signed())))
    }

    /// Exchanges names and voters with a member whose roster has just been merged.
    #[boxed]
    pub async fn synchronise(&self, node: NodeId) -> Result<(), PeerError> {
        self.host.knows_members.send_replace(true);
        // An exchange outlives a caller that times out, so the lock keeps exchanges from piling up.
        let guard = self.sync_locks.lock(&node.to_hex()).await;
        let replica = Arc::clone(&self.replica);
        run_to_completion(async move {
            let _guard = guard;
            velo_paxos::synchronise(&replica, node).await
        })
        .await
        .map_err(|error| PeerError::Names(self.cluster.describe(&node), error))
    }
}
