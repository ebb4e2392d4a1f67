//! Finds out whether other nodes can supply some content, and has them make copies.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use velo_object::{Failure, NodeId, ObjectId};
use velo_peers::membership::RosterEntry;
use velo_peers::messages::{MAX_POLICY_IDS, PeerRequest, PeerResponse};
use velo_peers::retention::{RetentionRequest, RetentionResponse};
use velo_runtime::boxed;
use velo_runtime::polled::PolledTasks;
use velo_socket::Priority;

use super::locator::Locator;
use crate::cluster::Cluster;
use crate::peers::{CALL_TIMEOUT, PeerError, Peers};
use crate::replication::{Quorum, Replication};
use crate::transfers::origin::Origin;
use crate::velod::VelodError;

/// Members that are asked at once.
const CONCURRENT_QUERIES: usize = 16;
/// The member may have to read the tables of trees, or to copy files in place into its store.
const SLOW_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum wait of a request for the end of a fetch, and the pause after a member was too busy for one.
const RESPONSE_TIME: Duration = Duration::from_secs(10);
const BUSY_PAUSE: Duration = Duration::from_millis(100);

/// The copies of content on this node and on others.
pub struct Copies {
    cluster: Arc<Cluster>,
    peers: Peers,
    replication: Arc<Replication>,
    locator: Arc<Locator>,
    origin: Option<Arc<Origin>>,
    /// The content that this node is about to delete.
    leaving: Mutex<HashSet<ObjectId>>,
    /// The fetches for other members, by content and pin.
    fetches: PolledTasks<(ObjectId, bool), Result<(), Failure>>,
}

/// Hides copies from other members until it is dropped.
pub(super) struct Leaving<'a>(&'a Copies);

impl Drop for Leaving<'_> {
    fn drop(&mut self) {
        self.0.leaving.lock().clear();
    }
}

impl Copies {
    pub(super) fn new(
        cluster: Arc<Cluster>,
        replication: Arc<Replication>,
        locator: Arc<Locator>,
        origin: Option<Arc<Origin>>,
    ) -> Self {
        Self {
            peers: cluster.peers(),
            cluster,
            replication,
            locator,
            origin,
            leaving: Mutex::default(),
            fetches: PolledTasks::default(),
        }
    }

