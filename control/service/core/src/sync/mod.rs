//! Anti-entropy: two nodes compare their members, keys, names and tables, and exchange the differences.
//! Changes are pushed at once; this repairs missed pushes.

pub mod confirm;
pub mod rejoin;

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use velo_object::NodeId;
use velo_peers::membership::{Liveness, PeerState, RosterEntry, rank_for, repair_partner};
use velo_peers::messages::{MAX_RECORDS, PeerRequest, PeerResponse, SignedRecord, SyncSummary};
use velo_peers::refs::Refs;
use velo_peers::replication::CopyRequirement;
use velo_peers::signed::Signed;
use velo_runtime::{boxed, now_ms};

use crate::cluster::Cluster;
use crate::metrics::Metrics;
use crate::names::Names;
use crate::peers::{CALL_TIMEOUT, PUSH_TIMEOUT, PeerError, Peers};
use crate::table::{AnyTable, ReplicatedTable};

/// Number of peers, and the timeout, for catching up after a request for an unknown name.
const CATCH_UP_PEERS: usize = 3;
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout until that has succeeded once. A new node has all records to fetch, perhaps with hundreds of others.
const FIRST_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(15);

/// Timeout of the initial synchronisation, and the delay after a failed attempt.
const INITIAL_SYNC_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The time for which a node that has just joined tries to reach the member that admitted it.
const INTRODUCTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The time between two synchronisations: normally, and while the gossip key or records of live members are missing.
const SYNC_INTERVAL: Duration = Duration::from_secs(4);
const QUICK_INTERVAL: Duration = Duration::from_millis(300);
/// The number of quick rounds in a row that may bring no new member.
const MAX_QUICK_ROUNDS: u32 = 8;

/// The number of members from which two nodes compare the hashes of their summaries first.
const MIN_HASHED_MEMBERS: usize = 16;

/// Logs the rejected records.
fn log_rejected(from: NodeId, results: &[Result<bool, String>]) {
    for error in results.iter().filter_map(|result| result.as_ref().err()) {
        tracing::debug!(error, from = %from.short(), "rejected an update from another node");
    }
}

/// Exchanges names with other nodes.
#[async_trait]
pub trait NameExchange: Send + Sync {
    /// Synchronises with a node by the service's own protocol.
    async fn synchronise(&self, node: NodeId) -> Result<(), PeerError>;
}

#[async_trait]
impl NameExchange for Arc<Names> {
    async fn synchronise(&self, node: NodeId) -> Result<(), PeerError> {
        Names::synchronise(self, node).await
    }
}

/// The anti-entropy service.
pub struct AntiEntropy {
    peers: Peers,
    metrics: Arc<Metrics>,
    cluster: Arc<Cluster>,
    refs: Arc<Mutex<Refs>>,
    names: Box<dyn NameExchange>,
    /// The table whose digest is part of a [`SyncSummary`], and whose records are [`SignedRecord`]s.
    policies: ReplicatedTable<CopyRequirement>,
    /// All other tables.
    tables: Vec<Box<dyn AnyTable>>,
    has_caught_up: AtomicBool,
    /// Whether any member has told this node its names since the start, or it has started as the only member.
    has_names: AtomicBool,
}

impl AntiEntropy {
    /// Creates the service. `names` merges records into `refs`.
    pub fn new(
        cluster: Arc<Cluster>,
        refs: Arc<Mutex<Refs>>,
        names: impl NameExchange + 'static,
        policies: ReplicatedTable<CopyRequirement>,
        tables: Vec<Box<dyn AnyTable>>,
    ) -> Self {
        let peers = cluster.peers();
        let metrics = Arc::clone(&peers.metrics);
        Self {
            metrics,
            peers,
            cluster,
            refs,
            names: Box::new(names),
            policies,
            tables,
            has_caught_up: false.into(),
            has_names: false.into(),
        }
    }

    /// Removes the expired tombstones of all tables.
    #[boxed]
    pub async fn expire_tables(&self) {
        self.policies.expire().await;
        join_all(self.tables.iter().map(|table| table.expire())).await;
    }

    /// Returns the summary of this node's state.
    pub fn summary(&self) -> SyncSummary {
        let members = self.cluster.roster().versions();
        let gossip_epoch = self.cluster.keyring.lock().epoch();
        let revoked_serial = self.cluster.revocations().serial();
        let policies = self.policies.lock().digest(now_ms());
        SyncSummary {
            members,
            revoked_serial,
            gossip_epoch,
            refs: self.refs.lock().digest(now_ms()),
            policies,
        }
    }

