//! Reports how much of a blob or tree this node and other members hold.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use velo_object::{BlobId, NodeId};
use velo_peers::messages::{Holding, MAX_IDS, MAX_TREES, PeerRequest, PeerResponse, TreeHolding};
use velo_runtime::boxed;
use velo_socket::{BlobStat, JobState};

use super::{Transfers, origin};
use crate::velod::VelodError;

/// Maximum size of a table that is read to count the local parts of its tree.
const COUNTED_TABLE_BYTES: u64 = 64 << 20;

impl Transfers {
    /// Returns this node's holdings of the blobs, in order.
    #[boxed]
    pub async fn holdings(&self, ids: &[BlobId]) -> Result<Vec<Option<Holding>>, VelodError> {
        let stats = self.velod.stat(ids.to_vec()).await?;
        let pulling: HashSet<BlobId> = self
            .velod
            .jobs()
            .await?
            .into_iter()
            .filter(|job| matches!(job.state, JobState::Running | JobState::Waiting))
            .flat_map(|job| job.roots.into_iter().map(|root| root.blob).chain(job.missing))
            .collect();
        let holding = |(id, stat): (&BlobId, Option<BlobStat>)| {
            let complete = stat.as_ref().is_some_and(|stat| stat.complete);
            // The table of a tree may be complete while its files are still being fetched.
            let pulling = pulling.contains(id);
            let pieces = stat.as_ref().map_or(0, |stat| stat.have.count());
            (complete || pulling || pieces > 0).then(|| Holding {
                size_bytes: stat.and_then(|stat| stat.size_bytes),
                complete,
                pieces,
                pulling,
                origin_bytes: self
                    .origin
                    .as_ref()
                    .filter(|_| pulling && !complete)
                    .and_then(|origin| origin.progress_if_readable(id)),
            })
        };
        Ok(ids.iter().zip(stats).map(holding).collect())
    }

    /// Counts the local parts of each tree.
    #[boxed]
    pub async fn tree_holdings(&self, trees: &[BlobId]) -> Vec<Option<TreeHolding>> {
        let mut holdings = Vec::with_capacity(trees.len());
        for tree in trees {
            holdings.push(self.tree_holding(*tree).await);
        }
        holdings
    }

    /// Returns `None` if the table is absent, too large or invalid.
    pub(super) async fn tree_holding(&self, tree: BlobId) -> Option<TreeHolding> {
        let table = origin::read(&self.velod, tree, COUNTED_TABLE_BYTES).await.ok()?;
        let parts = origin::parts(tree, table).ok()?;
        let mut complete = 0;
        for batch in parts.chunks(MAX_IDS) {
            let stats = self.velod.stat(batch.to_vec()).await.ok()?;
            complete += stats.iter().flatten().filter(|stat| stat.complete).count() as u64;
        }
        Some(TreeHolding { complete, total: parts.len() as u64 })
    }

    /// Counts the parts of each tree on `members` and on this node.
    #[boxed]
    pub async fn query_trees(
        self: &Arc<Self>,
        trees: &[BlobId],
        members: &BTreeSet<NodeId>,
    ) -> HashMap<(NodeId, BlobId), TreeHolding> {
        let mut by_node_and_tree = HashMap::new();
        for batch in trees.chunks(MAX_TREES) {
            let mut record = |node: NodeId, holdings: Vec<Option<TreeHolding>>| {
                let pairs = batch.iter().zip(holdings);
                by_node_and_tree.extend(pairs.filter_map(|(tree, holding)| Some(((node, *tree), holding?))));
            };
            let request = PeerRequest::Trees(batch.to_vec());
            let others: Vec<NodeId> = members.iter().copied().filter(|node| *node != self.node).collect();
            for (node, reply) in self.cluster.request_each(others, &request).await {
                if let Ok(PeerResponse::Trees(holdings)) = reply {
                    record(node, holdings);
                }
            }
            record(self.node, self.tree_holdings(batch).await);
        }
        by_node_and_tree
    }
}
