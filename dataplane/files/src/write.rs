//! Writes a version to a file. Correct data is kept, so an interrupted write can be resumed.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use velo_object::{Mismatch, PIECE_BYTES, PieceHasher, Pieces};

use crate::cores::{Buffers, parallel_map};
use crate::extents::{punch, write_sparse};
use crate::version::{PART_BYTES, piece_value};
use crate::{FileError, Version};

/// The granularity of overwriting.
const PAGE_BYTES: usize = 4096;

/// The initial content of the destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InitialContent {
    /// One hole.
    Empty,
    /// A reflink of the base.
    Base,
    /// Unverified data of an earlier run.
    Unverified,
}

impl Version {
    /// Writes this version to `to`, and returns the bytes written. An empty `to` starts as a reflink of the
    /// base if possible. Otherwise its correct pieces are kept.
    ///
    /// Pieces that a delta changes are verified before they are written, and all pieces if the base is a
    /// caller's file. `on_progress` gets the bytes processed, and returns false to cancel.
    ///
    /// # Errors
    /// [`FileError`]. `to` is then incomplete, and another call can resume it.
    pub fn write(
        &self,
        to: &File,
        threads: usize,
        on_progress: &(dyn Fn(u64) -> bool + Sync),
    ) -> Result<u64, FileError> {
        self.write_pieces(to, threads, on_progress, true)
    }

    /// Like [`Self::write`], but skips the verification of changed pieces. The caller must verify all of
    /// `to`.
    ///
    /// # Errors
    /// Those of [`Self::write`].
    pub fn write_unverified(
        &self,
        to: &File,
        threads: usize,
        on_progress: &(dyn Fn(u64) -> bool + Sync),
    ) -> Result<u64, FileError> {
        self.write_pieces(to, threads, on_progress, false)
    }

    fn write_pieces(
        &self,
        to: &File,
        threads: usize,
        on_progress: &(dyn Fn(u64) -> bool + Sync),
        verify: bool,
    ) -> Result<u64, FileError> {
        let initial = self.prepare(to).map_err(FileError::Write)?;
        let pieces = Pieces::new(self.sized_blob().size_bytes);
        let buffers = Buffers::default();
        let piece = |buffer: &mut [u8], index: u64| {
            let buffer = &mut buffer[..pieces.len(index) as usize];
            let written = self.write_piece(to, (initial, verify), &buffers, index, buffer)?;
            if on_progress(buffer.len() as u64) { Ok(written) } else { Err(FileError::Cancelled) }
        };
        let written = parallel_map(pieces.count(), threads, &buffers, &piece)?;
        Ok(written.into_iter().map(|(_, bytes)| bytes).sum())
    }

    fn prepare(&self, to: &File) -> io::Result<InitialContent> {
        let (base, offset_bytes) = self.file();
        let initial = if to.metadata()?.len() > 0 {
            InitialContent::Unverified
        } else if offset_bytes == 0
            && base.metadata()?.len() == self.base().size_bytes
            && rustix::fs::ioctl_ficlone(to, base).is_ok()
        {
            InitialContent::Base
        } else {
            InitialContent::Empty
        };
        to.set_len(self.sized_blob().size_bytes)?;
        Ok(initial)
    }

    fn write_piece(
        &self,
        to: &File,
        (initial, verify): (InitialContent, bool),
        buffers: &Buffers,
        index: u64,
        piece: &mut [u8],
    ) -> Result<u64, FileError> {
        let at = index * PIECE_BYTES;
        let pieces = Pieces::new(self.sized_blob().size_bytes);
        let changed = self.is_changed(index);
        let is_trusted = self.is_immutable();
        if !changed
            && ((initial == InitialContent::Base && is_trusted)
                || (initial == InitialContent::Empty && self.is_hole(index)))
        {
            return Ok(0);
        }
        let mut existing = buffers.take();
        let existing_piece = &mut existing[..piece.len()];
        if initial == InitialContent::Unverified || (initial == InitialContent::Base && !is_trusted) {
            to.read_exact_at(existing_piece, at).map_err(FileError::read("the destination"))?;
            if piece_value(pieces, index, existing_piece) == self.expected_hash(index) {
                buffers.put(existing);
                return Ok(0);
            }
        }
        if (changed && verify) || !is_trusted || initial == InitialContent::Unverified {
            self.read_verified(index, piece)?;
        } else {
            self.read(index, 0, piece)?;
        }
        let shared = initial == InitialContent::Base && is_trusted;
        let parts = if shared { self.changed_parts(index)? } else { None };
        let written = match parts {
            Some(parts) => write_parts(to, &parts, piece, at),
            None if initial == InitialContent::Empty => {
                write_sparse(to, piece, at).map(|()| piece.len() as u64)
            }
            None => {
                if shared {
                    self.read_base(index, existing_piece)?;
                }
                write_changed_pages(to, existing_piece, piece, at)
            }
        };
        buffers.put(existing);
        written.map_err(FileError::Write)
    }

    /// Returns the expected hash of piece `index`.
    pub(crate) fn expected_hash(&self, index: u64) -> [u8; 32] {
        self.outboard()
            .map_or(*self.sized_blob().blob.as_bytes(), |outboard| outboard.values()[index as usize])
    }

    fn read_verified(&self, index: u64, piece: &mut [u8]) -> Result<(), FileError> {
        let mut hasher = PieceHasher::new(Pieces::new(self.sized_blob().size_bytes), index);
        for (number, part) in piece.chunks_mut(PART_BYTES).enumerate() {
            self.read(index, number * PART_BYTES, part)?;
            hasher.update(part);
        }
        if hasher.value() == self.expected_hash(index) {
            Ok(())
        } else {
            Err(Mismatch { blob: self.sized_blob().blob, index }.into())
        }
    }
}

/// Writes these parts of `new`, and punches holes for zero parts. Returns their total length.
fn write_parts(to: &File, parts: &[Range<usize>], new: &[u8], at: u64) -> io::Result<u64> {
    for part in parts {
        let bytes = &new[part.clone()];
        let offset = at + part.start as u64;
        if velo_simd::is_zero(bytes) {
            punch(to, offset, bytes.len() as u64)?;
        } else {
            to.write_all_at(bytes, offset)?;
        }
    }
    Ok(parts.iter().map(|part| part.len() as u64).sum())
}

/// Writes the pages of `new` that differ from `existing`, and punches holes for zero pages. Returns their
/// total length.
pub(crate) fn write_changed_pages(to: &File, existing: &[u8], new: &[u8], at: u64) -> io::Result<u64> {
    let mut differing = vec![0; velo_simd::page_words(new.len())];
    velo_simd::differing_pages(existing, new, &mut differing);
    // `None` for an unchanged page, otherwise whether the page is all zeros.
    let state = |page: usize| {
        let range = page * PAGE_BYTES..new.len().min((page + 1) * PAGE_BYTES);
        (differing[page / 64] >> (page % 64) & 1 == 1).then(|| velo_simd::is_zero(&new[range]))
    };
    let pages = new.len().div_ceil(PAGE_BYTES);
    let mut page = 0;
    let mut written = 0;
    while page < pages {
        let run = state(page);
        let first = page;
        while page < pages && state(page) == run {
            page += 1;
        }
        let range = first * PAGE_BYTES..new.len().min(page * PAGE_BYTES);
        let offset = at + range.start as u64;
        match run {
            None => continue,
            Some(true) => punch(to, offset, range.len() as u64)?,
            Some(false) => to.write_all_at(&new[range.clone()], offset)?,
        }
        written += range.len() as u64;
    }
    Ok(written)
}