    /// Returns the revocation list and the gossip key, if a peer with this serial and epoch lacks them. A list brings its
    /// key along, because the peer may have another key of the same epoch.
    fn authority_records_after(&self, revoked_serial: u64, gossip_epoch: Option<u32>) -> Vec<SignedRecord> {
        let list = {
            let revocations = self.cluster.revocations();
            revocations.signed().filter(|_| revocations.serial() > revoked_serial).cloned()
        };
        let keyring = self.cluster.keyring.lock();
        let key = keyring.signed().filter(|_| list.is_some() || keyring.epoch() > gossip_epoch).cloned();
        list.map(SignedRecord::Revoked).into_iter().chain(key.map(SignedRecord::GossipKey)).collect()
    }

    /// Responds to a peer's summary with the records that it lacks. The revocation list comes first.
    pub(crate) fn handle_sync(&self, remote: &SyncSummary) -> PeerResponse {
        let revoked_serial = self.cluster.revocations().serial();
        let gossip_epoch = self.cluster.keyring.lock().epoch();
        let mut updates = self.authority_records_after(remote.revoked_serial, remote.gossip_epoch);
        let (members, want_members) = self.cluster.roster().compare(&remote.members);
        updates.extend(members.into_iter().take(MAX_RECORDS).map(SignedRecord::Member));
        let refs = self.refs.lock().digest(now_ms());
        let policies = self.policies.lock().digest(now_ms());
        PeerResponse::Sync { records: updates, want_members, revoked_serial, gossip_epoch, refs, policies }
    }

    /// Synchronises with one node in both directions.
    ///
    /// # Errors
    /// [`PeerError`].
    #[boxed]
    pub async fn sync_with(&self, node: NodeId) -> Result<(), PeerError> {
        let local = self.summary();
        let policies = if self.has_equal_summary(node, &local).await? {
            self.learn_deaths(node, &local, &[]).await;
            local.policies
        } else {
            self.sync_members(node, &local).await?
        };
        // A failure of one exchange does not hold up the others.
        let names = self.names.synchronise(node).await;
        self.has_names.fetch_or(names.is_ok(), Relaxed);
        let differing = if self.has_equal_tables(node).await { &[][..] } else { &self.tables };
        let mut repairs: Vec<_> = differing.iter().map(|table| table.repair(node)).collect();
        if policies != self.policies.lock().digest(now_ms()) {
            repairs.push(self.policies.repair(node));
        }
        names.and(join_all(repairs).await.into_iter().collect::<Result<(), _>>())?;
        self.metrics.syncs.inc();
        Ok(())
    }

    /// Returns whether a name that this node lacks may have been written while it was down. Short-lived members are not
    /// expected to return, so they leave no doubt.
    pub fn may_lack_names(&self) -> bool {
        let is_permanent = |node: &NodeId| {
            self.cluster.roster().get(node).is_some_and(|entry| !entry.member.record.is_ephemeral())
        };
        !self.has_names.load(Relaxed)
            && (self.cluster.other_members().iter().any(is_permanent)
                || !self.cluster.unknown_seeds().is_empty())
    }

    /// Returns one hash of all tables that the summary leaves out.
    pub(crate) fn tables_digest(&self) -> [u8; 32] {
        let digests: Vec<_> = self.tables.iter().map(|table| table.digest()).collect();
        *velo_object::BlobId::of(digests.as_flattened()).as_bytes()
    }

    /// Returns whether a node is known to have the same tables, so that they need no request each.
    async fn has_equal_tables(&self, node: NodeId) -> bool {
        let request = PeerRequest::Tables(self.tables_digest());
        matches!(self.peers.request(node, &request, CALL_TIMEOUT).await, Ok(PeerResponse::Equal(true)))
    }

    /// Returns whether a node is known to have the same summary.
    async fn has_equal_summary(&self, node: NodeId, local: &SyncSummary) -> Result<bool, PeerError> {
        if local.members.len() < MIN_HASHED_MEMBERS {
            return Ok(false);
        }
        let response = self.peers.request(node, &PeerRequest::Summary(local.hash()), CALL_TIMEOUT).await?;
        Ok(matches!(response, PeerResponse::Equal(true)))
    }

    /// Exchanges members and keys with a node. Returns its hash of the policies.
    async fn sync_members(&self, node: NodeId, local: &SyncSummary) -> Result<[u8; 32], PeerError> {
        let reply =
            self.peers.request(node, &PeerRequest::Sync(Box::new(local.clone())), CALL_TIMEOUT).await?;
        let PeerResponse::Sync {
            records: updates, want_members, revoked_serial, gossip_epoch, policies, ..
        } = reply
        else {
            return Err(self.peers.unexpected(node));
        };
        let updates: Vec<_> = updates.into_iter().take(MAX_RECORDS + 2).collect();
        // This comes first, so that the members in the updates never count as alive.
        self.learn_deaths(node, local, &updates).await;
        log_rejected(node, &self.apply_records(updates).await);
        let mut outgoing = self.authority_records_after(revoked_serial, gossip_epoch);
        if want_members {
            outgoing.extend(
                self.cluster.next_member_records(MAX_RECORDS - 2).into_iter().map(SignedRecord::Member),
            );
        }
        if !outgoing.is_empty() {
            self.peers.request(node, &PeerRequest::Push(outgoing), PUSH_TIMEOUT).await?;
        }
        Ok(policies)
    }

