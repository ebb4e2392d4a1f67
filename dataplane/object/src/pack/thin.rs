//! Thin packs: the stored form of a pack that shares ranges with other packs, its *bases*.
//!
//! A thin pack is the pack as a sparse file with holes for the shared ranges, followed by a footer. So each
//! byte has the same offset in both forms. The index is never shared. Thin packs do not leave their node.
//!
//! Footer, version 1, little-endian; `n` extents:
//!
//! | bytes | content |
//! |---|---|
//! | 44 × `n` | the extents, ascending: u32 offset, u32 length, u32 offset in the base, 32 bytes id of the base |
//! | 32 | BLAKE3 hash of the pack's index and trailer |
//! | 32 | BLAKE3 hash of the pack's id, its size as a u64, and the bytes above |
//! | 4 | `VTP1` |
//! | 4 | u32: `n`, from 1 to [`MAX_EXTENTS`] |

use std::ops::Range;

use super::{MAX_PACK_BYTES, PACK_TRAILER_BYTES};
use crate::BlobId;

/// Maximum number of extents in a footer.
pub const MAX_EXTENTS: usize = 1 << 16;

const MAGIC: [u8; 4] = *b"VTP1";
const EXTENT_BYTES: usize = 44;
const FIXED_BYTES: usize = 72;

/// A range of a pack whose bytes are also in another blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// The offset in the pack.
    pub offset_bytes: u32,
    /// The length.
    pub len: u32,
    /// The other blob.
    pub base: BlobId,
    /// The offset in that blob.
    pub base_offset_bytes: u32,
}

impl Extent {
    /// Returns the range in the pack.
    pub fn range(&self) -> Range<u64> {
        self.offset_bytes.into()..u64::from(self.offset_bytes) + u64::from(self.len)
    }
}

/// A range of a pack that is contiguous in one file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Run {
    /// The range in the pack.
    pub range: Range<u64>,
    /// The base and the offset in it, or `None` between extents.
    pub base: Option<(BlobId, u64)>,
}

impl Run {
    /// Returns the position of this run in a buffer that starts at `start_bytes` of the pack.
    pub fn within(&self, start_bytes: u64) -> Range<usize> {
        (self.range.start - start_bytes) as usize..(self.range.end - start_bytes) as usize
    }
}

/// Ascending extents that are not empty and do not overlap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Extents(Vec<Extent>);

impl FromIterator<Extent> for Extents {
    /// Merges extents that continue each other, and drops empty ones. Panics unless they are ascending.
    fn from_iter<I: IntoIterator<Item = Extent>>(extents: I) -> Self {
        let mut merged: Vec<Extent> = Vec::new();
        for extent in extents.into_iter().filter(|extent| extent.len > 0) {
            if let Some(last) = merged.last_mut() {
                assert!(last.range().end <= extent.range().start, "extents must be ascending");
                if (last.range().end, last.base, last.base_offset_bytes + last.len)
                    == (extent.range().start, extent.base, extent.base_offset_bytes)
                {
                    last.len += extent.len;
                    continue;
                }
            }
            merged.push(extent);
        }
        Self(merged)
    }
}

impl Extents {
    /// Returns the extents in order.
    pub fn as_slice(&self) -> &[Extent] {
        &self.0
    }

    /// Returns the sum of their lengths.
    pub fn total_bytes(&self) -> u64 {
        self.0.iter().map(|extent| u64::from(extent.len)).sum()
    }

    /// Returns the distinct bases.
    pub fn bases(&self) -> Vec<BlobId> {
        let mut bases: Vec<BlobId> = self.0.iter().map(|extent| extent.base).collect();
        bases.sort_unstable();
        bases.dedup();
        bases
    }

