//! The endpoint for clients of the Hugging Face hub.
//!
//! - `velo_upstream::hub` queries the real hub, and decides what each caller may read.
//! - `server/` is the endpoint on `hub.listen`.
//! - `xet/` serves large files on the same port with the Xet protocol.
//!
//! The bytes of files are imported like those of any URL, with HTTP ranges and not with Xet. A file then
//! costs one rate-limited request (see `velo-origin-client`), and ranges fit the pieces that nodes divide among
//! themselves. Xet would first need a token and a list of chunks for each file. Its chunks vary in size, so
//! neighbouring runs would fetch some of them twice. It would transfer less only for content that is
//! compressible, or shares chunks with another version.

mod server;
mod xet;

use std::sync::Arc;

use velo_http_server::Node;
use velo_upstream::hub::HubClient;

pub use server::{refusal_response, router, upstream_url};

/// The state that all requests to the hub endpoint share.
#[derive(Clone)]
pub struct Endpoint {
    /// The local node.
    pub node: Arc<dyn Node>,
    /// The client for the real hub.
    pub client: Arc<HubClient>,
    /// The URL of the real hub.
    pub upstream_url: String,
}
