//! The table of established sessions, and the tie-break between two connections to the same node.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock, Semaphore, mpsc, oneshot, watch};
use velo_fabric::tcp::plain::StreamReplayWindow;
use velo_object::{Failure, NodeId};

use super::CallReply;
use super::wire::{Frame, Refusal};

/// Limits of the send queue of one session.
pub(super) const MAX_QUEUED_FRAMES: usize = 4096;
const MAX_QUEUED_BYTES: usize = 32 << 20;
/// Maximum number of outstanding calls to one peer.
const MAX_OUTGOING_CALLS: usize = 256;
/// Maximum number of these calls that request a circuit.
pub(super) const MAX_CIRCUIT_REQUESTS: usize = MAX_OUTGOING_CALLS / 2;
/// Age of a relayed session after which a second one means that the peer has lost it.
const SIMULTANEOUS_DIALS: Duration = Duration::from_secs(5);

/// Measurements of the network to a peer.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Health {
    /// The time of the unanswered ping.
    pub(super) pinged_at: Option<Instant>,
    pub(super) rtt_us: Option<u64>,
    /// Retransmissions per million segments that this node has forwarded to the peer.
    pub(super) relay_loss_ppm: Option<u64>,
}

/// The result of [`Session::hold`].
pub(super) type Hold = OwnedRwLockReadGuard<()>;

/// A session that is up.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) node: NodeId,
    /// The same on both sides, from the TLS exporter.
    pub(super) id: [u8; 16],
    /// Key that authenticates the preambles of plaintext data streams. Comes from the TLS exporter.
    pub(super) stream_key: [u8; 32],
    pub(super) address: SocketAddr,
    pub(super) local_address: Option<SocketAddr>,
    /// Whether this node dialled.
    pub(super) dialled: bool,
    /// Random id of the peer's process.
    pub(super) boot_id: u64,
    /// The peer's addresses for data streams, best first.
    pub(super) stream_addresses: Vec<SocketAddr>,
    /// Whether both sides declare their network trusted.
    pub(super) plain: bool,
    /// Whether the session ends because it is idle.
    pub(super) is_retired: AtomicBool,
    /// Shared by calls and circuits, and locked exclusively while the session may be retired.
    pub(super) users: Arc<RwLock<()>>,
    /// The time of the last use. Pings and routes are no use.
    pub(super) used_at: Mutex<Instant>,
    /// The value of the peer's last [`Frame::Drained`].
    pub(super) is_drained: AtomicBool,
    /// The gateways to the peer, nearest first. Empty for a direct session.
    pub(super) gateways: Vec<NodeId>,
    /// Set until the gateway task has seen the session.
    pub(super) is_new: AtomicBool,
    pub(super) circuit_permits: Semaphore,
    pub(super) health: Mutex<Health>,
    pub(super) established_at: Instant,
    /// Expiry time of the peer's certificate.
    pub(super) expires: SystemTime,
    pub(super) queue: mpsc::Sender<Vec<u8>>,
    pub(super) queued_bytes: AtomicUsize,
    pub(super) closing: watch::Sender<Option<String>>,
    pub(super) calls: Mutex<HashMap<u64, oneshot::Sender<CallReply>>>,
    pub(super) next_call: AtomicU64,
    pub(super) next_stream: AtomicU64,
    /// Number of data streams that this side is opening.
    pub(super) opening_streams: AtomicUsize,
    pub(super) seen_streams: Mutex<StreamReplayWindow>,
}

impl Session {
    pub(super) fn is_relayed(&self) -> bool {
        !self.gateways.is_empty()
    }

    pub(super) fn carries_circuits(&self) -> bool {
        !self.is_relayed()
    }

    pub(super) fn mark_used(&self) {
        *self.used_at.lock() = Instant::now();
    }

    /// Keeps the session from being retired while the result lives. Returns `None` if it is ending.
    pub(super) async fn hold(&self) -> Option<Hold> {
        let hold = Arc::clone(&self.users).read_owned().await;
        self.mark_used();
        (!self.is_closing()).then_some(hold)
    }

    /// Keeps new users waiting, provided that the session has had none for this long.
    pub(super) fn lock_if_idle(&self, idle_after: Duration) -> Option<OwnedRwLockWriteGuard<()>> {
        let exclusive = Arc::clone(&self.users).try_write_owned().ok()?;
        (self.used_at.lock().elapsed() >= idle_after).then_some(exclusive)
    }

    fn is_closing(&self) -> bool {
        self.closing.borrow().is_some()
    }

    /// Waits until the session ends.
    pub(super) async fn closed(&self) {
        let _ = self.closing.subscribe().wait_for(Option::is_some).await;
    }

