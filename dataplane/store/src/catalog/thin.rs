//! Reads and checks stored files that may be thin packs. [`crate::repack`] writes them.
//!
//! A pack can change its form at any time, so readers learn the form from the open file, never from the
//! index.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use velo_object::BlobId;
use velo_object::pack::{PACK_TRAILER_BYTES, ThinFooter, encode_index};

use crate::StoreError;
use crate::catalog::index::FileRecord;
use crate::catalog::{BlobLocation, Catalog};
use crate::dir::FileKind;
use crate::error::At as _;
use crate::hashing::{ScanControl, is_corruption, read_pack_index, read_with_retry};
use crate::open_files::OpenFile;

/// Maximum number of extents that a read follows in a row. One is enough, unless an index rebuild has chosen
/// another copy of a base.
pub(crate) const MAX_HOPS: usize = 8;

/// Returns the size of the pack and the footer, if a file of `file_bytes` is a thin form of pack `id`.
pub(super) fn find_footer(
    id: &BlobId,
    file: &File,
    file_bytes: u64,
) -> Result<Option<(u64, ThinFooter)>, StoreError> {
    let mut trailer = [0; PACK_TRAILER_BYTES as usize];
    let Some(at) = file_bytes.checked_sub(PACK_TRAILER_BYTES) else { return Ok(None) };
    read_with_retry(file, &mut trailer, at).at(id.to_string())?;
    let size_bytes = ThinFooter::encoded_bytes(&trailer).and_then(|bytes| file_bytes.checked_sub(bytes));
    let Some(size_bytes) = size_bytes else { return Ok(None) };
    let mut bytes = vec![0; (file_bytes - size_bytes) as usize];
    read_with_retry(file, &mut bytes, size_bytes).at(id.to_string())?;
    Ok(ThinFooter::parse(id, size_bytes, &bytes).map(|footer| (size_bytes, footer)))
}

/// Returns the footer of a thin pack. With a damaged footer the file counts as a full pack of the wrong size.
pub(super) fn read_footer(
    id: &BlobId,
    file: &File,
    size_bytes: u64,
) -> Result<Option<ThinFooter>, StoreError> {
    let file_bytes = file.metadata().at(id.to_string())?.len();
    if file_bytes <= size_bytes {
        return Ok(None);
    }
    match find_footer(id, file, file_bytes) {
        Err(error) if is_corruption(&error) => Ok(None),
        found => Ok(found?.filter(|(size, _)| *size == size_bytes).map(|(_, footer)| footer)),
    }
}

impl Catalog {
    /// Opens a loose blob or a pack.
    pub fn open_file(&self, id: &BlobId) -> Result<Arc<OpenFile>, StoreError> {
        if let Some(open) = self.files.get(id) {
            return Ok(open);
        }
        let record = self.index.file(id)?.ok_or(StoreError::NotFound(*id))?;
        self.open_located(&BlobLocation::of_file(*id, record))
    }

    /// Reads unverified bytes of a loose blob or pack, and follows the extents of a thin pack.
    pub fn read_at(&self, id: &BlobId, bytes: &mut [u8], offset_bytes: u64) -> Result<(), StoreError> {
        match self.read_following(id, bytes, offset_bytes, MAX_HOPS) {
            // A base was removed meanwhile, so the pack has a new form.
            Err(StoreError::NotFound(base)) if base != *id => {
                self.read_following(id, bytes, offset_bytes, MAX_HOPS)
            }
            read => read,
        }
    }

    fn read_following(
        &self,
        id: &BlobId,
        bytes: &mut [u8],
        start: u64,
        hops: usize,
    ) -> Result<(), StoreError> {
        let open = self.open_file(id)?;
        for run in open.extents.runs(start..start + bytes.len() as u64) {
            let part = &mut bytes[run.within(start)];
            match run.base {
                None => open.file.read_exact_at(part, run.range.start).at(id.to_string())?,
                Some(_) if hops == 0 => return Err(StoreError::Damaged(*id)),
                Some((base, offset)) => self.read_following(&base, part, offset, hops - 1)?,
            }
        }
        Ok(())
    }

    /// Whether a file of this length can be the stored form of a blob or pack.
    pub fn has_plausible_length(&self, id: &BlobId, record: &FileRecord, file_bytes: u64) -> bool {
        file_bytes == record.size_bytes
            || file_bytes > record.size_bytes && self.index.bases(id).is_ok_and(|bases| !bases.is_empty())
    }

    /// Whether a base of a thin pack has left the index.
    pub fn lacks_base(&self, id: &BlobId) -> Result<bool, StoreError> {
        for base in self.index.bases(id)? {
            if self.index.file(&base)?.is_none() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Like [`crate::hashing::Hasher::damaged_pieces`], for any stored file. The bases of a thin pack are not
    /// read.
    pub fn damaged_pieces(
        &self,
        id: &BlobId,
        file: &File,
        record: FileRecord,
        control: &ScanControl,
    ) -> Result<Vec<Option<u64>>, StoreError> {
        let Some(footer) = read_footer(id, file, record.size_bytes)? else {
            return self.hasher.damaged_pieces(
                id,
                file,
                record.size_bytes,
                self.read_outboard(id, record),
                control,
            );
        };
        self.hasher.pace(id, record.stored_bytes, control)?;
        let check = || {
            let mut entries = read_pack_index(id, file, record.size_bytes)?;
            if BlobId::of(&encode_index(&entries)) != footer.index_hash {
                return Err(StoreError::Damaged(*id));
            }
            entries.retain(|entry| !footer.extents.overlaps(entry.range()));
            self.hasher.check_entries(id, file, &entries)
        };
        // Retry once, so that a transient read error does not count as damage.
        match check().or_else(|_| check()) {
            Err(error) if is_corruption(&error) => Ok(vec![None]),
            checked => checked.map(|()| Vec::new()),
        }
    }

    /// Returns the direct and indirect bases of a file.
    pub fn ancestors(&self, id: &BlobId, record: &FileRecord) -> Result<Vec<BlobId>, StoreError> {
        let mut ancestors = if record.kind == FileKind::Pack { self.index.bases(id)? } else { Vec::new() };
        let mut next = 0;
        while let Some(base) = ancestors.get(next) {
            let mut bases = self.index.bases(base)?;
            bases.retain(|base| !ancestors.contains(base));
            ancestors.extend(bases);
            next += 1;
        }
        Ok(ancestors)
    }
}
