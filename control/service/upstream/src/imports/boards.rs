//! The boards that this node hosts, and the delivery of their segments to the participants.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use velo_core::cluster::Cluster;
use velo_core::relay::relay;
use velo_object::NodeId;
use velo_peers::drafts::{Board, DownloadRequest, Reply, Report, Segment};
use velo_peers::messages::PeerRequest;
use velo_peers::readers::Key;
use velo_runtime::bounded::BoundedCache;

/// Maximum number of boards. One that is dropped while it is in use is rebuilt from the reports.
const MAX_BOARDS: usize = 256;
const MAX_CONCURRENT_REQUESTS: usize = 32;
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest time for which a segment holds up the next. Busy nodes thus get fewer and longer ones.
const MAX_HOLD: Duration = Duration::from_millis(500);
/// The segments that wait for a download. It gets the notes of further ones with a reply.
const MAX_QUEUED_SEGMENTS: usize = 64;

pub(super) fn random() -> u64 {
    // The number only has to differ from others.
    getrandom::u64().unwrap_or_else(|_| velo_runtime::now_ms())
}

struct Hosted {
    board: Board,
    /// Whether a task sends its segments.
    is_sending: bool,
}

pub(super) struct Boards {
    cluster: Arc<Cluster>,
    hosted: Mutex<BoundedCache<Key, Arc<Mutex<Hosted>>, MAX_BOARDS>>,
    listeners: Mutex<HashMap<Key, mpsc::Sender<Segment>>>,
}

impl Boards {
    pub(super) fn new(cluster: Arc<Cluster>) -> Self {
        Self { cluster, hosted: Mutex::default(), listeners: Mutex::default() }
    }

    /// Returns the segments that arrive for this node's download of a draft.
    pub(super) fn listen(&self, key: Key) -> mpsc::Receiver<Segment> {
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_SEGMENTS);
        let mut listeners = self.listeners.lock();
        listeners.retain(|_, listener| !listener.is_closed());
        listeners.insert(key, sender);
        receiver
    }

    pub(super) fn handle_segment(&self, key: &Key, segment: Segment) {
        let _ = self.listeners.lock().get(key).map(|listener| listener.try_send(segment).is_ok());
    }

    pub(super) fn handle_report(&self, caller: NodeId, key: Key, report: Report) -> Reply {
        let shared = {
            let mut boards = self.hosted.lock();
            let create = || Arc::new(Mutex::new(Hosted { board: Board::new(random()), is_sending: false }));
            let hosted = boards.get(&key).cloned().unwrap_or_else(create);
            boards.insert(key, Arc::clone(&hosted));
            hosted
        };
        let takes_segments = caller != self.cluster.node && self.cluster.roster().get(&caller).is_some();
        let mut hosted = shared.lock();
        if takes_segments {
            hosted.board.subscribe(caller);
        }
        let reply = hosted.board.handle(Instant::now(), caller, report);
        if hosted.board.has_segment() && !std::mem::replace(&mut hosted.is_sending, true) {
            velo_runtime::spawn_shared(send_segments(Arc::clone(&self.cluster), key, Arc::clone(&shared)));
        }
        reply
    }
}

/// Runs until the board has nothing new.
async fn send_segments(cluster: Arc<Cluster>, key: Key, shared: Arc<Mutex<Hosted>>) {
    loop {
        let mut deliveries = Vec::new();
        let interval = {
            let mut hosted = shared.lock();
            hosted.is_sending = hosted.board.has_segment();
            while let Some((segment, receivers)) = hosted.board.take_segment() {
                deliveries.push(velo_runtime::spawn(deliver(
                    Arc::clone(&cluster),
                    key,
                    Arc::clone(&shared),
                    segment,
                    receivers,
                )));
            }
            hosted.board.segment_interval()
        };
        if deliveries.is_empty() {
            return;
        }
        let _ = tokio::time::timeout(MAX_HOLD, join_all(deliveries)).await;
        tokio::time::sleep(interval).await;
    }
}

async fn deliver(
    cluster: Arc<Cluster>,
    key: Key,
    shared: Arc<Mutex<Hosted>>,
    segment: Segment,
    receivers: Vec<NodeId>,
) {
    let request = PeerRequest::Download(DownloadRequest::Notes(key, Box::new(segment.clone())));
    let remaining = relay(&cluster, receivers, &request, DELIVERY_TIMEOUT).await;
    let peers = cluster.peers();
    for nodes in remaining.chunks(MAX_CONCURRENT_REQUESTS) {
        join_all(nodes.iter().map(|node| peers.request(*node, &request, DELIVERY_TIMEOUT))).await;
    }
    shared.lock().board.settle(&segment);
}
