//! The table of established sessions, and the tie-break between two connections to the same node.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Instant, SystemTime};

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use velo_fabric::tcp::plain::StreamReplayWindow;
use velo_object::NodeId;

use super::CallReply;
use super::wire::{Frame, Refusal};

/// Limits of the send queue of one session.
pub(super) const MAX_QUEUED_FRAMES: usize = 4096;
const MAX_QUEUED_BYTES: usize = 32 << 20;
/// Maximum number of outstanding calls to one peer.
const MAX_OUTGOING_CALLS: usize = 256;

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
    /// Whether the peer serves coded reads.
    pub(super) supports_coding: bool,
    pub(super) established_at: Instant,
    /// Expiry time of the peer's certificate.
    pub(super) expires: SystemTime,
    pub(super) queue: mpsc::Sender<Vec<u8>>,
    pub(super) queued_bytes: AtomicUsize,
    pub(super) closing: watch::Sender<Option<String>>,
    pub(super) calls: Mutex<HashMap<u64, oneshot::Sender<CallReply>>>,
    pub(super) next_call: AtomicU64,
    pub(super) next_stream: AtomicU64,
    pub(super) seen_streams: Mutex<StreamReplayWindow>,
}

impl Session {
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
    /// connection also wins if the same side dialled both, or if the peer has restarted.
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
            Some(old) => {
                let dialled_by_smaller = session.dialled == (local_node < session.node);
                let same_dialler = old.dialled == session.dialled;
                if old.boot_id == session.boot_id && !same_dialler && !dialled_by_smaller {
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
