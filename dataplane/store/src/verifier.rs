//! Verification of stored files for local readers.
//!
//! The index records the stamp that each file had when it was verified. A file with that stamp is handed out
//! at once. Any other file is hashed first. A large one is handed out like a running transfer instead, and
//! each range is hashed when a reader waits for it. A damaged or missing file leaves the store, so the reader
//! finds the blob absent and fetches it.

use std::fs::{self, File, Metadata};
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

use velo_files::cores::on_all_cores;
use velo_files::stamp::{Stamp, can_tell, is_in_memory, is_written_to, settle};
use velo_object::{BlobId, Expected, Outboard, PieceSet, Pieces, Verified};

use crate::StoreError;
use crate::error::At;
use crate::files::OpenFile;
use crate::index::FileRecord;
use crate::query::Located;
use crate::store::{Inner, Store, lock};
use crate::verify::{Watch, is_damage, read_twice};

/// Pieces that are hashed before the progress is shared with other readers.
const STEP: u64 = 64;

/// The range that covers any file.
pub(crate) const ALL: Range<u64> = 0..u64::MAX;

/// The progress of the verification of one version of a file.
#[derive(Debug)]
pub(crate) struct Progress {
    stamp: Stamp,
    outboard: Option<Outboard>,
    verified: Mutex<PieceSet>,
}

/// Whether each later change of a stored file changes its stamp. Only a hard link lets users write to it.
pub(crate) fn has_reliable_stamp(file: &File, metadata: &Metadata) -> bool {
    settle(&Stamp::of(metadata));
    metadata.nlink() <= 1 || (can_tell(file) && !is_in_memory(file) && !is_written_to(file))
}

impl Store {
    /// Hashes the files of a blob that show signs of a write, so that [`Store::has`] is right afterwards.
    ///
    /// # Errors
    /// [`StoreError::Database`], [`StoreError::Io`].
    pub fn confirm(&self, id: &BlobId) -> Result<(), StoreError> {
        let inner = &self.0;
        if let Some(Located { file, record, .. }) = inner.locate(id)? {
            let verified = inner.index.verified(&file)?;
            let is_plausible = fs::metadata(inner.path(&file, &record)).is_ok_and(|found| {
                found.len() == record.size_bytes
                    && verified.is_none_or(|stamp| stamp.has_content_of(&Stamp::of(&found)))
            });
            if is_plausible || inner.sound_file(&file)?.is_some() {
                return Ok(());
            }
        }
        for reference in inner.references.locations(id) {
            if inner.references.find(id).is_some() {
                break;
            }
            inner.recheck(&reference);
        }
        Ok(())
    }
}

impl Inner {
    /// The record of a stored file whose content is verified. Good bytes must not be dropped in favour of a
    /// damaged file.
    pub fn sound_file(&self, id: &BlobId) -> Result<Option<FileRecord>, StoreError> {
        let Some(record) = self.index.file(id)? else { return Ok(None) };
        let located = Located { file: *id, record, offset_bytes: 0, size_bytes: record.size_bytes };
        Ok(self.verify_range(&located, ALL)?.map(|_| record))
    }

    /// Opens a stored file and verifies a range of it. Also returns whether the whole file is verified. None
    /// if the file is damaged or missing.
    pub fn verify_range(
        &self,
        located: &Located,
        range: Range<u64>,
    ) -> Result<Option<(Arc<OpenFile>, bool)>, StoreError> {
        match self.check_range(located, range) {
            Err(StoreError::Damaged(_)) => self.remove_damaged(located.file, located.record, Vec::new())?,
            // It may only have been evicted or replaced.
            Err(StoreError::NotFound(_)) => self.scrub(located.file, located.record, &Watch::default())?,
            checked => return checked.map(Some),
        };
        Ok(None)
    }

