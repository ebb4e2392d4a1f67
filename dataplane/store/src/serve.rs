//! Handing out bytes: ranges to send to peers, read-only files for local readers.

use std::fs::File;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use velo_object::{BlobId, Outboard, Pieces};

use crate::copying::AT_ONCE_BYTES;
use crate::error::At;
use crate::integrity::ALL;
use crate::query::{Found, Located};
use crate::reference::Reference;
use crate::stage::Staging;
use crate::store::{Inner, Store, lock};
use crate::{BlobFile, Lease, Served, ServedContent, StoreError, What};

impl Store {
    /// Returns a range of a complete or partial blob, or of its outboard, for a peer. The range is clamped to
    /// the end. The result's lease protects the blob from eviction.
    ///
    /// This never waits for hashing. For a partial blob the entire range must be present, and a transfer of
    /// an earlier process must have been loaded, for example by [`Store::have`].
    ///
    /// # Errors
    /// [`StoreError::NotFound`], [`StoreError::NotHere`] (also while a damaged outboard is rebuilt),
    /// [`StoreError::Io`].
    pub fn serve(&self, id: &BlobId, what: What, range: Range<u64>) -> Result<Served, StoreError> {
        match what {
            What::Blob => self.serve_blob(id, range),
            What::Outboard => {
                let bytes = self.encoded_outboard(id)?;
                let range = cut(id, &range, bytes.len() as u64)?;
                let part: Arc<[u8]> = bytes[range.start as usize..range.end as usize].into();
                Ok(Served {
                    len_bytes: part.len() as u64,
                    content: ServedContent::Bytes(part),
                    lease: Lease(None),
                    foreign: false,
                })
            }
        }
    }

    /// Returns the encoded outboard. Does not wait for a rebuild, which hashes the entire blob.
    fn encoded_outboard(&self, id: &BlobId) -> Result<Arc<[u8]>, StoreError> {
        let encode =
            |outboard: Option<Outboard>| outboard.map(|o| o.encode()).ok_or(StoreError::NotFound(*id));
        match self.0.find_to_serve(id, || self.0.open_staging(id))? {
            Some(Found::Complete(located)) => self.0.outboards.get_or_make(id, located.size_bytes, || {
                let stored = self.0.stored_outboard(id, &located);
                if stored.is_none() && Pieces::new(located.size_bytes).count() > 1 {
                    self.0.mend_outboard(id, &located);
                    return Err(StoreError::NotHere { blob: *id, start: 0, end: 0 });
                }
                encode(stored)
            }),
            Some(Found::Referred(reference)) => {
                self.0
                    .outboards
                    .get_or_make(id, reference.size_bytes(), || encode(self.0.referred_outboard(&reference)?))
            }
            Some(Found::Partial(staging)) => {
                self.0.outboards.get_or_make(id, staging.size_bytes(), || encode(staging.outboard()))
            }
            None => Err(StoreError::NotFound(*id)),
        }
    }

    fn serve_blob(&self, id: &BlobId, range: Range<u64>) -> Result<Served, StoreError> {
        // Fast path: an open file needs no index lookup.
        let (open, base, size_bytes) = match self.0.files.get(id) {
            Some(open) => {
                let size_bytes = open.size_bytes;
                (open, 0, size_bytes)
            }
            None => match self.0.find_to_serve(id, || self.0.open_staging(id))? {
                Some(Found::Complete(located)) => {
                    (self.0.open_located(&located)?, located.offset_bytes, located.size_bytes)
                }
                Some(Found::Referred(reference)) => return serve_referred(&reference, range),
                Some(Found::Partial(staging)) => return serve_partial(&staging, id, range),
                None => return Err(StoreError::NotFound(*id)),
            },
        };
        let range = cut(id, &range, size_bytes)?;
        let content = ServedContent::File { file: open.file.clone(), offset_bytes: base + range.start };
        let len_bytes = range.end - range.start;
        Ok(Served { content, len_bytes, lease: Lease(Some(open)), foreign: false })
    }

