//! Assembles a large file from segments. Each segment is a blob, and is downloaded by its own node.
//!
//! So all nodes read a file together, segments spread while the rest is still being read, and the failure of
//! a node costs little. Every node that wants the file joins the segments in order as they arrive. At the end
//! its id is known, and its digest must match the one that the server gives. Only then can the file be read.
//!
//! Segments are blobs so that they are verified, spread and resumed like all others. In return, a node writes
//! a large file twice, and keeps its segments for two minutes for later readers.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use velo_core::cluster::Cluster;
use velo_core::velod::{Velod, VelodError};
use velo_object::BlobId;
use velo_proto::payloads::SourceFile;
use velo_proto::readers::{Key, READ_AHEAD_SEGMENTS};
use velo_proto::signed::Signed;
use velo_remote::{Chunks, PipeWriter, RemoteError};
use velo_socket::ErrorCode;

use super::ImportError;
use super::dispatch::Dispatcher;
use super::mapping::{Mapping, Mappings};
use super::pull::Puller;
use super::spool::read_range;
use super::url_secrets::move_secrets_to_token;

/// Number of segments that a single node fetches ahead. It matches the node's concurrent downloads: more
/// would only delay a segment that a reader is waiting for.
const SINGLE_NODE_PREFETCH: usize = 3;
/// Maximum number of downloads of a segment whose holders disappear before it reaches this node.
const MAX_ATTEMPTS: usize = 4;
/// Size of one read from a segment.
const CHUNK_BYTES: u64 = 1 << 20;
/// Time for which segments stay available to other nodes after assembly.
const SEGMENT_RETENTION: Duration = Duration::from_secs(120);
/// Maximum number of files that are assembled at once. It must be below the limit of concurrent ingests, or
/// their segments could never be ingested.
const MAX_CONCURRENT_FILES: usize = 8;

/// The segments of a file that have been joined so far.
#[derive(Debug, Default)]
struct Assembly {
    segments: Vec<BlobId>,
    keys: Vec<Key>,
    /// One attestation from each node that downloaded or cross-checked a segment. If any of these nodes is
    /// revoked, the file is downloaded again.
    attestations: Vec<Signed>,
}

impl Assembly {
    fn add(&mut self, segment: Mapping) {
        self.segments.push(segment.blob);
        self.keys.push(segment.file.key());
        for attestation in segment.attestations {
            if !self.attestations.iter().any(|existing| existing.signer == attestation.signer) {
                self.attestations.push(attestation);
            }
        }
    }
}

/// A local segment. It is opened as soon as it arrives, because the import of another file with the same
/// segment may delete it.
pub(super) struct OpenSegment {
    file: Arc<std::fs::File>,
    offset_bytes: u64,
    size_bytes: u64,
}

impl OpenSegment {
    /// Reads one chunk.
    pub(super) fn read(&self, start: u64) -> impl Future<Output = std::io::Result<Vec<u8>>> + use<> {
        let end = self.size_bytes.min(start + CHUNK_BYTES);
        read_range(Arc::clone(&self.file), self.offset_bytes + start..self.offset_bytes + end)
    }

    fn chunks(self) -> impl Stream<Item = Result<Bytes, ImportError>> + Send {
        futures_util::stream::iter((0..self.size_bytes).step_by(CHUNK_BYTES as usize))
            .then(move |start| self.read(start))
            .map_ok(Bytes::from)
            .map_err(|error| ImportError::Velod(VelodError::Down(error.to_string())))
    }
}

/// Joins the segments of large files.
pub(super) struct Assembler {
    velod: Velod,
    cluster: Arc<Cluster>,
    mappings: Arc<Mappings>,
    dispatcher: Arc<Dispatcher>,
    puller: Arc<Puller>,
    permits: Semaphore,
}

impl Assembler {
    pub(super) fn new(
        cluster: Arc<Cluster>,
        mappings: Arc<Mappings>,
        dispatcher: Arc<Dispatcher>,
        puller: Arc<Puller>,
    ) -> Arc<Self> {
        Arc::new(Self {
            velod: cluster.peers().velod,
            cluster,
            mappings,
            dispatcher,
            puller,
            permits: Semaphore::new(MAX_CONCURRENT_FILES),
        })
    }

