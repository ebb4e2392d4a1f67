//! Finds the node that hosts the board or the claims of a file, and hosts the claims of other nodes.
//!
//! The host is the first node of the zone in the file's rendezvous order. A node that does not respond is skipped for
//! some time. The requesting node is always in the order, so it needs no other.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use velo_core::cluster::Cluster;
use velo_core::peers::Peers;
use velo_object::NodeId;
use velo_origin_client::current_delay;
use velo_peers::drafts::{
    Claim, Claims, DownloadRequest, DownloadResponse, HEARTBEAT_INTERVAL, Reply, Report, Turn,
};
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_peers::readers::{Key, READER_TIMEOUT, rank_readers};
use velo_peers::signed::Signed;
use velo_runtime::bounded::BoundedCache;

use super::boards::{Boards, random};

/// Time for which a node that did not respond is skipped. By then gossip has found out whether it is down.
const SILENT_DURATION: Duration = Duration::from_secs(10);
/// Delay before a request is repeated.
const REPEAT_DELAY: Duration = Duration::from_millis(50);
/// The number of repetitions of a request that fails at once. One is lost if both nodes dial at the same time, because
/// one session then replaces the other.
const MAX_REPEATS: u32 = 2;

/// The nodes that did not respond, and when.
#[derive(Default)]
struct Silent(Mutex<BoundedCache<NodeId, Instant, 4096>>);

impl Silent {
    fn remove_from(&self, members: &mut Vec<(NodeId, String)>) {
        let mut silent = self.0.lock();
        members.retain(|(node, _)| silent.get(node).is_none_or(|since| since.elapsed() >= SILENT_DURATION));
    }
}

/// The client and the server of boards and claims.
pub(super) struct Hosts {
    cluster: Arc<Cluster>,
    peers: Peers,
    pub(super) boards: Boards,
    claims: Mutex<Claims>,
    silent: Silent,
    /// Those of them that failed as a host. A host needs no disk, so a slow witness stays one: if this node alone chose
    /// another, it would download what the others are downloading.
    silent_hosts: Silent,
}

impl Hosts {
    pub(super) fn new(cluster: Arc<Cluster>) -> Arc<Self> {
        let boards = Boards::new(Arc::clone(&cluster));
        let (claims, silent, silent_hosts) = Default::default();
        Arc::new(Self { peers: cluster.peers(), cluster, boards, claims, silent, silent_hosts })
    }

    /// Returns the other members that take part in downloads and respond, each with its zone.
    pub(super) fn members(&self) -> Vec<(NodeId, String)> {
        let mut members = self.cluster.downloading_members();
        self.silent.remove_from(&mut members);
        members
    }

    /// Returns the other members in the order of a key, those of this zone first.
    pub(super) fn nearest(&self, key: &Key) -> Vec<NodeId> {
        let (near, far): (Vec<_>, Vec<_>) =
            self.members().into_iter().partition(|(_, zone)| *zone == self.cluster.profile.zone);
        let rank = |members: Vec<(NodeId, String)>| {
            rank_readers(key, members.into_iter().map(|(node, _)| node).collect())
        };
        [rank(near), rank(far)].concat()
    }

    /// Sends a request to another node. Returns `None` if it fails.
    pub(super) async fn call(
        &self,
        node: NodeId,
        request: DownloadRequest,
        timeout: Duration,
    ) -> Option<DownloadResponse> {
        let request = PeerRequest::Download(request);
        let started = Instant::now();
        let mut repeats = 0;
        let error = loop {
            let error = match self.peers.request(node, &request, timeout).await {
                Ok(PeerResponse::Download(response)) => return Some(response),
                Ok(_) => break self.peers.unexpected(node),
                Err(error) => error,
            };
            repeats += u32::from(!error.is_busy());
            if repeats > MAX_REPEATS || started.elapsed() + REPEAT_DELAY >= timeout {
                break error;
            }
            tokio::time::sleep(REPEAT_DELAY).await;
        };
        tracing::info!(%error, "downloads continue without a member");
        self.silent.0.lock().insert(node, Instant::now());
        None
    }

