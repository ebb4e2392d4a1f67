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
//! | `last_files` | finds the last copies among the files that a command is about to replace |
//! | `locator`, `census` | find the holders of content, and count those of all names |
//! | `purges` | orders all members to erase content, and does so on this node |
//! | `rules`, `ages` | release and restore the owners of versions, by a time that other members confirm |
//! | `companions` | releases the deltas of files that are no longer pinned |
//! | `collector`, `deleter` | choose the content to delete, and hold the capability for that |
//! | `leftovers` | removes the names of erased deltas and profiles |
//! | `versions` | tells replication which versions the rules keep |
//! | `usage` | sums up the inventory |
//!
//! **Invariant:** two nodes that prune at once do not both delete the last copies of a name.
//!
//! **Invariant:** no other service can delete content. It releases its owner or its
//! [`TemporaryRoot`](crate::velod::TemporaryRoot), or passes its files to [`Collector::discard`].
//!
//! ```compile_fail,E0624
//! let delete = velo_core::velod::Velod::delete;
//! ```

mod ages;
mod census;
mod collector;
mod companions;
mod copies;
mod deleter;
mod history;
mod inventory;
mod last_files;
mod leftovers;
mod locator;
mod purges;
mod released;
mod rules;
mod saved;
mod usage;
mod versions;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use velo_api::{DiskUsage, MemberUsage};
use velo_config::Paths;
use velo_object::{BlobId, Failure};
use velo_order::Order as _;
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_peers::retention::{RetentionRequest, RetentionResponse};
use velo_runtime::task::joined;
use velo_runtime::{boxed, now_ms};

pub use self::census::Census;
pub use self::collector::Collector;
pub use self::copies::Copies;
pub use self::history::{History, KeptByConflict};
use self::inventory::Inventory;
pub use self::leftovers::Leftovers;
pub use self::locator::{Holders, Locator, files_of};
pub use self::purges::{PurgeError, PurgePlan, PurgeSubject, PurgeUploads, Purges, Team, WriteGuard};
pub use self::rules::Rules;
pub use self::usage::disk_bytes;
use crate::cluster::Cluster;
use crate::loops::Loops;
use crate::names::Names;
use crate::replication::{Replication, Rollouts};
use crate::table::TableError;
use crate::transfers::Transfers;
use crate::velod::VelodError;

/// A member with millions of files needs this long for its inventory.
const USAGE_TIMEOUT: Duration = Duration::from_secs(120);
const CONCURRENT_QUERIES: usize = 32;

/// Erases the packs of a repository's earlier states, which no name refers to. Pinned files stay.
#[boxed]
pub async fn erase_repository_files(
    velod: &crate::velod::Velod,
    blobs: Vec<BlobId>,
) -> Result<(), VelodError> {
    for batch in blobs.chunks(deleter::BATCH_FILES) {
        deleter::Deleter::new(velod).erase(batch.to_vec()).await?;
    }
    Ok(())
}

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
    /// The search for holders.
    pub locator: Arc<Locator>,
    /// The names that lack copies.
    pub census: Census,
    /// The removal of content from all members.
    pub purges: Purges,
    /// The names that end with erased content.
    pub leftovers: Arc<Leftovers>,
}

impl Retention {
    pub(crate) async fn open(
        cluster: &Arc<Cluster>,
        names: &Arc<Names>,
        replication: &Arc<Replication>,
        rollouts: &Arc<Rollouts>,
        transfers: &Arc<Transfers>,
        data_dir: PathBuf,
    ) -> Result<Self, VelodError> {
        let history = Arc::new(History::open(Arc::clone(cluster), names).await?);
        transfers.folder.attach(Arc::clone(&history.backup));
        let locator = Arc::new(Locator::new(Arc::clone(cluster), Arc::clone(replication)));
        let origin = &transfers.origin;
        let copies = Arc::new(Copies::new(
            Arc::clone(cluster),
            Arc::clone(replication),
            Arc::clone(&locator),
            origin.clone(),
        ));
        let census = Census::new(
            Arc::clone(cluster),
            names.table(),
            Arc::clone(replication),
            rollouts.policies.clone(),
            Arc::clone(&locator),
            origin.clone(),
        );
        let purges = Purges::open(cluster, names, &history, &locator, replication, transfers).await?;
        let leftovers = Arc::new(Leftovers::new(
            Arc::clone(cluster),
            Arc::clone(names),
            Arc::clone(&history),
            Arc::clone(transfers),
        ));
        let collector = Collector::new(
            Arc::clone(&history),
            Arc::clone(&leftovers),
            Arc::clone(&copies),
            Arc::clone(replication),
            Arc::clone(rollouts),
        );
        Ok(Self {
            cluster: Arc::clone(cluster),
            paths: Paths::new(data_dir),
            history,
            copies,
            collector,
            locator,
            census,
            purges,
            leftovers,
        })
    }

