//! The state that the requests of one client to a server share.
//!
//! A server may be a load balancer. The first node that responds names itself in [`NODE_HEADER`], and the client repeats
//! that value, so that other nodes pass its requests on. They respond with the status 421 if that node is gone.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use ureq::http::{HeaderMap, HeaderValue};

use crate::server::Server;

/// The header that identifies the process of a node.
pub const NODE_HEADER: &str = "velo-node";
/// The header with the remaining seconds of a token that should be rotated.
pub const EXPIRY_HEADER: &str = "velo-token-expires-in";

#[derive(Debug, Clone, Default)]
pub(crate) struct Session {
    node: Arc<Mutex<Option<HeaderValue>>>,
    /// Whether the caller has state on that node, so that no other can take its place.
    pub(crate) is_bound: bool,
    pub(crate) token_file: Option<PathBuf>,
    pub(crate) expires_in: Arc<OnceLock<Duration>>,
}

/// Parses a header with a number of seconds.
pub(crate) fn seconds(headers: &HeaderMap, name: &str) -> Option<Duration> {
    headers.get(name)?.to_str().ok()?.parse().ok().map(Duration::from_secs)
}

impl Session {
    pub(crate) fn new(server: &Server) -> Self {
        Self { token_file: server.token_file.clone(), ..Self::default() }
    }

    pub(crate) fn bound(&self) -> Self {
        Self { node: Arc::default(), is_bound: true, ..self.clone() }
    }

    pub(crate) fn node(&self) -> MutexGuard<'_, Option<HeaderValue>> {
        self.node.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the present token of the file, unless that is just being replaced.
    pub(crate) fn renewed_token(&self) -> Option<String> {
        Server::find_token(&String::from_utf8_lossy(&std::fs::read(self.token_file.as_ref()?).ok()?))
    }

    pub(crate) fn handle_response(&self, headers: &HeaderMap) {
        if let Some(node) = headers.get(NODE_HEADER) {
            self.node().get_or_insert_with(|| node.clone());
        }
        if let Some(remaining) = seconds(headers, EXPIRY_HEADER) {
            self.expires_in.get_or_init(|| remaining);
        }
    }
}
