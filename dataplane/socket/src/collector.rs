//! The requests that delete content. Only the collector sends them.
//!
//! Other crates cannot construct these variants of [`Request`], and [`Client`] has no method for them:
//!
//! ```compile_fail,E0639
//! let request = velo_socket::Request::Evict { blobs: Vec::new() };
//! ```
//!
//! A job frees what it has added with [`Client::release_added`]. A command that removes content on the user's request
//! calls [`remove`]. All other deletions are decided in velo-control, whose collector alone can send a [`Deletion`].

use velo_object::{BlobId, ObjectId};

use crate::client::unexpected;
use crate::{Claim, Client, ClientError, Request, Response};

/// A decision of the collector. velod never deletes what a pin or a hold needs.
#[derive(Debug, Clone)]
pub enum Deletion {
    /// [`Request::Evict`].
    Cache(Vec<BlobId>),
    /// [`Request::EvictDrafts`].
    Drafts,
    /// [`Request::Erase`].
    Traces(Vec<BlobId>),
    /// [`Request::Free`].
    Root {
        /// The blob or tree.
        root: ObjectId,
        /// The claims to release.
        claims: Vec<Claim>,
        /// The files that stay as cache.
        kept: Vec<BlobId>,
    },
}

impl Deletion {
    /// Returns the request for the collector's connection.
    pub fn into_request(self) -> Request {
        match self {
            Self::Cache(blobs) => Request::Evict { blobs },
            Self::Drafts => Request::EvictDrafts {},
            Self::Traces(blobs) => Request::Erase { blobs },
            Self::Root { root, claims, kept } => Request::Free { root, claims, kept },
        }
    }
}

/// Removes a root as `velo rm ID` does, without velo-control. Returns three counts: blobs removed, bytes freed, and
/// blobs kept for other owners.
///
/// # Errors
/// [`ClientError`].
pub fn remove(velod: &mut Client, root: ObjectId) -> Result<(u64, u64, u64), ClientError> {
    match velod.call(&Request::Remove { root }, &[])?.0 {
        Response::Removed { blobs, bytes, kept } => Ok((blobs, bytes, kept)),
        other => Err(unexpected(other)),
    }
}
