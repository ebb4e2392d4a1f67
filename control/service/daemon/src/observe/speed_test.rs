//! Speed tests: a member generates random content, and the caller measures how fast it can fetch it.

use std::fs::File;
use std::io::Write as _;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use velo_api::ceiling::Usage;
use velo_api::{ClockView, ClocksView, SpeedTestReply, SpeedTestRequest};
use velo_core::cluster::Cluster;
use velo_core::peers::{CALL_TIMEOUT, PeerError, Peers, QUERY_TIMEOUT};
use velo_core::velod::Velod;
use velo_object::{BlobId, Failure, NodeId};
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_runtime::now_ms;

/// Time for a failed direct dial and a circuit through gateways.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for creating the test content.
const CREATE_TIMEOUT: Duration = Duration::from_secs(60);
/// Lifetime of the test content. It is not pinned, so it may be evicted earlier.
const CONTENT_LIFETIME: Duration = Duration::from_secs(120);
const CHUNK_BYTES: usize = 1 << 20;

/// Generates incompressible bytes from a seed.
fn generate_content(
    seed: &[u8; 32],
    size_bytes: u64,
    mut on_chunk: impl FnMut(&[u8]) -> std::io::Result<()>,
) -> std::io::Result<()> {
    let mut bytes = blake3::Hasher::new_keyed(seed).finalize_xof();
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut remaining_bytes = size_bytes;
    while remaining_bytes > 0 {
        let part = &mut chunk[..remaining_bytes.min(CHUNK_BYTES as u64) as usize];
        bytes.fill(part);
        on_chunk(part)?;
        remaining_bytes -= part.len() as u64;
    }
    Ok(())
}

/// Measurements between this node and others.
pub(crate) struct SpeedTests {
    velod: Velod,
    peers: Peers,
    cluster: Arc<Cluster>,
    /// Held while test content is being created.
    generation_lock: tokio::sync::Mutex<()>,
}

impl SpeedTests {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Self {
        let peers = cluster.peers();
        Self { velod: peers.velod.clone(), peers, cluster, generation_lock: tokio::sync::Mutex::new(()) }
    }

    /// Generates speed test content for another node, one test at a time.
    pub(crate) async fn make_test_content(
        self: &Arc<Self>,
        count: u32,
        size_bytes: u64,
    ) -> Result<Vec<BlobId>, Failure> {
        let _guard =
            self.generation_lock.try_lock().map_err(|_| Failure::busy("another speed test is running"))?;
        let root = velo_core::velod::TemporaryRoot::begin(&self.velod).await?;
        let mut blobs = Vec::with_capacity(count as usize);
        for _ in 0..count {
            let mut seed = [0; 32];
            getrandom::fill(&mut seed).map_err(Failure::other)?;
            let (pipe_reader, pipe_writer) =
                rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC).map_err(Failure::other)?;
            let (report, receiver) = tokio::sync::oneshot::channel();
            let write_task = velo_runtime::spawn_blocking(move || {
                hash_and_write(&seed, size_bytes, pipe_writer, |blob| _ = report.send(blob))
            });
            let blob = receiver.await.map_err(Failure::other)?;
            let ingested = self.velod.ingest(blob, pipe_reader).await;
            write_task.await.map_err(Failure::other)?.map_err(Failure::other)?;
            ingested?;
            blobs.push(blob);
        }
        let test_blobs = blobs.clone();
        velo_runtime::spawn(async move {
            tokio::time::sleep(CONTENT_LIFETIME).await;
            let _ = root.release(&test_blobs).await;
        });
        Ok(blobs)
    }

    /// Requests test content from a member.
    pub(crate) async fn request_test_content(
        &self,
        node: NodeId,
        request: &SpeedTestRequest,
    ) -> Result<SpeedTestReply, PeerError> {
        let peer_request = PeerRequest::TestContent { count: request.count, size_bytes: request.size_bytes };
        match self.peers.request(node, &peer_request, CREATE_TIMEOUT).await? {
            PeerResponse::TestContent(blobs) => Ok(SpeedTestReply {
                node: node.to_hex(),
                blobs: blobs.iter().map(ToString::to_string).collect(),
            }),
            _ => Err(self.peers.unexpected(node)),
        }
    }

    /// Responds with the processor and lock times of this node.
    pub(crate) async fn own_usage(&self) -> Result<PeerResponse, Failure> {
        let status = self.velod.status().await?;
        Ok(PeerResponse::Usage(Usage::from_status(status).metrics.into_iter().collect()))
    }

    /// Requests the processor and lock times of a member.
    pub(crate) async fn request_usage(&self, node: NodeId) -> Result<Usage, PeerError> {
        match self.peers.request(node, &PeerRequest::Usage, QUERY_TIMEOUT).await? {
            PeerResponse::Usage(metrics) => Ok(Usage { metrics: metrics.into_iter().collect() }),
            _ => Err(self.peers.unexpected(node)),
        }
    }

    /// Estimates the clock offset of each member from one round trip.
    pub(crate) async fn clocks(&self) -> ClocksView {
        let requests = self.cluster.reachable_members().into_iter().map(|node| async move {
            // The first request may have to open a session through gateways, which would distort the estimate.
            self.peers.request(node, &PeerRequest::Clock, CONNECT_TIMEOUT).await.ok()?;
            let sent_ms = now_ms();
            let Ok(PeerResponse::Clock(peer_ms)) =
                self.peers.request(node, &PeerRequest::Clock, CALL_TIMEOUT).await
            else {
                return None;
            };
            let midpoint_ms = sent_ms + (now_ms().saturating_sub(sent_ms)) / 2;
            let ahead_ms = i64::try_from(peer_ms).ok()? - i64::try_from(midpoint_ms).ok()?;
            Some(ClockView { node: node.to_hex(), name: self.cluster.name_of(&node), ahead_ms })
        });
        ClocksView { clocks: join_all(requests).await.into_iter().flatten().collect() }
    }
}

/// Reports the id of the content, then writes the content to a pipe.
fn hash_and_write(
    seed: &[u8; 32],
    size_bytes: u64,
    pipe_writer: OwnedFd,
    report: impl FnOnce(BlobId),
) -> std::io::Result<()> {
    let mut hasher = blake3::Hasher::new();
    generate_content(seed, size_bytes, |part| {
        hasher.update(part);
        Ok(())
    })?;
    report(BlobId::from_bytes(*hasher.finalize().as_bytes()));
    let mut pipe_writer = File::from(pipe_writer);
    generate_content(seed, size_bytes, |part| pipe_writer.write_all(part))
}
