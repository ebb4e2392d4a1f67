//! The body of a changed piece in version 1: its changed pages and their content.
//!
//! | part | content |
//! |---|---|
//! | 2 bytes | number of extents |
//! | extents | 4 bytes each: first page in the piece (bits 0 to 11), number of pages (12 to 23), kind (24 to 31); a copy is followed by the number of its first page in the base (8 bytes) |
//! | rest | the bytes of all XOR and raw extents, in order, packed by `velo_simd::pack`; nothing where there are none |
//!
//! Extents are sorted and do not overlap. Other pages equal the base at the same offset, or are zero beyond
//! its end. The page size comes from the footer and is capped at one piece. The last page of a blob may be
//! short.

use std::ops::Range;

use velo_simd::kernels;

use super::{ChangedPiece, Delta, DeltaError};
use crate::{PIECE_BYTES, Pieces};

/// The encoding of an extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Zeros.
    Zero,
    /// Pages of the base, from this one on.
    Copy(u64),
    /// New bytes.
    Raw,
    /// The XOR with the base at the same offset.
    Xor,
}

/// Consecutive pages with the same encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Extent {
    pub first: u16,
    pub pages: u16,
    pub kind: Kind,
}

impl Extent {
    pub fn write(&self, to: &mut Vec<u8>) {
        let kind = match self.kind {
            Kind::Zero => 0,
            Kind::Copy(_) => 1,
            Kind::Raw => 2,
            Kind::Xor => 3,
        };
        let word = u32::from(self.first) | u32::from(self.pages) << 12 | kind << 24;
        to.extend_from_slice(&word.to_le_bytes());
        if let Kind::Copy(source) = self.kind {
            to.extend_from_slice(&source.to_le_bytes());
        }
    }

    fn read(from: &mut &[u8]) -> Option<Self> {
        let (word, rest) = from.split_first_chunk()?;
        let word = u32::from_le_bytes(*word);
        *from = rest;
        let kind = match word >> 24 {
            0 => Kind::Zero,
            1 => {
                let (source, rest) = from.split_first_chunk()?;
                *from = rest;
                Kind::Copy(u64::from_le_bytes(*source))
            }
            2 => Kind::Raw,
            3 => Kind::Xor,
            _ => return None,
        };
        Some(Self { first: (word & 0xfff) as u16, pages: (word >> 12 & 0xfff) as u16, kind })
    }

    fn is_packed(&self) -> bool {
        matches!(self.kind, Kind::Raw | Kind::Xor)
    }
}

/// The decoded extents.
#[derive(Debug)]
pub(super) struct PageBody {
    piece: u64,
    /// Length of the piece.
    len: usize,
    unit: usize,
    extents: Vec<(Extent, Range<usize>)>,
    /// The bytes of all XOR and raw extents, in order.
    bytes: Vec<u8>,
}

impl PageBody {
    pub fn decode(
        delta: &Delta,
        page_bytes: u32,
        piece: &ChangedPiece,
        body: &[u8],
    ) -> Result<Self, DeltaError> {
        const TRUNCATED: DeltaError = DeltaError::Format("truncated extent or unknown extent kind");
        let index = piece.index();
        let len = Pieces::new(delta.target.size_bytes).len(index) as usize;
        let unit = unit(page_bytes);
        let (count, mut rest) = body.split_first_chunk().ok_or(TRUNCATED)?;
        let count = usize::from(u16::from_le_bytes(*count));
        let mut extents = Vec::with_capacity(count.min(rest.len() / 4));
        let mut end = 0;
        let mut packed_bytes = 0;
        for _ in 0..count {
            let extent = Extent::read(&mut rest).ok_or(TRUNCATED)?;
            let begin = usize::from(extent.first) * unit;
            if begin < end {
                return Err(DeltaError::Overlap(index));
            }
            let extent_end = begin + usize::from(extent.pages) * unit;
            if extent.pages == 0 || begin >= len || extent_end >= len + unit {
                return Err(DeltaError::PastEnd(index));
            }
            let range = begin..extent_end.min(len);
            if let Kind::Copy(source) = extent.kind {
                let from = source.checked_mul(unit as u64);
                let copied = from.and_then(|from| from.checked_add(range.len() as u64));
                if copied.is_none_or(|end| end > delta.base().size_bytes) {
                    let offset_bytes = from.unwrap_or(u64::MAX);
                    return Err(DeltaError::Copy { piece: index, offset_bytes });
                }
            }
            end = extent_end;
            packed_bytes += if extent.is_packed() { range.len() } else { 0 };
            extents.push((extent, range));
        }
        if (packed_bytes == 0) != rest.is_empty() {
            return Err(DeltaError::Format("packed data does not match the extents"));
        }
        let mut bytes = Vec::new();
        if packed_bytes > 0 {
            bytes = velo_simd::unpack(rest, packed_bytes)
                .map_err(|source| DeltaError::Packed { piece: index, source })?;
        }
        if bytes.len() != packed_bytes {
            return Err(DeltaError::Format("a piece has fewer packed bytes than its extents"));
        }
        Ok(Self { piece: index, len, unit, extents, bytes })
    }

    pub fn apply<E>(
        &self,
        start: usize,
        part: &mut [u8],
        mut read: impl FnMut(u64, &mut [u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let window = start..start + part.len();
        assert!(window.end <= self.len, "range exceeds the piece");
        let overlaps = |range: &Range<usize>| range.start < window.end && window.start < range.end;

        // Read the unchanged and XOR ranges from the base, with one read per contiguous run.
        let at = self.piece * PIECE_BYTES + start as u64;
        let mut from = 0;
        for (_, range) in
            self.extents.iter().filter(|(extent, range)| extent.kind != Kind::Xor && overlaps(range))
        {
            let begin = range.start.max(window.start) - start;
            if begin > from {
                read(at + from as u64, &mut part[from..begin])?;
            }
            from = range.end.min(window.end) - start;
        }
        if from < part.len() {
            read(at + from as u64, &mut part[from..])?;
        }

        let mut consumed = 0;
        for (extent, range) in &self.extents {
            let at = consumed;
            consumed += if extent.is_packed() { range.len() } else { 0 };
            if !overlaps(range) {
                continue;
            }
            let overlap = range.start.max(window.start)..range.end.min(window.end);
            let skipped = overlap.start - range.start;
            let to = &mut part[overlap.start - start..overlap.end - start];
            match extent.kind {
                Kind::Zero => to.fill(0),
                Kind::Copy(source) => read(source * self.unit as u64 + skipped as u64, to)?,
                Kind::Raw => to.copy_from_slice(&self.bytes[at + skipped..][..to.len()]),
                Kind::Xor => kernels().xor_in_place(to, &self.bytes[at + skipped..][..to.len()]),
            }
        }
        Ok(())
    }

    /// Returns the ranges that the extents cover, in order. The rest equals the base.
    pub fn parts(&self) -> impl Iterator<Item = Range<usize>> {
        self.extents.iter().map(|(_, range)| range.clone())
    }

    /// Returns the approximate memory usage.
    pub fn memory_bytes(&self) -> usize {
        self.bytes.capacity() + self.extents.capacity() * size_of::<(Extent, Range<usize>)>()
    }
}

/// Returns the effective page size, which is at most one piece.
pub(super) fn unit(page_bytes: u32) -> usize {
    u64::from(page_bytes).min(PIECE_BYTES) as usize
}
