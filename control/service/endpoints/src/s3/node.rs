//! The interface between the S3 endpoint and the node.

use std::sync::Arc;

use async_trait::async_trait;
use velo_core::velod::{Velod, VelodError};
use velo_http_server::Node;
use velo_http_server::incoming::Incoming;
use velo_object::SizedBlob;
use velo_origin_client::{Bucket, RemoteError};
use velo_peers::payloads::SourceFile;

use crate::uploads::Uploads;

/// The operations for buckets and uploads that the S3 endpoint needs in addition to [`Node`].
#[async_trait]
pub trait S3Node: Node {
    /// Returns the client that stores uploads.
    fn velod(&self) -> &Velod;

    /// Returns the space for unfinished uploads.
    fn incoming(&self) -> &Incoming;

    /// Opens a bucket with the node's credentials. Returns `None` if it needs SSE-C or S3 Express.
    fn bucket(&self, name: &str) -> Result<Option<Arc<Bucket>>, RemoteError>;

    /// Records the content of an object that was written through this node, so that it need not be
    /// downloaded.
    async fn record_upload(&self, object: &SourceFile, content: SizedBlob) -> Result<(), VelodError>;

    /// Returns the objects of the bucket `velo`.
    fn uploads(&self) -> &Arc<Uploads>;
}