    /// Splits a range of the pack at the boundaries of the extents.
    pub fn runs(&self, range: Range<u64>) -> impl Iterator<Item = Run> + '_ {
        let mut next = self.0.partition_point(|extent| extent.range().end <= range.start);
        let mut start = range.start;
        std::iter::from_fn(move || {
            if start >= range.end {
                return None;
            }
            let (end, base) = match self.0.get(next) {
                None => (range.end, None),
                Some(extent) if start < extent.range().start => (extent.range().start, None),
                Some(extent) => {
                    next += 1;
                    let offset = u64::from(extent.base_offset_bytes) + start - extent.range().start;
                    (extent.range().end, Some((extent.base, offset)))
                }
            };
            let end = end.min(range.end);
            Some(Run { range: std::mem::replace(&mut start, end)..end, base })
        })
    }

    /// Whether any byte of a range is in an extent.
    pub fn overlaps(&self, range: Range<u64>) -> bool {
        self.runs(range).any(|run| run.base.is_some())
    }
}

/// The footer of a thin pack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ThinFooter {
    /// The shared ranges.
    pub extents: Extents,
    /// The hash of the pack's index and trailer. With it, a thin pack can be verified without its bases.
    pub index_hash: BlobId,
}

impl ThinFooter {
    /// Returns the length of the footer that ends with these bytes, or `None` if they end no footer.
    pub fn encoded_bytes(trailer: &[u8; PACK_TRAILER_BYTES as usize]) -> Option<u64> {
        let [magic @ .., a, b, c, d] = *trailer;
        let count = u32::from_le_bytes([a, b, c, d]) as usize;
        (magic == MAGIC && (1..=MAX_EXTENTS).contains(&count))
            .then(|| (count * EXTENT_BYTES + FIXED_BYTES) as u64)
    }

    /// Encodes the footer for the pack with this id and size.
    pub fn encode(&self, pack: &BlobId, size_bytes: u64) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.extents.0.len() * EXTENT_BYTES + FIXED_BYTES);
        for extent in &self.extents.0 {
            let numbers = [extent.offset_bytes, extent.len, extent.base_offset_bytes];
            bytes.extend_from_slice(numbers.map(u32::to_le_bytes).as_flattened());
            bytes.extend_from_slice(extent.base.as_bytes());
        }
        bytes.extend_from_slice(self.index_hash.as_bytes());
        let checksum = BlobId::of(&[pack.as_bytes().as_slice(), &size_bytes.to_le_bytes(), &bytes].concat());
        bytes.extend_from_slice(checksum.as_bytes());
        bytes.extend_from_slice(&MAGIC);
        bytes.extend_from_slice(&(self.extents.0.len() as u32).to_le_bytes());
        bytes
    }

    /// Parses a footer. Returns `None` if it is damaged or belongs to another pack.
    pub fn parse(pack: &BlobId, size_bytes: u64, bytes: &[u8]) -> Option<Self> {
        if Self::encoded_bytes(bytes.last_chunk()?)? != bytes.len() as u64 || size_bytes > MAX_PACK_BYTES {
            return None;
        }
        let (records, fixed) = bytes.split_at(bytes.len() - FIXED_BYTES);
        let mut extents = Vec::new();
        let mut end = 0;
        for record in records.as_chunks::<EXTENT_BYTES>().0 {
            let [offset_bytes, len, base_offset_bytes] =
                [0, 1, 2].map(|at| u32::from_le_bytes(record.as_chunks::<4>().0[at]));
            let base = BlobId::from_bytes(*record.last_chunk()?);
            let extent = Extent { offset_bytes, len, base, base_offset_bytes };
            let fits_base = u64::from(base_offset_bytes) + u64::from(len) <= MAX_PACK_BYTES;
            if extent.range().start < end || extent.range().end > size_bytes || !fits_base || base == *pack {
                return None;
            }
            end = extent.range().end;
            extents.push(extent);
        }
        let index_hash = BlobId::from_bytes(*fixed.first_chunk()?);
        let footer = Self { extents: extents.into_iter().collect(), index_hash };
        // The comparison covers the checksum, and rejects empty and unmerged extents.
        (footer.encode(pack, size_bytes) == bytes).then_some(footer)
    }
}
