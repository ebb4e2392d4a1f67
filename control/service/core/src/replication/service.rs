//! Carries out the decisions of the reconciler, and fetches and pins the copies that belong on this node.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;
use velo_object::{NodeId, ObjectId, ObjectKind, PIECE_BYTES, Tree};
use velo_peers::membership::MemberRecord;
use velo_peers::messages::{MAX_IDS, MAX_POLICY_IDS, PeerRequest, PeerResponse};
use velo_peers::replication::{
    Candidate, CopyRequirement, CopyState, Keeper, Members, Reconciler, Report, Step, VerifiedCopy,
    reconciler_of,
};
use velo_runtime::task::{catch_panic, joined};
use velo_runtime::{boxed, now_ms};
use velo_socket::{BlobStat, ChainPin, Priority};

use crate::cluster::Cluster;
use crate::directory::Holders;
use crate::names::WriteNames;
use crate::peers::{CALL_TIMEOUT, Peers};
use crate::table::{ReplicatedTable, TableError};
use crate::transfers::origin::{self, MAX_TABLE_BYTES};
use crate::transfers::{Jobs, Plan};
use crate::velod::{Velod, VelodError};

/// Interval of the reconciliation loop.
const TICK: Duration = Duration::from_secs(1);
/// Timeout of a request for the state of copies. The member may have to read tree tables.
const COPIES_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum wait for a holder, after which the fetch frees its slot.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(30);

/// Decides whether a fetch continues, given the time for which it has had no source.
type IsNeeded<'a> = &'a (dyn Fn(Duration) -> bool + Sync);

/// Failure to set or remove a policy.
#[derive(Debug, thiserror::Error)]
pub enum PolicyError {
    /// The policy to remove does not exist.
    #[error("there is no policy for {0}: `velo replicate status` lists them")]
    Absent(ObjectId),
    /// The policy could not be written.
    #[error(transparent)]
    Table(#[from] TableError),
}

/// The policies of the cluster, and the copies that this node coordinates or holds.
pub struct Replication {
    pub(super) node: NodeId,
    pub(super) velod: Velod,
    pub(super) peers: Peers,
    pub(super) cluster: Arc<Cluster>,
    pub(super) directory: Box<dyn Holders>,
    pub(super) names: Box<dyn WriteNames>,
    transfers: Box<dyn Jobs>,
    /// The required copies of each id.
    pub policies: ReplicatedTable<CopyRequirement>,
    reconciler: Mutex<Reconciler>,
    /// The state machine that places copies.
    pub keeper: Mutex<Keeper>,
    /// The number of followed names that need each policy pin. It is locked while a pin is released.
    claims: tokio::sync::Mutex<HashMap<ObjectId, usize>>,
    pub(super) changed: Notify,
}

impl Replication {
    /// Creates the service with the persisted policies. Copies of a member that is down are replaced after
    /// `repair_after`.
    pub fn new(
        cluster: Arc<Cluster>,
        directory: impl Holders + 'static,
        transfers: impl Jobs + 'static,
        names: impl WriteNames + 'static,
        policies: ReplicatedTable<CopyRequirement>,
        repair_after: Duration,
    ) -> Self {
        let peers = cluster.peers();
        Self {
            node: cluster.node,
            velod: peers.velod.clone(),
            peers,
            reconciler: Mutex::new(Reconciler::new(Instant::now(), now_ms(), cluster.node, repair_after)),
            cluster,
            directory: Box::new(directory),
            transfers: Box::new(transfers),
            names: Box::new(names),
            policies,
            keeper: Mutex::default(),
            claims: tokio::sync::Mutex::default(),
            changed: Notify::new(),
        }
    }

    /// Sets or removes a policy. On return it is durable on this node, and its broadcast has started.
    ///
    /// # Errors
    /// [`PolicyError`].
    #[boxed]
    pub async fn set_policy(
        &self,
        id: ObjectId,
        requirement: Option<CopyRequirement>,
    ) -> Result<(), PolicyError> {
        if requirement.is_none() && self.policies.lock().get(&id).is_none() {
            return Err(PolicyError::Absent(id));
        }
        Ok(self.policies.set(id, requirement).await?)
    }

