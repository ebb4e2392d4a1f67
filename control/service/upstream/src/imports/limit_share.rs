//! Divides the limits of `origin` among the nodes that are reading, not among all members.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use velo_core::cluster::Cluster;
use velo_core::directory::{Holders, MAX_LISTED_HOLDERS};
use velo_core::peers::{Peers, QUERY_TIMEOUT};
use velo_object::{BlobId, NodeId};
use velo_origin_client::Limit;
use velo_peers::directory::Key;
use velo_peers::messages::{HolderLists, PeerRequest, PeerResponse};

/// Content of a blob that is never stored. Downloading nodes register in the directory as fetching this blob,
/// so that they can count each other.
const MARKER_BLOB: &[u8] = b"velo: the share of the limits of origin";
/// Interval between updates of the share.
const UPDATE_INTERVAL: Duration = Duration::from_secs(2);

/// Keeps this node's share of the cluster's download limits up to date.
pub struct LimitShare {
    node: NodeId,
    peers: Peers,
    cluster: Arc<Cluster>,
    directory: Arc<dyn Holders>,
    limit: Arc<Limit>,
}

impl LimitShare {
    pub(super) fn new(cluster: Arc<Cluster>, directory: Arc<dyn Holders>, limit: Arc<Limit>) -> Arc<Self> {
        Arc::new(Self { node: cluster.node, peers: cluster.peers(), cluster, directory, limit })
    }

    /// Updates this node's share periodically. Never returns.
    pub(crate) async fn limit_loop(self: Arc<Self>) {
        loop {
            let members = self.cluster.reachable_members().len() + 1;
            // Without a count, assume that all members are downloading.
            let is_shared = members > 1 && self.limit.is_used(members);
            let downloaders = if is_shared { self.count_downloaders().await } else { None };
            self.limit.share_among(downloaders.unwrap_or(members).min(members));
            velo_runtime::tick(UPDATE_INTERVAL).await;
        }
    }

    /// Counts the downloading nodes, including this one. Returns `None` if no index holder responds, or if
    /// its list may be truncated.
    async fn count_downloaders(&self) -> Option<usize> {
        let keys = vec![Key::of(&BlobId::of(MARKER_BLOB))];
        let indexers = self.directory.indexers(keys[0]);
        let keys = &keys;
        let lookups = indexers.into_iter().map(|node| async move {
            if node == self.node {
                return Some(self.directory.lookup_local(node, keys, true, MAX_LISTED_HOLDERS));
            }
            let request =
                PeerRequest::Find { keys: keys.clone(), pulling: true, limit: MAX_LISTED_HOLDERS as u16 };
            match self.peers.request(node, &request, QUERY_TIMEOUT).await {
                Ok(PeerResponse::HolderLists(holder_lists)) => Some(holder_lists),
                _ => None,
            }
        });
        let responses: Vec<HolderLists> = join_all(lookups).await.into_iter().flatten().collect();
        let max = responses.iter().map(|holder_lists| holder_lists.nodes().len() + 1).max()?;
        (max < MAX_LISTED_HOLDERS).then_some(max)
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::cluster;

    #[tokio::test]
    async fn only_downloading_nodes_share_the_limits() {
        let (nodes, _net) = cluster(5, None).await;
        // Synchronise the member lists, so that all nodes choose the same index holders.
        for (one, other) in
            (0..5).flat_map(|one| (0..5).map(move |other| (one, other))).filter(|(a, b)| a != b)
        {
            nodes[one].services.sync.sync_with(nodes[other].id()).await.expect("synced");
        }
        for (reader, downloaders) in [(0, 1), (1, 2), (0, 2), (2, 3)] {
            assert_eq!(
                nodes[reader].services.imports.limit_share.count_downloaders().await,
                Some(downloaders),
                "node {reader}"
            );
        }
    }
}
