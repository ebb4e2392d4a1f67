//! Keeps the members' copies of a table equal: broadcast, repair and expiry.

use std::time::Duration;

use async_trait::async_trait;
use futures_util::{StreamExt as _, stream};
use velo_object::NodeId;
use velo_object::compat::Release;
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_peers::signed::Signed;
use velo_peers::table::Repair;
use velo_peers::table_messages::Messages;
use velo_runtime::now_ms;

use super::ReplicatedTable;
use crate::peers::{CALL_TIMEOUT, PUSH_TIMEOUT, PeerError};
use crate::relay::{WRITE_TIMEOUT, relay};

/// Maximum wait for the members to confirm a change.
const BROADCAST_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of concurrent requests in a broadcast.
const MAX_CONCURRENT_REQUESTS: usize = 32;

/// The periodic work of a table, whatever its record type.
#[async_trait]
pub trait AnyTable: Send + Sync {
    /// Runs one [`Repair`] with a member, unless its release lacks the table.
    ///
    /// # Errors
    /// [`PeerError`].
    async fn repair(&self, node: NodeId) -> Result<(), PeerError>;

    /// Like [`Self::repair`], and returns whether this node has stored every newer record of the member.
    ///
    /// # Errors
    /// [`PeerError`].
    async fn catch_up(&self, node: NodeId) -> Result<bool, PeerError>;

    /// Returns a hash of all records.
    fn digest(&self) -> [u8; 32];

    /// Removes expired tombstones from memory and from the database.
    async fn expire(&self);
}

#[async_trait]
impl<V: Messages> AnyTable for ReplicatedTable<V> {
    async fn repair(&self, node: NodeId) -> Result<(), PeerError> {
        self.catch_up(node).await.map(drop)
    }

    async fn catch_up(&self, node: NodeId) -> Result<bool, PeerError> {
        if self.is_unknown_to(&node) {
            return Ok(true);
        }
        let mut has_all = true;
        let mut repair = Repair::default();
        loop {
            let Some(digests) = repair.poll_pull(&self.lock(), now_ms()) else { break };
            let response = self.peers.request(node, &V::pull_request(digests), CALL_TIMEOUT).await?;
            let page = V::page(response).ok_or_else(|| self.peers.unexpected(node))?;
            for error in self.merge(repair.handle_page(page)).await.into_iter().filter_map(Result::err) {
                tracing::debug!(table = V::NAME, %error, from = %node.short(), "rejected a record");
                has_all = false;
            }
        }
        let outgoing = repair.finish(&self.lock(), now_ms());
        for page in outgoing.chunks(V::PAGE_RECORDS) {
            for request in V::push_requests(page.to_vec()) {
                self.peers.request(node, &request, PUSH_TIMEOUT).await?;
            }
        }
        Ok(has_all)
    }

    fn digest(&self) -> [u8; 32] {
        self.lock().digest(now_ms())
    }

    async fn expire(&self) {
        let _guard = self.write_lock.lock().await;
        let expired = self.lock().expire(now_ms());
        let deletions = expired.iter().map(|key| (Self::database_key(key), None)).collect();
        // After a failed deletion, the tombstone returns with the next start and expires again.
        self.peers.velod.metadata_put_all(V::NAME, deletions).await;
    }
}

impl<V: Messages> ReplicatedTable<V> {
    /// Returns whether the release of a member lacks the table.
    fn is_unknown_to(&self, node: &NodeId) -> bool {
        V::SINCE > Release::OLDEST_PEER
            && self
                .cluster
                .roster()
                .get(node)
                .is_some_and(|entry| !entry.member.record.runs_at_least(V::SINCE))
    }

    /// Sends a record to all members. It waits for them, so that a following read on another member sees the
    /// change. The timeout keeps an unresponsive member from blocking the caller.
    pub(super) async fn broadcast(&self, signed: Signed) {
        let mut members = self.cluster.reachable_members();
        members.retain(|node| !self.is_unknown_to(node));
        let this = self.clone();
        let broadcast = velo_runtime::spawn(async move {
            for request in V::push_requests(vec![signed]) {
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
