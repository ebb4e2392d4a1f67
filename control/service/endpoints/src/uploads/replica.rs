//! Replicates the journals to all upgraded members.
//!
//! A write is stored locally, then pushed, and acknowledged once the members have stored it. Concurrent
//! writes share a push. A member that fails a request is *lagging*: writes do not wait for it until it
//! responds again and catches up. Periodic anti-entropy repairs everything else.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use velo_core::cluster::Cluster;
use velo_core::peers::CALL_TIMEOUT;
use velo_core::relay::{WRITE_TIMEOUT, relay};
use velo_object::NodeId;
use velo_peers::membership::{Liveness, RosterEntry, repair_partner};
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_peers::uploads::{
    MAX_BATCH_RECORDS, Record, Reservation, Reservations, Timestamp, UploadRequest, UploadResponse,
    coordinator,
};
use velo_runtime::now_ms;

use super::error::UploadError;
use super::storage::Storage;

/// Maximum number of concurrent requests to different members.
pub(super) const FAN_OUT: usize = 32;
/// Number of members from which a node pulls at its start, if they know of no upload.
const FIRST_PULLS: usize = 8;
/// Buckets that are fetched concurrently from one member.
const CONCURRENT_BUCKETS: usize = 8;
/// Interval between rounds of anti-entropy, and between checks for members that have returned.
const SYNC_INTERVAL: Duration = Duration::from_secs(4);
const TICK: Duration = Duration::from_secs(1);
/// Time for which a node gets pushes after its request, although gossip has not reported it yet.
const NEWCOMER_LIFETIME: Duration = Duration::from_secs(10);
/// Delays before the retries of a request, which a busy member refuses.
const RETRY_DELAYS_MS: [u64; 3] = [10, 50, 200];

/// This node's copy of the journals.
pub(super) struct Replica {
    pub(super) cluster: Arc<Cluster>,
    pub(super) storage: Storage,
    reservations: Mutex<Reservations>,
    peers: Mutex<PeerStates>,
    outbox: Mutex<Outbox>,
    /// The number of records that have been pushed. It is locked during a push.
    pushed: tokio::sync::Mutex<usize>,
    /// Serialises fetches, so that a record is not fetched from several members.
    fetching: tokio::sync::Mutex<()>,
    wakeup: Notify,
    /// False during the synchronisation at the start.
    pub(super) is_ready: watch::Sender<bool>,
}

#[derive(Default)]
struct Outbox {
    records: Vec<Record>,
    /// The number of records that were ever queued.
    total: usize,
}

#[derive(Default)]
struct PeerStates {
    lagging: BTreeSet<NodeId>,
    /// Members whose pushes this node has missed.
    ahead: BTreeSet<NodeId>,
    newcomers: HashMap<NodeId, Instant>,
}

fn unexpected(cluster: &Cluster, node: NodeId) -> UploadError {
    UploadError::Unavailable(cluster.peers().unexpected(node).to_string())
}

impl Replica {
    /// Returns whether this node is leaving, and makes no copy that a write waits for.
    pub(super) fn refuses_copies(&self) -> bool {
        self.cluster.is_leaving() && !self.cluster.stands_in()
    }

    pub(super) fn new(cluster: Arc<Cluster>, storage: Storage) -> Self {
        Self {
            cluster,
            storage,
            reservations: Mutex::default(),
            peers: Mutex::default(),
            outbox: Mutex::default(),
            pushed: tokio::sync::Mutex::default(),
            fetching: tokio::sync::Mutex::default(),
            wakeup: Notify::new(),
            is_ready: watch::Sender::new(true),
        }
    }

    /// Returns the other active members.
    fn members(&self) -> BTreeSet<NodeId> {
        let roster = self.cluster.roster();
        let members = roster.iter().filter(|entry| self.cluster.is_active(entry));
        members.map(|entry| entry.member.node()).filter(|node| *node != self.cluster.node).collect()
    }

    /// Returns the other nodes that are expected to respond.
    pub(super) fn responsive(&self) -> BTreeSet<NodeId> {
        let mut nodes = self.members();
        let mut peers = self.peers.lock();
        peers.newcomers.retain(|node, since| since.elapsed() < NEWCOMER_LIFETIME && !nodes.contains(node));
        nodes.extend(peers.newcomers.keys());
        &nodes - &peers.lagging
    }

