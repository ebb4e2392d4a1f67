//! Messages with which a node without a route to a server has a URL listed by another member.
//!
//! The caller repeats its request until it has all pages. The source and the listing are JSON documents, so that
//! they can gain fields. `imports/egress.rs` in velo-control defines them.

use serde::{Deserialize, Serialize};

/// Maximum size of a source, and of one page.
pub const MAX_PAGE_BYTES: usize = 1 << 20;

/// Starts or polls a listing.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ListRequest {
    /// A random number that identifies the listing.
    pub ticket: u64,
    /// The URL with its credentials and filter.
    pub source: String,
    /// Number of bytes that the caller has received.
    pub offset: u64,
}

/// The response to a [`ListRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ListResponse {
    /// The listing is not ready.
    Pending,
    /// The callee cannot connect to the server either.
    NoRoute {
        /// A member that could.
        reader: Option<velo_object::NodeId>,
    },
    /// The bytes from the requested offset.
    Page {
        /// At most [`MAX_PAGE_BYTES`].
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
        /// Whether the listing ends here.
        is_last: bool,
    },
}