    /// Fetches and joins the segments of a large file, unless a member already has the file.
    pub(super) async fn assemble(
        self: &Arc<Self>,
        file: &SourceFile,
        segments: impl Iterator<Item = SourceFile> + Send + 'static,
        token: Option<String>,
        done_bytes: &Arc<AtomicU64>,
    ) -> Result<Mapping, ImportError> {
        let (file, token) = &move_secrets_to_token(file, token.as_deref());
        // Give the segments the URL without secrets too. The dispatcher would not remove the secrets, because
        // the token already contains the full URL.
        let public_url = file.url.clone();
        let segments = segments.map(move |segment| SourceFile { url: public_url.clone(), ..segment });
        let key = file.key();
        if let Some((mapping, _)) = self.mappings.get(&key).await
            && self.mappings.has_holder(&mapping).await
        {
            return Ok(mapping);
        }
        if let Some(mapping) = self.mappings.fetch_from_witnesses(&key, file).await {
            return Ok(mapping);
        }
        let digest = self.dispatcher.digest(file).await;
        let _permit = self.permits.acquire().await;
        let assembly = Arc::new(Mutex::new(Assembly::default()));
        let failure = Arc::new(Mutex::new(None));
        let chunks = self.stream_segments(segments, token.clone(), done_bytes, &assembly, &failure);
        let size_bytes = file.size_bytes.unwrap_or(0);
        let pipe_error = |error: std::io::Error| VelodError::Down(error.to_string());
        let (writer, reader) = PipeWriter::new(chunks, &file.url).map_err(pipe_error)?;
        let writer = writer.with_digest(digest);
        let (ingested, written) = tokio::join!(self.velod.ingest_sized(size_bytes, reader), writer.run());
        if let Some(error) = failure.lock().take() {
            return Err(error);
        }
        let Assembly { segments, keys, attestations } = std::mem::take(&mut *assembly.lock());
        if matches!(written, Err(RemoteError::Damaged(_))) {
            // Otherwise the damaged segment would be reused after the server has been repaired.
            self.mappings.discard(&keys, &attestations).await;
        }
        written?;
        let blob = ingested?.blob;
        let (mapping, signed) = self.mappings.sign(file, blob, size_bytes, attestations);
        self.mappings.store(&key, &signed).await?;
        let (this, file) = (Arc::clone(self), file.clone());
        tokio::spawn(async move {
            this.mappings.send_to_witnesses(&file, signed).await;
            tokio::time::sleep(SEGMENT_RETENTION).await;
            let _ = this.velod.evict(segments).await;
        });
        Ok(mapping)
    }

    /// Fetches one segment to this node, and adds its size to `done_bytes`.
    pub(super) async fn fetch_segment(
        &self,
        segment: &SourceFile,
        token: Option<&str>,
        done_bytes: &AtomicU64,
    ) -> Result<(Mapping, OpenSegment), ImportError> {
        let segment_bytes = AtomicU64::new(0);
        for _ in 0..MAX_ATTEMPTS {
            let mapping = self.dispatcher.download(segment, token, &segment_bytes).await?;
            if self.puller.pull(&mapping, &segment_bytes).await?
                && let Some(content) = self.open_segment(&mapping).await?
            {
                done_bytes.fetch_add(mapping.size_bytes, Ordering::Relaxed);
                return Ok((mapping, content));
            }
        }
        Err(ImportError::Lost(segment.url.clone()))
    }

