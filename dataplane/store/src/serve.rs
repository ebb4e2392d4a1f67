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
    /// Verified bytes of a complete or partial blob, or of its outboard. A range that goes beyond the end is cut off
    /// there; of a partial blob all of the range must be here, and
    /// one that an earlier process left must have been opened ([`Store::have`] does so): this does not wait for hashing. The lease in it keeps the blob from eviction.
    ///
    /// # Errors
    /// [`StoreError::NotFound`], [`StoreError::NotHere`] (also while a damaged outboard is made anew),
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

    /// Of a complete blob only the stored one: to make it anew, all of the blob must be hashed, for which this does not
    /// wait.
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
        // Files that are open are found without asking the index.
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

    /// A blob as a read-only file of its own, to be handed to a local reader. With `partial`, also one that is still
    /// arriving, once its size is certain: [`Store::wait`] says when a range of it may be read. Holes that have arrived
    /// read as zeros. Of a file outside the store, which its owner may change, the store gets a copy. Without `partial` this waits until
    /// the copy is complete. A stored file that has changed since it was verified is hashed first; with `partial`,
    /// a large one is returned as incomplete instead.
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
            // This transfer was given up just now, maybe because the blob has come in another way.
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

/// The same file, read-only. Not a duplicate of the descriptor, which would share its position with all others; and not by its
/// name, which changes when a transfer is committed.
fn open_again(file: &File) -> Result<File, StoreError> {
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    File::open(&path).at(&path)
}

/// Who receives it verifies it: the file may change while it is sent.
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
