//! Building blocks for HTTP endpoints: the server, access control, errors, and response bodies with ranges.
//!
//! An *endpoint* (`velo-endpoints`) serves a foreign protocol on its own port. Those for the hub and S3 see
//! the node only through a trait, usually [`Node`], which the daemon's `ports.rs` implements. The mirrors and
//! the node's own API use the same building blocks.
#![forbid(unsafe_code)]

pub mod buffer;
pub mod caller;
mod connection;
pub mod content;
pub mod error;
pub mod fair;
pub mod flows;
mod gate;
pub mod guard;
pub mod incoming;
mod open_files;
mod peer;
pub mod pending;
pub mod range;
pub mod reader;
pub mod sendfile;
mod serve;
mod stall;
mod tables;
mod tls;
mod tunnel;

use std::ops::Deref;

use async_trait::async_trait;
use velo_object::SizedBlob;
use velo_peers::payloads::SourceFile;
use velo_peers::refs::Refs;

pub use caller::Caller;
pub use error::ApiError;
pub use gate::Gate;
pub use guard::HostNames;
pub use reader::ContentReader;
pub use serve::{serve, serve_unix};
pub use stall::{MIRROR_STALL_TIMEOUT, STALL_TIMEOUT};
pub use tls::Tls;
pub use tunnel::{TunnelEntry, TunnelExit};

/// Returns the base URL under which the client reached this node, directly or through a proxy.
pub fn base_url(headers: &axum::http::HeaderMap) -> String {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let scheme = if text("x-forwarded-proto") == "https" { "https" } else { "http" };
    format!("{scheme}://{}", text("host"))
}

/// The operations of a node that a caching endpoint needs. None of them checks the caller's permissions.
#[async_trait]
pub trait Node: Send + Sync {
    /// Returns the reader for blobs and trees.
    fn content(&self) -> &ContentReader;

    /// Locks the names of the cluster for reading.
    fn names(&self) -> Box<dyn Deref<Target = Refs> + '_>;

    /// Makes the names with this prefix contain their S3 uploads.
    async fn publish_uploads(&self, prefix: &str);

    /// Derives a secret from the node's key. It stays the same after a restart.
    fn secret(&self, purpose: &str) -> [u8; 32];

    /// Returns the content of an external file, if this node knows that it has been imported.
    async fn imported(&self, file: &SourceFile) -> Option<SizedBlob>;

    /// Downloads an external file once for the whole cluster. `token` is the bearer token for its server.
    async fn import(&self, file: &SourceFile, token: Option<&str>) -> Result<SizedBlob, ImportFailure>;

    /// Reads a range of an external file, and downloads what that needs. The range must not be empty. Returns once its
    /// first byte can be sent.
    async fn read(
        &self,
        file: &SourceFile,
        token: Option<&str>,
        range: std::ops::Range<u64>,
    ) -> Result<futures_util::stream::BoxStream<'static, std::io::Result<axum::body::Bytes>>, ImportFailure>;
}

/// The error of [`Node::import`] and [`Node::read`].
#[derive(Debug)]
pub struct ImportFailure {
    /// The response for the client.
    pub error: ApiError,
    /// Whether the server was unreachable or busy, so that a retry may succeed.
    pub is_transient: bool,
    /// Whether the file has been replaced by another version.
    pub is_changed: bool,
}

impl From<ApiError> for ImportFailure {
    fn from(error: ApiError) -> Self {
        Self { error, is_transient: false, is_changed: false }
    }
}
