//! Opens blobs for local readers, which get only verified bytes.
//!
//! A transfer can restart in another file, and a file on a failed disk cannot be deleted to signal that. The
//! reader of an incomplete blob must therefore reopen it after each wait and compare the two files
//! (`velo_socket::check_current`).

mod assembled;

use std::fs::File;
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::time::Instant;

use velo_object::BlobId;

use crate::catalog::thin::MAX_HOPS;
use crate::catalog::{BlobLocation, Catalog};
use crate::copier::Copier;
use crate::error::At as _;
use crate::hashing::is_corruption;
use crate::lookup::{BlobSource, Lookup};
use crate::pins::spare::Spares;
use crate::reader::assembled::AssembledFiles;
use crate::shared::Shared;
use crate::slots::{Slot, TransferSlots};
use crate::transfers::Transfers;
use crate::verifier::{MAX_EAGER_BYTES, Verifier, WHOLE_FILE};
use crate::{BlobFile, Lease, StoreError};

/// The read path for local processes.
#[derive(Debug)]
pub(crate) struct Reader {
    pub assembled: AssembledFiles,
    shared: Arc<Shared>,
    catalog: Arc<Catalog>,
    spares: Arc<Spares>,
    slots: Arc<TransferSlots>,
    verifier: Arc<Verifier>,
    transfers: Arc<Transfers>,
    copier: Arc<Copier>,
    lookup: Arc<Lookup>,
}

impl Reader {
    #[expect(clippy::too_many_arguments, reason = "one for each dependency")]
    pub fn new(
        shared: &Arc<Shared>,
        catalog: &Arc<Catalog>,
        spares: &Arc<Spares>,
        slots: &Arc<TransferSlots>,
        verifier: &Arc<Verifier>,
        transfers: &Arc<Transfers>,
        copier: &Arc<Copier>,
        lookup: &Arc<Lookup>,
    ) -> Arc<Self> {
        Arc::new(Self {
            assembled: AssembledFiles::default(),
            shared: shared.clone(),
            catalog: catalog.clone(),
            spares: spares.clone(),
            slots: slots.clone(),
            verifier: verifier.clone(),
            transfers: transfers.clone(),
            copier: copier.clone(),
            lookup: lookup.clone(),
        })
    }

    /// Implements [`crate::Store::open_blob`].
    pub fn open_blob(&self, id: &BlobId, partial: bool) -> Result<BlobFile, StoreError> {
        // After one copy turns out to be damaged, another pack or a file outside the store may have the blob.
        if let Some(located) = self.catalog.locate(id)? {
            match self.open_complete(id, &located, partial) {
                Err(StoreError::NotFound(_)) => {}
                opened => return opened,
            }
        }
        let staging = match self.lookup.find(id, || partial.then(|| self.transfers.staging(id)).flatten())? {
            Some(BlobSource::Complete(located)) => return self.open_complete(id, &located, partial),
            Some(BlobSource::Referenced(reference)) => {
                if partial {
                    self.spares.mark_if_pinned(id)?;
                }
                let copy = if partial { self.copier.begin_copy(&reference)? } else { None };
                let Some(staging) = copy else {
                    self.copier.copy_reference(&reference)?;
                    return self.open_complete(
                        id,
                        &self.catalog.locate(id)?.ok_or(StoreError::NotFound(*id))?,
                        partial,
                    );
                };
                staging
            }
            Some(BlobSource::Partial(staging)) => staging,
            None => return Err(StoreError::NotFound(*id)),
        };
        let Some(reader) = staging.reader().filter(|_| !staging.is_sink() && staging.is_size_confirmed())
        else {
            return Err(StoreError::NotFound(*id));
        };
        staging.note_reader();
        staging.record_use();
        let file = reopen(&reader)?;
        if file.metadata().at(staging.path())?.nlink() == 0 {
            // The transfer just ended, possibly because the blob was stored from another source.
            return self.open_complete(
                id,
                &self.catalog.locate(id)?.ok_or(StoreError::NotFound(*id))?,
                partial,
            );
        }
        Ok(BlobFile {
            file,
            offset_bytes: 0,
            size_bytes: staging.size_bytes(),
            complete: false,
            lease: Lease(None),
        })
    }

    /// Implements [`crate::Store::open_run`].
    pub fn open_run(&self, id: &BlobId, offset_bytes: u64, partial: bool) -> Result<BlobFile, StoreError> {
        // A base may be removed meanwhile. The pack then has another form.
        if !self.catalog.index.bases(id)?.is_empty()
            && let Some(run) = self.open_thin_run(*id, offset_bytes..u64::MAX)?
        {
            return Ok(run);
        }
        let blob = self.open_blob(id, partial)?;
        let skipped = offset_bytes.min(blob.size_bytes);
        Ok(BlobFile {
            offset_bytes: blob.offset_bytes + skipped,
            size_bytes: blob.size_bytes - skipped,
            ..blob
        })
    }