    /// Enforces policies for as long as the node runs.
    #[boxed]
    pub async fn replication_loop(self: Arc<Self>) {
        while let Err(error) = self.load_pins().await {
            tracing::debug!(%error, "cannot list the copies that policies keep on this node yet");
            tokio::time::sleep(TICK).await;
        }
        loop {
            let this = Arc::clone(&self);
            // A membership change ranks all members for all policies, which can take long.
            let steps = velo_runtime::spawn_blocking(move || {
                let (live, absence) = (this.live_members(), this.shortest_absence());
                let mut reconciler = this.reconciler.lock();
                reconciler.handle_absent(Instant::now(), absence);
                reconciler.handle_members(Instant::now(), now_ms(), live, &this.policies.lock());
                reconciler.handle_timeout(Instant::now());
                std::iter::from_fn(|| reconciler.poll_step()).collect::<Vec<Step>>()
            });
            for step in joined(steps).await {
                velo_runtime::spawn_critical("replication", Arc::clone(&self).execute(step));
            }
            self.update_copies().await;
            tokio::select! {
                () = tokio::time::sleep(TICK) => {}
                () = self.changed.notified() => {}
                () = self.policies.changed() => {}
            }
        }
    }

    /// Returns the live members, including this node.
    pub(super) fn live_members(&self) -> Vec<Candidate> {
        let roster = self.cluster.roster();
        let live_entries = roster.iter().filter(|entry| self.cluster.is_active(entry));
        live_entries
            .map(|entry| Candidate {
                node: entry.member.node(),
                zone: entry.member.record.zone.clone(),
                free_bytes: entry.member.record.available_bytes,
            })
            .collect()
    }

    /// Returns the time since the most recent departure of a member, or `None` if all are active. A member
    /// that did not stop cleanly counts as having left just now.
    fn shortest_absence(&self) -> Option<Duration> {
        let (roster, now_ms) = (self.cluster.roster(), now_ms());
        let absent = roster
            .iter()
            .filter(|entry| !self.cluster.is_active(entry) && !entry.member.record.is_ephemeral());
        let absent_ms =
            |record: &MemberRecord| if record.left { now_ms.saturating_sub(record.version) } else { 0 };
        absent.map(|entry| absent_ms(&entry.member.record)).min().map(Duration::from_millis)
    }

    async fn execute(self: Arc<Self>, step: Step) {
        match step {
            Step::Find(ids) => {
                let holders = self.listed_holders(&ids).await.into_iter().map(Vec::from_iter);
                let holders_by_id: BTreeMap<ObjectId, Vec<NodeId>> = ids.into_iter().zip(holders).collect();
                self.reconciler.lock().handle_found(Instant::now(), &holders_by_id);
            }
            Step::Query(node, ids) => {
                let mut states = Vec::with_capacity(ids.len());
                for batch in ids.chunks(MAX_POLICY_IDS) {
                    if node == self.node {
                        states.extend(self.copy_states(batch).await.unwrap_or_default());
                        continue;
                    }
                    match self.peers.request(node, &PeerRequest::Copies(batch.to_vec()), COPIES_TIMEOUT).await
                    {
                        Ok(PeerResponse::Copies(copies)) if copies.len() == batch.len() => {
                            states.extend(copies)
                        }
                        _ => break,
                    }
                }
                let states = (states.len() == ids.len()).then_some(states);
                self.reconciler.lock().handle_copy_states(Instant::now(), node, states.as_deref());
            }
            Step::Order { node, keep, release } => {
                let keeps = keep.chunks(MAX_POLICY_IDS).map(|batch| (batch.to_vec(), Vec::new()));
                let releases = release.chunks(MAX_POLICY_IDS).map(|batch| (Vec::new(), batch.to_vec()));
                for (keep, release) in keeps.chain(releases) {
                    if node == self.node {
                        self.apply_order(self.node, &keep, &release).await;
                    } else if let Err(error) =
                        self.peers.request(node, &PeerRequest::Keep { keep, release }, CALL_TIMEOUT).await
                    {
                        // The next round repeats the order.
                        tracing::debug!(%error, node = %node.short(), "cannot send a replication order");
                    }
                }
            }
        }
        self.changed.notify_one();
    }