    /// Sends a request. The member is lagging after a failure.
    pub(super) async fn request(
        &self,
        node: NodeId,
        request: UploadRequest,
    ) -> Result<UploadResponse, UploadError> {
        let request = PeerRequest::Upload(request);
        let started = Instant::now();
        let mut delays = RETRY_DELAYS_MS.into_iter();
        loop {
            let error = match self.cluster.peers().request(node, &request, CALL_TIMEOUT).await {
                Ok(PeerResponse::Upload(response)) => return Ok(response),
                Ok(_) => self.cluster.peers().unexpected(node),
                Err(error) => error,
            };
            let Some(delay_ms) = delays.next().filter(|_| started.elapsed() < CALL_TIMEOUT / 2) else {
                tracing::debug!(%error, "a member will receive uploads when it responds again");
                self.peers.lock().lagging.insert(node);
                return Err(UploadError::Unavailable(error.to_string()));
            };
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        }
    }

    /// Stores records of this node, and pushes them. Must not be cancelled, because it may be pushing the
    /// records of other callers.
    pub(super) async fn commit(&self, records: Vec<Record>) -> Result<(), UploadError> {
        if !records.iter().all(|record| record.is_valid(now_ms())) {
            return Err(UploadError::Invalid("the write exceeds the limits of a name".to_owned()));
        }
        self.storage.merge(records.clone()).await?;
        let position = {
            let mut outbox = self.outbox.lock();
            outbox.total += records.len();
            outbox.records.extend(records);
            outbox.total
        };
        let mut pushed = self.pushed.lock().await;
        if *pushed < position {
            let records = std::mem::take(&mut self.outbox.lock().records);
            for batch in records.chunks(MAX_BATCH_RECORDS) {
                let push =
                    |node| async move { drop(self.request(node, UploadRequest::Push(batch.to_vec())).await) };
                let request = PeerRequest::Upload(UploadRequest::Push(batch.to_vec()));
                let remaining =
                    relay(&self.cluster, Vec::from_iter(self.responsive()), &request, WRITE_TIMEOUT).await;
                stream::iter(remaining).for_each_concurrent(FAN_OUT, push).await;
            }
            *pushed += records.len();
        }
        Ok(())
    }

    /// Reserves a write at the coordinator of its name. The inner error is a conflicting write.
    pub(super) async fn reserve(
        &self,
        reservation: Reservation,
    ) -> Result<Result<(), Timestamp>, UploadError> {
        // Lagging members count, because all nodes must make the same choice.
        let nodes = self.members().into_iter().chain([self.cluster.node]);
        let Some(node) = coordinator(&reservation.name, nodes).filter(|node| *node != self.cluster.node)
        else {
            return Ok(self.handle_reserve(reservation));
        };
        if self.peers.lock().lagging.contains(&node) {
            let reason = format!(
                "node {}, which orders the writes of this name, does not respond",
                self.cluster.describe(&node)
            );
            return Err(UploadError::Unavailable(reason));
        }
        match self.request(node, UploadRequest::Reserve(reservation)).await? {
            UploadResponse::Reserved(result) => Ok(result),
            _ => Err(unexpected(&self.cluster, node)),
        }
    }

    pub(super) fn handle_reserve(&self, reservation: Reservation) -> Result<(), Timestamp> {
        let mut reservations = self.reservations.lock();
        let uptime_ms = self.cluster.started.elapsed().as_millis() as u64;
        reservations.reserve(&self.storage.journals(), reservation, uptime_ms)
    }

    pub(super) fn handle_compare(&self, node: NodeId, digest: u128) -> Vec<u64> {
        // The node is about to fetch all earlier records, and must get pushes of all later ones.
        let is_member = self.members().contains(&node);
        {
            let mut peers = self.peers.lock();
            peers.lagging.remove(&node);
            if !is_member {
                peers.newcomers.insert(node, Instant::now());
            }
        }
        let journals = self.storage.journals();
        if journals.digest() == digest { Vec::new() } else { journals.buckets().to_vec() }
    }

    pub(super) fn handle_catch_up(&self, node: NodeId) {
        self.peers.lock().ahead.insert(node);
        self.wakeup.notify_one();
    }

