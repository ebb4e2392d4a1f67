//! Shares the hub's rate limit across the cluster. For each account (a hub and a token), rendezvous hashing
//! chooses one member that keeps the budget ([`velo_peers::hub`]).

use std::time::Instant;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use velo_core::cluster::Cluster;
use velo_core::peers::{Peers, QUERY_TIMEOUT};
use velo_object::NodeId;
use velo_origin_client::RequestBudget;
use velo_peers::hub::{Budget, HubRequest, HubResponse};
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_peers::readers::{Key, rank_readers};

/// Routes budget requests to the responsible member, and keeps the budgets that are assigned to this node.
pub(crate) struct ClusterBudget {
    cluster: std::sync::Arc<Cluster>,
    peers: Peers,
    budget: Mutex<Budget>,
}

impl ClusterBudget {
    pub(crate) fn new(cluster: std::sync::Arc<Cluster>) -> Self {
        Self { peers: cluster.peers(), cluster, budget: Mutex::default() }
    }

    /// Handles a request with this node's budgets.
    pub(crate) fn handle(&self, request: HubRequest) -> HubResponse {
        self.budget.lock().handle(Instant::now(), request)
    }

    fn owner(&self, account: &Key) -> NodeId {
        let mut nodes = self.cluster.reachable_members();
        nodes.push(self.cluster.node);
        rank_readers(account, nodes)[0]
    }
}

impl RequestBudget for ClusterBudget {
    fn request(&self, request: HubRequest) -> BoxFuture<'_, HubResponse> {
        async move {
            let account = match &request {
                HubRequest::Permit { account, .. } | HubRequest::Report { account, .. } => account,
                HubRequest::GetCached(key) | HubRequest::PutCached(key, _) => key,
            };
            let owner = self.owner(account);
            if owner != self.cluster.node {
                let message = PeerRequest::Hub(request.clone());
                if let Ok(PeerResponse::Hub(response)) =
                    self.peers.request(owner, &message, QUERY_TIMEOUT).await
                {
                    return response;
                }
            }
            // The responsible member is this node or is unreachable.
            self.handle(request)
        }
        .boxed()
    }
}