    /// Returns the state of this node's copies.
    #[boxed]
    pub async fn copy_states(&self, ids: &[ObjectId]) -> Result<Vec<Option<CopyState>>, VelodError> {
        let pinned: HashSet<ObjectId> = self.velod.policy_pins().await?.into_iter().collect();
        let losses = self.count_lost_blobs().await?;
        let mut copies = Vec::with_capacity(ids.len());
        for id in ids {
            // A pinned complete copy stays complete until the store loses a blob, so its table is not read
            // again.
            let cached = self
                .keeper
                .lock()
                .verified(id)
                .filter(|complete_copy| complete_copy.losses == losses && pinned.contains(id));
            let extent = match cached {
                Some(VerifiedCopy { bytes, .. }) => {
                    Some(Completeness { complete: true, done_bytes: bytes, total_bytes: bytes })
                }
                None => self.completeness(*id).await?,
            };
            let complete_copy = extent.filter(|extent| extent.complete && pinned.contains(id));
            let complete_copy =
                complete_copy.map(|extent| VerifiedCopy { losses, bytes: extent.total_bytes });
            let (kept, failed) = {
                let mut keeper = self.keeper.lock();
                keeper.set_verified(*id, complete_copy);
                (keeper.is_kept(id), keeper.is_failing(id))
            };
            let complete = extent.is_some_and(|extent| extent.complete);
            if kept == Some(true) && !(complete && pinned.contains(id)) {
                self.keeper.lock().mark_lost(Instant::now(), id);
            }
            copies.push((extent.is_some() || kept.is_some()).then(|| {
                let extent = extent.unwrap_or_default();
                CopyState {
                    complete,
                    kept: complete && kept == Some(true) && pinned.contains(id),
                    moving: kept.is_some() && !complete && !failed,
                    failed,
                    done_bytes: extent.done_bytes,
                    total_bytes: extent.total_bytes,
                }
            }));
        }
        Ok(copies)
    }

    /// Applies a coordinator's order. A copy is kept only for a known policy, and released only by that
    /// policy's coordinator.
    #[boxed]
    pub async fn apply_order(&self, from: NodeId, keep: &[ObjectId], release: &[ObjectId]) {
        let members: Members = self.live_members().into_iter().map(|member| member.node).collect();
        let mut released = Vec::new();
        {
            let policies = self.policies.lock();
            let mut keeper = self.keeper.lock();
            for id in keep.iter().filter(|id| policies.get(id).is_some()) {
                keeper.keep(Instant::now(), *id);
            }
            // An ignored release is repeated once both nodes agree on the membership.
            for id in release.iter().filter(|id| reconciler_of(id, &members) == Some(from)) {
                if keeper.release(id) {
                    released.push(*id);
                }
            }
        }
        for id in released {
            match self.unpin(id).await {
                Ok(()) => {
                    tracing::info!(%id, "enough other nodes have the content: this copy can be evicted")
                }
                Err(error) => {
                    tracing::debug!(%error, %id, "cannot release a copy; retrying later");
                    self.keeper.lock().restore(id);
                }
            }
        }
        self.changed.notify_one();
    }

    /// Keeps the policy pin of `id` from being released, on behalf of a followed name.
    pub(super) async fn claim(&self, id: ObjectId) {
        *self.claims.lock().await.entry(id).or_default() += 1;
    }

