//! Reads the unverified bytes of a mirrored file while it is being imported.
//!
//! Finished segments and this node's own downloads are read at full speed. The download of another node is
//! read slowly, only so that the client does not time out: hundreds of nodes may wait for it, and the data
//! plane brings them the rest once it is a blob.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use tokio::task::JoinSet;
use velo_core::peers::Peers;
use velo_proto::messages::{PeerRequest, PeerResponse};
use velo_proto::mirror::{Arrived, MirrorRequest, MirrorResponse};
use velo_proto::payloads::SourceFile;
use velo_proto::readers::{READER_TIMEOUT, segment_bytes};

use super::Imports;
use super::assemble::OpenSegment;
use super::segments::segments;

/// Size of one read from this node's own download.
const LOCAL_READ_BYTES: u64 = 1 << 20;
/// Size of one read from the download of another node.
pub(super) const REMOTE_READ_BYTES: u64 = 64 << 10;
/// Delay before each read from another node.
const REMOTE_READ_INTERVAL: Duration = Duration::from_millis(500);
/// Delay after a read that returned nothing.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A reader of a file whose import is running.
pub(crate) struct ArrivingFile {
    imports: Arc<Imports>,
    peers: Peers,
    file: SourceFile,
    token: Option<String>,
    /// The range of the current segment.
    part: Option<(u64, u64)>,
    /// Fetches that segment, even if the file is queued behind others.
    fetch: JoinSet<Option<OpenSegment>>,
    segment: Option<OpenSegment>,
}

impl ArrivingFile {
    pub(crate) fn new(imports: Arc<Imports>, peers: Peers, file: SourceFile, token: Option<String>) -> Self {
        Self { imports, peers, file, token, part: None, fetch: JoinSet::new(), segment: None }
    }

    /// Waits for bytes at an offset. It may never return, so callers also wait for the end of the import.
    pub(crate) async fn read(&mut self, offset: u64) -> Arrived {
        loop {
            match self.try_read(offset).await {
                Some(Arrived { file_bytes, bytes }) if !bytes.is_empty() => {
                    return Arrived { file_bytes: self.file.size_bytes.or(file_bytes), bytes };
                }
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn try_read(&mut self, mut offset: u64) -> Option<Arrived> {
        let mut key = self.file.key();
        if self.imports.in_flight.is_segmented(&key)? {
            let segment_size = segment_bytes(self.file.size_bytes?);
            let segment = segments(&self.file)?.nth((offset / segment_size) as usize)?;
            (key, offset) = (segment.key(), offset % segment_size);
            if let Some(local) = self.poll_segment(segment) {
                return Some(Arrived { file_bytes: None, bytes: local.read(offset).await.ok()? });
            }
        }
        let reader = self.imports.dispatcher.current_reader(&key)?;
        if reader == self.peers.node {
            return Some(self.imports.downloader.read_running(&key, offset, LOCAL_READ_BYTES).await);
        }
        tokio::time::sleep(REMOTE_READ_INTERVAL).await;
        let request = PeerRequest::Mirror(MirrorRequest::Read { key, offset });
        match self.peers.request(reader, &request, READER_TIMEOUT).await {
            Ok(PeerResponse::Mirror(MirrorResponse::Arrived(arrived))) => Some(arrived),
            _ => None,
        }
    }

    /// Returns a segment if it is local, and starts to fetch it otherwise.
    fn poll_segment(&mut self, segment: SourceFile) -> Option<&OpenSegment> {
        if self.part != segment.part {
            (self.part, self.segment, self.fetch) = (segment.part, None, JoinSet::new());
            let (assembler, token) = (Arc::clone(&self.imports.in_flight.assembler), self.token.clone());
            self.fetch.spawn(async move {
                Some(assembler.fetch_segment(&segment, token.as_deref(), &AtomicU64::new(0)).await.ok()?.1)
            });
        }
        if let Some(Ok(fetched)) = self.fetch.try_join_next() {
            self.segment = fetched;
        }
        self.segment.as_ref()
    }
}
