//! Serves what the store holds to members; fabrics ask it from their workers.

use std::io::ErrorKind;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use velo_fabric::{Bytes, Refusal, Serve, Served, ServedContent, What};
use velo_object::{BlobId, NodeId};
use velo_store::{Store, StoreError};

use crate::hot::Hot;
use crate::metrics::{Metrics, add};
use crate::packing;
use crate::uploads::Uploads;

/// The store, as peers see it. Only authenticated members have a path on which they could ask.
pub(crate) struct StoreServe {
    pub(crate) store: Store,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) uploads: Uploads,
    pub(crate) hot: Hot,
}

impl Serve for StoreServe {
    fn serve(&self, peer: NodeId, blob: &BlobId, what: What, range: Range<u64>) -> Result<Served, Refusal> {
        let wanted = match what {
            What::Blob | What::Packed => velo_store::What::Blob,
            What::Outboard => velo_store::What::Outboard,
        };
        // Only what is here is worth asking for again.
        let (start, bytes) = (range.start, range.end - range.start);
        let served = self.store.serve(blob, wanted, range).map_err(|error| {
            add(&self.metrics.counters.serve_refused_total, 1);
            match error {
                StoreError::NotFound(_) | StoreError::NotHere { .. } => Refusal::NotHere,
                error => {
                    tracing::warn!(%blob, peer = peer.short(), "cannot serve: {error}");
                    // A file that has gone will not be back: whoever asks is to look elsewhere, and to tell others.
                    let gone =
                        matches!(&error, StoreError::Io { error, .. } if error.kind() == ErrorKind::NotFound);
                    if gone { Refusal::NotHere } else { Refusal::Refused }
                }
            }
        })?;
        // An outboard comes in parts, and with one of them missing it is read anew.
        if !self.uploads.admit(peer, bytes, what == What::Outboard) {
            add(&self.metrics.counters.serve_put_off_total, 1);
            return Err(Refusal::Busy);
        }
        let len = served.len_bytes as u32;
        let content = match served.content {
            // What is kept in memory must be what it was.
            velo_store::ServedContent::File { file, offset_bytes } if served.foreign => {
                ServedContent::File { file, offset_bytes }
            }
            velo_store::ServedContent::File { file, offset_bytes } => {
                match self.hot.get((*blob, start), &file, offset_bytes, len as usize) {
                    Some(piece) => ServedContent::Bytes(piece),
                    None => ServedContent::File { file, offset_bytes },
                }
            }
            velo_store::ServedContent::Bytes(bytes) => ServedContent::Bytes(Bytes::from_owner(bytes)),
        };
        if what == What::Packed
            && let Some(packed) = packing::pack(&content, len)
        {
            let saved = u64::from(len) - packed.len() as u64;
            add(&self.metrics.counters.packed_saved_bytes_total, saved);
            let (len, content) = (packed.len() as u32, ServedContent::Bytes(packed.into()));
            return Ok(Served { content, len, lease: Box::new(()) });
        }
        Ok(Served { content, len, lease: Box::new(served.lease) })
    }

    fn sent(&self, peer: NodeId, bytes: u64) {
        self.uploads.sent(peer);
        self.metrics.peer(&peer).sent_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}