    /// Announces the deletion of copies. It must precede the search for other copies, and only one may run at a time.
    pub(super) fn mark_leaving(&self, ids: &[ObjectId]) -> Leaving<'_> {
        self.leaving.lock().extend(ids);
        Leaving(self)
    }

    /// Returns the ids on whose local copies another member may rely.
    pub(super) async fn supplied_here(&self, ids: Vec<ObjectId>) -> Result<Vec<ObjectId>, VelodError> {
        let mut supplied = Vec::new();
        for id in ids {
            let stays = !self.cluster.drained.load(Ordering::Relaxed) && !self.leaving.lock().contains(&id);
            if stays && self.replication.can_supply(id).await? {
                supplied.push(id);
            }
        }
        Ok(supplied)
    }

    /// Returns whether the reachable members together, or the origin, can supply all of some content.
    #[boxed]
    pub async fn is_available(&self, id: ObjectId) -> Result<bool, VelodError> {
        Ok(self.replication.can_supply(id).await?
            || self.without_other_copy(&[id]).await.is_empty()
            || self.locator.is_spread(id).await)
    }

    /// Returns the ids of which neither another member nor the origin confirms a copy.
    pub(super) async fn without_other_copy(&self, ids: &[ObjectId]) -> HashSet<ObjectId> {
        let mut lacking = HashSet::<ObjectId>::new();
        for batch in ids.chunks(MAX_POLICY_IDS) {
            let listed: HashSet<NodeId> =
                self.replication.listed_holders(batch).await.into_iter().flatten().collect();
            let remaining = Mutex::new(batch.to_vec());
            let mut members = self.cluster.reachable_members();
            members.sort_by_key(|node| !listed.contains(node));
            let query = |node| {
                let ids = remaining.lock().clone();
                async move { self.query(node, &ids).await }
            };
            let mut replies = stream::iter(members).map(query).buffer_unordered(CONCURRENT_QUERIES);
            while let Some(supplied) = replies.next().await {
                let mut remaining = remaining.lock();
                remaining.retain(|id| !supplied.contains(id));
                if remaining.is_empty() {
                    break;
                }
            }
            drop(replies);
            lacking.extend(remaining.into_inner());
        }
        if let Some(origin) = &self.origin {
            let complete = origin.complete_copies(&self.peers.velod, lacking.iter().copied().collect()).await;
            lacking.retain(|id| !complete.contains(id));
        }
        lacking
    }

    /// Returns the ids that a member can supply.
    async fn query(&self, node: NodeId, ids: &[ObjectId]) -> Vec<ObjectId> {
        let request = PeerRequest::Retention(RetentionRequest::Supplies(ids.to_vec()));
        let timeout = if ids.len() == 1 { CALL_TIMEOUT } else { SLOW_TIMEOUT };
        match self.peers.request(node, &request, timeout).await {
            Ok(PeerResponse::Retention(RetentionResponse::Ids(supplied))) => supplied,
            _ => Vec::new(),
        }
    }

    /// Returns the member that takes the content of this node: the one with the most space, if possible among `preferred`.
    ///
    /// # Errors
    /// Too few other nodes take copies.
    pub fn successor(&self, preferred: &[NodeId]) -> Result<NodeId, Failure> {
        let roster = self.cluster.roster();
        let is_eligible = |entry: &&RosterEntry| {
            let record = &entry.member.record;
            entry.member.node() != self.cluster.node
                && self.cluster.is_active(entry)
                && record.is_target()
                && record.available_bytes > 0
        };
        let rank = |entry: &&RosterEntry| {
            (preferred.contains(&entry.member.node()), entry.member.record.available_bytes)
        };
        let best = roster.iter().filter(is_eligible).max_by_key(rank).map(|entry| entry.member.node());
        best.ok_or_else(|| {
            Failure::unavailable(
                "no other node takes copies: `velo peers` shows their state and their free space",
            )
        })
    }

    /// Has another member fetch and pin some content. Returns that member.
    #[boxed]
    pub async fn move_away(&self, id: ObjectId) -> Result<NodeId, Failure> {
        let target = self.successor(&[])?;
        self.copy_to(target, id, true).await.map(|()| target)
    }

    /// Has enough targets of a name fetch its next content. Returns them.
    ///
    /// # Errors
    /// Too few other nodes take copies.
    #[boxed]
    pub async fn distribute(&self, id: ObjectId, quorum: &Quorum) -> Result<Vec<NodeId>, Failure> {
        let has_local_copy = self.replication.can_supply(id).await.map_err(Failure::unavailable)?;
        quorum.reach(has_local_copy, quorum.targets.clone(), |node| self.copy_to(node, id, false)).await
    }

    async fn copy_to(&self, node: NodeId, id: ObjectId, pin: bool) -> Result<(), Failure> {
        let request = PeerRequest::Retention(RetentionRequest::Fetch { id, pin });
        loop {
            match self.peers.request(node, &request, RESPONSE_TIME + CALL_TIMEOUT).await {
                Ok(PeerResponse::Retention(RetentionResponse::Fetched(true))) => return Ok(()),
                Ok(PeerResponse::Retention(RetentionResponse::Fetched(false))) => {}
                Err(error) if error.is_busy() => tokio::time::sleep(BUSY_PAUSE).await,
                Err(PeerError::Refused(node, failure)) => {
                    return Err(Failure::new(
                        failure.code,
                        format!("node {node} cannot take a copy: {failure}"),
                    ));
                }
                Err(error) => return Err(Failure::unavailable(error)),
                Ok(_) => return Err(Failure::other(self.peers.unexpected(node))),
            }
        }
    }

    /// Fetches content for another member. Returns false if that takes long, and continues meanwhile.
    pub(super) async fn handle_fetch(self: &Arc<Self>, id: ObjectId, pin: bool) -> Result<bool, Failure> {
        if self.cluster.drained.load(Ordering::Relaxed) {
            return Err(Failure::unavailable("it is drained"));
        }
        let this = Arc::clone(self);
        let result =
            self.fetches.poll((id, pin), RESPONSE_TIME, async move { this.fetch(id, pin).await }).await;
        Ok(result.transpose()?.is_some())
    }

    async fn fetch(&self, id: ObjectId, pin: bool) -> Result<(), Failure> {
        let velod = &self.peers.velod;
        let adds_pin = pin && !velod.pins().await.map_err(Failure::unavailable)?.contains(&id);
        let fetched = if adds_pin {
            self.replication.fetch_pinned(id, Priority::Normal, &|_| true, || velod.pin(id, true)).await
        } else {
            self.replication.fetch(id, Priority::Normal, &|_| true).await
        };
        if fetched.is_err() && adds_pin {
            let _ = velod.pin(id, false).await;
        }
        fetched.map_err(Failure::unavailable)
    }
}
