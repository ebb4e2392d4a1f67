//! Downloads a file for the whole cluster, on the node that is responsible for it.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::TryStreamExt as _;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use velo_core::cluster::Cluster;
use velo_core::metrics::Metrics;
use velo_core::velod::{Velod, VelodError};
use velo_object::{Failure, FailureCode, Pieces};
use velo_proto::mirror::Arrived;
use velo_proto::payloads::{FetchStatus, SourceFile};
use velo_proto::readers::{Key, RANGE_BYTES, RANGES, READ_BYTES, READER_STALL_TIMEOUT};
use velo_remote::{
    Digest, PipeWriter, Remote, RemoteError, SequentialRead, await_first_chunk, current_delay, redact_url,
    server,
};
use velo_socket::Ingested;

use super::cross_check::CrossChecker;
use super::list::Sources;
use super::mapping::Mappings;
use super::spool::Spool;
use super::{ImportError, catch_panic, version};

/// Time for which a failure is kept, so that all polling nodes receive it.
const FAILURE_TTL: Duration = Duration::from_secs(3);
/// Maximum number of running and queued downloads.
const MAX_DOWNLOADS: usize = 64;

/// The state of one download.
#[derive(Debug, Default)]
pub(super) struct Download {
    started: AtomicBool,
    read_bytes: Arc<AtomicU64>,
    /// The progress at the previous poll.
    reported_bytes: AtomicU64,
    spool: Mutex<Weak<Spool>>,
}

impl Download {
    /// Reports the progress, with the reason for a retry delay if nothing has arrived since the previous
    /// poll.
    fn progress(&self, url: &str) -> FetchStatus {
        let read_bytes = self.read_bytes.load(Ordering::Relaxed);
        let is_stalled = self.reported_bytes.swap(read_bytes, Ordering::Relaxed) == read_bytes;
        match current_delay(&server(url)).filter(|_| is_stalled) {
            Some((reason, remaining)) => {
                FetchStatus::Waiting { read_bytes, reason, seconds: remaining.as_secs() as u32 + 1 }
            }
            None => FetchStatus::Reading(read_bytes),
        }
    }
}

/// Identifies a request for a file. Several URLs can have one key, and a failure concerns only one of them.
fn request_key(file: &SourceFile, token: Option<&str>) -> Key {
    *blake3::keyed_hash(&file.key(), format!("{}\n{}", file.url, token.unwrap_or_default()).as_bytes())
        .as_bytes()
}

/// Runs the downloads that this node is responsible for.
pub(super) struct Downloader {
    velod: Velod,
    metrics: Arc<Metrics>,
    cluster: Arc<Cluster>,
    sources: Arc<Sources>,
    mappings: Arc<Mappings>,
    cross_checker: Arc<CrossChecker>,
    downloads: Mutex<HashMap<Key, Arc<Download>>>,
    /// The recent failures, by [`request_key`].
    failures: Mutex<HashMap<Key, Failure>>,
    /// Limits the running downloads by their size, with one permit for each KiB. So large files finish in the
    /// order of their requests, and spread while the next ones are read.
    buffer_permits: Semaphore,
}

impl Downloader {
    pub(super) fn new(
        cluster: Arc<Cluster>,
        sources: Arc<Sources>,
        mappings: Arc<Mappings>,
        cross_checker: Arc<CrossChecker>,
    ) -> Arc<Self> {
        Arc::new(Self {
            velod: cluster.peers().velod,
            metrics: cluster.peers().metrics,
            cluster,
            sources,
            mappings,
            cross_checker,
            downloads: Mutex::default(),
            failures: Mutex::default(),
            buffer_permits: Semaphore::new(velo_runtime::host::scaled((READ_BYTES >> 10) as usize)),
        })
    }

    /// Returns the state of a download, and starts it if necessary. A large file is downloaded without
    /// segments only for a local request (`is_local`), which happens on a single node.
    pub(crate) async fn start_or_poll(
        self: &Arc<Self>,
        file: &SourceFile,
        token: Option<String>,
        is_local: bool,
    ) -> FetchStatus {
        let key = file.key();
        let existing = self.downloads.lock().get(&key).cloned();
        if existing.is_none()
            && let Some((mapping, signed)) = self.mappings.get(&key).await
            && self.mappings.has_holder(&mapping).await
        {
            return FetchStatus::Done(signed);
        }
        if !is_local && super::segments::segments(file).is_some() {
            return FetchStatus::InSegments;
        }
        let mut downloads = self.downloads.lock();
        let request = request_key(file, token.as_deref());
        if let Some(failure) = self.failures.lock().get(&request) {
            return FetchStatus::Failed(failure.clone());
        }
        match downloads.get(&key) {
            Some(state) if state.started.load(Ordering::Relaxed) => return state.progress(&file.url),
            Some(_) => return FetchStatus::Queued(self.total_read_bytes(&downloads)),
            None => {}
        }
        if downloads.len() >= MAX_DOWNLOADS {
            return FetchStatus::Queued(self.total_read_bytes(&downloads));
        }
        let state = Arc::new(Download::default());
        downloads.insert(key, Arc::clone(&state));
        drop(downloads);
        let (this, file) = (Arc::clone(self), file.clone());
        tokio::spawn(async move {
            let Err(error) = catch_panic(&file.url, this.download(&key, &file, token, &state)).await else {
                this.downloads.lock().remove(&key);
                return;
            };
            tracing::warn!(%error, url = redact_url(&file.url), "cannot download a file for the cluster");
            this.failures.lock().insert(request, Failure::new(error.failure_code(), error));
            this.downloads.lock().remove(&key);
            tokio::time::sleep(FAILURE_TTL).await;
            this.failures.lock().remove(&request);
        });
        FetchStatus::Queued(0)
    }

