//! The operations of a [`Staging`] on the memory volume, where pieces arrive in their final place.

use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use velo_files::mapped::{MappedFile, Place, Stored};
use velo_files::stamp::is_open_elsewhere;
use velo_object::PIECE_BYTES;

use super::Staging;
use crate::StoreError;
use crate::catalog::memory::map_complete;
use crate::error::At as _;
use crate::staged_file::InMemory;
use crate::volumes::volume::Volume;

impl Staging {
    /// Claims the final place of a missing piece, so that it can be received there and then passed to
    /// [`Self::write`]. Returns `None` if the transfer has no mapping, or if another read has the claim.
    pub fn claim(&self, index: u64) -> Option<Place> {
        self.mapped.as_ref()?.claim(index)
    }

    pub(crate) fn mapped(&self) -> Option<&Arc<MappedFile>> {
        self.mapped.as_ref()
    }

    pub(crate) fn is_in_memory(&self) -> bool {
        self.volume().is_some_and(Volume::is_memory)
    }

    /// Whether the tier has no space for more pieces, or another program has taken it. [`crate::Store::resume`] then
    /// moves the transfer to a disk.
    pub fn lacks_memory(&self) -> bool {
        let volume = self.volume().filter(|volume| volume.is_memory());
        self.has_outgrown_memory.load(Relaxed)
            || volume
                .is_some_and(|volume| volume.space.shortfall(0, None::<&fn()>).is_ok_and(|bytes| bytes > 0))
    }

    /// Counts the pages of a file in memory. Huge pages and RDMA regions exceed its pieces, and reading fills its holes.
    pub(crate) fn count_memory(&self) {
        let Some(file) = self.file.as_ref().filter(|_| self.is_in_memory()) else { return };
        let allocated_bytes = file.metadata().map_or(0, |metadata| metadata.blocks() * 512);
        let bytes = allocated_bytes.max(self.state.lock().have.count() * PIECE_BYTES).min(self.size_bytes());
        if let Some(held) = &*self.reservation.lock() {
            held.record_piece(bytes.saturating_sub(held.written_bytes()), false);
        }
    }

    /// Whether the file is in memory, and a device, a peer's read or a local process uses its pages.
    pub(crate) fn has_pages_in_use(&self) -> bool {
        self.is_in_memory()
            && (self.mapped.as_ref().is_some_and(|mapped| Arc::strong_count(mapped) > 1)
                || self.has_local_reader())
    }

    /// Whether a local process has the file open or mapped.
    pub(crate) fn has_local_reader(&self) -> bool {
        self.file.as_ref().is_some_and(is_open_elsewhere)
    }

    pub(super) fn write_mapped(
        &self,
        mapped: &Arc<MappedFile>,
        index: u64,
        bytes: Option<&[u8]>,
    ) -> Result<bool, StoreError> {
        match mapped.store(index, bytes).map_err(|error| self.write_error(error, self.pieces.len(index)))? {
            Stored::Busy => return Err(StoreError::PieceBusy { blob: self.id, index }),
            Stored::Copied => {
                _ = self.shared.counts.copied_bytes.fetch_add(bytes.map_or(0, <[u8]>::len) as u64, Relaxed)
            }
            Stored::InPlace | Stored::Duplicate => {}
        }
        self.record_piece(index, bytes.is_none())
    }

    /// Describes a complete transfer for its commit.
    pub(crate) fn in_memory(&self) -> Result<InMemory, StoreError> {
        let Some(file) = self.file.as_ref().filter(|_| self.is_in_memory()) else { return Ok(InMemory::No) };
        let mapped = self.mapped.clone().map_or_else(|| file.try_clone().and_then(map_complete), Ok);
        Ok(InMemory::Received(self.path(), mapped.at(self.path())?))
    }
}
