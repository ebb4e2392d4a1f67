//! Deltas: piecewise differences between two blobs.
//!
//! Format, version 1, little-endian. A delta names its *base* and its *target*, and has a body for each piece
//! of the target that differs from the base. It is written sequentially and parsed from its end:
//!
//! | part | content |
//! |---|---|
//! | bodies | one for each changed piece, end to end; see `delta/pages.rs` |
//! | index | 40 bytes for each of them: index of the piece (4), length of its body (4), chaining value of the target's piece (32; the target's id where that has only one piece) |
//! | footer, 104 bytes | base: id (32) and size (8); target: id (32) and size (8); changed pieces (8); binary logarithm of the page's size (1); zero (11); `VDL1` |
//!
//! The index is sorted. It must list each piece whose byte range differs between base and target, and all
//! pieces if only one of the two is a single piece. The target's outboard is the base's outboard with the
//! values of the index substituted. It is checked against the target's id before anything is written
//! ([`Delta::outboard`]), so an untrusted delta is as safe as any blob.
//!
//! Version 2 is for arrays of numbers, such as tensors, and may have several bases. Its bodies are described
//! in `delta/segments.rs`. The id (32) and size (8) of each further base follow the index. The footer has
//! their number in place of the page size, and ends with `VDL2`. The rules above apply to the first base.

mod body;
mod encode;
mod pages;
mod segments;

use std::ops::Range;

use velo_simd::PackError;

use crate::outboard::MAX_BLOB_BYTES;
use crate::tree::SizedBlob;
use crate::{BlobId, Outboard, OutboardError, PIECE_BYTES, Pieces};

pub use body::PieceBody;
pub use encode::PieceEncoder;
pub use segments::{ArrayPair, SegmentEncoder};

const PAGES_MAGIC: [u8; 4] = *b"VDL1";
const SEGMENTS_MAGIC: [u8; 4] = *b"VDL2";
/// Size of an id with its size.
const BLOB_BYTES: usize = 40;
const ENTRY_BYTES: usize = 40;
/// Maximum body size: an uncompressed piece with one extent for each page of the smallest size.
const MAX_BODY_BYTES: u32 = (PIECE_BYTES + PIECE_BYTES / 16) as u32;

/// A malformed or inapplicable delta.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DeltaError {
    /// It does not follow the format.
    #[error("not a delta of version 1 or 2: {0}")]
    Format(&'static str),
    /// The delta is truncated or has extra bytes.
    #[error("a delta has {found} bytes but declares {expected}: it is truncated or damaged")]
    Length {
        /// The size according to the index.
        expected: u64,
        /// The actual size.
        found: u64,
    },
    /// A page is written twice, or extents are out of order.
    #[error("piece {0}: extents overlap")]
    Overlap(u64),
    /// An extent goes past the end of its piece.
    #[error("piece {0}: an extent goes past its end")]
    PastEnd(u64),
    /// A copy takes bytes that the base does not have.
    #[error("piece {piece}: a copy from byte {offset_bytes}, which is beyond the end of the base")]
    Copy {
        /// The piece.
        piece: u64,
        /// The source offset in the base.
        offset_bytes: u64,
    },
    /// The packed content of a piece is damaged, or unpacks to more than it may.
    #[error("piece {piece}: {source}")]
    Packed {
        /// The piece.
        piece: u64,
        /// The cause.
        source: PackError,
    },
    /// It is a delta against another blob.
    #[error("this delta needs {needed} as its base, not {given}")]
    Base {
        /// The required base.
        needed: BlobId,
        /// The supplied base.
        given: BlobId,
    },
    /// A piece of the target is in neither the base nor the delta.
    #[error("the delta leaves out piece {0}, which the base does not have")]
    Missing(u64),
    /// The resulting outboard does not match the target's id.
    #[error("the delta does not produce its target: {0}")]
    Target(#[from] OutboardError),
}

/// An index entry: a piece of the target that differs from the base.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangedPiece {
    index: u32,
    body_bytes: u32,
    body_at: u64,
    value: [u8; 32],
}

impl ChangedPiece {
    /// The piece's index in the target.
    pub fn index(&self) -> u64 {
        u64::from(self.index)
    }

    /// Whether its body has no page: the piece has only another length, or is new and all zeros.
    pub fn is_empty(&self) -> bool {
        self.body_bytes == size_of::<u16>() as u32
    }