    /// Asks a node which members are down, if this node may lack news of some. Gossip never reports those that died
    /// before this node started.
    async fn learn_deaths(&self, node: NodeId, local: &SyncSummary, updates: &[SignedRecord]) {
        let mut records = updates.iter().filter_map(|update| match update {
            SignedRecord::Member(signed) => Some(signed),
            _ => None,
        });
        let is_new = |signed: &Signed| {
            local.members.binary_search_by_key(&signed.signer, |(member, _)| *member).is_err()
        };
        let is_unknown = |entry: &RosterEntry| {
            entry.state() == PeerState::Unknown && entry.member.node() != self.cluster.node
        };
        let is_due = records.any(is_new) || self.cluster.roster().iter().any(is_unknown);
        if is_due
            && let Ok(PeerResponse::Down(down)) =
                self.peers.request(node, &PeerRequest::Down, CALL_TIMEOUT).await
        {
            self.cluster.roster().assume_down(down.into_iter().filter(|other| *other != self.cluster.node));
        }
    }

    /// Synchronises with a few members concurrently until `is_done` holds, in case this node has only just joined.
    /// It asks the member that admitted it and the most senior ones, because others may have just joined too.
    pub async fn catch_up(&self, is_done: impl Fn() -> bool) {
        let admitter = self.cluster.profile.seeds.first().map(|seed| seed.node);
        let mut members = self.cluster.reachable_members();
        members.sort_by_cached_key(|node| {
            let seniority = self.cluster.roster().get(node).map(|entry| entry.member.record.seniority());
            (Some(*node) != admitter, seniority.is_none(), seniority)
        });
        let timeout =
            if self.has_caught_up.load(Relaxed) { CATCH_UP_TIMEOUT } else { FIRST_CATCH_UP_TIMEOUT };
        let sync = |node| tokio::time::timeout(timeout, self.sync_with(node));
        let mut syncs: FuturesUnordered<_> = members.into_iter().take(CATCH_UP_PEERS).map(sync).collect();
        while let Some(result) = syncs.next().await {
            match result {
                Ok(Ok(())) => self.has_caught_up.store(true, Relaxed),
                Ok(Err(error)) => tracing::debug!(%error, "cannot synchronise with a member"),
                Err(_) => {}
            }
            if is_done() {
                return;
            }
        }
    }

    /// Returns the member that admitted this node, until this node has the record of any other.
    pub fn unmet_admitter(&self) -> Option<NodeId> {
        let admitter = self.cluster.profile.seeds.first()?.node;
        let is_alone = self.cluster.roster().iter().all(|entry| entry.member.node() == self.cluster.node);
        (is_alone && self.cluster.unknown_seeds().contains(&admitter)).then_some(admitter)
    }

