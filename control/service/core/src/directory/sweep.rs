//! Asks all members for content that the index does not list, once for all nodes that want it.
//!
//! An announcement takes a second or more, so the index cannot prove that nobody has the content. In a large cluster
//! an index holder of the content asks all members: a *sweep*. It runs one at a time, and requests that arrive
//! meanwhile share the next one. Their senders poll, because waiting calls would use up the index holder's slots.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use velo_object::{BlobId, NodeId};
use velo_order::Order as _;
use velo_peers::directory::PER_ZONE;
use velo_peers::messages::{MAX_IDS, PeerRequest, PeerResponse};

use crate::cluster::Cluster;
use crate::peers::{CALL_TIMEOUT, QUERY_TIMEOUT};
use crate::relay::{MAX_DIRECT, relay};

/// Minimum time between the starts of two sweeps of one node.
const INTERVAL: Duration = Duration::from_millis(250);
/// The time that the members have to respond.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum wait of a request for a sweep, and the pause before the request is repeated.
const RESPONSE_TIME: Duration = Duration::from_millis(50);
const POLL_PAUSE: Duration = Duration::from_millis(100);
/// The age of a result that is good enough for a search that is repeated anyway.
const STALE_AGE: Duration = Duration::from_secs(5);
/// Time for which results are kept.
const RESULT_LIFETIME: Duration = Duration::from_secs(15);
/// Maximum number of blobs that wait for a sweep.
const MAX_WANTED: usize = 16 * MAX_IDS;

#[derive(Default)]
struct State {
    /// The blobs that wait, each with the earliest start of a sweep that satisfies all requests.
    wanted: HashMap<BlobId, Instant>,
    /// The start of the last sweep for each blob, and the members that may have any blob of that sweep.
    results: HashMap<BlobId, (Instant, Arc<[NodeId]>)>,
    is_running: bool,
}

impl State {
    fn result(&self, ids: &[BlobId], since: Instant) -> Option<Vec<NodeId>> {
        let mut sweeps = HashMap::new();
        for id in ids {
            let (started, nodes) = self.results.get(id).filter(|(started, _)| *started >= since)?;
            sweeps.insert(started, nodes);
        }
        let nodes: BTreeSet<NodeId> = sweeps.into_values().flat_map(|nodes| nodes.iter().copied()).collect();
        Some(nodes.into_iter().collect())
    }

    fn want(&mut self, ids: &[BlobId], since: Instant) {
        for id in ids.iter().take(MAX_WANTED.saturating_sub(self.wanted.len())) {
            let earliest = self.wanted.entry(*id).or_insert(since);
            *earliest = since.max(*earliest);
        }
    }

    /// Returns the blobs for the next sweep, those that have waited longest first.
    fn next_batch(&mut self) -> Vec<BlobId> {
        let mut ids: Vec<BlobId> = self.wanted.keys().copied().collect();
        ids.order_by_key(|id| self.wanted[id]);
        ids.truncate(MAX_IDS);
        self.is_running = !ids.is_empty();
        ids
    }

    fn record(&mut self, ids: &[BlobId], started: Instant, nodes: &Arc<[NodeId]>) {
        self.results.retain(|_, (earlier, _)| started.saturating_duration_since(*earlier) < RESULT_LIFETIME);
        for id in ids {
            self.results.insert(*id, (started, Arc::clone(nodes)));
            if self.wanted.get(id).is_some_and(|since| *since <= started) {
                self.wanted.remove(id);
            }
        }
    }
}

/// Requests and runs sweeps.
pub(crate) struct Sweeper {
    cluster: Arc<Cluster>,
    state: Mutex<State>,
    finished: Notify,
}

impl Sweeper {
    pub(super) fn new(cluster: Arc<Cluster>) -> Arc<Self> {
        Arc::new(Self { cluster, state: Mutex::default(), finished: Notify::new() })
    }

    /// Returns the members that may have some of the blobs. `indexers` are the index holders of one of them. A search
    /// that `is_repeated` accepts an older result, or none.
    pub(super) async fn candidates(
        &self,
        ids: Vec<BlobId>,
        indexers: &[NodeId],
        is_repeated: bool,
    ) -> Vec<NodeId> {
        let members = self.cluster.reachable_members();
        if members.len() <= MAX_DIRECT {
            return members;
        }
        for &host in indexers.iter().take(PER_ZONE) {
            let max_age = if is_repeated { STALE_AGE } else { Duration::ZERO };
            if let Some(mut nodes) = self.request(host, &ids, max_age).await {
                nodes.push(host);
                return nodes;
            }
        }
        if is_repeated { Vec::new() } else { self.sweep(ids).await }
    }

    async fn request(&self, host: NodeId, ids: &[BlobId], max_age: Duration) -> Option<Vec<NodeId>> {
        let peers = self.cluster.peers();
        let started = Instant::now();
        while started.elapsed() < CALL_TIMEOUT {
            let max_age_ms = (max_age + started.elapsed()).as_millis() as u64;
            match peers
                .request(host, &PeerRequest::Sweep { ids: ids.to_vec(), max_age_ms }, QUERY_TIMEOUT)
                .await
            {
                Ok(PeerResponse::Swept(Some(nodes))) => return Some(nodes),
                Ok(PeerResponse::Swept(None)) => {}
                Err(error) if error.is_busy() => {}
                _ => return None,
            }
            sleep(POLL_PAUSE).await;
        }
        None
    }

    /// Handles [`PeerRequest::Sweep`].
    pub(crate) async fn handle(self: &Arc<Self>, ids: &[BlobId], max_age: Duration) -> Option<Vec<NodeId>> {
        let since = Instant::now().checked_sub(max_age).unwrap_or(self.cluster.started.into());
        let finished = self.finished.notified();
        {
            let mut state = self.state.lock();
            if let Some(nodes) = state.result(ids, since) {
                return Some(nodes);
            }
            state.want(ids, since);
            if !std::mem::replace(&mut state.is_running, true) {
                velo_runtime::spawn_critical("directory_sweep", Arc::clone(self).run());
            }
        }
        let _ = timeout(RESPONSE_TIME, finished).await;
        self.state.lock().result(ids, since)
    }

    async fn run(self: Arc<Self>) {
        loop {
            let ids = self.state.lock().next_batch();
            let started = Instant::now();
            if ids.is_empty() {
                return;
            }
            let nodes = self.sweep(ids.clone()).await.into();
            self.state.lock().record(&ids, started, &nodes);
            self.finished.notify_waiters();
            sleep_until(started + INTERVAL).await;
        }
    }

    async fn sweep(&self, ids: Vec<BlobId>) -> Vec<NodeId> {
        let request = PeerRequest::Have { ids, pulling: false };
        relay(&self.cluster, self.cluster.reachable_members(), &request, SWEEP_TIMEOUT).await
    }
}