    /// Returns the checksum that the bucket has for a file, if this node can get it.
    pub(super) async fn checksum(&self, file: &SourceFile) -> Digest {
        match self.sources.open_remote(file, None) {
            Ok(remote) => remote.checksum(&version::consistency_check(&file.version)).await,
            Err(_) => Digest::none(),
        }
    }

    /// Returns the bytes of all finished and running downloads.
    fn total_read_bytes(&self, downloads: &HashMap<Key, Arc<Download>>) -> u64 {
        let in_progress_bytes: u64 =
            downloads.values().map(|state| state.read_bytes.load(Ordering::Relaxed)).sum();
        self.metrics.origin_read_bytes.get() + in_progress_bytes
    }

    async fn download(
        self: &Arc<Self>,
        key: &Key,
        file: &SourceFile,
        token: Option<String>,
        state: &Download,
    ) -> Result<(), ImportError> {
        // Another download of the file may have ended while this request looked for a mapping.
        if let Some((mapping, _)) = self.mappings.get(key).await
            && self.velod.stat(vec![mapping.blob]).await?.iter().flatten().any(|stat| stat.complete)
        {
            return Ok(());
        }
        let started_at = Instant::now();
        let remote = self.sources.open_remote(file, token.clone())?;
        let max_buffer_bytes = if file.version.is_mirrored() { 0 } else { RANGES as u64 * RANGE_BYTES };
        let buffer_kib =
            file.size_bytes.map_or(max_buffer_bytes, |size| size.min(max_buffer_bytes)).div_ceil(1024) as u32;
        // Start without a permit after the timeout, because earlier downloads can be arbitrarily slow.
        let permit =
            tokio::time::timeout(READER_STALL_TIMEOUT, self.buffer_permits.acquire_many(buffer_kib)).await;
        state.started.store(true, Ordering::Relaxed);
        let ingested = match file.size_bytes {
            _ if file.version.is_mirrored() => self.read_mirrored(file, &remote, state).await,
            Some(size_bytes) => self.read_sized(file, &remote, size_bytes, &state.read_bytes).await,
            None => self.read_unsized(file, &remote, &state.read_bytes).await,
        };
        drop(permit);
        self.metrics.origin_read_bytes.inc_by(state.read_bytes.load(Ordering::Relaxed));
        let Ingested { blob, size_bytes } = ingested?;
        self.metrics.origin_needed_bytes.inc_by(size_bytes);
        let attestation = self.cross_checker.request(file, token, blob).await?;
        let (url, ms) = (redact_url(&file.url), started_at.elapsed().as_millis() as u64);
        let checked_by = attestation.as_ref().map(|attestation| attestation.signer.short());
        tracing::info!(url, %blob, bytes = size_bytes, ms, vouched = checked_by, "read for the cluster");
        // The mapping of the assembled file must name the nodes that downloaded its segments.
        let own_attestation =
            file.part.map(|_| self.mappings.attest(file, blob, Pieces::new(size_bytes).count()));
        let (_, signed) = self.mappings.sign(
            file,
            blob,
            size_bytes,
            own_attestation.into_iter().chain(attestation).collect(),
        );
        self.mappings.store(key, &signed).await?;
        if file.version.is_mirrored() && file.part.is_none() {
            // The next readers must find the content if both this node and the server are down.
            let (mappings, file) = (Arc::clone(&self.mappings), file.clone());
            tokio::spawn(async move { mappings.send_to_witnesses(&file, signed).await });
        }
        Ok(())
    }

    async fn read_sized(
        &self,
        file: &SourceFile,
        remote: &Remote,
        size_bytes: u64,
        read_bytes: &Arc<AtomicU64>,
    ) -> Result<Ingested, ImportError> {
        let (expected, read_bytes) = (version::consistency_check(&file.version), Arc::clone(read_bytes));
        let (chunks, digest) = match file.part {
            Some((start, end)) => {
                (await_first_chunk(remote.read_part(start..end, expected, read_bytes)).await?, Digest::none())
            }
            None => {
                // A server without range support may reject a range request.
                let ranged_size = Some(size_bytes).filter(|_| file.ranges);
                let chunks = remote.read(ranged_size, expected, read_bytes).await?;
                (chunks, version::digest(&file.version, size_bytes))
            }
        };
        let pipe_error = |error: std::io::Error| VelodError::Down(error.to_string());
        let (writer, reader) = PipeWriter::new(chunks, remote.url()).map_err(pipe_error)?;
        let (ingested, written) =
            tokio::join!(self.velod.ingest_sized(size_bytes, reader), writer.with_digest(digest).run());
        written?;
        Ok(ingested?)
    }