    /// Fetches the records of a member that this node lacks.
    pub(super) async fn pull(&self, node: NodeId) -> Result<(), UploadError> {
        let digest = self.storage.journals().digest();
        let UploadResponse::Buckets(buckets) = self.request(node, UploadRequest::Compare(digest)).await?
        else {
            return Err(unexpected(&self.cluster, node));
        };
        let _guard = self.fetching.lock().await;
        // An old tombstone is accepted only after its base, which may be in a later bucket.
        for _ in 0..2 {
            let differing = self.storage.journals().differing(&buckets);
            let fetch = |from| self.fetch_bucket(node, from);
            stream::iter(differing).map(Ok).try_for_each_concurrent(CONCURRENT_BUCKETS, fetch).await?;
        }
        Ok(())
    }

    async fn fetch_bucket(&self, node: NodeId, mut from: u128) -> Result<(), UploadError> {
        loop {
            let known = self.storage.journals().fingerprints(from);
            let response = self.request(node, UploadRequest::Fetch { from, known }).await?;
            let UploadResponse::Records(records, next) = response else {
                return Err(unexpected(&self.cluster, node));
            };
            self.storage.merge(records).await?;
            let Some(next) = next.filter(|next| *next > from) else { return Ok(()) };
            from = next;
        }
    }

    async fn pull_each(&self, nodes: Vec<NodeId>) {
        let pull = |node| async move {
            if let Err(error) = self.pull(node).await {
                tracing::debug!(%error, "cannot synchronise uploads with a member");
            }
        };
        stream::iter(nodes).for_each_concurrent(FAN_OUT, pull).await;
    }

    /// Pulls from several members. It prefers those that are known to be alive, and those that have run longest,
    /// because others may have just joined too.
    pub(super) async fn catch_up(&self) {
        let mut members = Vec::from_iter(self.members());
        members.sort_by_cached_key(|node| {
            let rank =
                |entry: &RosterEntry| (entry.liveness != Liveness::Alive, entry.member.record.started_ms);
            self.cluster.roster().get(node).map_or((true, u64::MAX), rank)
        });
        members.truncate(FAN_OUT);
        let others = members.split_off(members.len().min(FIRST_PULLS));
        self.pull_each(members).await;
        if self.storage.journals().iter().next().is_some() {
            self.pull_each(others).await;
        }
    }

    /// Pulls from members that report missed pushes, and from its partners in rotation. Never returns.
    pub(super) async fn pull_loop(&self) {
        let mut round = 0;
        loop {
            let _ = tokio::time::timeout(SYNC_INTERVAL, self.wakeup.notified()).await;
            let mut nodes = std::mem::take(&mut self.peers.lock().ahead);
            nodes.extend(repair_partner(self.cluster.node, Vec::from_iter(self.responsive()), round));
            round += 1;
            self.pull_each(Vec::from_iter(nodes)).await;
        }
    }

    /// Pulls from `writer`, from the members that seem to be down or lagging, and then from others. After a partition, the
    /// names of the other side arrive before its nodes count as responsive.
    pub(super) async fn pull_after_partition(&self, writer: NodeId) {
        let responsive = self.responsive();
        let roster = Vec::from_iter(
            self.cluster.roster().iter().filter(|entry| !entry.has_left()).map(|entry| entry.member.node()),
        );
        let mut members = Vec::from_iter(roster.into_iter().filter(|node| *node != self.cluster.node));
        members.sort_by_cached_key(|node| (*node != writer, responsive.contains(node)));
        members.truncate(FAN_OUT);
        self.pull_each(members).await;
    }

    /// Makes the members that may have missed a push catch up. Never returns.
    pub(super) async fn repair_loop(&self) {
        let mut previous = self.members();
        loop {
            velo_runtime::tick(TICK).await;
            let members = self.members();
            let mut nodes = if self.outbox.lock().total > 0 { &members - &previous } else { BTreeSet::new() };
            {
                let PeerStates { lagging, newcomers, .. } = &mut *self.peers.lock();
                lagging.retain(|node| members.contains(node) || newcomers.contains_key(node));
                nodes.extend(lagging.iter());
            }
            previous = members;
            let notify = |node| async move { drop(self.request(node, UploadRequest::CatchUp).await) };
            stream::iter(nodes).for_each_concurrent(FAN_OUT, notify).await;
        }
    }
}
