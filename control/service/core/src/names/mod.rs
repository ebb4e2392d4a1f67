//! The names of the cluster. Every member holds all of them, and answers reads itself.
//!
//! The voters order the changes of a name (`velo-paxos`), or etcd does (`fence.rs`). Internal names
//! have a single writer instead (`write.rs`).
//!
//! Operations of `velo-paxos` must not be cancelled, so they use [`run_to_completion`].

mod error;
mod fence;
mod host;
mod replaced;
mod replicate;
mod write;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, OwnedRwLockWriteGuard, RwLock, Semaphore};
use velo_object::{NodeId, ObjectId};
use velo_paxos::{Host as _, MAINTENANCE_INTERVAL, Maintenance, Replica, majority};
use velo_peers::refs::{Change, CheckedRef, ConflictStatus, RefError, RefName, RefState, Refs};
use velo_runtime::boxed;
use velo_runtime::keyed_lock::KeyedLock;
use velo_runtime::task::run_to_completion;

pub use self::error::ChangeError;
pub(crate) use self::replaced::ReplacedVersions;

use self::fence::Fence;
use self::host::NodeHost;
use crate::cluster::Cluster;
use crate::cluster::service::LIVENESS_GRACE;
use crate::etcd::EtcdClient;
use crate::peers::Peers;
use crate::velod::VelodError;

/// Maximum number of concurrent proposals. It is well below the requests that a voter serves at once.
const MAX_PROPOSERS: usize = 16;
/// Maximum wait of a new node for the roster.
const ROSTER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time that a stopping node spends on handing over its vote.
pub const RESIGN_TIMEOUT: Duration = Duration::from_secs(8);

/// The names of the cluster.
pub struct Names {
    peers: Peers,
    cluster: Arc<Cluster>,
    refs: Arc<Mutex<Refs>>,
    host: Arc<NodeHost>,
    replica: Arc<Replica>,
    fence: Option<Fence>,
    name_locks: KeyedLock,
    sync_locks: KeyedLock,
    proposer_permits: Arc<Semaphore>,
    /// Write-locked while local changes are paused.
    change_gate: Arc<RwLock<()>>,
    /// Notified when a record from another node has changed a name.
    pub changed: Arc<Notify>,
}

impl Names {
    /// Creates the service with the stored names, and loads this node's votes.
    #[boxed]
    pub async fn open(
        cluster: Arc<Cluster>,
        refs: Refs,
        config: velo_config::Names,
        etcd: Option<EtcdClient>,
    ) -> Result<Self, VelodError> {
        let refs = Arc::new(Mutex::new(refs));
        let changed = Arc::new(Notify::new());
        let stored = Arc::clone(&refs);
        cluster.keep_signers(move |signers| signers.extend(stored.lock().writers()));
        let host = Arc::new(NodeHost::new(Arc::clone(&cluster), Arc::clone(&changed)));
        let (state, proposals) = host.load().await?;
        let replica = Replica::new(Arc::clone(&host) as _, Arc::clone(&refs), state, proposals, config.voter);
        Ok(Self {
            peers: cluster.peers(),
            fence: etcd.map(|etcd| Fence { etcd, prefixes: config.fenced, cluster: cluster.id }),
            cluster,
            refs,
            host,
            replica: Arc::new(replica),
            name_locks: KeyedLock::default(),
            sync_locks: KeyedLock::default(),
            proposer_permits: Arc::new(Semaphore::new(MAX_PROPOSERS)),
            change_gate: Arc::default(),
            changed,
        })
    }

    /// Pauses local changes until the guard is dropped. Records of other nodes are still merged.
    #[boxed]
    pub async fn pause_changes(&self) -> OwnedRwLockWriteGuard<()> {
        Arc::clone(&self.change_gate).write_owned().await
    }

    /// Ends the pause once this node can find the voters.
    pub(crate) async fn resume_changes(&self, pause: OwnedRwLockWriteGuard<()>) {
        let mut knows_members = self.host.knows_members.subscribe();
        let _ = tokio::time::timeout(ROSTER_TIMEOUT, knows_members.wait_for(|known| *known)).await;
        drop(pause);
    }

    /// Maintains the voters. Never returns.
    pub(crate) async fn maintenance_loop(self: Arc<Self>) {
        let mut maintenance = Maintenance::new(Arc::clone(&self.replica));
        loop {
            match maintenance.tick(|name| self.is_fenced(name)).await {
                Ok(states) => _ = join_all(states.into_iter().map(|state| self.broadcast(state))).await,
                Err(error) => tracing::debug!(%error, "cannot maintain the voters; retrying later"),
            }
            velo_runtime::tick(MAINTENANCE_INTERVAL).await;
        }
    }

    /// Hands this node's vote to other members before it stops.
    #[boxed]
    pub async fn resign(&self) {
        let resignation = run_to_completion(Maintenance::new(Arc::clone(&self.replica)).resign());
        if !matches!(tokio::time::timeout(RESIGN_TIMEOUT, resignation).await, Ok(Ok(()))) {
            tracing::info!("cannot hand this node's vote on names to another member");
        }
    }

    /// Asks other members for newer voters.
    pub(crate) async fn discover_voters(&self) {
        let replica = Arc::clone(&self.replica);
        run_to_completion(async move { velo_paxos::discover_voters(&replica).await }).await;
    }

    /// Returns the voters, most senior first.
    pub fn voters(&self) -> Vec<NodeId> {
        self.replica.voters().map(|voters| voters.nodes).unwrap_or_default()
    }

