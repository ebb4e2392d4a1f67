//! Decides which content stays on this node.
//!
//! The store keeps the *roots* and everything that they need. All other content is cache. This service releases the roots
//! of old versions, and chooses the cache that a command deletes.
//!
//! | part | task |
//! |---|---|
//! | `history` | the rules, and the versions of names beyond the ten in their records |
//! | `inventory` | relates each file of the store to its roots and names |
//! | `copies` | finds other copies of content, and makes them |
//! | `collector` | removes content: on request, and by the rules |
//! | `usage` | sums up the inventory |
//!
//! **Invariant:** two nodes that prune at once do not both delete the last copies of a name.

mod collector;
mod copies;
mod history;
mod inventory;
mod usage;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use velo_api::{DiskUsage, MemberUsage};
use velo_config::Paths;
use velo_object::Failure;
use velo_proto::messages::{PeerRequest, PeerResponse};
use velo_proto::retention::{RetentionRequest, RetentionResponse};
use velo_runtime::now_ms;
use velo_runtime::task::joined;

pub use self::collector::Collector;
pub use self::copies::Copies;
pub use self::history::History;
use self::inventory::Inventory;
use crate::cluster::Cluster;
use crate::names::Names;
use crate::replication::{Replication, Rollouts};
use crate::transfers::origin::Origin;
use crate::velod::VelodError;

/// A member with millions of files needs this long for its inventory.
const USAGE_TIMEOUT: Duration = Duration::from_secs(120);
const CONCURRENT_QUERIES: usize = 32;

/// The service for retention.
pub struct Retention {
    cluster: Arc<Cluster>,
    paths: Paths,
    /// The versions of names, and their rules.
    pub history: Arc<History>,
    /// The copies on other nodes.
    pub copies: Arc<Copies>,
    /// The removal of content.
    pub collector: Collector,
}

impl Retention {
    pub(crate) async fn open(
        cluster: &Arc<Cluster>,
        names: &Names,
        replication: &Arc<Replication>,
        rollouts: &Arc<Rollouts>,
        origin: Option<Arc<Origin>>,
        data_dir: PathBuf,
    ) -> Result<Self, VelodError> {
        let history = Arc::new(History::open(Arc::clone(cluster), names).await?);
        let copies = Arc::new(Copies::new(Arc::clone(cluster), Arc::clone(replication), origin));
        let collector = Collector::new(
            Arc::clone(&history),
            Arc::clone(&copies),
            Arc::clone(replication),
            Arc::clone(rollouts),
        );
        Ok(Self { cluster: Arc::clone(cluster), paths: Paths::new(data_dir), history, copies, collector })
    }

    /// Applies the rules for as long as the node runs.
    pub async fn retention_loop(self: Arc<Self>) {
        self.collector.expire_loop().await;
    }

    /// Returns what fills the disks of this node.
    pub async fn usage(&self, with_items: bool) -> Result<DiskUsage, VelodError> {
        let (inventory, paths) = (self.collector.inventory().await?, self.paths.clone());
        Ok(joined(tokio::task::spawn_blocking(move || usage::summarise(&inventory, &paths, with_items)))
            .await)
    }

    /// Returns what fills the store of each reachable member.
    pub async fn cluster_usage(&self) -> Vec<MemberUsage> {
        let (peers, request) = (&self.cluster.peers(), &PeerRequest::Retention(RetentionRequest::Usage));
        let query = |node| async move {
            let reasons = if node == self.cluster.node {
                self.collector.inventory().await.ok().as_ref().map(Inventory::bytes_by_reason)
            } else if let Ok(PeerResponse::Retention(RetentionResponse::Usage(reasons))) =
                peers.request(node, request, USAGE_TIMEOUT).await
            {
                Some(reasons.into_iter().collect())
            } else {
                None
            };
            MemberUsage { node: node.to_hex(), name: self.cluster.name_of(&node), reasons }
        };
        let members = self.cluster.reachable_members().into_iter().chain([self.cluster.node]);
        let mut usage: Vec<MemberUsage> =
            stream::iter(members).map(query).buffer_unordered(CONCURRENT_QUERIES).collect().await;
        usage.sort_by(|a, b| a.name.cmp(&b.name));
        usage
    }

    pub(crate) async fn handle(&self, request: RetentionRequest) -> Result<PeerResponse, Failure> {
        let response = match request {
            RetentionRequest::Push(records) => {
                self.history
                    .rules
                    .merge(records)
                    .await
                    .into_iter()
                    .try_for_each(|merged| merged.map(drop))?;
                return Ok(PeerResponse::Done);
            }
            RetentionRequest::Pull(digests) => {
                RetentionResponse::Rules(self.history.rules.lock().page(&digests, now_ms()))
            }
            RetentionRequest::Supplies(ids) => RetentionResponse::Ids(self.copies.supplied_here(ids).await?),
            RetentionRequest::History(name) => {
                RetentionResponse::Versions(self.history.handle_query(&name).await?)
            }
            RetentionRequest::Usage => RetentionResponse::Usage(
                self.collector.inventory().await?.bytes_by_reason().into_iter().collect(),
            ),
            RetentionRequest::Adopt(id) => RetentionResponse::Adopted(self.copies.handle_adopt(id).await?),
        };
        Ok(PeerResponse::Retention(response))
    }
}
