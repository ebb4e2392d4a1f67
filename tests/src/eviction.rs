//! Deletes cache as a full store would, without asking the collector.

use velo_object::BlobId;
use velo_socket::collector::Deletion;
use velo_socket::{Client, ClientError, Response};

/// Eviction through the local socket.
pub trait Evict {
    /// Returns three counts: blobs removed, bytes freed, and blobs kept.
    ///
    /// # Errors
    /// [`ClientError`].
    fn evict(&mut self, blobs: Vec<BlobId>) -> Result<(u64, u64, u64), ClientError>;
}

impl Evict for Client {
    fn evict(&mut self, blobs: Vec<BlobId>) -> Result<(u64, u64, u64), ClientError> {
        match self.call(&Deletion::Cache(blobs).into_request(), &[])?.0 {
            Response::Removed { blobs, bytes, kept } => Ok((blobs, bytes, kept)),
            other => panic!("unexpected response: {other:?}"),
        }
    }
}
