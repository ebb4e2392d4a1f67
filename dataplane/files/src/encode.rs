//! Delta encoding: compares a file with a base version and encodes the differences, in one parallel pass.
//!
//! Only changed pieces are hashed, and the new id is derived from the base's outboard. A moved page is found
//! only if its old position has already been read. Extents that the file shares with the base (on XFS) are
//! skipped, so pages that moved from there are not found.

use std::fs::File;
use std::io::Write;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use parking_lot::Mutex;
use velo_object::{
    BlobId, Compression, Delta, DeltaBuilder, OutboardBuilder, PIECE_BYTES, PageBuffer, PieceEncoder,
    PieceHasher, Pieces, SizedBlob,
};

use crate::cores::{Buffers, parallel_map_ordered};
use crate::extents::{data_ranges, has_no_data, written_ranges};
use crate::page_index::PageIndex;
use crate::reflink::unshared;
use crate::version::PART_BYTES;
use crate::write::write_changed_pages;
use crate::{FileError, Version};

const NEW: &str = "the new version";

/// The source of the new version.
#[derive(Debug, Clone, Copy)]
pub enum NewVersion<'a> {
    /// A file that must not change during encoding.
    File(&'a File),
    /// An overlay on the base. It supplies the dirty ranges, or all its data extents if no dirty ranges are
    /// given.
    Overlay(&'a File),
    /// A delta chain, to be squashed into one delta.
    Version(&'a Version),
}

/// The inputs and options of [`encode()`].
#[derive(Debug, Clone, Copy)]
pub struct Encoding<'a> {
    /// The version to compare with.
    pub base: &'a Version,
    /// The new version.
    pub new: NewVersion<'a>,
    /// Its size.
    pub size_bytes: u64,
    /// Sorted ranges that may differ from the base. The rest is not compared. `None` if they are unknown.
    pub dirty: Option<&'a [Range<u64>]>,
    /// The granularity of the comparison: a power of two in [`Delta::PAGE_BYTES`].
    pub page_bytes: u32,
    /// The compression algorithm.
    pub compression: Compression,
    /// Maximum number of threads.
    pub threads: usize,
    /// A copy of the base that is updated to the new version in the same pass. The base may be read from this
    /// file, so moved pages are not searched. Its content is undefined after an error.
    pub update: Option<&'a File>,
}

/// A delta that was written.
#[derive(Debug)]
pub struct EncodedDelta {
    /// Its index.
    pub delta: Delta,
    /// Its size.
    pub delta_bytes: u64,
    /// Pages that differ.
    pub pages: u64,
}

/// Writes the delta from the base to the new version. `on_progress` gets the bytes processed, and returns
/// false to cancel.
///
/// # Errors
/// [`FileError`].
pub fn encode(
    encoding: &Encoding<'_>,
    to: &mut dyn Write,
    on_progress: &(dyn Fn(u64) -> bool + Sync),
) -> Result<EncodedDelta, FileError> {
    let pieces = Pieces::new(encoding.size_bytes);
    let base = encoding.base.sized_blob();
    let mut outboard = match encoding.base.outboard() {
        Some(base) => OutboardBuilder::based_on(base, encoding.size_bytes),
        None => OutboardBuilder::new(encoding.size_bytes),
    };
    let mut builder = DeltaBuilder::default();
    let mut body_bytes = 0;
    let mut pages = 0;
    let mut single_piece_hash = *base.blob.as_bytes();
    changed_pieces(encoding, Some(&PieceHasher::update), on_progress, &mut |changed| {
        if pieces.count() == 1 {
            single_piece_hash = changed.value;
        } else {
            outboard.set(changed.index, changed.value);
        }
        builder.push(changed.index, changed.body.len(), changed.value);
        body_bytes += changed.body.len() as u64;
        pages += changed.pages;
        to.write_all(&changed.body).map_err(FileError::Write)
    })?;
    let id = if pieces.count() == 1 { BlobId::from_bytes(single_piece_hash) } else { outboard.finish().id() };
    let target = SizedBlob { blob: id, size_bytes: encoding.size_bytes };
    let (delta, tail) = builder.finish(base, target, encoding.page_bytes);
    to.write_all(&tail).map_err(FileError::Write)?;
    Ok(EncodedDelta { delta, delta_bytes: body_bytes + tail.len() as u64, pages })
}

/// Hashes a part of a piece, normally with [`PieceHasher::update`].
type Hash<'a> = dyn Fn(&mut PieceHasher, &[u8]) + Sync + 'a;
/// Consumes the changed pieces.
type PieceConsumer<'a> = dyn FnMut(EncodedPiece) -> Result<(), FileError> + 'a;

/// A piece that differs from the base, or that the format requires in the delta.
#[derive(Debug, Clone)]
pub struct EncodedPiece {
    /// Its index.
    pub index: u64,
    /// Its chaining value, or the blob id if it is the only piece.
    pub value: [u8; 32],
    /// Its encoded body.
    pub body: Vec<u8>,
    /// Number of pages that differ.
    pub pages: u64,
}

/// Passes the changed pieces to `consume` in order. Without `hash` their values are zero, and only dirty
/// ranges are read.
///
/// # Errors
/// [`FileError`], including those of `consume`.
pub fn changed_pieces(
    encoding: &Encoding<'_>,
    hash: Option<&Hash<'_>>,
    on_progress: &(dyn Fn(u64) -> bool + Sync),
    consume: &mut PieceConsumer<'_>,
) -> Result<(), FileError> {
    let pieces = Pieces::new(encoding.size_bytes);
    let base_bytes = encoding.base.sized_blob().size_bytes;
    let data = match encoding.new {
        NewVersion::File(file) => data_ranges(file, encoding.size_bytes).map_err(FileError::read(NEW))?,
        // A hole means "unchanged" here, so the ranges must be exact.
        NewVersion::Overlay(file) => match encoding.dirty {
            Some(dirty) => dirty.to_vec(),
            None => written_ranges(file, encoding.size_bytes).map_err(FileError::read(NEW))?,
        },
        NewVersion::Version(_) => std::iter::once(0..encoding.size_bytes).collect(),
    };
    // Extents that are shared with the base are equal.
    let unshared = match (encoding.new, encoding.dirty) {
        (NewVersion::File(file), None) => {
            encoding.base.plain_file().and_then(|base| unshared(base, file, encoding.size_bytes))
        }
        _ => None,
    };
    let comparison = Comparison {
        encoding,
        hash,
        pieces,
        first_required: Delta::first_required_piece(base_bytes, encoding.size_bytes),
        dirty: match encoding.new {
            NewVersion::Overlay(_) => Some(&data),
            _ => encoding.dirty.or(unshared.as_deref()),
        },
        data: &data,
        page_index: encoding
            .update
            .is_none()
            .then(|| PageIndex::new(base_bytes.div_ceil(u64::from(encoding.page_bytes)))),
        scratch: Mutex::default(),
    };
    let job = |buffer: &mut [u8], index: u64| {
        let encoded = comparison.encode_piece(index, buffer)?;
        if on_progress(pieces.len(index)) { Ok(encoded) } else { Err(FileError::Cancelled) }
    };
    let mut consume = |encoded: Option<EncodedPiece>| encoded.map_or(Ok(()), &mut *consume);
    parallel_map_ordered(pieces.count(), encoding.threads, &Buffers::default(), &job, &mut consume)
}

/// Per-thread working memory.
struct Scratch {
    encoder: PieceEncoder,
    base: PageBuffer,
    candidate_page: Vec<u8>,
}

struct Comparison<'a> {
    encoding: &'a Encoding<'a>,
    hash: Option<&'a Hash<'a>>,
    pieces: Pieces,
    /// All pieces from this index on must be in the delta.
    first_required: u64,
    /// The ranges that may differ, if known.
    dirty: Option<&'a [Range<u64>]>,
    /// The data extents of the new version.
    data: &'a [Range<u64>],
    /// The pages of the base that have been read so far.
    page_index: Option<PageIndex>,
    scratch: Mutex<Vec<Scratch>>,
}