    /// The byte range of its body in the delta.
    pub fn body(&self) -> Range<u64> {
        self.body_at..self.body_at + u64::from(self.body_bytes)
    }
}

/// The version of the format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Format {
    Pages { page_log2: u8 },
    Segments,
}

/// The index of a delta. Bodies are read separately, on demand.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delta {
    /// Never empty.
    bases: Vec<SizedBlob>,
    target: SizedBlob,
    format: Format,
    changed: Vec<ChangedPiece>,
}

impl Delta {
    /// Size of the footer.
    pub const FOOTER_BYTES: usize = 104;
    /// The smallest and the largest page, in bytes.
    pub const PAGE_BYTES: std::ops::RangeInclusive<u32> = 512..=2 << 20;
    /// Maximum number of bases.
    pub const MAX_BASES: usize = 255;

    /// Returns the combined size of index and footer, which [`Delta::parse`] needs. It is at most
    /// `delta_bytes`.
    ///
    /// # Errors
    /// [`DeltaError::Format`] or [`DeltaError::Length`].
    pub fn tail_bytes(footer: &[u8], delta_bytes: u64) -> Result<u64, DeltaError> {
        let footer = Footer::parse(footer)?;
        let tail = (Self::FOOTER_BYTES + footer.further_bases * BLOB_BYTES) as u64
            + footer.changed * ENTRY_BYTES as u64;
        if tail > delta_bytes {
            return Err(DeltaError::Length { expected: tail, found: delta_bytes });
        }
        Ok(tail)
    }

    /// Reads the target from a footer.
    ///
    /// # Errors
    /// [`DeltaError::Format`].
    pub fn target_of(footer: &[u8]) -> Result<SizedBlob, DeltaError> {
        Footer::parse(footer).map(|footer| footer.target)
    }

    /// Parses the index of a delta of size `delta_bytes`. `tail` must contain at least its last
    /// [`Delta::tail_bytes`] bytes.
    ///
    /// # Errors
    /// [`DeltaError::Format`], [`DeltaError::Length`] or [`DeltaError::Missing`].
    pub fn parse(tail: &[u8], delta_bytes: u64) -> Result<Self, DeltaError> {
        let truncated = DeltaError::Length { expected: Self::FOOTER_BYTES as u64, found: tail.len() as u64 };
        let (rest, footer) = tail.split_last_chunk::<{ Self::FOOTER_BYTES }>().ok_or(truncated)?;
        let tail_bytes = Self::tail_bytes(footer, delta_bytes)?;
        let footer = Footer::parse(footer)?;
        let index_bytes = tail_bytes as usize - Self::FOOTER_BYTES;
        let index = rest.len().checked_sub(index_bytes).map(|at| &rest[at..]);
        let index = index.ok_or(DeltaError::Length { expected: tail_bytes, found: tail.len() as u64 })?;

        let (index, further_bases) = index.split_at(index_bytes - footer.further_bases * BLOB_BYTES);
        let further_bases = further_bases.as_chunks::<BLOB_BYTES>().0.iter().map(|blob| parse_blob(blob));
        let bases = std::iter::once(Ok(footer.base)).chain(further_bases).collect::<Result<_, _>>()?;

        let pieces = Pieces::new(footer.target.size_bytes);
        let mut changed: Vec<ChangedPiece> = Vec::with_capacity(footer.changed as usize);
        let mut body_at = 0;
        for entry in index.as_chunks::<ENTRY_BYTES>().0 {
            let word = |at: usize| u32::from_le_bytes(entry[at..at + 4].try_into().expect("4 bytes"));
            let index = word(0);
            let body_bytes = word(4);
            if changed.last().is_some_and(|last| last.index >= index) || u64::from(index) >= pieces.count() {
                return Err(DeltaError::Format("piece indexes are out of order or out of range"));
            }
            if body_bytes > MAX_BODY_BYTES {
                return Err(DeltaError::Format("a piece body exceeds the maximum size"));
            }
            let value = entry[8..].try_into().expect("32 bytes");
            changed.push(ChangedPiece { index, body_bytes, body_at, value });
            body_at += u64::from(body_bytes);
        }
        if body_at + tail_bytes != delta_bytes {
            return Err(DeltaError::Length { expected: body_at + tail_bytes, found: delta_bytes });
        }
        let delta = Self { bases, target: footer.target, format: footer.format, changed };
        delta.check_complete()?;
        Ok(delta)
    }

