//! Shares the hub's rate limit across the cluster. For each account (a hub and a token), rendezvous hashing
//! chooses one member that keeps the budget ([`velo_proto::hub`]).

use std::time::Instant;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use velo_object::NodeId;
use velo_proto::hub::{Budget, HubRequest, HubResponse};
use velo_proto::messages::{PeerRequest, PeerResponse};
use velo_proto::readers::{Key, in_order};

use crate::cluster::Cluster;
use crate::peers::{ASK_TIMEOUT, Peers};
use crate::remote::Turns;

/// Routes budget requests to the responsible member, and keeps the budgets that are assigned to this node.
pub(crate) struct HubTurns {
    cluster: std::sync::Arc<Cluster>,
    peers: Peers,
    budget: Mutex<Budget>,
}

impl HubTurns {
    pub(crate) fn new(cluster: std::sync::Arc<Cluster>) -> Self {
        Self { peers: cluster.peers(), cluster, budget: Mutex::default() }
    }

    /// Handles a request with this node's budgets.
    pub(crate) fn answer(&self, question: HubRequest) -> HubResponse {
        self.budget.lock().answer(Instant::now(), question)
    }

    fn keeper(&self, account: &Key) -> NodeId {
        let mut nodes = self.cluster.reachable();
        nodes.push(self.cluster.node);
        in_order(account, nodes)[0]
    }
}

impl Turns for HubTurns {
    fn ask(&self, question: HubRequest) -> BoxFuture<'_, HubResponse> {
        async move {
            let account = match &question {
                HubRequest::Turn { account, .. } | HubRequest::Heard { account, .. } => account,
                HubRequest::Known(key) | HubRequest::Keep(key, _) => key,
            };
            let keeper = self.keeper(account);
            if keeper != self.cluster.node {
                let ask = PeerRequest::Hub(question.clone());
                if let Ok(PeerResponse::Hub(answer)) = self.peers.ask(keeper, &ask, ASK_TIMEOUT).await {
                    return answer;
                }
            }
            // The responsible member is this node, runs an earlier release, or is unreachable.
            self.answer(question)
        }
        .boxed()
    }
}
