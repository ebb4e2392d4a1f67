//! The state that the parts of replication share, and the fetch of a copy.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use velo_object::{Failure, FailureCode, NodeId, ObjectId, ObjectKind};
use velo_peers::replication::{CopyRequirement, Demand, Keeper, Member, Members, Requester, ShareKey};
use velo_runtime::boxed;
use velo_socket::{ChainPin, Priority};

use super::demands::Demands;
use super::id_policies::{IdPolicies, PolicyError};
use crate::cluster::Cluster;
use crate::directory::Holders;
use crate::names::WriteNames;
use crate::peers::Peers;
use crate::table::ReplicatedTable;
use crate::transfers::progress::JobError;
use crate::transfers::{Jobs, Plan};
use crate::velod::{Velod, VelodError};

/// Interval at which a fetch checks whether it is still needed.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum wait for a holder, after which the fetch frees its slot.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(30);

/// Decides whether a fetch continues, given the time for which it has had no source.
type IsNeeded<'a> = &'a (dyn Fn(Duration) -> bool + Sync);

/// Returns the runtime's time, which a simulation can advance.
pub(super) fn now() -> std::time::Instant {
    tokio::time::Instant::now().into_std()
}

/// The policies of ids, and the copies on this node.
pub struct Replication {
    pub(super) node: NodeId,
    pub(super) velod: Velod,
    pub(super) peers: Peers,
    pub(super) cluster: Arc<Cluster>,
    pub(super) directory: Box<dyn Holders>,
    pub(super) names: Box<dyn WriteNames>,
    transfers: Box<dyn Jobs>,
    /// The required copies of each id, except those that end with a version.
    pub policies: ReplicatedTable<CopyRequirement>,
    /// The same, with the share of each caller.
    pub id_policies: IdPolicies,
    /// It is locked before the keeper.
    pub(super) demands: Mutex<Demands>,
    pub(super) keeper: Mutex<Keeper>,
    /// The number of commands that are about to delete each cached copy.
    pub(super) withdrawn: Mutex<HashMap<ObjectId, usize>>,
    /// The kept copies that were found incomplete or unpinned.
    pub(super) damaged: Mutex<BTreeSet<ObjectId>>,
    /// Wakes the placer.
    pub(super) changed: Notify,
}

impl Replication {
    /// Loads the policies of ids, and the pins of the previous run.
    pub(crate) async fn open(
        cluster: Arc<Cluster>,
        directory: impl Holders + 'static,
        transfers: impl Jobs + 'static,
        names: impl WriteNames + 'static,
    ) -> Result<Self, VelodError> {
        let peers = cluster.peers();
        let id_policies = IdPolicies::open(&cluster).await?;
        let mut keeper = Keeper::default();
        peers.velod.policy_pins().await?.into_iter().for_each(|id| keeper.restore(id));
        Ok(Self {
            node: cluster.node,
            velod: peers.velod.clone(),
            peers,
            cluster,
            directory: Box::new(directory),
            transfers: Box::new(transfers),
            names: Box::new(names),
            policies: id_policies.totals.clone(),
            id_policies,
            demands: Mutex::default(),
            keeper: Mutex::new(keeper),
            withdrawn: Mutex::default(),
            damaged: Mutex::default(),
            changed: Notify::new(),
        })
    }

    /// Sets the operator's policy, or removes those of all callers. On return the change is durable on this node, and
    /// its broadcast has started.
    ///
    /// # Errors
    /// [`PolicyError`].
    #[boxed]
    pub async fn set_policy(
        &self,
        id: ObjectId,
        requirement: Option<CopyRequirement>,
    ) -> Result<(), PolicyError> {
        if requirement.is_none() {
            return self.id_policies.remove(id).await;
        }
        let key = ShareKey { id, requester: Requester::Operator };
        Ok(self.id_policies.set_share(key, requirement, true).await?)
    }

    /// Returns the members with their present tenures.
    pub fn members(&self) -> Arc<Members> {
        let roster = self.cluster.roster();
        let members = roster
            .iter()
            .map(|entry| Member::new(entry.member.node(), &entry.member.record, self.cluster.tenure(entry)));
        Arc::new(members.collect())
    }

    /// Returns the demands of all policies for an id.
    pub(crate) fn demands_of(&self, id: ObjectId) -> Vec<Demand> {
        let mut demands = Vec::from_iter(self.id_policies.demand(id));
        demands.extend(self.demands.lock().of(id).cloned());
        demands
    }

    pub(super) fn is_drained(&self) -> bool {
        self.cluster.drained.load(Ordering::Relaxed)
    }

    /// Fetches content into the store. `pin` comes first, so that no part is evicted during the fetch.
    pub(crate) async fn fetch_pinned<F: Future<Output = Result<(), VelodError>>>(
        &self,
        id: ObjectId,
        priority: Priority,
        is_needed: IsNeeded<'_>,
        pin: impl Fn() -> F,
    ) -> Result<(), Failure> {
        pin().await?;
        self.fetch(id, priority, is_needed).await?;
        if id.kind == ObjectKind::Tree {
            // A fetch skips the files in place, and a pin copies them only if it can read the table.
            pin().await?;
            // The copy may have found damage.
            if !self.is_complete(id).await? {
                return self.fetch(id, priority, is_needed).await;
            }
        }
        Ok(())
    }

    /// Fetches content while `is_needed` returns true.
    pub(crate) async fn fetch(
        &self,
        id: ObjectId,
        priority: Priority,
        is_needed: IsNeeded<'_>,
    ) -> Result<(), Failure> {
        let Some(Plan { chain, missing, .. }) = self.transfers.chain_to_keep(id.blob).await? else {
            return self.fetch_root(id, priority, is_needed).await;
        };
        for part in missing {
            self.fetch_root(ObjectId { kind: ObjectKind::Blob, blob: part }, priority, is_needed).await?;
        }
        self.velod.pin_chain(&chain, ChainPin::Existing).await?;
        self.publish_links(chain.links).await;
        Ok(())
    }

    /// Fetches exactly this id, and not its chain, while `is_needed` returns true.
    #[boxed]
    pub async fn fetch_root(
        &self,
        id: ObjectId,
        priority: Priority,
        is_needed: IsNeeded<'_>,
    ) -> Result<(), Failure> {
        let to_failure = |error: JobError| match &error {
            JobError::Failed(cause) => Failure::new(VelodError::Refused(cause.clone()).failure_code(), error),
            JobError::Cancelled | JobError::Velod(_) => Failure::unavailable(error),
        };
        let job = self.transfers.fetch_to_store(id, None, priority).await?;
        let mut progress = self.transfers.follow(job, PROGRESS_INTERVAL).await?;
        while progress.poll().await.map_err(to_failure)? {
            if progress.time_without_source() >= SOURCE_TIMEOUT {
                progress.cancel().await;
                return Err(Failure::new(FailureCode::NotFound, "no reachable member serves the content"));
            }
            if !is_needed(progress.time_without_source()) {
                progress.cancel().await;
                return Err(Failure::unavailable("the copy is no longer needed"));
            }
        }
        Ok(())
    }
}