    /// Downloads a file of unknown size into a temporary file, because velod needs the size in advance.
    async fn read_unsized(
        &self,
        file: &SourceFile,
        remote: &Remote,
        read_bytes: &Arc<AtomicU64>,
    ) -> Result<Ingested, ImportError> {
        let mut chunks =
            remote.read(None, version::consistency_check(&file.version), Arc::clone(read_bytes)).await?;
        let spool = Spool::new(self.cluster.paths.data_dir()).map_err(spool_error(file))?;
        while let Some(chunk) = chunks.try_next().await? {
            spool.append(chunk).await.map_err(spool_error(file))?;
        }
        self.ingest(file, &spool).await
    }

    /// Downloads a file of a mirror into a temporary file, which waiting clients read meanwhile.
    async fn read_mirrored(
        &self,
        file: &SourceFile,
        remote: &Remote,
        state: &Download,
    ) -> Result<Ingested, ImportError> {
        let spool = Spool::new(self.cluster.paths.data_dir()).map_err(spool_error(file))?;
        *state.spool.lock() = Arc::downgrade(&spool);
        let mut digest = if file.part.is_some() { Digest::none() } else { version::digest(&file.version, 0) };
        let mut read = SequentialRead::new(remote, file.part, &state.read_bytes);
        while file.size_bytes.is_none_or(|size| spool.size_bytes() <= size)
            && let Some(chunk) = read.next().await?
        {
            if let Some(size) = read.file_bytes {
                let _ = spool.file_bytes.set(size);
            }
            digest.update(&chunk);
            spool.append(chunk).await.map_err(spool_error(file))?;
        }
        if !digest.matches() || file.size_bytes.is_some_and(|size| size != spool.size_bytes()) {
            return Err(RemoteError::Damaged(file.url.clone()).into());
        }
        self.ingest(file, &spool).await
    }

    async fn ingest(&self, file: &SourceFile, spool: &Spool) -> Result<Ingested, ImportError> {
        let content = spool.file.try_clone().map_err(spool_error(file))?;
        Ok(self.velod.ingest_sized(spool.size_bytes(), content.into()).await?)
    }

    /// Reads unverified bytes of a running download for a mirror.
    pub(super) async fn read_running(&self, key: &Key, offset: u64, max_bytes: u64) -> Arrived {
        let spool = self.downloads.lock().get(key).and_then(|state| state.spool.lock().upgrade());
        match spool {
            Some(spool) => spool.read(offset, max_bytes).await,
            None => Arrived::default(),
        }
    }
}

fn spool_error(file: &SourceFile) -> impl Fn(std::io::Error) -> RemoteError {
    |error| {
        let code = match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => FailureCode::Full,
            _ => FailureCode::Other,
        };
        let message = format!("cannot buffer {} in the data directory: {error}", redact_url(&file.url));
        RemoteError::Reported(Failure::new(code, message))
    }
}

#[cfg(test)]
mod tests {
    use axum::http::header;
    use velo_proto::payloads::Version;
    use velo_proto::readers::rank_readers;
    use velo_remote::mock::{file, serve};

    use super::*;
    use crate::tests::{Node, cluster};

    #[tokio::test]
    async fn a_node_without_a_route_fails_over_and_is_skipped_later() {
        let (nodes, _net) = cluster(3, None).await;
        let services = &nodes[0].services;
        let server = serve(|request| file(&request, b"x", &[(header::ETAG, "\"a\"")])).await;
        let source = |path: &str| {
            let (url, version) = (format!("{server}{path}"), Version::Tag("\"a\"".to_owned()));
            SourceFile { url, version, size_bytes: Some(1), ranges: false, part: None }
        };
        let download = async |path: &str| {
            let file = source(path);
            services.imports.dispatcher.download(&file, None, &AtomicU64::new(0)).await?;
            let (_, signed) = services.imports.mappings.get(&file.key()).await.expect("a stored mapping");
            Ok::<_, ImportError>(signed.signer)
        };
        // The first two candidates report that they cannot connect.
        let key = source("/first").key();
        let connected = rank_readers(&key, nodes.iter().map(Node::id).collect())[2];
        for node in nodes.iter().filter(|node| node.id() != connected) {
            let failure = Failure::new(FailureCode::NoRoute, "refused");
            node.services
                .imports
                .downloader
                .failures
                .lock()
                .insert(request_key(&source("/first"), None), failure);
        }
        assert_eq!(download("/first").await.expect("the third node can connect"), connected);
        for path in ["/a", "/b", "/c", "/d", "/e", "/f"] {
            assert_eq!(
                download(path).await.expect("read succeeds"),
                connected,
                "the other nodes are skipped"
            );
        }
    }
}