    /// Like [`Self::claim`], but only if a policy or a followed name needs the pin. Returns whether one does.
    pub(super) async fn claim_if_needed(&self, id: ObjectId) -> bool {
        let mut claims = self.claims.lock().await;
        let is_needed = claims.contains_key(&id) || self.keeper.lock().is_kept(&id).is_some();
        if is_needed {
            *claims.entry(id).or_default() += 1;
        }
        is_needed
    }

    /// Undoes one [`Self::claim`].
    pub(super) async fn release_claim(&self, id: ObjectId) {
        let mut claims = self.claims.lock().await;
        if let Some(count @ 2..) = claims.remove(&id) {
            claims.insert(id, count - 1);
        }
        drop(claims);
        if let Err(error) = self.unpin(id).await {
            tracing::debug!(%error, %id, "cannot release a copy; retrying later");
            self.keeper.lock().restore(id);
        }
    }

    /// Releases a policy pin unless it is still needed. Policies of ids and of names share one pin.
    async fn unpin(&self, id: ObjectId) -> Result<(), VelodError> {
        let claims = self.claims.lock().await;
        if claims.contains_key(&id) || self.keeper.lock().is_kept(&id).is_some() {
            return Ok(());
        }
        self.velod.set_policy_pin(&id, false).await
    }

    /// Loads the policy pins of the previous run.
    async fn load_pins(&self) -> Result<(), VelodError> {
        let kept = self.velod.policy_pins().await?;
        let mut keeper = self.keeper.lock();
        kept.into_iter().for_each(|id| keeper.restore(id));
        Ok(())
    }

    /// Releases copies without a policy, and starts the fetches that are due.
    async fn update_copies(self: &Arc<Self>) {
        let unwanted: Vec<ObjectId> = {
            let policies = self.policies.lock();
            self.keeper.lock().release_unwanted(&policies)
        };
        for id in unwanted {
            if let Err(error) = self.unpin(id).await {
                tracing::debug!(%error, %id, "cannot release a copy; retrying later");
                self.keeper.lock().restore(id);
            }
        }
        loop {
            let Some(id) = self.keeper.lock().poll_fetch(Instant::now()) else { return };
            let this = Arc::clone(self);
            velo_runtime::spawn(async move {
                let is_needed = |_| this.keeper.lock().is_kept(&id).is_some();
                let fetch = Box::pin(this.pin_and_fetch(id, Priority::Background, &is_needed));
                let fetched = catch_panic(fetch).await.unwrap_or_else(|failure| Err(failure.to_string()));
                if let Err(error) = &fetched {
                    tracing::warn!(%id, error, "cannot fetch a copy that a policy requires; retrying");
                }
                let wanted = this.keeper.lock().handle_done(Instant::now(), &id, fetched.is_ok());
                if !wanted && let Err(error) = this.unpin(id).await {
                    tracing::debug!(%error, %id, "the copy will be released after the next start");
                }
                this.changed.notify_one();
            });
        }
    }

    /// Pins and fetches a copy for a policy.
    pub(super) async fn pin_and_fetch(
        &self,
        id: ObjectId,
        priority: Priority,
        is_needed: IsNeeded<'_>,
    ) -> Result<(), String> {
        let to_message = |error: VelodError| error.to_string();
        // A drained node pins a complete copy, but fetches nothing.
        if self.cluster.drained.load(Ordering::Relaxed) && !self.is_complete(id).await.map_err(to_message)? {
            return Err("this node is drained and fetches nothing (`velo drain --undo`)".to_owned());
        }
        // A release that is already under way must not overtake this pin.
        drop(self.claims.lock().await);
        self.fetch_pinned(id, priority, is_needed, || self.velod.set_policy_pin(&id, true)).await
    }