    /// Returns the index from which all pieces must be in the delta, because the size change prevents reusing
    /// the base's chaining values. For equal sizes this is the piece count.
    pub fn first_required_piece(base_bytes: u64, target_bytes: u64) -> u64 {
        let base = Pieces::new(base_bytes);
        let target = Pieces::new(target_bytes);
        if base_bytes == target_bytes {
            target.count()
        } else if base.count() == 1 || target.count() == 1 {
            0
        } else {
            base_bytes.min(target_bytes) / PIECE_BYTES
        }
    }

    /// Checks that all required pieces are listed, and that the value of a single piece is the target's id.
    fn check_complete(&self) -> Result<(), DeltaError> {
        let count = Pieces::new(self.target.size_bytes).count();
        if count == 1 {
            let value = self.changed.first().map(|piece| &piece.value);
            if value.is_some_and(|value| value != self.target.blob.as_bytes()) {
                return Err(DeltaError::Format("the hash of a single piece differs from its id"));
            }
            if value.is_none() && self.base() != self.target {
                return Err(DeltaError::Missing(0));
            }
        }
        let first = Self::first_required_piece(self.base().size_bytes, self.target.size_bytes);
        let listed = self.changed.partition_point(|piece| piece.index() < first);
        let mut listed = self.changed[listed..].iter().map(ChangedPiece::index);
        match (first..count).find(|index| listed.next() != Some(*index)) {
            Some(missing) => Err(DeltaError::Missing(missing)),
            None => Ok(()),
        }
    }

    /// The first base, which supplies the pieces that the index leaves out.
    pub fn base(&self) -> SizedBlob {
        self.bases[0]
    }

    /// All blobs that the delta applies to.
    pub fn bases(&self) -> &[SizedBlob] {
        &self.bases
    }

    /// The blob that the delta produces.
    pub fn target(&self) -> SizedBlob {
        self.target
    }

    /// The changed pieces, in ascending order.
    pub fn changed(&self) -> &[ChangedPiece] {
        &self.changed
    }

    /// Returns the entry of piece `index`, if it has changed.
    pub fn find(&self, index: u64) -> Option<&ChangedPiece> {
        let at = self.changed.binary_search_by_key(&index, ChangedPiece::index).ok()?;
        Some(&self.changed[at])
    }

    /// Derives the target's provisional outboard from that of the base. On either side, `None` stands for a
    /// blob of one piece.
    ///
    /// # Errors
    /// [`DeltaError::Base`] if `base` is another blob; [`DeltaError::Target`] if the pieces do not make the
    /// target.
    pub fn outboard(&self, base: Option<&Outboard>) -> Result<Option<Outboard>, DeltaError> {
        if let Some(given) = base.map(Outboard::id).filter(|given| *given != self.base().blob) {
            return Err(DeltaError::Base { needed: self.base().blob, given });
        }
        let target = Pieces::new(self.target.size_bytes);
        if target.count() == 1 {
            return Ok(None);
        }
        let mut values = base.map_or(&[][..], Outboard::values).to_vec();
        values.resize(target.count() as usize, [0; 32]);
        for piece in &self.changed {
            values[piece.index as usize] = piece.value;
        }
        Ok(Some(Outboard::from_values(self.target.blob, self.target.size_bytes, values)?))
    }
}

struct Footer {
    base: SizedBlob,
    target: SizedBlob,
    changed: u64,
    format: Format,
    further_bases: usize,
}

/// Parses an id and a size from the start of `bytes`.
fn parse_blob(bytes: &[u8]) -> Result<SizedBlob, DeltaError> {
    let blob = BlobId::from_bytes(bytes[..32].try_into().expect("32 bytes"));
    let size_bytes = u64::from_le_bytes(bytes[32..BLOB_BYTES].try_into().expect("8 bytes"));
    if size_bytes > MAX_BLOB_BYTES {
        return Err(DeltaError::Format("declared size exceeds the maximum blob size"));
    }
    Ok(SizedBlob { blob, size_bytes })
}

