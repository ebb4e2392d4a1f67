//! Finds out whether other nodes can supply some content, and moves a last copy to one of them.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use velo_object::compat::Release;
use velo_object::{Failure, NodeId, ObjectId};
use velo_proto::membership::RosterEntry;
use velo_proto::messages::{MAX_POLICY_IDS, PeerRequest, PeerResponse};
use velo_proto::retention::{RetentionRequest, RetentionResponse};
use velo_socket::Priority;

use crate::cluster::Cluster;
use crate::peers::{CALL_TIMEOUT, Peers};
use crate::replication::Replication;
use crate::transfers::origin::Origin;
use crate::velod::VelodError;

/// Members that are asked at once.
const CONCURRENT_QUERIES: usize = 16;
/// The member may have to read the tables of trees, or to copy files in place into its store.
const SLOW_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The copies of content on this node and on others.
pub struct Copies {
    cluster: Arc<Cluster>,
    peers: Peers,
    replication: Arc<Replication>,
    origin: Option<Arc<Origin>>,
    /// The content that this node is about to delete.
    leaving: Mutex<HashSet<ObjectId>>,
    /// The content that other members are moving here, with the result once there is one.
    adoptions: Mutex<HashMap<ObjectId, Option<Result<(), String>>>>,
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
        origin: Option<Arc<Origin>>,
    ) -> Self {
        Self {
            peers: cluster.peers(),
            cluster,
            replication,
            origin,
            leaving: Mutex::default(),
            adoptions: Mutex::default(),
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

    /// Returns whether this node, another reachable member or the origin can supply all of some content.
    pub async fn is_available(&self, id: ObjectId) -> Result<bool, VelodError> {
        Ok(self.replication.can_supply(id).await? || self.without_other_copy(&[id]).await.is_empty())
    }

    /// Returns the ids that neither another reachable member nor the origin can supply.
    pub(super) async fn without_other_copy(&self, ids: &[ObjectId]) -> HashSet<ObjectId> {
        let mut lacking = HashSet::new();
        for batch in ids.chunks(MAX_POLICY_IDS) {
            let (listed, remaining) =
                (self.replication.listed_holders(batch).await, Mutex::new(batch.to_vec()));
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
            let mut remaining = remaining.into_inner();
            if let Some(origin) = &self.origin {
                // The table of a tree is written last.
                let present = origin.probe(&Vec::from_iter(remaining.iter().map(|id| id.blob))).await;
                remaining.retain(|id| !present.contains(&id.blob));
            }
            lacking.extend(remaining);
        }
        lacking
    }

    fn is_current(entry: &RosterEntry) -> bool {
        entry.member.record.runs_at_least(Release::V0_16)
    }

    /// Returns the ids that a member can supply.
    async fn query(&self, node: NodeId, ids: &[ObjectId]) -> Vec<ObjectId> {
        let request = if self.cluster.roster().get(&node).is_some_and(Self::is_current) {
            PeerRequest::Retention(RetentionRequest::Supplies(ids.to_vec()))
        } else {
            PeerRequest::Copies(ids.to_vec())
        };
        let timeout = if ids.len() == 1 { CALL_TIMEOUT } else { SLOW_TIMEOUT };
        match self.peers.request(node, &request, timeout).await {
            Ok(PeerResponse::Retention(RetentionResponse::Ids(supplied))) => supplied,
            Ok(PeerResponse::Copies(states)) => {
                let is_complete = states.into_iter().map(|state| state.is_some_and(|state| state.complete));
                ids.iter()
                    .zip(is_complete)
                    .filter_map(|(id, is_complete)| is_complete.then_some(*id))
                    .collect()
            }
            _ => Vec::new(),
        }
    }

    /// Has the member with the most space fetch and pin some content. Returns that member.
    pub async fn move_away(&self, id: ObjectId) -> Result<NodeId, String> {
        let target = {
            let roster = self.cluster.roster();
            let is_eligible = |entry: &&RosterEntry| {
                let record = &entry.member.record;
                entry.member.node() != self.cluster.node
                    && self.cluster.is_active(entry)
                    && Self::is_current(entry)
                    && record.is_target()
                    && record.available_bytes > 0
            };
            roster
                .iter()
                .filter(is_eligible)
                .max_by_key(|entry| entry.member.record.available_bytes)
                .map(|entry| entry.member.node())
        };
        let target = target
            .ok_or("no other node takes copies: `velo peers` shows their state and their free space")?;
        let request = PeerRequest::Retention(RetentionRequest::Adopt(id));
        loop {
            match self
                .peers
                .request(target, &request, SLOW_TIMEOUT)
                .await
                .map_err(|error| error.to_string())?
            {
                PeerResponse::Retention(RetentionResponse::Adopted(true)) => return Ok(target),
                PeerResponse::Retention(RetentionResponse::Adopted(false)) => {
                    tokio::time::sleep(POLL_INTERVAL).await
                }
                _ => return Err(self.peers.unexpected(target).to_string()),
            }
        }
    }

    /// Starts to fetch and pin some content, and returns whether that has ended.
    pub(super) async fn handle_adopt(self: &Arc<Self>, id: ObjectId) -> Result<bool, Failure> {
        let previous = {
            let mut adoptions = self.adoptions.lock();
            match adoptions.insert(id, None) {
                Some(Some(result)) => adoptions.remove(&id).and(Some(result)),
                Some(None) => return Ok(false),
                None => None,
            }
        };
        match previous {
            // The caller that started it may have gone long ago, so the result is checked.
            Some(Ok(())) => Ok(self.replication.can_supply(id).await?),
            Some(Err(error)) => Err(Failure::unavailable(error)),
            None => {
                let this = Arc::clone(self);
                tokio::spawn(async move {
                    let result = this.adopt(id).await;
                    this.adoptions.lock().insert(id, Some(result));
                });
                Ok(false)
            }
        }
    }

    async fn adopt(&self, id: ObjectId) -> Result<(), String> {
        let velod = &self.peers.velod;
        let was_pinned = velod.pins().await.map_err(|error| error.to_string())?.contains(&id);
        velod.pin(id, true).await.map_err(|error| error.to_string())?;
        let fetched = self.replication.fetch(id, Priority::Normal, &|_| true).await;
        if fetched.is_err() && !was_pinned {
            let _ = velod.pin(id, false).await;
        }
        fetched
    }
}