    /// Returns whether this node is a voter. A leaving node hands its vote over, if another member can take it.
    pub fn is_voter(&self) -> bool {
        self.voters().contains(&self.cluster.node)
    }

    /// Returns whether gossip reports too many voters as gone for a majority, or none could be found.
    pub fn lacks_quorum(&self) -> bool {
        let voters = self.voters();
        (!voters.is_empty() || self.host.uptime() > LIVENESS_GRACE)
            && voters.iter().filter(|node| self.host.is_active(**node)).count() < majority(&voters)
    }

    /// Replaces voters that are lost for good. Returns false if a majority of them responds.
    #[boxed]
    pub async fn reset_voters(&self) -> Result<bool, ChangeError> {
        let replica = Arc::clone(&self.replica);
        let reset = run_to_completion(async move { velo_paxos::reset_voters(&replica).await });
        reset.await.map_err(ChangeError::from_storage)
    }

    /// Resets the voters if so many are revoked that the others can never be a majority. Conditional writes and rules would
    /// otherwise stop for good.
    ///
    /// # Errors
    /// Those of [`Self::reset_voters`].
    #[boxed]
    pub async fn replace_revoked_voters(&self) -> Result<(), ChangeError> {
        let voters = self.voters();
        let remaining = voters.iter().filter(|voter| !self.cluster.is_revoked(voter)).count();
        if remaining < voters.len().min(velo_paxos::majority(&voters)) && self.reset_voters().await? {
            tracing::warn!("most voters are revoked, so the members choose new ones");
        }
        Ok(())
    }

    /// Returns whether etcd orders the changes of `name`.
    pub fn is_fenced(&self, name: &RefName) -> bool {
        self.fence.as_ref().is_some_and(|fence| fence.covers(name))
    }

    /// Returns a fenced name that was changed without etcd while this node ran, and the name of the node that did so.
    pub fn bypassed_fence(&self) -> Option<(RefName, String)> {
        let (name, writer) = self.fence.as_ref()?.bypassed(&self.refs(), self.cluster.started_ms)?;
        Some((name, self.cluster.name_of(&writer)))
    }

    async fn learn(&self, states: Vec<RefState>) -> Result<(), ChangeError> {
        let replica = Arc::clone(&self.replica);
        run_to_completion(async move { replica.learn(states).await }).await.map_err(ChangeError::from_storage)
    }

    /// Raises the status of the conflicts with the selected losers on all members. It needs no quorum.
    pub async fn mark_conflicts(
        self: &Arc<Self>,
        name: &RefName,
        status: ConflictStatus,
        is_selected: impl Fn(&CheckedRef) -> bool,
    ) -> Result<RefState, ChangeError> {
        let state = self.refs().get(name).map(|state| state.with_status(status, is_selected));
        let state = state.ok_or_else(|| RefError::Absent(name.to_string()))?;
        self.learn(vec![state.clone()]).await?;
        self.broadcast(state.clone()).await;
        Ok(state)
    }

    /// Removes expired tombstones.
    #[boxed]
    pub async fn expire_tombstones(&self) {
        if let Err(error) = self.replica.expire_tombstones().await {
            tracing::debug!(%error, "cannot remove tombstones; retrying later");
        }
    }

    /// Returns the content and version of a name.
    pub fn resolve_name(&self, name: &RefName) -> Option<(ObjectId, u64)> {
        let refs = self.refs();
        let state = refs.live(name)?;
        state.current.id().map(|id| (id, state.current.value().version))
    }

    pub(crate) fn replaced_versions(&self) -> Arc<ReplacedVersions> {
        Arc::clone(&self.host.replaced)
    }

    /// Locks the table of names.
    pub fn refs(&self) -> MutexGuard<'_, Refs> {
        self.refs.lock()
    }

    /// Returns the table for reading. Only this service may change it, because each change must be stored
    /// first.
    pub fn table(&self) -> Arc<Mutex<Refs>> {
        Arc::clone(&self.refs)
    }
}

/// The interface for services that change names.
#[async_trait]
pub trait WriteNames: Send + Sync {
    /// [`Names::refs`].
    fn refs(&self) -> MutexGuard<'_, Refs>;

    /// [`Names::changed`].
    fn changed(&self) -> Arc<Notify>;

    /// [`Names::change_ref`].
    async fn change_ref(&self, change: Change) -> Result<RefState, ChangeError>;

    /// [`Names::write_ref`].
    async fn write_ref(&self, change: &Change) -> Result<Result<RefState, NodeId>, ChangeError>;

    /// [`Names::take_over_ref`].
    async fn take_over_ref(&self, change: &Change, epoch: Option<u64>) -> Result<(), ChangeError>;

    /// [`Names::decide_ref`].
    async fn decide_ref(&self, change: Change) -> Result<RefState, ChangeError>;
}

#[async_trait]
impl WriteNames for Arc<Names> {
    fn refs(&self) -> MutexGuard<'_, Refs> {
        Names::refs(self)
    }

    fn changed(&self) -> Arc<Notify> {
        Arc::clone(&self.changed)
    }

    async fn change_ref(&self, change: Change) -> Result<RefState, ChangeError> {
        Names::change_ref(self, change).await
    }

    async fn write_ref(&self, change: &Change) -> Result<Result<RefState, NodeId>, ChangeError> {
        Names::write_ref(self, change).await
    }

    async fn take_over_ref(&self, change: &Change, epoch: Option<u64>) -> Result<(), ChangeError> {
        Names::take_over_ref(self, change, epoch).await
    }

    async fn decide_ref(&self, change: Change) -> Result<RefState, ChangeError> {
        Names::decide_ref(self, change).await
    }
}