    async fn call_host(&self, host: NodeId, request: DownloadRequest) -> Option<DownloadResponse> {
        let response = self.call(host, request, READER_TIMEOUT).await;
        if response.is_none() {
            self.silent_hosts.0.lock().insert(host, Instant::now());
        }
        response
    }

    /// Returns the host of a key in the zone of `reader`, or in this zone. `None` stands for this node.
    fn host(&self, key: &Key, reader: Option<NodeId>) -> Option<NodeId> {
        let mut members = self.cluster.downloading_members();
        let own_zone = &self.cluster.profile.zone;
        self.silent_hosts.remove_from(&mut members);
        let zone = members.iter().find(|(node, _)| Some(*node) == reader).map_or(own_zone, |(_, zone)| zone);
        let in_zone = members.iter().filter(|(_, other)| other == zone).map(|(node, _)| *node);
        let nodes = in_zone.chain((zone == own_zone).then_some(self.peers.node)).collect();
        rank_readers(key, nodes).first().copied().filter(|node| *node != self.peers.node)
    }

    /// Reports to the board of a draft. `reader` is the node that downloads for this one, if any.
    pub(super) async fn report(&self, key: Key, reader: Option<NodeId>, report: Report) -> Reply {
        while let Some(host) = self.host(&key, reader) {
            match self.call_host(host, DownloadRequest::Report(key, Box::new(report.clone()))).await {
                Some(DownloadResponse::Reply(reply)) => return *reply,
                Some(_) => break,
                None => {}
            }
        }
        self.boards.handle_report(self.peers.node, key, report)
    }

    pub(super) fn handle_claim(&self, caller: NodeId, claim: &Claim) -> Vec<Turn> {
        self.claims.lock().claim(Instant::now(), caller, claim)
    }

    pub(super) fn handle_release(&self, ticket: u64, files: Vec<(Key, Option<Signed>)>) {
        self.claims.lock().release(Instant::now(), ticket, files);
    }
}

/// One caller's claim on files of one server.
pub(super) struct Ticket<'a> {
    hosts: &'a Hosts,
    /// Chooses the host.
    key: Key,
    number: u64,
    server: String,
    read_bytes: &'a AtomicU64,
}

impl<'a> Ticket<'a> {
    pub(super) fn new(hosts: &'a Hosts, key: Key, server: String, read_bytes: &'a AtomicU64) -> Self {
        Self { hosts, key, number: random(), server, read_bytes }
    }

    /// Claims files, and returns the state of each.
    pub(super) async fn claim(&self, keys: &[Key], ignores_mappings: bool) -> Vec<Turn> {
        let claim = Claim {
            ticket: self.number,
            keys: keys.to_vec(),
            read_bytes: self.read_bytes.load(Ordering::Relaxed),
            is_delayed: current_delay(&self.server).is_some(),
            ignores_mappings,
        };
        while let Some(host) = self.hosts.host(&self.key, None) {
            match self.hosts.call_host(host, DownloadRequest::Claim(claim.clone())).await {
                Some(DownloadResponse::Turns(turns)) if turns.len() == keys.len() => return turns,
                Some(_) => break,
                None => {}
            }
        }
        self.hosts.handle_claim(self.hosts.peers.node, &claim)
    }

    /// Renews the claim on these files until `work` has ended.
    pub(super) async fn hold<T>(&self, keys: &[Key], work: impl Future<Output = T>) -> T {
        let renew = async {
            loop {
                tokio::time::sleep(HEARTBEAT_INTERVAL).await;
                self.claim(keys, false).await;
            }
        };
        tokio::select! {
            result = work => result,
            never = renew => never,
        }
    }

    /// Ends the claim, and gives the mappings to the nodes that wait for them.
    pub(super) async fn release(&self, files: Vec<(Key, Option<Signed>)>) {
        match self.hosts.host(&self.key, None) {
            // If the host does not respond, the claim expires.
            Some(host) => {
                drop(self.hosts.call_host(host, DownloadRequest::Release(self.number, files)).await)
            }
            None => self.hosts.handle_release(self.number, files),
        }
    }
}
