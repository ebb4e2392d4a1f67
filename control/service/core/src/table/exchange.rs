//! Keeps the members' copies of a table equal: broadcast and repair.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use velo_object::NodeId;
use velo_object::compat::Release;
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_peers::signed::Signed;

use super::replica::Replica;
use crate::peers::{CALL_TIMEOUT, PUSH_TIMEOUT, PeerError};
use crate::relay::{WRITE_TIMEOUT, relay};

/// Maximum wait for the members to confirm a change.
const BROADCAST_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of concurrent requests in a broadcast.
const MAX_CONCURRENT_REQUESTS: usize = 32;

impl Replica {
    /// Runs one repair with a member. Returns whether this node has stored every newer record of the member.
    pub(super) async fn catch_up(self: &Arc<Self>, node: NodeId) -> Result<bool, PeerError> {
        if self.is_unknown_to(&node) {
            return Ok(true);
        }
        let mut has_all = true;
        let mut repair = self.records.start_repair();
        while let Some(pull) = repair.poll_pull() {
            let response = self.peers.request(node, &pull, CALL_TIMEOUT).await?;
            let records = repair.handle_response(response).ok_or_else(|| self.peers.unexpected(node))?;
            for error in self.merge(records).await.into_iter().filter_map(Result::err) {
                tracing::debug!(table = self.records.name(), %error, from = %node.short(), "rejected a record");
                has_all = false;
            }
        }
        for push in repair.finish() {
            self.peers.request(node, &push, PUSH_TIMEOUT).await?;
        }
        Ok(has_all)
    }

    /// Returns whether the release of a member lacks the table.
    fn is_unknown_to(&self, node: &NodeId) -> bool {
        let since = self.records.since();
        since > Release::OLDEST_PEER
            && self.cluster.roster().get(node).is_some_and(|entry| !entry.member.record.runs_at_least(since))
    }

    /// Sends a record to all members. It waits for them, so that a following read on another member sees the
    /// change. The timeout keeps an unresponsive member from blocking the caller.
    pub(super) async fn broadcast(self: &Arc<Self>, signed: Signed) {
        let mut members = self.cluster.reachable_members();
        members.retain(|node| !self.is_unknown_to(node));
        let this = Arc::clone(self);
        let broadcast = velo_runtime::spawn(async move {
            for request in this.records.push_requests(vec![signed]) {
                let remaining = relay(&this.cluster, members.clone(), &request, WRITE_TIMEOUT).await;
                let push = |node| this.push(node, &request);
                stream::iter(remaining).for_each_concurrent(MAX_CONCURRENT_REQUESTS, push).await;
            }
        });
        let _ = tokio::time::timeout(BROADCAST_TIMEOUT, broadcast).await;
    }

    async fn push(&self, node: NodeId, request: &PeerRequest) {
        match self.peers.request(node, request, CALL_TIMEOUT).await {
            Ok(PeerResponse::Refused(records)) => {
                tracing::warn!(node = %node.short(), ?records, "a member rejected a record");
            }
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "a member will receive the record in a repair"),
        }
    }
}