    /// Sends a frame with a new sequence number, and waits for its reply.
    pub(super) async fn request(&self, frame: impl FnOnce(u64) -> Frame) -> CallReply {
        let (seq, reply) = self.register_call().map_err(|reason| Failure::busy(&reason))?;
        self.send(&frame(seq)).map_err(Failure::unavailable)?;
        reply.await.map_err(|_| Failure::unavailable("the session ended before the response"))?
    }

    /// Queues a frame. Closes the session if the queue is full.
    pub(super) fn send(&self, frame: &Frame) -> Result<(), String> {
        let bytes = frame.encode().map_err(|error| error.to_string())?;
        let len = bytes.len();
        if self.queued_bytes.fetch_add(len, Ordering::Relaxed) + len > MAX_QUEUED_BYTES {
            return Err(self.close_on_overflow());
        }
        match self.queue.try_send(bytes) {
            Ok(()) => Ok(()),
            Err(mpsc::error::TrySendError::Full(_)) => Err(self.close_on_overflow()),
            Err(mpsc::error::TrySendError::Closed(_)) => Err("the session has ended".to_owned()),
        }
    }

    fn close_on_overflow(&self) -> String {
        let reason = "the peer does not read from the connection".to_owned();
        self.close(reason.clone());
        reason
    }

    /// Ends the session. Only the first reason is kept.
    pub(super) fn close(&self, reason: String) {
        self.closing.send_if_modified(|closing| {
            let first = closing.is_none();
            closing.get_or_insert(reason);
            first
        });
    }

    /// Allocates a sequence number and a reply channel for a call.
    pub(super) fn register_call(&self) -> Result<(u64, oneshot::Receiver<CallReply>), String> {
        let mut calls = self.calls.lock();
        calls.retain(|_, reply| !reply.is_closed());
        if calls.len() >= MAX_OUTGOING_CALLS {
            return Err(format!("{MAX_OUTGOING_CALLS} calls to {} are already waiting", self.node.short()));
        }
        let seq = self.next_call.fetch_add(1, Ordering::Relaxed);
        let (reply, receiver) = oneshot::channel();
        calls.insert(seq, reply);
        Ok((seq, receiver))
    }
}

/// All sessions.
#[derive(Debug, Default)]
pub(super) struct Registry {
    sessions: Mutex<BTreeMap<NodeId, Arc<Session>>>,
    /// Held while a session is added or removed and its event is sent, so that events stay in order.
    pub(super) event_order: Mutex<()>,
}

impl Registry {
    pub(super) fn get(&self, node: &NodeId) -> Option<Arc<Session>> {
        self.sessions.lock().get(node).cloned()
    }

    pub(super) fn all(&self) -> Vec<Arc<Session>> {
        self.sessions.lock().values().cloned().collect()
    }

    /// Adds a session and returns the one that it replaces.
    ///
    /// Of two connections to the same process, the one dialled by the smaller node id wins. A newer
    /// connection also wins if the same side dialled both, or if the peer has restarted. A direct connection
    /// wins over a relayed one.
    pub(super) fn admit(
        &self,
        local_node: NodeId,
        session: &Arc<Session>,
        max_sessions: usize,
    ) -> Result<Option<Arc<Session>>, Refusal> {
        let mut sessions = self.sessions.lock();
        match sessions.get(&session.node) {
            None if sessions.len() >= max_sessions => return Err(Refusal::Full),
            None => {}
            Some(old) if old.is_retired.load(Ordering::Relaxed) => {}
            Some(old) => {
                let dialled_by_smaller = session.dialled == (local_node < session.node);
                let same_dialler = old.dialled == session.dialled;
                let wins = match (old.is_relayed(), session.is_relayed()) {
                    (true, false) => true,
                    (false, true) => false,
                    (true, true) if old.established_at.elapsed() > SIMULTANEOUS_DIALS => true,
                    _ => same_dialler || dialled_by_smaller,
                };
                if old.boot_id == session.boot_id && !wins {
                    return Err(Refusal::Duplicate);
                }
            }
        }
        Ok(sessions.insert(session.node, session.clone()))
    }

    /// Returns whether this session has neither ended nor been replaced.
    pub(super) fn is_up(&self, session: &Arc<Session>) -> bool {
        self.sessions.lock().get(&session.node).is_some_and(|registered| Arc::ptr_eq(registered, session))
    }

    /// Removes a session. Returns false if it was replaced already.
    pub(super) fn remove(&self, session: &Arc<Session>) -> bool {
        let mut sessions = self.sessions.lock();
        let registered = sessions.get(&session.node).is_some_and(|current| Arc::ptr_eq(current, session));
        if registered {
            sessions.remove(&session.node);
        }
        registered
    }
}
