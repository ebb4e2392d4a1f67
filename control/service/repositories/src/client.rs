//! Sends repository requests to other nodes.

use std::time::Duration;

use velo_core::peers::Peers;
use velo_object::{Failure, NodeId};
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_peers::payloads::{RepositoryRequest, RepositoryResponse};

/// Timeout of requests that make the primary write to its log.
pub(super) const LOG_WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// A client of the repository service of other nodes.
pub(super) struct Client {
    peers: Peers,
}

impl Client {
    pub(super) fn new(peers: Peers) -> Self {
        Self { peers }
    }

    pub(super) async fn request(
        &self,
        node: NodeId,
        request: RepositoryRequest,
        timeout: Duration,
    ) -> Result<RepositoryResponse, Failure> {
        match self.peers.request(node, &PeerRequest::Repository(request), timeout).await? {
            PeerResponse::Repository(RepositoryResponse::Refused(reason)) => Err(reason),
            PeerResponse::Repository(response) => Ok(response),
            _ => Err(self.peers.unexpected(node).into()),
        }
    }
}
