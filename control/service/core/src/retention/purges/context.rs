//! The services and the state that the parts of a purge share, and their requests to other members.

use std::collections::{BTreeSet, HashSet};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use velo_object::{BlobId, Failure, NodeId, ObjectId};
use velo_paxos::majority;
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_peers::refs::RefName;
use velo_peers::retention::order::{MAX_ROOTS, OrderRequest, OrderResponse, Remains, Use, Users};
use velo_peers::retention::{RetentionRequest, RetentionResponse};

use super::log::Log;
use super::progress::Ledger;
use super::writes::Writes;
use crate::cluster::Cluster;
use crate::names::Names;
use crate::peers::PUSH_TIMEOUT;
use crate::replication::Replication;
use crate::retention::history::History;
use crate::retention::locator::Locator;
use crate::table::AnyTable as _;
use crate::transfers::Transfers;
use crate::velod::Velod;

/// Maximum number of members that are queried at once.
pub(super) const CONCURRENT_QUERIES: usize = 32;
/// A member with millions of files needs this long for a search.
pub(super) const SEARCH_TIMEOUT: Duration = Duration::from_secs(120);

/// The uploads of S3 clients, which a later layer implements.
#[async_trait]
pub trait PurgeUploads: Send + Sync {
    /// Fetches the uploads that a member knows.
    async fn pull(&self, node: NodeId) -> Result<(), Failure>;

    /// Returns the publications and the objects of a name, including those that were replaced.
    async fn remains(&self, name: &RefName) -> Result<Remains, Failure>;

    /// Returns the names whose uploads are laid over some of this content.
    fn bases(&self, ids: &BTreeSet<ObjectId>) -> Vec<Use>;

    /// Discards the objects of a name that was just removed.
    async fn discard(&self, name: &RefName) -> Result<(), Failure>;

    /// Aborts the multipart uploads to a name that have at least this age.
    fn abort(&self, name: &RefName, age: Duration);

    /// Returns the blobs whose pins the uploads will not release.
    async fn needed(&self) -> Result<HashSet<BlobId>, Failure>;
}

/// The surroundings of the purges on this node.
pub(super) struct Context {
    pub(super) cluster: Arc<Cluster>,
    pub(super) velod: Velod,
    pub(super) names: Arc<Names>,
    pub(super) history: Arc<History>,
    pub(super) locator: Arc<Locator>,
    pub(super) replication: Arc<Replication>,
    pub(super) transfers: Arc<Transfers>,
    pub(super) uploads: OnceLock<Weak<dyn PurgeUploads>>,
    pub(super) log: Log,
    pub(super) ledger: Ledger,
    pub(super) writes: Writes,
    /// Held from the decision about content until its erasure, so that no claim comes in between.
    pub(super) erasing: tokio::sync::Mutex<()>,
}

impl Context {
    pub(super) fn uploads(&self) -> Option<Arc<dyn PurgeUploads>> {
        self.uploads.get()?.upgrade()
    }

    /// Returns whether a member that does not respond may be acknowledging writes on another side of a partition.
    pub(super) fn may_write(&self, node: &NodeId) -> bool {
        let is_member = self.cluster.roster().get(node).is_some_and(|entry| !entry.has_left());
        is_member && !self.cluster.is_revoked(node)
    }

    /// Exchanges the names, rules and uploads with a member. Returns whether that has succeeded.
    pub(super) async fn synchronise(&self, node: NodeId) -> bool {
        if node == self.cluster.node {
            return true;
        }
        if self.names.synchronise(node).await.is_err()
            || !matches!(self.history.rules.catch_up(node).await, Ok(true))
        {
            return false;
        }
        match self.uploads() {
            Some(uploads) => uploads.pull(node).await.is_ok(),
            None => true,
        }
    }

    /// Reads from a majority of the newest voters, and returns those. Returns `None` without a quorum.
    pub(super) async fn read_quorum(&self) -> Option<Vec<NodeId>> {
        if self.names.voters().is_empty() {
            self.names.discover_voters().await;
        }
        loop {
            let voters = self.names.voters();
            let mut reads = FuturesUnordered::new();
            for node in voters.iter().copied() {
                reads.push(async move { self.synchronise(node).await.then_some(node) });
            }
            let mut read = Vec::new();
            while read.len() < majority(&voters)
                && let Some(node) = reads.next().await
            {
                read.extend(node);
            }
            let has_quorum = read.len() >= majority(&voters);
            if !has_quorum {
                self.names.discover_voters().await;
            }
            if self.names.voters() == voters {
                return has_quorum.then_some(read);
            }
        }
    }

    pub(super) async fn request(
        &self,
        node: NodeId,
        request: RetentionRequest,
        timeout: Duration,
    ) -> Option<RetentionResponse> {
        match self.cluster.peers().request(node, &PeerRequest::Retention(request), timeout).await {
            Ok(PeerResponse::Retention(response)) => Some(response),
            _ => None,
        }
    }

    pub(super) async fn ask(&self, node: NodeId, request: OrderRequest) -> Option<OrderResponse> {
        match self.request(node, RetentionRequest::Order(request), PUSH_TIMEOUT).await? {
            RetentionResponse::Order(response) => Some(response),
            _ => None,
        }
    }

    /// Queries the users of some content.
    pub(super) async fn users_on(
        &self,
        node: NodeId,
        ids: &BTreeSet<ObjectId>,
        fence: bool,
    ) -> Option<Users> {
        let mut all = Users::default();
        for batch in Vec::from_iter(ids.iter().copied()).chunks(MAX_ROOTS) {
            let request = OrderRequest::Users { ids: batch.iter().copied().collect(), fence };
            let OrderResponse::Users(users) = self.ask(node, request).await? else { return None };
            all.merge(users);
        }
        Some(all)
    }
}
