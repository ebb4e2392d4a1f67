//! Serves ranges of blobs and outboards to peers, which verify them.

pub(crate) mod outboard_cache;

use std::ops::Range;
use std::sync::Arc;

use velo_object::{BlobId, Outboard, Pieces};

use crate::catalog::Catalog;
use crate::lookup::{BlobSource, Lookup};
use crate::open_files::OpenFile;
use crate::references::References;
use crate::references::reference::Reference;
use crate::serve::outboard_cache::OutboardCache;
use crate::staging::Staging;
use crate::transfers::Transfers;
use crate::verifier::Verifier;
use crate::{BlobPart, Lease, ServedContent, ServedRange, StageKind, StoreError};

/// The read path for peers.
#[derive(Debug)]
pub(crate) struct Server {
    outboards: OutboardCache,
    references: Arc<References>,
    catalog: Arc<Catalog>,
    transfers: Arc<Transfers>,
    verifier: Arc<Verifier>,
    lookup: Arc<Lookup>,
}

impl Server {
    pub fn new(
        references: &Arc<References>,
        catalog: &Arc<Catalog>,
        transfers: &Arc<Transfers>,
        verifier: &Arc<Verifier>,
        lookup: &Arc<Lookup>,
    ) -> Arc<Self> {
        Arc::new(Self {
            outboards: OutboardCache::default(),
            references: references.clone(),
            catalog: catalog.clone(),
            transfers: transfers.clone(),
            verifier: verifier.clone(),
            lookup: lookup.clone(),
        })
    }

    /// Implements [`crate::Store::serve`].
    pub fn serve(
        &self,
        id: &BlobId,
        blob_part: BlobPart,
        range: Range<u64>,
    ) -> Result<ServedRange, StoreError> {
        match blob_part {
            BlobPart::Blob => match self.serve_blob(id, range.clone()) {
                // The blob's pack was removed meanwhile, and may have passed it on to a dependent.
                Err(StoreError::NotFound(pack)) if pack != *id => self.serve_blob(id, range),
                served => served,
            },
            BlobPart::Outboard => {
                let bytes = self.encoded_outboard(id)?;
                let range = clamp_range(id, &range, bytes.len() as u64)?;
                let part: Arc<[u8]> = bytes[range.start as usize..range.end as usize].into();
                Ok(ServedRange {
                    len_bytes: part.len() as u64,
                    content: ServedContent::Bytes(part),
                    lease: Lease(None),
                    foreign: false,
                    is_partial: false,
                })
            }
        }
    }

    /// Returns the encoded outboard. Does not wait for a rebuild, which hashes the entire blob.
    fn encoded_outboard(&self, id: &BlobId) -> Result<Arc<[u8]>, StoreError> {
        let encode =
            |outboard: Option<Outboard>| outboard.map(|o| o.encode()).ok_or(StoreError::NotFound(*id));
        match self.lookup.find(id, || self.transfers.staging_if_verified(id))? {
            Some(BlobSource::Complete(located)) => {
                self.outboards.get_or_insert_with(id, located.size_bytes, || {
                    let stored = self.catalog.stored_outboard(id, &located);
                    if stored.is_none() && Pieces::new(located.size_bytes).count() > 1 {
                        self.verifier.start_outboard_rebuild(id, &located);
                        return Err(StoreError::RangeUnavailable { blob: *id, start: 0, end: 0 });
                    }
                    encode(stored)
                })
            }
            Some(BlobSource::Referenced(reference)) => {
                self.outboards.get_or_insert_with(id, reference.size_bytes(), || {
                    encode(self.references.required_outboard(&reference)?)
                })
            }
            Some(BlobSource::Partial(staging)) => {
                self.outboards.get_or_insert_with(id, staging.size_bytes(), || encode(staging.outboard()))
            }
            None => Err(StoreError::NotFound(*id)),
        }
    }

