//! The endpoint for clients of the Hugging Face hub.
//!
//! - `velo_upstream::hub` queries the real hub, and decides what each caller may read.
//! - `server/` is the endpoint on `hub.listen`.
//! - `xet/` serves large files on the same port with the Xet protocol.
//!
//! The bytes of files are imported like those of any URL, with HTTP ranges and not with Xet. A file then
//! costs one rate-limited request (see `velo-remote`), and ranges fit the segments that nodes divide among
//! themselves. Xet would first need a token and a list of chunks for each file. Its chunks vary in size, so
//! neighbouring segments would fetch some of them twice. It would transfer less only for content that is
//! compressible, or shares chunks with another version.

mod server;
mod xet;

use std::sync::Arc;

pub use server::{router, upstream_url};

use velo_serving::Node;
use velo_upstream::hub::HubClient;

/// The state that all requests to the hub endpoint share.
#[derive(Clone)]
pub struct Endpoint {
    pub(crate) node: Arc<dyn Node>,
    pub(crate) client: Arc<HubClient>,
    /// The URL of the real hub.
    pub(crate) upstream_url: String,
}
