//! Finds out whether other nodes can supply some content, and has them make copies.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use velo_object::{Failure, NodeId, ObjectId};
use velo_peers::replication::{CopyCount, Presence};
use velo_runtime::boxed;
use velo_runtime::polled::PolledTasks;
use velo_socket::Priority;

use super::locator::Locator;
use crate::cluster::Cluster;
use crate::peers::Peers;
use crate::replication::{Counter, Mode, Reach, Replication, Wanted, Withdrawal};
use crate::transfers::origin::Origin;
use crate::velod::VelodError;

/// Maximum wait of a request for the end of a fetch.
const RESPONSE_TIME: Duration = Duration::from_secs(10);

/// The copies of content on this node and on others.
pub struct Copies {
    cluster: Arc<Cluster>,
    peers: Peers,
    replication: Arc<Replication>,
    locator: Arc<Locator>,
    counter: Counter,
    /// The fetches for other members, by content and pin.
    fetches: PolledTasks<(ObjectId, bool), Result<(), Failure>>,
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
            counter: Counter { replication: Arc::clone(&replication), origin },
            replication,
            locator,
            fetches: PolledTasks::default(),
        }
    }

    /// Announces the deletion of copies. It must precede the search for other copies.
    pub fn mark_leaving(&self, ids: &[ObjectId]) -> Withdrawal<'_> {
        self.replication.withdraw(ids)
    }

    /// Returns the ids on whose local copies another member may rely. Only 0.17.0 asks, like for `PeerRequest::Copies`.
    pub(super) async fn supplied_here(&self, mut ids: Vec<ObjectId>) -> Result<Vec<ObjectId>, VelodError> {
        let stays = self.replication.members().counts(&self.cluster.node);
        let mut reports = self.replication.reports(&ids, false).await?.into_iter();
        ids.retain(|_| {
            let copy = reports.next().flatten().unwrap_or_default();
            stays && copy.presence >= Presence::Cached && !copy.is_withdrawn && !copy.is_drained
        });
        Ok(ids)
    }

    /// Counts the copies on other members, until `enough` of them count. If none does, it asks the origin.
    #[boxed]
    pub async fn count(&self, ids: &[ObjectId], enough: usize) -> HashMap<ObjectId, CopyCount> {
        let mut counts = self.counter.count_others(ids, &|_, count| count.counted().count() >= enough).await;
        self.counter.add_origin(&mut counts, &|_, count| count.counted().next().is_some()).await;
        counts
    }

    /// Counts the copies on this node and on these members.
    #[boxed]
    pub async fn count_on(&self, id: ObjectId, nodes: Vec<NodeId>) -> CopyCount {
        let wanted = [Wanted { id, contacts: nodes, reach: Reach::Contacts }];
        self.counter.count(&wanted, Mode::Verified, &|_, _| false).await.remove(&id).unwrap_or_default()
    }

    /// Returns the ids for which neither the other members nor the origin meet a condition.
    async fn lacking(
        &self,
        ids: &[ObjectId],
        is_met: &(dyn Fn(&CopyCount) -> bool + Sync),
    ) -> HashSet<ObjectId> {
        let mut counts = self.counter.count_others(ids, &|_, count| is_met(count)).await;
        self.counter.add_origin(&mut counts, &|_, count| is_met(count)).await;
        counts.into_iter().filter(|(_, count)| !is_met(count)).map(|(id, _)| id).collect()
    }

    /// Returns whether the reachable members together, or the origin, can supply all of some content.
    #[boxed]
    pub async fn is_available(&self, id: ObjectId) -> Result<bool, VelodError> {
        Ok(self.replication.can_supply(id).await?
            || self.lacking(&[id], &CopyCount::has_source).await.is_empty()
            || self.locator.is_spread(id).await)
    }

    /// Returns the ids of which no other copy counts, or is as safe as a cached one on this node.
    #[boxed]
    pub async fn without_other_copy(&self, ids: &[ObjectId]) -> HashSet<ObjectId> {
        self.lacking(ids, &|count| count.can_spare(&self.cluster.node)).await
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
        fetched
    }
}
