//! Serves a file by its digest, also while it is being imported.
//!
//! Package managers and container runtimes give up on a silent connection, so a response cannot wait for a
//! long import. It starts with unverified bytes. When the file has matched its digest, the bytes that were
//! sent are compared with it. Only then does the rest follow, which is at least one byte.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use tokio::task::{JoinError, JoinHandle};
use velo_object::BlobId;
use velo_proto::mirror::{Checksum, DocumentMethod, DocumentRequest};
use velo_proto::payloads::{SourceFile, Version};
use velo_serving::ApiError;
use velo_serving::content::{as_blob, chunks, response_head};
use velo_serving::reader::OpenBlob;
use velo_serving::sendfile::SendfileQueue;

use super::error::MirrorError;
use super::{Mirror, while_velod_responds};
use crate::imports::{ArrivingFile, segments};

/// Time for which a response waits for the verified file before it starts without it.
const STREAM_AFTER: Duration = Duration::from_secs(1);
/// Time for which a server's support of ranges is remembered.
const RANGES_MAX_AGE_S: u32 = 86_400;

/// A file of a registry or an index.
#[derive(Clone)]
pub struct MirroredFile {
    /// The file's upstream URL.
    pub url: String,
    /// The expected digest.
    pub checksum: Checksum,
    /// The size, if it is known.
    pub size_bytes: Option<u64>,
    /// The `Authorization` header for the file's server.
    pub authorization: Option<String>,
    /// See [`Version::Mirrored`].
    pub scope: String,
}

impl MirroredFile {
    fn source(&self) -> SourceFile {
        let version = Version::Mirrored { scope: self.scope.clone(), checksum: self.checksum.clone() };
        SourceFile { url: self.url.clone(), version, size_bytes: self.size_bytes, ranges: true, part: None }
    }
}

type Chunks = BoxStream<'static, io::Result<Bytes>>;

/// A running import. It continues if its client disconnects, because clients retry.
struct Arrival {
    import: JoinHandle<Result<OpenBlob, ApiError>>,
    unverified: ArrivingFile,
    /// The size that the response announces.
    size_bytes: Option<u64>,
}

enum Content {
    Verified(OpenBlob),
    Arriving(Box<Arrival>),
}

/// Reports all failures of an import as 502: a client would take a 404 or 403 for upstream's decision.
fn imported(joined: Result<Result<OpenBlob, ApiError>, JoinError>) -> Result<OpenBlob, ApiError> {
    let status = StatusCode::BAD_GATEWAY;
    joined.map_err(|error| ApiError::new(status, "io", error))?.map_err(|error| ApiError { status, ..error })
}

impl Mirror {
    /// Describes a file for an import. For a large file, it finds out whether nodes can share the download.
    pub async fn source(&self, file: &MirroredFile) -> SourceFile {
        let mut source = file.source();
        if segments(&source).is_some() {
            let probe = DocumentRequest {
                url: file.url.clone(),
                authorization: file.authorization.clone(),
                method: DocumentMethod::FirstByte,
                max_age_s: RANGES_MAX_AGE_S,
                ..DocumentRequest::default()
            };
            source.ranges =
                self.document(&probe).await.is_ok_and(|probe| probe.header("content-range").is_some());
        }
        source
    }

    /// Responds to a GET or HEAD, with ranges. The endpoint must have checked the caller's access.
    pub async fn serve_file(
        &self,
        file: &MirroredFile,
        method: &Method,
        headers: &HeaderMap,
    ) -> Result<Response, MirrorError> {
        // The ETag must not change when the blob's id becomes known.
        let head = |size_bytes| response_head(headers, BlobId::from_bytes(file.source().key()), size_bytes);
        let offset = match file.size_bytes.map(head) {
            Some((_, Some(range))) if method != Method::HEAD => range.start,
            Some((response, _)) => return Ok(response),
            None => 0,
        };
        let content = while_velod_responds(&self.peers.velod, Box::pin(self.open(file, offset))).await??;
        let size_bytes = match &content {
            Content::Verified(blob) => Some(blob.size),
            Content::Arriving(arrival) => arrival.size_bytes,
        };
        let (mut response, range) = size_bytes.map_or_else(|| (Response::default(), Some(0..u64::MAX)), head);
        let Some(range) = range else { return Ok(response) };
        let body = match content {
            Content::Verified(blob) => chunks(blob, range, SendfileQueue::current()).boxed(),
            Content::Arriving(arrival) => arrival.into_chunks(range, SendfileQueue::current()),
        };
        // The server drops the body of a response to HEAD.
        let body =
            futures_util::stream::try_unfold((body, self.peers.clone()), |(mut body, peers)| async move {
                let next = while_velod_responds(&peers.velod, body.try_next()).await;
                let chunk = next.unwrap_or_else(|error| Err(io::Error::other(error.message)));
                let chunk =
                    chunk.inspect_err(|error| tracing::warn!(%error, "a mirror ends a response early"))?;
                peers.metrics.mirror_served_bytes.inc_by(chunk.as_ref().map_or(0, Bytes::len) as u64);
                io::Result::Ok(chunk.map(|chunk| (chunk, (body, peers))))
            });
        *response.body_mut() = Body::from_stream(body);
        Ok(response)
    }

