//! Asks the member that keeps the account of requests to the hub, and keeps the accounts that fall to this node.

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

/// The accounts, and the way to those of others.
pub(crate) struct HubTurns {
    cluster: std::sync::Arc<Cluster>,
    peers: Peers,
    budget: Mutex<Budget>,
}

impl HubTurns {
    pub(crate) fn new(cluster: std::sync::Arc<Cluster>) -> Self {
        Self { peers: cluster.peers(), cluster, budget: Mutex::default() }
    }

    /// Answers for the accounts of this node.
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
            // It is this node, or one of an earlier release, or it does not answer.
            self.answer(question)
        }
        .boxed()
    }
}
