//! Serves stored content to members. The fabrics call this module for each read request.

use std::io::ErrorKind;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use velo_fabric::loading::Readiness;
use velo_fabric::ring::Waker;
use velo_fabric::{Bytes, ReadKind, Refusal, Serve, Served, ServedContent};
use velo_object::{BlobId, NodeId, PIECE_BYTES};
use velo_store::{Store, StoreError};
use velo_swarm::{PieceRequest, Sending, Sends};

use crate::coding::{self, Encoder, PieceKey};
use crate::devices::Devices;
use crate::metrics::{Metrics, add};
use crate::piece_cache::PieceCache;
use crate::uploads::UploadLimiter;

/// A smaller read fits into the buffer of a socket, so its duration says nothing about the link.
const MIN_TIMED_BYTES: u64 = PIECE_BYTES / 2;

/// The [`Sends`] of all workers.
pub(crate) struct SharedSends {
    sends: Mutex<Sends>,
    /// Returns whether a node is in another zone.
    is_remote: Box<dyn Fn(&NodeId) -> bool + Send + Sync>,
    epoch: Instant,
}

impl SharedSends {
    pub(crate) fn new(is_remote: impl Fn(&NodeId) -> bool + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self { sends: Mutex::default(), is_remote: Box::new(is_remote), epoch: Instant::now() })
    }

    fn now_us(&self) -> u64 {
        self.epoch.elapsed().as_micros() as u64
    }

    fn begin(self: &Arc<Self>, request: PieceRequest) -> Option<SendGuard> {
        let sending = self.sends.lock().begin(self.now_us(), request, || (self.is_remote)(&request.peer))?;
        Some(SendGuard { shared: Arc::clone(self), sending })
    }
}

/// Ends a send when the fabric drops the lease.
struct SendGuard {
    shared: Arc<SharedSends>,
    sending: Sending,
}

impl Drop for SendGuard {
    fn drop(&mut self) {
        self.shared.sends.lock().end(self.shared.now_us(), self.sending);
    }
}

/// Peers' view of the store. It checks no permissions, because only authenticated members have a path.
pub(crate) struct StoreServe {
    pub(crate) store: Store,
    pub(crate) devices: Arc<Devices>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) uploads: Arc<UploadLimiter>,
    pub(crate) sends: Arc<SharedSends>,
    pub(crate) cache: PieceCache,
    pub(crate) encoder: Arc<Encoder>,
}

impl Serve for StoreServe {
    fn prepare(&self, blob: &BlobId, read_kind: ReadKind, range: Range<u64>, waker: &Waker) -> Readiness {
        match (read_kind != ReadKind::Outboard)
            .then(|| self.store.serve(blob, velo_store::BlobPart::Blob, range))
        {
            Some(Ok(velo_store::ServedRange {
                content: velo_store::ServedContent::File { file, offset_bytes },
                len_bytes,
                ..
            })) => self.devices.load(file, offset_bytes..offset_bytes + len_bytes, waker),
            // `serve` reports any error.
            _ => Readiness::Ready,
        }
    }

    fn serve(
        &self,
        peer: NodeId,
        blob: &BlobId,
        read_kind: ReadKind,
        range: Range<u64>,
    ) -> Result<Served, Refusal> {
        let part = match read_kind {
            ReadKind::Blob | ReadKind::Compressed | ReadKind::CodedFast | ReadKind::CodedDense => {
                velo_store::BlobPart::Blob
            }
            ReadKind::Outboard => velo_store::BlobPart::Outboard,
        };
        // Look up the content before applying limits: "busy" invites a retry, which is useless for missing
        // content.
        let start = range.start;
        let bytes = range.end - range.start;
        let served = self.store.serve(blob, part, range).map_err(|error| {
            add(&self.metrics.counters.serve_refused_total, 1);
            match error {
                StoreError::NotFound(_) | StoreError::RangeUnavailable { .. } => Refusal::NotHere,
                error => {
                    tracing::warn!(%blob, peer = peer.short(), "cannot serve: {error}");
                    // A deleted file will not return. `NotHere` makes the requester use other sources and
                    // report this one.
                    let is_deleted =
                        matches!(&error, StoreError::Io { error, .. } if error.kind() == ErrorKind::NotFound);
                    if is_deleted { Refusal::NotHere } else { Refusal::Refused }
                }
            }
        })?;
        let busy = || {
            add(&self.metrics.counters.serve_put_off_total, 1);
            Refusal::Busy
        };
        // Outboards are exempt: deferring one part would restart the whole outboard.
        let is_outboard = read_kind == ReadKind::Outboard;
        if !self.uploads.admit(peer, bytes, is_outboard) {
            add(&self.metrics.counters.serve_rate_limited_total, 1);
            return Err(busy());
        }
        let request =
            PieceRequest { peer, blob: *blob, index: start / PIECE_BYTES, is_complete: !served.is_partial };
        let guard = (!is_outboard && bytes >= MIN_TIMED_BYTES)
            .then(|| {
                self.sends.begin(request).ok_or_else(|| {
                    self.uploads.refund(peer, bytes);
                    busy()
                })
            })
            .transpose()?;
        let len = served.len_bytes as u32;
        let file = match &served.content {
            velo_store::ServedContent::File { file, .. } => Some(&**file),
            velo_store::ServedContent::Mapped(range) => Some(range.file().file()),
            velo_store::ServedContent::Bytes(_) => None,
        };
        // The receiver decodes to the requested length, so a shorter range stays plain.
        let coding_key = file
            .filter(|_| read_kind.permits_coding() && served.len_bytes == bytes)
            .and_then(|file| PieceKey::new((*blob, start), len, file, served.foreign));
        let content = match served.content {
            // Do not cache a caller's file, which may have changed.
            velo_store::ServedContent::File { file, offset_bytes } if served.foreign => {
                ServedContent::File { file, offset_bytes }
            }
            velo_store::ServedContent::File { file, offset_bytes } => {
                match self.cache.get((*blob, start), &file, offset_bytes, len as usize) {
                    Some(piece) => ServedContent::Bytes(piece),
                    None => ServedContent::File { file, offset_bytes },
                }
            }
            velo_store::ServedContent::Bytes(bytes) => ServedContent::Bytes(Bytes::from_owner(bytes)),
            velo_store::ServedContent::Mapped(range) => ServedContent::Mapped(range),
        };
        if let Some(coded) = coding_key.and_then(|key| self.encoder.encode(key, read_kind, &content)) {
            let len = coded.len() as u32;
            let content = ServedContent::Bytes(coded);
            return Ok(Served { content, len, lease: Box::new(guard) });
        }
        Ok(Served { content, len, lease: Box::new((served.lease, guard)) })
    }

    fn record_idle(&self, idle: Duration) {
        coding::record_idle(idle);
    }

    fn record_copy(&self, bytes: u64) {
        add(&self.metrics.counters.serve_copied_bytes_total, bytes);
    }

    fn sent(&self, peer: NodeId, bytes: u64) {
        self.uploads.record_activity(peer);
        self.metrics.peer(&peer).sent_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}
