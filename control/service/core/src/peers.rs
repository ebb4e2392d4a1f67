//! Sends one request to the control service of another member, through velod's sessions.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use velo_object::compat::Release;
use velo_object::{ErrorCode, Failure, FailureCode, NodeId};
use velo_peers::membership::Roster;
use velo_peers::messages::{self, PeerRequest, PeerResponse};
use velo_runtime::{boxed, now_ms};

use crate::metrics::Metrics;
use crate::velod::{Velod, VelodError};

/// Timeout of an ordinary request.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for pushing up to a thousand records.
pub const PUSH_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of a query for content.
pub const QUERY_TIMEOUT: Duration = Duration::from_millis(1500);

/// A failed request to another control service. The text for the node is from [`Roster::describe`].
#[derive(Debug, Clone, thiserror::Error)]
pub enum PeerError {
    /// velod is down, or cannot reach the peer.
    #[error("node {0} cannot be queried: {1}")]
    Unreachable(String, VelodError),
    /// The peer has refused the request.
    #[error("node {0} cannot be queried: {1}")]
    Refused(String, Failure),
    /// The response is malformed or of the wrong kind.
    #[error("node {0} sent an unexpected response")]
    Unexpected(String),
    /// The exchange of names has failed.
    #[error("cannot exchange names with node {0}: {1}")]
    Names(String, velo_paxos::CallError),
    /// This node's certificate has expired.
    #[error("node {0} cannot be queried: the certificate of this node has expired and is being renewed")]
    Expired(String),
    /// The peer runs this version, which is too old.
    #[error("node {0} runs {1}, which does not work with {current}: upgrade it", current = Release::current())]
    Outdated(String, String),
}

impl PeerError {
    /// Returns the cause.
    pub fn code(&self) -> FailureCode {
        match self {
            Self::Refused(_, refusal) => refusal.code,
            Self::Unreachable(_, VelodError::Refused(error)) if error.code == ErrorCode::Limit => {
                FailureCode::Busy
            }
            Self::Unexpected(_) => FailureCode::Other,
            _ => FailureCode::Unavailable,
        }
    }

    /// Whether the peer, or the session with it, has no free slot for a request.
    pub fn is_busy(&self) -> bool {
        self.code() == FailureCode::Busy
    }
}

impl From<PeerError> for Failure {
    fn from(error: PeerError) -> Self {
        Self::new(error.code(), error)
    }
}

/// A client for the control services of other nodes.
#[derive(Clone)]
pub struct Peers {
    /// The id of this node.
    pub node: NodeId,
    /// Expiry time of this node's certificate.
    pub expires_ms: Arc<AtomicU64>,
    pub(crate) roster: Arc<Mutex<Roster>>,
    /// The connection to the data plane.
    pub velod: Velod,
    /// The counters of calls.
    pub metrics: Arc<Metrics>,
}

impl Peers {
    /// Sends a request and waits for the response.
    ///
    /// # Errors
    /// [`PeerError`].
    #[boxed]
    pub async fn request(
        &self,
        node: NodeId,
        request: &PeerRequest,
        timeout: Duration,
    ) -> Result<PeerResponse, PeerError> {
        self.check_release(node, timeout).await?;
        let deadline = Instant::now() + timeout;
        match self.exchange(node, request, timeout).await {
            // A session can end while its peer is healthy. A search would then miss its content, and a write its copy.
            Err(PeerError::Unreachable(..)) if request.may_be_repeated() && Instant::now() < deadline => {
                self.exchange(node, request, deadline - Instant::now()).await
            }
            result => result,
        }
    }

    /// Fails if a member runs 0.16.0, whose handshake equals that of 0.17.0.
    ///
    /// Its record may be from before an upgrade. So a member with an outdated record first gets a request that 0.16.0
    /// cannot decode. A member without a record passes, because it must be able to deliver one.
    pub(crate) async fn check_release(&self, node: NodeId, timeout: Duration) -> Result<(), PeerError> {
        let Some(version) = self.outdated_version(&node) else { return Ok(()) };
        match self.exchange(node, &PeerRequest::Tables([0; 32]), timeout).await {
            Err(PeerError::Refused(peer, Failure { code: FailureCode::Unsupported, .. })) => {
                Err(PeerError::Outdated(peer, version))
            }
            result => result.map(drop),
        }
    }

    /// Returns the version in a member's record, if that is too old.
    fn outdated_version(&self, node: &NodeId) -> Option<String> {
        let roster = self.roster.lock();
        let record = &roster.get(node)?.member.record;
        record.is_outdated().then(|| record.software_version().to_owned())
    }

    async fn exchange(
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
            let peer = self.roster.lock().describe(&node);
            match error.refusal() {
                Some(refusal) => PeerError::Refused(peer, refusal),
                None => PeerError::Unreachable(peer, error),
            }
        })?;
        messages::decode(&reply).map_err(|_| self.unexpected(node))
    }

    /// Returns the error for a response that is malformed or of the wrong kind. Locks the roster.
    pub fn unexpected(&self, node: NodeId) -> PeerError {
        PeerError::Unexpected(self.roster.lock().describe(&node))
    }
}
