//! Support for the Hugging Face hub.
//!
//! - `client/` queries the real hub, decides what each caller may read, and stores records for offline use.
//!   Imports of `hf://` URLs use it too.
//! - `server/` is the endpoint on `hub.listen`.
//! - `xet/` serves large files on the same port with the Xet protocol.
//!
//! The bytes of files are imported like those of any URL, with HTTP ranges and not with Xet. A file then
//! costs one rate-limited request (`remote/metered.rs`), and ranges fit the segments that nodes divide among
//! themselves. Xet would first need a token and a list of chunks for each file. Its chunks vary in size, so
//! neighbouring segments would fetch some of them twice. It would transfer less only for content that is
//! compressible, or shares chunks with another version.

pub(crate) mod client;
mod server;
mod xet;

use std::sync::Arc;

pub(crate) use server::{router, upstream_url};

use self::client::HubClient;
use crate::endpoint::Node;

/// The state that all requests to the hub endpoint share.
#[derive(Clone)]
pub(crate) struct Endpoint {
    pub(crate) node: Arc<dyn Node>,
    pub(crate) client: Arc<HubClient>,
    /// The URL of the real hub.
    pub(crate) upstream_url: String,
}