impl Footer {
    fn parse(bytes: &[u8]) -> Result<Self, DeltaError> {
        let bytes: &[u8; Delta::FOOTER_BYTES] =
            bytes.try_into().map_err(|_| DeltaError::Format("missing footer"))?;
        let has_pages = bytes[100..] == PAGES_MAGIC;
        if !(has_pages || bytes[100..] == SEGMENTS_MAGIC) || bytes[89..100] != [0; 11] {
            return Err(DeltaError::Format("invalid magic"));
        }
        let base = parse_blob(bytes)?;
        let target = parse_blob(&bytes[BLOB_BYTES..])?;
        let changed = u64::from_le_bytes(bytes[80..88].try_into().expect("8 bytes"));
        if changed > Pieces::new(target.size_bytes).count() {
            return Err(DeltaError::Format("more changed pieces than the target has"));
        }
        let (format, further_bases) = match bytes[88] {
            page_log2 @ 9..=21 if has_pages => (Format::Pages { page_log2 }, 0),
            _ if has_pages => return Err(DeltaError::Format("invalid page size")),
            count if usize::from(count) < Delta::MAX_BASES => (Format::Segments, usize::from(count)),
            _ => return Err(DeltaError::Format("too many bases")),
        };
        Ok(Self { base, target, changed, format, further_bases })
    }
}

/// Collects the index of a delta whose bodies are being written.
#[derive(Debug, Default)]
pub struct DeltaBuilder {
    changed: Vec<ChangedPiece>,
    body_at: u64,
}

impl DeltaBuilder {
    /// Records the next body. `value` is the piece's chaining value, or the target's id if it is the only
    /// piece.
    ///
    /// # Panics
    /// If indexes are not ascending, or the body is longer than any that [`PieceEncoder`] produces.
    pub fn push(&mut self, index: u64, body_bytes: usize, value: [u8; 32]) {
        let index = u32::try_from(index).expect("piece index fits in u32");
        assert!(self.changed.last().is_none_or(|last| last.index < index), "piece indexes must be ascending");
        assert!(body_bytes <= MAX_BODY_BYTES as usize, "body too large: {body_bytes} bytes");
        let body_bytes = body_bytes as u32;
        let body_at = self.body_at;
        self.changed.push(ChangedPiece { index, body_bytes, body_at, value });
        self.body_at += u64::from(body_bytes);
    }

    /// Returns the delta, and the encoded index and footer to append to the bodies.
    ///
    /// # Panics
    /// If `page_bytes` is not a power of two in [`Delta::PAGE_BYTES`], or a required piece is missing.
    pub fn finish(self, base: SizedBlob, target: SizedBlob, page_bytes: u32) -> (Delta, Vec<u8>) {
        assert!(
            page_bytes.is_power_of_two() && Delta::PAGE_BYTES.contains(&page_bytes),
            "page size must be a power of two from 512 B to 2 MiB"
        );
        self.finish_as(Format::Pages { page_log2: page_bytes.ilog2() as u8 }, vec![base], target)
    }

    /// Like [`Self::finish`], for the bodies of a [`SegmentEncoder`].
    ///
    /// # Panics
    /// If there are no bases or more than [`Delta::MAX_BASES`], or a required piece is missing.
    pub fn finish_segments(self, bases: Vec<SizedBlob>, target: SizedBlob) -> (Delta, Vec<u8>) {
        assert!((1..=Delta::MAX_BASES).contains(&bases.len()), "invalid number of bases");
        self.finish_as(Format::Segments, bases, target)
    }

    fn finish_as(self, format: Format, bases: Vec<SizedBlob>, target: SizedBlob) -> (Delta, Vec<u8>) {
        let delta = Delta { bases, target, format, changed: self.changed };
        delta.check_complete().expect("all pieces that the base does not have were pushed");
        let mut tail = Vec::with_capacity(delta.changed.len() * ENTRY_BYTES + Delta::FOOTER_BYTES);
        for piece in &delta.changed {
            tail.extend_from_slice(&piece.index.to_le_bytes());
            tail.extend_from_slice(&piece.body_bytes.to_le_bytes());
            tail.extend_from_slice(&piece.value);
        }
        for sized_blob in delta.bases[1..].iter().chain(&[delta.base(), target]) {
            tail.extend_from_slice(sized_blob.blob.as_bytes());
            tail.extend_from_slice(&sized_blob.size_bytes.to_le_bytes());
        }
        tail.extend_from_slice(&(delta.changed.len() as u64).to_le_bytes());
        let (parameter, magic) = match format {
            Format::Pages { page_log2 } => (page_log2, PAGES_MAGIC),
            Format::Segments => ((delta.bases.len() - 1) as u8, SEGMENTS_MAGIC),
        };
        tail.push(parameter);
        tail.extend_from_slice(&[0; 11]);
        tail.extend_from_slice(&magic);
        (delta, tail)
    }
}