    fn check_range(&self, located: &Located, range: Range<u64>) -> Result<(Arc<OpenFile>, bool), StoreError> {
        let (id, size_bytes) = (&located.file, located.record.size_bytes);
        let path = self.path(id, &located.record);
        let mut open = self.open_located(located)?;
        let mut metadata = open.file.metadata().at(&path)?;
        if self.index.verified(id)? == Some(Stamp::of(&metadata)) {
            return Ok((open, true));
        }
        if !fs::metadata(&path).is_ok_and(|named| named.ino() == metadata.ino()) {
            self.files.close(id);
            open = self.open_located(located)?;
            metadata = open.file.metadata().at(&path)?;
        }
        if metadata.len() != size_bytes {
            return Err(StoreError::Damaged(*id));
        }
        let (stamp, pieces) = (Stamp::of(&metadata), Pieces::new(size_bytes));
        let is_reliable = has_reliable_stamp(&open.file, &metadata);
        let progress = self.progress(id, &open, stamp)?;
        let wanted = pieces.covering(range.start.min(size_bytes)..range.end.min(size_bytes));
        let wanted = if range == ALL { 0..pieces.count() } else { wanted };
        for first in wanted.clone().step_by(STEP as usize) {
            let mut step: Vec<u64> = (first..wanted.end.min(first + STEP)).collect();
            step.retain(|index| !is_reliable || !lock(&progress.verified).contains(*index));
            if !self.pieces_match(id, &open.file, pieces, progress.outboard.as_ref(), &step)? {
                return Err(StoreError::Damaged(*id));
            }
            if is_reliable {
                step.into_iter().for_each(|index| _ = lock(&progress.verified).insert(index));
            }
        }
        let after = Stamp::of(&open.file.metadata().at(&path)?);
        if !after.has_content_of(&stamp) {
            return Err(StoreError::SourceChanged {
                before_bytes: size_bytes,
                after_bytes: after.size_bytes,
            });
        }
        let is_verified = is_reliable && lock(&progress.verified).is_full();
        if is_verified && self.record_verified(id, stamp) {
            lock(&open.progress).take();
        } else if is_reliable && !is_verified {
            // Readers get passthrough and long `sendfile` calls back when the rest is verified.
            self.checks.push(*id);
        }
        Ok((open, is_verified || range == ALL))
    }

    fn progress(&self, id: &BlobId, open: &OpenFile, stamp: Stamp) -> Result<Arc<Progress>, StoreError> {
        let mut current = lock(&open.progress);
        if let Some(progress) = current.as_ref().filter(|progress| progress.stamp == stamp) {
            return Ok(progress.clone());
        }
        let verified = Mutex::new(PieceSet::new(Pieces::new(stamp.size_bytes).count()));
        Ok(current.insert(Arc::new(Progress { stamp, outboard: self.outboard(id)?, verified })).clone())
    }

    /// Records the stamp of a verified file. A failure only costs another verification.
    pub fn record_verified(&self, id: &BlobId, stamp: Stamp) -> bool {
        self.index.verified(id).is_ok_and(|recorded| recorded == Some(stamp))
            || self.change().and_then(|_changing| self.index.set_verified(id, stamp)).is_ok()
    }

    /// Whether these pieces of a file belong to the blob. Stops at the first that does not.
    pub fn pieces_match(
        &self,
        id: &BlobId,
        file: &File,
        pieces: Pieces,
        outboard: Option<&Outboard>,
        indexes: &[u64],
    ) -> Result<bool, StoreError> {
        let check = |buffer: &mut [u8], at: u64| {
            if self.checks.is_closed() {
                return Err(StoreError::Closed);
            }
            let index = indexes[at as usize];
            let bytes = &mut buffer[..pieces.len(index) as usize];
            match read_twice(file, bytes, pieces.range(index).start) {
                Err(error) if is_damage(&error) => return Err(StoreError::Damaged(*id)),
                read => read.at(id.to_string())?,
            }
            self.shared.counts.rechecked_bytes.fetch_add(bytes.len() as u64, Relaxed);
            let expected = outboard.map_or(Expected::Whole(*id), |outboard| Expected::Piece(outboard, index));
            Verified::check(&*bytes, bytes.len(), expected).map(drop).map_err(|_| StoreError::Damaged(*id))
        };
        match on_all_cores(indexes.len() as u64, self.threads, &self.buffers, &check) {
            Err(StoreError::Damaged(_)) => Ok(false),
            checked => checked.map(|_| true),
        }
    }
}