    /// Follows extents to the file that has the start of `range`, and verifies each file on the way.
    fn open_thin_run(&self, mut id: BlobId, mut range: Range<u64>) -> Result<Option<BlobFile>, StoreError> {
        for _ in 0..=MAX_HOPS {
            let Some(record) = self.catalog.index.file(&id)? else { break };
            let Some((open, _)) =
                self.verifier.verify_range(&BlobLocation::of_file(id, record), WHOLE_FILE)?
            else {
                break;
            };
            let Some(run) = open.extents.runs(range.start..range.end.min(open.size_bytes)).next() else {
                break;
            };
            let offset_bytes = run.range.start;
            let size_bytes = run.range.end - run.range.start;
            let Some((base, offset)) = run.base else {
                let file = reopen(&open.file)?;
                return Ok(Some(BlobFile {
                    file,
                    offset_bytes,
                    size_bytes,
                    complete: true,
                    lease: Lease(Some(open)),
                }));
            };
            (id, range) = (base, offset..offset + size_bytes);
        }
        Ok(None)
    }

    fn open_assembled(&self, id: &BlobId, located: &BlobLocation) -> Result<BlobFile, StoreError> {
        let file = match self.assembled.get(&self.catalog, id, located) {
            Err(error) if is_corruption(&error) || matches!(error, StoreError::NotFound(_)) => {
                self.verifier.scrub_with_bases(located)?;
                return Err(StoreError::NotFound(located.file));
            }
            assembled => reopen(&*assembled?)?,
        };
        Ok(BlobFile {
            file,
            offset_bytes: 0,
            size_bytes: located.size_bytes,
            complete: true,
            lease: Lease(None),
        })
    }

    fn open_complete(
        &self,
        id: &BlobId,
        located: &BlobLocation,
        partial: bool,
    ) -> Result<BlobFile, StoreError> {
        if let Some(mapped) = self.catalog.memory.verified(id) {
            let file = reopen(mapped.file())?;
            let lease = Lease(Some(self.catalog.open_located(located)?));
            return Ok(BlobFile {
                file,
                offset_bytes: 0,
                size_bytes: mapped.size_bytes(),
                complete: true,
                lease,
            });
        }
        let range = if partial && located.size_bytes > MAX_EAGER_BYTES { 0..0 } else { WHOLE_FILE };
        let (open, complete) =
            self.verifier.verify_range(located, range)?.ok_or(StoreError::NotFound(located.file))?;
        if open.extents.overlaps(located.offset_bytes..located.offset_bytes + located.size_bytes) {
            return self.open_assembled(id, located);
        }
        self.catalog.want_in_memory(id, located.size_bytes);
        Ok(BlobFile {
            file: reopen(&open.file)?,
            offset_bytes: located.offset_bytes,
            size_bytes: located.size_bytes,
            complete,
            lease: Lease(Some(open)),
        })
    }

    /// Implements [`crate::Store::wait`].
    pub fn wait(&self, id: &BlobId, range: Range<u64>, deadline: Instant) -> Result<(), StoreError> {
        // Load a parked transfer first, because the wait below only polls.
        drop(self.transfers.staging_unless_busy(id));
        self.copier.copy_range(id, range.clone(), Some(deadline))?;
        let arrived = || match self.is_range_readable(id, &range) {
            Ok(false) => None,
            Ok(true) => Some(Ok(())),
            Err(error) => Some(Err(error)),
        };
        let timed_out = StoreError::TimedOut { blob: *id, start: range.start, end: range.end };
        self.shared.notifier.wait(deadline, arrived).unwrap_or(Err(timed_out))
    }

    /// Whether a range of the file from [`Self::open_blob`] may be read. A transfer takes precedence over
    /// other copies, because the reader may have its file open.
    pub fn is_range_readable(&self, id: &BlobId, range: &Range<u64>) -> Result<bool, StoreError> {
        let in_transfer = self.slots.with_slot(id, |slot| match slot? {
            Slot::Active(staging) => (!staging.is_sink()).then(|| staging.covers(range.clone())),
            Slot::Busy | Slot::Parked(_) => Some(false),
        });
        if let Some(is_readable) = in_transfer {
            return Ok(is_readable);
        }
        if let Some(located) = self.catalog.locate(id)? {
            let in_file = |at: u64| located.offset_bytes + at.min(located.size_bytes);
            if self.verifier.verify_range(&located, in_file(range.start)..in_file(range.end))?.is_some() {
                return Ok(true);
            }
        }
        self.lookup.has(id)
    }
}

/// Reopens a file read-only through `/proc`. A duplicated descriptor would share the file position, and the
/// path changes when a transfer is committed.
fn reopen(file: &File) -> Result<File, StoreError> {
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    File::open(&path).at(&path)
}
