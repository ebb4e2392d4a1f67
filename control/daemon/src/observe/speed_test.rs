//! Speed tests: a member creates content that nobody else has, so that the caller can measure how fast it
//! arrives.

use std::fs::File;
use std::io::Write as _;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use velo_object::{BlobId, NodeId};
use velo_proto::messages::{PeerRequest, PeerResponse};

use crate::cluster::Cluster;
use crate::now_ms;
use crate::peers::{PeerError, Peers, QUERY_TIMEOUT};
use crate::velod::Velod;
use velo_api::{ClockView, ClocksView, SpeedTestReply, SpeedTestRequest};

/// Timeout for creating the test content.
const CREATE_TIMEOUT: Duration = Duration::from_secs(60);
/// Lifetime of the test content. It is not pinned, so it may be evicted earlier.
const CONTENT_LIFETIME: Duration = Duration::from_secs(120);
const CHUNK: usize = 1 << 20;

/// Generates incompressible bytes from a seed.
fn content(
    seed: &[u8; 32],
    size_bytes: u64,
    mut each: impl FnMut(&[u8]) -> std::io::Result<()>,
) -> std::io::Result<()> {
    let mut bytes = blake3::Hasher::new_keyed(seed).finalize_xof();
    let (mut chunk, mut left) = (vec![0; CHUNK], size_bytes);
    while left > 0 {
        let part = &mut chunk[..left.min(CHUNK as u64) as usize];
        bytes.fill(part);
        each(part)?;
        left -= part.len() as u64;
    }
    Ok(())
}

/// Measurements between this node and others.
pub(crate) struct SpeedTests {
    velod: Velod,
    peers: Peers,
    cluster: Arc<Cluster>,
    /// Held while test content is being created.
    one_at_a_time: tokio::sync::Mutex<()>,
}

impl SpeedTests {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Self {
        let peers = cluster.peers();
        Self { velod: peers.velod.clone(), peers, cluster, one_at_a_time: tokio::sync::Mutex::new(()) }
    }

    /// Makes the contents of a speed test for another node, one test at a time.
    pub(crate) async fn make_test_content(
        self: &Arc<Self>,
        count: u32,
        size_bytes: u64,
    ) -> Result<Vec<BlobId>, String> {
        let _guard =
            self.one_at_a_time.try_lock().map_err(|_| "another node is measuring: try again in a moment")?;
        let mut blobs = Vec::with_capacity(count as usize);
        for _ in 0..count {
            let mut seed = [0; 32];
            getrandom::fill(&mut seed).map_err(|error| error.to_string())?;
            let (from, into) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC)
                .map_err(|error| error.to_string())?;
            let (report, receiver) = tokio::sync::oneshot::channel();
            let writes = tokio::task::spawn_blocking(move || {
                write(&seed, size_bytes, into, |blob| _ = report.send(blob))
            });
            let blob = receiver.await.map_err(|error| error.to_string())?;
            let ingested = self.velod.ingest(blob, from).await;
            writes.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
            ingested.map_err(|error| error.to_string())?;
            blobs.push(blob);
        }
        let (this, made) = (Arc::clone(self), blobs.clone());
        tokio::spawn(async move {
            tokio::time::sleep(CONTENT_LIFETIME).await;
            let _ = this.velod.evict(made).await;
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
            _ => Err(PeerError::Unexpected(node)),
        }
    }

    /// Estimates the clock offset of each member from one round trip.
    pub(crate) async fn clocks(&self) -> ClocksView {
        let requests = self.cluster.reachable().into_iter().map(|node| async move {
            let sent_ms = now_ms();
            let Ok(PeerResponse::Clock(theirs)) =
                self.peers.request(node, &PeerRequest::Clock, QUERY_TIMEOUT).await
            else {
                return None;
            };
            let middle = sent_ms + (now_ms().saturating_sub(sent_ms)) / 2;
            let ahead_ms = i64::try_from(theirs).ok()? - i64::try_from(middle).ok()?;
            Some(ClockView { node: node.to_hex(), name: self.cluster.name_of(&node), ahead_ms })
        });
        ClocksView { clocks: join_all(requests).await.into_iter().flatten().collect() }
    }
}

/// Reports the id of the content, then writes the content to a pipe.
fn write(
    seed: &[u8; 32],
    size_bytes: u64,
    into: OwnedFd,
    report: impl FnOnce(BlobId),
) -> std::io::Result<()> {
    let mut hasher = blake3::Hasher::new();
    content(seed, size_bytes, |part| {
        hasher.update(part);
        Ok(())
    })?;
    report(BlobId::from_bytes(*hasher.finalize().as_bytes()));
    let mut into = File::from(into);
    content(seed, size_bytes, |part| into.write_all(part))
}