    /// Fetches content into the store. `pin` comes first, so that no part is evicted during the fetch.
    pub(crate) async fn fetch_pinned<F: Future<Output = Result<(), VelodError>>>(
        &self,
        id: ObjectId,
        priority: Priority,
        is_needed: IsNeeded<'_>,
        pin: impl Fn() -> F,
    ) -> Result<(), String> {
        let to_message = |error: VelodError| error.to_string();
        pin().await.map_err(to_message)?;
        self.fetch(id, priority, is_needed).await?;
        if id.kind == ObjectKind::Tree {
            // A fetch skips the files in place, and a pin copies them only if it can read the table.
            pin().await.map_err(to_message)?;
            // The copy may have found damage.
            if !self.is_complete(id).await.map_err(to_message)? {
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
    ) -> Result<(), String> {
        let to_message = |error: VelodError| error.to_string();
        let Some(Plan { chain, missing, .. }) =
            self.transfers.chain_to_keep(id.blob).await.map_err(to_message)?
        else {
            return self.fetch_root(id, priority, is_needed).await;
        };
        for part in missing {
            self.fetch_root(ObjectId { kind: ObjectKind::Blob, blob: part }, priority, is_needed).await?;
        }
        self.velod.pin_chain(&chain, ChainPin::Existing).await.map_err(to_message)?;
        self.publish_links(chain.links).await;
        Ok(())
    }

    async fn fetch_root(
        &self,
        id: ObjectId,
        priority: Priority,
        is_needed: IsNeeded<'_>,
    ) -> Result<(), String> {
        let to_message = |error: VelodError| error.to_string();
        let job = self.transfers.fetch_to_store(id, None, priority).await.map_err(to_message)?;
        let mut progress = self.transfers.follow(job, TICK / 4).await.map_err(to_message)?;
        while progress.poll().await.map_err(|job_error| job_error.to_string())? {
            if progress.time_without_source() >= SOURCE_TIMEOUT {
                progress.cancel().await;
                return Err("no reachable member serves the content".to_owned());
            }
            if !is_needed(progress.time_without_source()) {
                progress.cancel().await;
                return Err("the copy is no longer needed".to_owned());
            }
        }
        Ok(())
    }

    /// Collects the coordinators' reports for all policies, or for one.
    #[boxed]
    pub async fn replication_status(
        &self,
        only: Option<ObjectId>,
    ) -> Vec<(ObjectId, CopyRequirement, Option<Report>)> {
        let required: BTreeMap<ObjectId, CopyRequirement> = {
            let policies = self.policies.lock();
            let selected = policies.iter().filter(|(id, ..)| only.is_none_or(|only| only == **id));
            selected.map(|(id, required, _)| (*id, required.clone())).collect()
        };
        let members: Members = self.live_members().into_iter().map(|member| member.node).collect();
        let mut by_node: HashMap<NodeId, Vec<ObjectId>> = HashMap::new();
        for id in required.keys() {
            if let Some(node) = reconciler_of(id, &members) {
                by_node.entry(node).or_default().push(*id);
            }
        }
        let mut reports: HashMap<ObjectId, Report> = HashMap::new();
        for (node, ids) in by_node {
            for batch in ids.chunks(MAX_POLICY_IDS) {
                let batch_reports = if node == self.node {
                    self.reports(batch)
                } else {
                    match self.peers.request(node, &PeerRequest::Reports(batch.to_vec()), CALL_TIMEOUT).await
                    {
                        Ok(PeerResponse::Reports(batch_reports)) => batch_reports,
                        _ => Vec::new(),
                    }
                };
                reports
                    .extend(batch.iter().zip(batch_reports).filter_map(|(id, report)| Some((*id, report?))));
            }
        }
        required.into_iter().map(|(id, required)| (id, required, reports.remove(&id))).collect()
    }

    /// Counts the policies that this node coordinates and that lack copies.
    pub fn replication_deficit(&self) -> i64 {
        i64::try_from(self.reconciler.lock().under_replicated()).unwrap_or(i64::MAX)
    }

    /// Returns the policies that this node coordinates and that lack copies, with their required copies.
    pub fn unmet_policies(&self) -> Vec<(ObjectId, u16, Report)> {
        self.reconciler.lock().unmet().map(|(id, copies, report)| (id, copies, report.clone())).collect()
    }

    /// Returns this node's reports as the coordinator of `ids`.
    pub(crate) fn reports(&self, ids: &[ObjectId]) -> Vec<Option<Report>> {
        let reconciler = self.reconciler.lock();
        ids.iter().map(|id| reconciler.report(id).cloned()).collect()
    }
}

/// The amount of a blob, tree or chain that is stored locally.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Completeness {
    pub(super) complete: bool,
    pub(super) done_bytes: u64,
    /// The total size, as far as it is known.
    pub(super) total_bytes: u64,
}

impl Completeness {
    fn of(stat: &BlobStat) -> Self {
        let total_bytes = stat.size_bytes.unwrap_or_default();
        let local_bytes = (stat.have.count() * PIECE_BYTES).min(total_bytes);
        Self {
            complete: stat.complete,
            done_bytes: if stat.complete { total_bytes } else { local_bytes },
            total_bytes,
        }
    }
}

impl Replication {
    pub(super) async fn is_complete(&self, id: ObjectId) -> Result<bool, VelodError> {
        Ok(self.completeness(id).await?.is_some_and(|extent| extent.complete))
    }