    /// Waits until the byte at `offset` can be sent, so that an earlier failure gets an error status.
    async fn open(&self, file: &MirroredFile, offset: u64) -> Result<Content, ApiError> {
        if let Some((mapping, _)) = self.imports.mappings.get(&file.source().key()).await
            && let Some(blob) = self.content.open_local(mapping.blob).await
        {
            return Ok(Content::Verified(blob));
        }
        let (source, token) = (self.source(file).await, file.authorization.clone());
        let (imports, content) = (Arc::clone(&self.imports), Arc::clone(&self.content));
        let mut unverified =
            ArrivingFile::new(Arc::clone(&imports), self.peers.clone(), source.clone(), token.clone());
        let mut import = tokio::spawn(async move {
            let mapping = imports.in_flight.fetch(&source, token.as_deref(), &AtomicU64::new(0)).await?;
            content.open_at(as_blob(mapping.blob), Some(mapping.size_bytes), offset).await
        });
        let first_bytes = async {
            tokio::time::sleep(STREAM_AFTER).await;
            unverified.read(offset).await
        };
        let size_bytes = tokio::select! {
            joined = &mut import => return imported(joined).map(Content::Verified),
            arrived = first_bytes => arrived.file_bytes,
        };
        Ok(Content::Arriving(Box::new(Arrival { import, unverified, size_bytes })))
    }
}

impl Arrival {
    /// Streams a range that is not empty.
    fn into_chunks(self, range: Range<u64>, queue: Option<SendfileQueue>) -> Chunks {
        let parts = futures_util::stream::try_unfold(Some((self, blake3::Hasher::new())), move |state| {
            let (range, queue) = (range.clone(), queue.clone());
            async move {
                let Some((mut arrival, mut sent)) = state else { return io::Result::Ok(None) };
                let position = range.start + sent.count();
                let allowed_bytes = range.end.saturating_sub(position + 1);
                let mut bytes = tokio::select! {
                    biased;
                    joined = &mut arrival.import => {
                        let blob = imported(joined).map_err(|error| io::Error::other(error.message))?;
                        let blob = Arc::new(blob);
                        confirm(&blob, arrival.size_bytes, range.start..position, sent.finalize()).await?;
                        let rest = position..range.end.min(blob.size);
                        return Ok(Some((chunks(blob, rest, queue).boxed(), None)));
                    }
                    arrived = arrival.unverified.read(position), if allowed_bytes > 0 => arrived.bytes,
                };
                bytes.truncate(usize::try_from(allowed_bytes).unwrap_or(usize::MAX));
                sent.update(&bytes);
                Ok(Some((
                    futures_util::stream::iter([Ok(Bytes::from(bytes))]).boxed(),
                    Some((arrival, sent)),
                )))
            }
        });
        parts.try_flatten().boxed()
    }
}

/// Checks that the sent bytes belong to the verified file. They may come from a download that has failed.
async fn confirm(
    blob: &Arc<OpenBlob>,
    announced_bytes: Option<u64>,
    sent: Range<u64>,
    sent_hash: blake3::Hash,
) -> io::Result<()> {
    if sent.end <= blob.size && announced_bytes.is_none_or(|size| size == blob.size) {
        let (mut verified, mut hasher) =
            (chunks(Arc::clone(blob), sent, None).boxed(), blake3::Hasher::new());
        while let Some(chunk) = verified.try_next().await? {
            hasher.update(&chunk);
        }
        if hasher.finalize() == sent_hash {
            return Ok(());
        }
    }
    Err(io::Error::other(format!("the response began with a damaged download of {}", blob.blob)))
}
