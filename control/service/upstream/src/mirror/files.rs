//! Serves a file by its digest, also while it is being imported.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use velo_http_server::ApiError;
use velo_http_server::content::response_head;
use velo_object::{BlobId, ErrorCode};
use velo_origin_client::health::Health;
use velo_origin_client::{current_delay, server};
use velo_peers::mirror::{Checksum, DocumentMethod, DocumentRequest};
use velo_peers::payloads::{SourceFile, Version};
use velo_runtime::boxed;

use super::error::MirrorError;
use super::{Mirror, while_velod_responds};
use crate::imports::{self, MIRROR_REQUEST_BYTES};

/// Time for which a server's support of ranges is remembered.
const RANGES_MAX_AGE_S: u32 = 86_400;
/// Time for which a file passes through after the store had no room for it.
const UNSTORABLE_TIME: Duration = Duration::from_mins(5);
/// Interval between checks of whether a download is hopeless. A search for holders takes less.
const FAILURE_CHECK_INTERVAL: Duration = Duration::from_secs(3);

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

impl Mirror {
    /// Describes a file for an import. For a large file, it finds out whether nodes can share the download.
    #[boxed]
    pub async fn source(&self, file: &MirroredFile) -> SourceFile {
        let mut source = file.source();
        if source.size_bytes > Some(MIRROR_REQUEST_BYTES) {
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

    /// Returns whether this node knows the file's blob. The cluster may have evicted it since.
    #[boxed]
    pub async fn knows_file(&self, file: &MirroredFile) -> bool {
        self.imports.mappings.get(&file.source().key()).await.is_some()
    }

    /// Responds to a GET or HEAD, with ranges. The endpoint must have checked the caller's access. A file that the
    /// cluster cannot store or download passes through, so that the client gets it or upstream's own error.
    #[boxed]
    pub async fn serve_file(
        &self,
        file: &MirroredFile,
        method: &Method,
        headers: &HeaderMap,
    ) -> Result<Response, MirrorError> {
        let key = file.source().key();
        let url = file.url.as_str();
        let pass =
            || self.pass_read((url, file.authorization.as_deref()), (method, headers), Some(&file.checksum));
        let is_unstorable = self.unstorable.lock().get(&key).is_some_and(|at| at.elapsed() < UNSTORABLE_TIME);
        if is_unstorable {
            return pass().await;
        }
        let error = tokio::select! {
            result = Box::pin(self.serve_stored(file, method, headers)) => match result {
                Err(error) if error.code != ErrorCode::Mismatch.name() => error,
                result => return Ok(result?),
            },
            () = self.until_download_fails(file) => return pass().await,
        };
        if error.code == ErrorCode::Full.name() {
            self.unstorable.lock().insert(key, Instant::now());
        }
        tracing::debug!(error = error.message, "a mirror passes a file through");
        pass().await.map_err(|_| error.into())
    }

    /// Returns when a file that no node has waits for retries at a server that is known to fail.
    async fn until_download_fails(&self, file: &MirroredFile) {
        let health = Health::of(&file.url, file.authorization.as_ref());
        let host = server(&file.url);
        loop {
            tokio::time::sleep(FAILURE_CHECK_INTERVAL).await;
            let is_failing = health.is_down() || health.pause().is_some();
            if is_failing && current_delay(&host).is_some() && !self.knows_file(file).await {
                return;
            }
        }
    }

    async fn serve_stored(
        &self,
        file: &MirroredFile,
        method: &Method,
        headers: &HeaderMap,
    ) -> Result<Response, ApiError> {
        // The ETag must not change when the blob's id becomes known.
        let head = |size_bytes| response_head(headers, BlobId::from_bytes(file.source().key()), size_bytes);
        let size_bytes = match file.size_bytes {
            // The range depends on the size.
            None if headers.contains_key(header::RANGE) => self.open(file, 0..u64::MAX).await?.0,
            size_bytes => size_bytes,
        };
        let range = match size_bytes.map(head) {
            Some((_, Some(range))) if method != Method::HEAD && !range.is_empty() => range,
            Some((response, _)) => return Ok(response),
            None => 0..u64::MAX,
        };
        let (found_bytes, body) = self.open(file, range.clone()).await?;
        // A response that began without a size cannot be a range.
        let is_whole = size_bytes.is_none() && headers.contains_key(header::RANGE);
        let (mut response, _) = match size_bytes.or(found_bytes).filter(|_| !is_whole).map(head) {
            Some((response, None)) => return Ok(response),
            Some(head) => head,
            None => Default::default(),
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

    /// Waits until the first byte of a range can be sent, so that an earlier failure gets an error status. The download
    /// continues if the client disconnects, because clients retry.
    async fn open(
        &self,
        file: &MirroredFile,
        range: Range<u64>,
    ) -> Result<(Option<u64>, imports::Body), ApiError> {
        let read = async {
            let mut source = file.source();
            let token = file.authorization.clone();
            let stored = self.imports.mappings.get(&source.key()).await;
            if !matches!(stored, Some((mapping, _)) if self.peers.velod.has(mapping.blob).await.unwrap_or(false))
            {
                source = self.source(file).await;
                let imports = Arc::clone(&self.imports);
                let source = source.clone();
                let token = token.clone();
                velo_runtime::spawn(async move { imports.fetch(&source, token.as_deref()).await });
            }
            self.imports.read(&self.content, (&source, token.as_deref()), range).await
        };
        // A client would take a 404 or 403 for upstream's decision.
        let read = while_velod_responds(&self.peers.velod, Box::pin(read)).await?;
        read.map_err(|failure| ApiError { status: StatusCode::BAD_GATEWAY, ..failure.error })
    }
}