    /// Opens a blob read-only for a local reader. A file outside the store is copied first, because its owner
    /// could change it. A stored file that has changed since its verification is hashed first.
    ///
    /// With `partial`, large files are returned as incomplete instead, as is a running transfer once its size
    /// is proven. [`Store::wait`] then confirms each range. Received holes read as zeros.
    ///
    /// # Errors
    /// [`StoreError::NotFound`], [`StoreError::Io`].
    pub fn open_blob(&self, id: &BlobId, partial: bool) -> Result<BlobFile, StoreError> {
        let inner = &self.0;
        // After one copy turns out to be damaged, another pack or a file outside the store may have the blob.
        if let Some(located) = inner.locate(id)? {
            match inner.open_complete(&located, partial) {
                Err(StoreError::NotFound(_)) => {}
                opened => return opened,
            }
        }
        let staging = match inner.find_to_serve(id, || partial.then(|| self.staging(id)).flatten())? {
            Some(Found::Complete(located)) => return inner.open_complete(&located, partial),
            Some(Found::Referred(reference)) => {
                if partial && lock(&inner.pins).protects(id) {
                    inner.set_spare(id, true)?;
                }
                let copy = if partial { self.begin_copy(&reference)? } else { None };
                let Some(staging) = copy else {
                    inner.copy_referred(&reference)?;
                    return inner
                        .open_complete(&inner.locate(id)?.ok_or(StoreError::NotFound(*id))?, partial);
                };
                staging
            }
            Some(Found::Partial(staging)) => staging,
            None => return Err(StoreError::NotFound(*id)),
        };
        let Some(reader) = staging.reader().filter(|_| !staging.is_sink() && staging.size_is_proven()) else {
            return Err(StoreError::NotFound(*id));
        };
        staging.note_reader();
        let file = open_again(&reader)?;
        if file.metadata().at(staging.path())?.nlink() == 0 {
            // The transfer just ended, possibly because the blob was stored from another source.
            return inner.open_complete(&inner.locate(id)?.ok_or(StoreError::NotFound(*id))?, partial);
        }
        Ok(BlobFile {
            file,
            offset_bytes: 0,
            size_bytes: staging.size_bytes(),
            complete: false,
            lease: Lease(None),
        })
    }
}

impl Inner {
    fn open_complete(&self, located: &Located, partial: bool) -> Result<BlobFile, StoreError> {
        let range = if partial && located.size_bytes > AT_ONCE_BYTES { 0..0 } else { ALL };
        let (open, complete) =
            self.verify_range(located, range)?.ok_or(StoreError::NotFound(located.file))?;
        Ok(BlobFile {
            file: open_again(&open.file)?,
            offset_bytes: located.offset_bytes,
            size_bytes: located.size_bytes,
            complete,
            lease: Lease(Some(open)),
        })
    }
}

/// Reopens a file read-only through `/proc`. A duplicated descriptor would share the file position, and the
/// path changes when a transfer is committed.
fn open_again(file: &File) -> Result<File, StoreError> {
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    File::open(&path).at(&path)
}

/// Serves a file outside the store. It may change while it is sent, but the receiver verifies it.
fn serve_referred(reference: &Reference, range: Range<u64>) -> Result<Served, StoreError> {
    let range = cut(&reference.id, &range, reference.size_bytes())?;
    let content = ServedContent::File { file: reference.open()?, offset_bytes: range.start };
    Ok(Served { content, len_bytes: range.end - range.start, lease: Lease(None), foreign: true })
}

fn serve_partial(staging: &Staging, id: &BlobId, range: Range<u64>) -> Result<Served, StoreError> {
    let range = cut(id, &range, staging.size_bytes())?;
    let not_here = StoreError::NotHere { blob: *id, start: range.start, end: range.end };
    match staging.reader() {
        Some(file) if staging.covers(range.clone()) => {
            staging.note_reader();
            let content = ServedContent::File { file, offset_bytes: range.start };
            Ok(Served { content, len_bytes: range.end - range.start, lease: Lease(None), foreign: false })
        }
        _ => Err(not_here),
    }
}

/// The part of a range within `size_bytes`.
fn cut(id: &BlobId, range: &Range<u64>, size_bytes: u64) -> Result<Range<u64>, StoreError> {
    let end = range.end.min(size_bytes);
    if range.start > end || (range.start == end && range.start < range.end && size_bytes > 0) {
        return Err(StoreError::NotHere { blob: *id, start: range.start, end: range.end });
    }
    Ok(range.start..end)
}