    /// Opens a fetched segment. Returns `None` if it has been deleted since.
    async fn open_segment(&self, mapping: &Mapping) -> Result<Option<OpenSegment>, VelodError> {
        match self.velod.open(mapping.blob, false).await {
            Ok((file, offset_bytes, size_bytes, true)) => {
                Ok(Some(OpenSegment { file: Arc::new(file.into()), offset_bytes, size_bytes }))
            }
            Ok(_) => Ok(None),
            Err(VelodError::Refused(error)) if error.code == ErrorCode::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Streams the segments in order while later ones are fetched. `failure` receives the original error.
    fn stream_segments(
        self: &Arc<Self>,
        segments: impl Iterator<Item = SourceFile> + Send + 'static,
        token: Option<String>,
        done_bytes: &Arc<AtomicU64>,
        assembly: &Arc<Mutex<Assembly>>,
        failure: &Arc<Mutex<Option<ImportError>>>,
    ) -> Chunks {
        let (this, done_bytes, assembly, failure) =
            (Arc::clone(self), Arc::clone(done_bytes), Arc::clone(assembly), Arc::clone(failure));
        let assembler = this.clone();
        let contents = futures_util::stream::iter(segments).map(move |segment| {
            let (this, token, done_bytes) = (Arc::clone(&assembler), token.clone(), Arc::clone(&done_bytes));
            async move { this.fetch_segment(&segment, token.as_deref(), &done_bytes).await }
        });
        let prefetch_count = if self.cluster.reachable_members().is_empty() {
            velo_runtime::host::scaled(SINGLE_NODE_PREFETCH)
        } else {
            READ_AHEAD_SEGMENTS
        };
        let joined = contents.buffered(prefetch_count).map_ok(move |(mapping, content)| {
            assembly.lock().add(mapping);
            content.chunks()
        });
        let record_failure = move |error: ImportError| {
            let reason = error.to_string();
            *failure.lock() = Some(error);
            RemoteError::Failed { url: String::new(), reason }
        };
        joined.try_flatten().map_err(record_failure).boxed()
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::http::{StatusCode, header};
    use tokio::sync::Semaphore;
    use velo_proto::payloads::Version;

    use super::*;

    /// Starts a server for `one|two|`, in ranges of four bytes. The first range waits for a permit.
    async fn server(first_range_permits: Arc<Semaphore>) -> String {
        let handler = move |headers: axum::http::HeaderMap| {
            let first_range_permits = Arc::clone(&first_range_permits);
            async move {
                let range = headers.get(header::RANGE).and_then(|range| range.to_str().ok());
                let (content, range) = match range {
                    Some("bytes=0-3") => {
                        first_range_permits.acquire().await.expect("an open semaphore").forget();
                        ("one|", "bytes 0-3/8")
                    }
                    _ => ("two|", "bytes 4-7/8"),
                };
                let response_headers = [(header::CONTENT_RANGE, range), (header::ETAG, "\"a\"")];
                (StatusCode::PARTIAL_CONTENT, response_headers, content)
            }
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://{}/file", listener.local_addr().expect("a local address"));
        tokio::spawn(async move { axum::serve(listener, Router::new().fallback(handler)).await });
        url
    }

    #[tokio::test]
    async fn a_segment_may_be_deleted_before_it_is_joined() {
        let (nodes, _net) = crate::tests::cluster(1, None).await;
        let (node, first_range_permits) = (&nodes[0], Arc::new(Semaphore::new(0)));
        let url = format!("{}?X-Amz-Signature=secret", server(Arc::clone(&first_range_permits)).await);
        let version = Version::Tag("\"a\"".to_owned());
        let file = SourceFile { url, version, size_bytes: Some(8), ranges: true, part: None };
        let full_file = file.clone();
        let segments = [(0, 4), (4, 8)]
            .map(|part| SourceFile { part: Some(part), size_bytes: Some(4), ..full_file.clone() })
            .into_iter();
        let done_bytes = Arc::new(AtomicU64::new(0));
        let (services, progress) = (Arc::clone(&node.services), Arc::clone(&done_bytes));
        let assembling = tokio::spawn(async move {
            services.imports.in_flight.assembler.assemble(&file, segments, None, &progress).await
        });
        crate::tests::until("the second segment has arrived", || done_bytes.load(Ordering::Relaxed) == 4)
            .await;
        // The import of another file with the same segment would delete it like this.
        assert!(node.velod.state.lock().blobs.remove(&BlobId::of(b"two|")).is_some());
        // Enough permits for retries.
        first_range_permits.add_permits(100);
        let mapping = assembling.await.expect("no panic").expect("assembly succeeds");
        assert_eq!(mapping.blob, BlobId::of(b"one|two|"));
        let metadata = node.velod.state.lock().metadata.clone();
        let mappings = metadata.iter().filter(|((table, _), _)| table == "urls").map(|(_, value)| value);
        let mappings: Vec<_> = mappings.map(|value| String::from_utf8_lossy(value)).collect();
        assert_eq!(mappings.len(), 3, "the file and its segments");
        assert!(mappings.iter().all(|mapping| !mapping.contains("secret")), "{mappings:?}");
    }
}