    /// Returns how much of an object or its delta chain is stored locally, or `None` if neither is known
    /// here.
    pub(super) async fn completeness(&self, id: ObjectId) -> Result<Option<Completeness>, VelodError> {
        let stored = self.stored_completeness(id).await?;
        if stored.is_some_and(|stored| stored.complete) {
            return Ok(stored);
        }
        let Some(chain) = self.recorded_chain(id).await? else { return Ok(stored) };
        let mut total = Completeness { complete: true, ..Completeness::default() };
        for stat in self.velod.stat_present(chain.blobs().collect()).await? {
            let part = stat.as_ref().map(Completeness::of).unwrap_or_default();
            total.complete &= part.complete;
            total.done_bytes += part.done_bytes;
            total.total_bytes += part.total_bytes;
        }
        Ok(Some(total))
    }

    /// Like [`Self::completeness`], but ignores delta chains.
    async fn stored_completeness(&self, id: ObjectId) -> Result<Option<Completeness>, VelodError> {
        let stats = self.velod.stat_present(vec![id.blob]).await?;
        let Some(stat) = stats.into_iter().flatten().next() else { return Ok(None) };
        let mut total = Completeness::of(&stat);
        if id.kind == ObjectKind::Blob || !stat.complete {
            return Ok(Some(total));
        }
        // A tree is complete only if all its packs and blobs are.
        let parts = match origin::read(&self.velod, id.blob, MAX_TABLE_BYTES).await {
            Ok(table) => {
                Tree::parse(table).ok().map(|tree| tree.packs().chain(tree.blobs()).collect::<Vec<_>>())
            }
            Err(_) => None,
        };
        let Some(parts) = parts else { return Ok(Some(Completeness { complete: false, ..total })) };
        for batch in parts.chunks(MAX_IDS) {
            let stats =
                self.velod.stat_present(batch.iter().map(|sized_blob| sized_blob.blob).collect()).await?;
            for (sized_blob, stat) in batch.iter().zip(stats) {
                let part = stat.as_ref().map(Completeness::of).unwrap_or_default();
                total.complete &= part.complete;
                total.done_bytes += part.done_bytes;
                total.total_bytes += sized_blob.size_bytes;
            }
        }
        Ok(Some(total))
    }

    /// Counts the blobs that were quarantined or lost with a disk. A change invalidates cached completeness.
    async fn count_lost_blobs(&self) -> Result<u64, VelodError> {
        let status = self.velod.status().await?;
        let is_loss = |name: &str| matches!(name, "store_quarantined_total" | "store_lost_total");
        Ok(status.counters.iter().filter(|(name, _)| is_loss(name)).map(|(_, count)| count).sum())
    }
}