    /// Applies the rules and the purges, and counts copies, for as long as the node runs.
    pub(crate) fn start_loops(self: &Arc<Self>, loops: &Loops) {
        loops.start("retention", &(Arc::clone(self), loops.clone()), |(this, loops)| async move {
            loops.caught_up().await;
            this.collector.rules.apply_loop().await;
        });
        loops.start("census", self, |this| async move { this.census.census_loop().await });
        loops.start("leftovers", &(Arc::clone(self), loops.clone()), |(this, loops)| async move {
            loops.caught_up().await;
            this.leftovers.removal_loop().await;
        });
        loops.start("purges", self, |this| async move { this.purges.run().await });
    }

    /// Returns what fills the disks of this node. `owners` names roots that have no name or URL.
    #[boxed]
    pub async fn usage(
        &self,
        with_items: bool,
        owners: &HashMap<BlobId, String>,
    ) -> Result<DiskUsage, VelodError> {
        let mut inventory = self.collector.inventory().await?;
        let paths = self.paths.clone();
        inventory.add_owners(owners);
        inventory.add_aliases(&self.history);
        inventory.add_use_times(&self.history.velod).await?;
        Ok(joined(velo_runtime::spawn_blocking(move || usage::summarise(&inventory, &paths, with_items)))
            .await)
    }

    /// Returns what fills the store of each reachable member.
    #[boxed]
    pub async fn cluster_usage(&self) -> Vec<MemberUsage> {
        let peers = &self.cluster.peers();
        let request = &PeerRequest::Retention(RetentionRequest::Usage);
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
        usage.order_by(|a, b| a.name.cmp(&b.name));
        usage
    }

    pub(crate) async fn handle(&self, request: RetentionRequest) -> Result<PeerResponse, Failure> {
        let done = |merged: Vec<Result<bool, TableError>>| -> Result<PeerResponse, Failure> {
            merged.into_iter().try_for_each(|merged| merged.map(drop))?;
            Ok(PeerResponse::Done)
        };
        let response = match request {
            RetentionRequest::Push(records) => return done(self.history.rules.merge(records).await),
            RetentionRequest::Order(request) => return self.purges.handle(request).await,
            RetentionRequest::PushPurges(records) => {
                return done(self.purges.log().timed.merge(records).await);
            }
            RetentionRequest::Shortage(shortage, valid_ms) => {
                self.census.handle_shortage(shortage, valid_ms);
                return Ok(PeerResponse::Done);
            }
            RetentionRequest::LastCopies(ids, valid_ms) => {
                self.census.handle_last_copies(ids, valid_ms).await?;
                return Ok(PeerResponse::Done);
            }
            RetentionRequest::Pull(digests) => {
                RetentionResponse::Records(self.history.rules.lock().page(&digests, now_ms()))
            }
            RetentionRequest::PullPurges(digests) => {
                RetentionResponse::Records(self.purges.log().timed.lock().page(&digests, now_ms()))
            }
            RetentionRequest::Supplies(ids) => RetentionResponse::Ids(self.copies.supplied_here(ids).await?),
            RetentionRequest::Holds(ids) => RetentionResponse::Sizes(self.locator.held_here(ids).await?),
            RetentionRequest::Lacks { blobs, asks_origin } => {
                self.leftovers.handle_query(blobs, asks_origin).await?
            }
            RetentionRequest::Parts(table) => self.locator.handle_parts(table).await?,
            RetentionRequest::History(name) => {
                RetentionResponse::Versions(self.history.handle_query(&name).await?)
            }
            RetentionRequest::Usage => RetentionResponse::Usage(
                self.collector.inventory().await?.bytes_by_reason().into_iter().collect(),
            ),
            RetentionRequest::Fetch { id, pin } => {
                RetentionResponse::Fetched(self.copies.handle_fetch(id, pin).await?)
            }
            RetentionRequest::Preview(purge) => {
                RetentionResponse::Outcomes(vec![Some(self.purges.handle_preview(purge).await?)])
            }
            RetentionRequest::Outcomes(numbers) => {
                RetentionResponse::Outcomes(self.purges.handle_outcomes(&numbers).await?)
            }
        };
        Ok(PeerResponse::Retention(response))
    }
}
