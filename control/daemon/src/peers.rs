//! Sends one request to the control service of another member, through velod's sessions.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use velo_object::NodeId;
use velo_proto::membership::Roster;
use velo_proto::messages::{self, PeerRequest, PeerResponse};

use crate::metrics::Metrics;
use crate::now_ms;
use crate::velod::{Velod, VelodError};

/// Timeout of an ordinary request.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for pushing up to a thousand records.
pub(crate) const PUSH_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of a query for content.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_millis(1500);

/// A failed request to another control service.
#[derive(Debug, Clone, thiserror::Error)]
pub enum PeerError {
    /// velod is down, or cannot reach the peer. The text is from [`Roster::describe`].
    #[error("node {0} cannot be queried: {1}")]
    Unreachable(String, VelodError),
    /// The response is malformed or of the wrong kind.
    #[error("node {} sent an unexpected response", .0.short())]
    Unexpected(NodeId),
    /// The exchange of names has failed.
    #[error("cannot exchange names with node {}: {}", .0.short(), .1)]
    Names(NodeId, velo_names::CallError),
    /// This node's certificate has expired.
    #[error("node {0} cannot be queried: the certificate of this node has expired and is being renewed")]
    Expired(String),
}

impl PeerError {
    /// Whether the peer is alive, but has no free slot for a request.
    pub(crate) fn is_busy(&self) -> bool {
        matches!(self, Self::Unreachable(_, VelodError::Refused(error))
            if error.code == velo_socket::ErrorCode::Denied && error.message.contains("busy"))
    }
}

/// A client for the control services of other nodes.
#[derive(Clone)]
pub(crate) struct Peers {
    pub(crate) node: NodeId,
    /// Expiry time of this node's certificate.
    pub(crate) expires_ms: Arc<AtomicU64>,
    pub(crate) roster: Arc<Mutex<Roster>>,
    pub(crate) velod: Velod,
    pub(crate) metrics: Arc<Metrics>,
}

impl Peers {
    /// Sends a request and waits for the response.
    ///
    /// # Errors
    /// [`PeerError`].
    pub(crate) async fn request(
        &self,
        node: NodeId,
        request: &PeerRequest,
        timeout: Duration,
    ) -> Result<PeerResponse, PeerError> {
        if node != self.node && self.expires_ms.load(Ordering::Relaxed) <= now_ms() {
            return Err(PeerError::Expired(self.roster.lock().describe(&node)));
        }
        self.metrics.calls_sent.inc();
        let payload = messages::encode(request);
        let reply = self.velod.call(node, payload, timeout).await;
        let reply = reply.map_err(|error| {
            self.metrics.calls_failed.inc();
            PeerError::Unreachable(self.roster.lock().describe(&node), error)
        })?;
        messages::decode(&reply).map_err(|_| PeerError::Unexpected(node))
    }
}