    /// Exchanges the members with the node that admitted this one. A script that has just joined a node often
    /// continues there, with a command that needs the new member.
    #[boxed]
    pub async fn introduce(&self, admitter: NodeId) {
        let exchange = async {
            while self.sync_members(admitter, &self.summary()).await.is_err() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        if tokio::time::timeout(INTRODUCTION_TIMEOUT, exchange).await.is_err() {
            tracing::info!("the member that admitted this node does not respond; continuing without it");
        }
    }

    /// Retries until one synchronisation succeeds or `INITIAL_SYNC_TIMEOUT` passes.
    ///
    /// Most stored members may be gone, and gossip is still discovering the live ones, so each attempt
    /// chooses a member anew. It takes the member with the fewest attempts. Ties go to live members, then to
    /// the newest record.
    #[boxed]
    pub async fn catch_up_after_start(&self) {
        let mut members = self.cluster.other_members();
        members.extend(self.cluster.unknown_seeds());
        self.has_names.fetch_or(members.is_empty(), Relaxed);
        rank_for(self.cluster.node, &mut members);
        let concurrency = members.len().clamp(1, CATCH_UP_PEERS);
        let attempt = |node| async move {
            let result = self.sync_with(node).await;
            if let Err(error) = &result {
                tracing::debug!(%error, "cannot synchronise with a member");
                tokio::time::sleep(RETRY_DELAY).await;
            }
            result.is_ok()
        };
        let mut attempt_counts: Vec<(usize, NodeId)> = members.into_iter().map(|node| (0, node)).collect();
        let next_member = move || {
            let roster = self.cluster.roster();
            let rank = |node| {
                roster.get(node).map(|entry| (entry.liveness == Liveness::Alive, entry.member.record.version))
            };
            let index = (0..attempt_counts.len())
                .min_by_key(|index| (attempt_counts[*index].0, Reverse(rank(&attempt_counts[*index].1))))?;
            attempt_counts[index].0 += 1;
            Some(attempt_counts[index].1)
        };
        let attempts = futures_util::stream::iter(std::iter::from_fn(next_member)).map(attempt);
        let one_success = attempts.buffer_unordered(concurrency).any(std::future::ready);
        if tokio::time::timeout(INITIAL_SYNC_TIMEOUT, one_success).await.is_err() {
            tracing::info!("initial synchronisation timed out; continuing with the stored names");
        }
    }

    /// Synchronises with the next partner every few seconds. The delay is shorter while this node has no
    /// gossip key, and `sync_wanted` ends it early. Never returns.
    pub(crate) async fn sync_loop(self: Arc<Self>) {
        let mut round = 0;
        let mut known_members = 0;
        let mut quick_rounds = 0u32;
        loop {
            let lacks_gossip_key = self.cluster.keyring.lock().epoch().is_none();
            let mut nodes = self.cluster.reachable_members();
            if nodes.is_empty() {
                // Gossip reports no reachable member, so try all of them. Requests use velod's sessions,
                // which may still work, for example after another process has used this node's identity in
                // gossip.
                nodes = self.cluster.other_members();
            }
            let mut delay = if lacks_gossip_key { QUICK_INTERVAL } else { SYNC_INTERVAL };
            if let Some(node) = repair_partner(self.cluster.node, nodes, round) {
                round += 1;
                if let Err(error) = self.sync_with(node).await {
                    tracing::debug!(%error, "cannot synchronise with a member");
                    delay = delay.min(Duration::from_secs(1));
                }
            }
            self.exchange_keys().await;
            // Gossip carries few records in a datagram, so those of a burst of joins spread faster this way.
            let (members, lacks_records) = {
                let roster = self.cluster.roster();
                (roster.len(), roster.lacks_records())
            };
            if std::mem::replace(&mut known_members, members) < members {
                quick_rounds = MAX_QUICK_ROUNDS;
            }
            if lacks_records && quick_rounds > 0 {
                (delay, quick_rounds) = (QUICK_INTERVAL, quick_rounds - 1);
            }
            // Jitter keeps nodes that start together from synchronising in step.
            let mut random = [0; 2];
            let _ = getrandom::fill(&mut random);
            let jitter = Duration::from_millis(u64::from(u16::from_le_bytes(random) % 500));
            tokio::select! {
                () = tokio::time::sleep(delay + jitter) => {}
                () = self.cluster.sync_wanted.notified() => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    }

    /// Contacts a member that seems down because it gossips with another key. After a revocation during a partition,
    /// each side would otherwise synchronise only with itself, for ever.
    async fn exchange_keys(&self) {
        let Some(node) = self.cluster.sender_with_other_key.lock().take() else { return };
        let seems_down =
            self.cluster.roster().get(&node).is_some_and(|entry| entry.liveness != Liveness::Alive);
        if seems_down && let Err(error) = self.sync_members(node, &self.summary()).await {
            tracing::debug!(%error, "cannot exchange gossip keys with a member");
        }
    }

    /// Merges records from a member. Returns for each whether it was new, or the reason for its failure.
    pub(crate) async fn apply_records(&self, updates: Vec<SignedRecord>) -> Vec<Result<bool, String>> {
        let mut results: Vec<Result<bool, String>> = vec![Ok(false); updates.len()];
        let mut members = Vec::new();
        let mut policies = Vec::new();
        for (index, update) in updates.into_iter().enumerate() {
            match update {
                SignedRecord::Revoked(signed) => {
                    results[index] = self.cluster.apply_revocations(&signed).await
                }
                SignedRecord::GossipKey(signed) => {
                    results[index] = self.cluster.apply_gossip_key(&signed).await
                }
                SignedRecord::Member(signed) => members.push((index, signed)),
                SignedRecord::Ref(_) => {
                    results[index] = Err("names are exchanged with their lineage".to_owned())
                }
                SignedRecord::Policy(signed) => policies.push((index, signed)),
            }
        }
        // Members come first, because policies need a known signer.
        let (indexes, members): (Vec<usize>, Vec<Signed>) = members.into_iter().unzip();
        indexes
            .into_iter()
            .zip(self.cluster.apply_members(members).await)
            .for_each(|(index, result)| results[index] = result);
        let (indexes, policies): (Vec<usize>, Vec<Signed>) = policies.into_iter().unzip();
        indexes
            .into_iter()
            .zip(self.policies.merge(policies).await)
            .for_each(|(index, result)| results[index] = result.map_err(|error| error.to_string()));
        results
    }
}