impl Comparison<'_> {
    /// Encodes a piece. Returns `None` if the delta does not need it.
    fn encode_piece(&self, index: u64, buffer: &mut [u8]) -> Result<Option<EncodedPiece>, FileError> {
        let is_required = index >= self.first_required;
        let range = self.pieces.range(index);
        let len = (range.end - range.start) as usize;
        let dirty = self.dirty.filter(|_| !is_required);
        let none_dirty = dirty.is_some_and(|dirty| has_no_data(dirty, self.pieces, index));
        let hole = has_no_data(self.data, self.pieces, index) && self.encoding.base.is_hole(index);
        if !is_required && (none_dirty || hole) {
            return Ok(None);
        }
        let new = &mut buffer[..len];
        let mut scratch = self.scratch();
        let page_bytes = u64::from(self.encoding.page_bytes).min(PIECE_BYTES) as usize;
        let part_bytes = PART_BYTES.max(page_bytes);
        let mut hasher = PieceHasher::new(self.pieces, index);
        let mut hashed = 0;
        let mut hash = |part: &[u8]| self.hash.iter().for_each(|hash| hash(&mut hasher, part));
        // Hashing needs the entire piece. Otherwise only the dirty parts are read.
        let dirty_parts = dirty.map(|dirty| parts(dirty, &range, page_bytes, part_bytes));
        let dirty_parts = dirty_parts.as_deref();
        for start in (0..len).step_by(part_bytes) {
            let part = start..len.min(start + part_bytes);
            if dirty_parts.is_none() || self.hash.is_some() {
                self.read_new(range.start + start as u64, &mut new[part.clone()])?;
            }
            let overlapping = dirty_parts.map(|dirty_parts| {
                let first = dirty_parts.partition_point(|dirty| dirty.start < part.start);
                &dirty_parts[first..][..dirty_parts[first..].partition_point(|dirty| dirty.start < part.end)]
            });
            for part in overlapping.unwrap_or(std::slice::from_ref(&part)) {
                if dirty_parts.is_some() && self.hash.is_none() {
                    self.read_new(range.start + part.start as u64, &mut new[part.clone()])?;
                }
                self.encode_part(&mut scratch, index, part.start, &new[part.clone()])?;
            }
            // Once the piece is known to be needed, hash each part while it is in the CPU cache.
            if is_required || scratch.encoder.differs() {
                hash(&new[hashed..part.end]);
                hashed = part.end;
            }
        }
        let mut body = Vec::new();
        let pages = scratch.encoder.finish(&mut body);
        self.scratch.lock().push(scratch);
        if pages == 0 {
            if !is_required {
                return Ok(None);
            }
            PieceEncoder::write_empty_body(&mut body);
        }
        hash(&new[hashed..]);
        let value = if self.hash.is_some() { hasher.value() } else { [0; 32] };
        Ok(Some(EncodedPiece { index, value, body, pages }))
    }

    /// Compares and encodes a part of a piece.
    fn encode_part(
        &self,
        scratch: &mut Scratch,
        index: u64,
        start: usize,
        new: &[u8],
    ) -> Result<(), FileError> {
        let Scratch { encoder, base, candidate_page: other } = scratch;
        let base = &mut base[..new.len()];
        self.encoding.base.read(index, start, base)?;
        let page_bytes = u64::from(self.encoding.page_bytes).min(PIECE_BYTES);
        let first = (index * PIECE_BYTES + start as u64) / page_bytes;
        // A short last page cannot be a copy source, because its padding is not part of the base.
        let full_pages = self.encoding.base.sized_blob().size_bytes / page_bytes;
        if let Some(page_index) = &self.page_index {
            for (page, number) in base.chunks_exact(page_bytes as usize).zip(first..full_pages.max(first)) {
                page_index.insert(number, page);
            }
        }
        let mut read_error = None;
        let find_in_base = |page: &[u8]| {
            let number = self.page_index.as_ref()?.find(page)?;
            other.resize(page.len(), 0);
            if let Err(error) = self.encoding.base.read_at(number * page_bytes, other) {
                read_error = Some(error);
            }
            (other == page).then_some(number)
        };
        encoder.add_part(start, base, new, find_in_base);
        if let Some(file) = self.encoding.update {
            write_changed_pages(file, base, new, index * PIECE_BYTES + start as u64)
                .map_err(FileError::Write)?;
        }
        read_error.map_or(Ok(()), Err)
    }

    fn read_new(&self, at: u64, to: &mut [u8]) -> Result<(), FileError> {
        match self.encoding.new {
            NewVersion::File(file) => file.read_exact_at(to, at).map_err(FileError::read(NEW)),
            NewVersion::Overlay(file) => {
                self.encoding.base.read_at(at, to)?;
                let first = self.data.partition_point(|range| range.end <= at);
                let end = at + to.len() as u64;
                for range in self.data[first..].iter().take_while(|range| range.start < end) {
                    let part = range.start.max(at)..range.end.min(end);
                    let to = &mut to[(part.start - at) as usize..(part.end - at) as usize];
                    file.read_exact_at(to, part.start).map_err(FileError::read(NEW))?;
                }
                Ok(())
            }
            NewVersion::Version(version) => version.read_at(at, to),
        }
    }

    fn scratch(&self) -> Scratch {
        let spare = self.scratch.lock().pop();
        spare.unwrap_or_else(|| Scratch {
            encoder: PieceEncoder::new(self.encoding.page_bytes, self.encoding.compression),
            base: PageBuffer::new(PIECE_BYTES as usize),
            candidate_page: Vec::new(),
        })
    }
}

/// Returns the page-aligned parts of a piece that overlap `dirty`, split at multiples of `max_bytes`.
fn parts(dirty: &[Range<u64>], piece: &Range<u64>, page_bytes: usize, max_bytes: usize) -> Vec<Range<usize>> {
    let len = (piece.end - piece.start) as usize;
    let mut parts: Vec<Range<usize>> = Vec::new();
    let first = dirty.partition_point(|range| range.end <= piece.start);
    for range in dirty[first..].iter().take_while(|range| range.start < piece.end) {
        let begin = range.start.saturating_sub(piece.start) as usize / page_bytes * page_bytes;
        let end = ((range.end.min(piece.end) - piece.start) as usize).next_multiple_of(page_bytes).min(len);
        let mut begin = parts.last().map_or(begin, |last| begin.max(last.end));
        while begin < end {
            let part_end = end.min((begin / max_bytes + 1) * max_bytes);
            parts.push(begin..part_end);
            begin = part_end;
        }
    }
    parts
}