    /// Serves a range of a thin pack that needs its bases. The bytes are copied only if they span several
    /// runs.
    fn shared_content(
        &self,
        id: &BlobId,
        open: &OpenFile,
        range: Range<u64>,
    ) -> Result<ServedContent, StoreError> {
        let len = range.end - range.start;
        let only_run = open.extents.runs(range.clone()).next().filter(|run| run.range == range);
        if let Some((base, offset_bytes)) = only_run.and_then(|run| run.base)
            && let Ok(base) = self.catalog.open_file(&base)
            && !base.extents.overlaps(offset_bytes..offset_bytes + len)
        {
            return Ok(ServedContent::File { file: base.file.clone(), offset_bytes });
        }
        let mut bytes = vec![0; len as usize];
        self.catalog.read_at(id, &mut bytes, range.start)?;
        Ok(ServedContent::Bytes(bytes.into()))
    }

    fn serve_blob(&self, id: &BlobId, range: Range<u64>) -> Result<ServedRange, StoreError> {
        // Fast path: an open file needs no index lookup.
        let (file_id, open, base, size_bytes) = match self.catalog.files.get(id) {
            Some(open) => {
                let size_bytes = open.size_bytes;
                (*id, open, 0, size_bytes)
            }
            None => match self.lookup.find(id, || self.transfers.staging_if_verified(id))? {
                Some(BlobSource::Complete(located)) => (
                    located.file,
                    self.catalog.open_located(&located)?,
                    located.offset_bytes,
                    located.size_bytes,
                ),
                Some(BlobSource::Referenced(reference)) => return serve_reference(&reference, range),
                Some(BlobSource::Partial(staging)) => return serve_partial(&staging, id, range),
                None => return Err(StoreError::NotFound(*id)),
            },
        };
        let range = clamp_range(id, &range, size_bytes)?;
        let offset_bytes = base + range.start;
        let len_bytes = range.end - range.start;
        let in_file = offset_bytes..offset_bytes + len_bytes;
        let content = if open.extents.overlaps(in_file.clone()) {
            self.shared_content(&file_id, &open, in_file)?
        } else if let Some(range) =
            self.catalog.memory.verified(&file_id).and_then(|mapped| mapped.range(in_file))
        {
            ServedContent::Mapped(range)
        } else {
            self.catalog.want_in_memory(&file_id, size_bytes);
            ServedContent::File { file: open.file.clone(), offset_bytes }
        };
        Ok(ServedRange { content, len_bytes, lease: Lease(Some(open)), foreign: false, is_partial: false })
    }
}

/// Serves a file outside the store. It may change while it is sent, but the receiver verifies it.
fn serve_reference(reference: &Reference, range: Range<u64>) -> Result<ServedRange, StoreError> {
    let range = clamp_range(&reference.id, &range, reference.size_bytes())?;
    let content = ServedContent::File { file: reference.open()?, offset_bytes: range.start };
    Ok(ServedRange {
        content,
        len_bytes: range.end - range.start,
        lease: Lease(None),
        foreign: true,
        is_partial: false,
    })
}

fn serve_partial(staging: &Staging, id: &BlobId, range: Range<u64>) -> Result<ServedRange, StoreError> {
    let range = clamp_range(id, &range, staging.size_bytes())?;
    let unavailable = StoreError::RangeUnavailable { blob: *id, start: range.start, end: range.end };
    match staging.reader() {
        Some(file) if staging.covers(range.clone()) => {
            staging.note_peer();
            let mapped = staging.mapped().and_then(|mapped| mapped.range(range.clone()));
            let content =
                mapped.map_or(ServedContent::File { file, offset_bytes: range.start }, ServedContent::Mapped);
            Ok(ServedRange {
                content,
                len_bytes: range.end - range.start,
                lease: Lease(None),
                // A discarded draft may return with other bytes, so its pieces must not be cached.
                foreign: staging.kind() == StageKind::Draft,
                is_partial: true,
            })
        }
        _ => Err(unavailable),
    }
}

/// The part of a range within `size_bytes`.
fn clamp_range(id: &BlobId, range: &Range<u64>, size_bytes: u64) -> Result<Range<u64>, StoreError> {
    let end = range.end.min(size_bytes);
    if range.start > end || (range.start == end && range.start < range.end && size_bytes > 0) {
        return Err(StoreError::RangeUnavailable { blob: *id, start: range.start, end: range.end });
    }
    Ok(range.start..end)
}
