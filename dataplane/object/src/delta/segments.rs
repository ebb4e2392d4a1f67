//! The body of a changed piece in version 2: segments that cover the piece from start to end.
//!
//! | bytes | content of a segment |
//! |---|---|
//! | 4 | its length in the piece |
//! | 4 | the length of its code |
//! | 1 | the index of its base, or 255 for new bytes |
//! | 8 | its offset in that base; absent for new bytes |
//! | code | `velo_simd::Differences` to the base, or the new bytes packed by `velo_simd::pack` |
//!
//! The offsets are explicit, so a receiver need not understand the format of the file.

use std::ops::Range;

use velo_simd::{Compression, DifferenceEncoder, Differences, Packer, ValueWidth};

use super::{ChangedPiece, Delta, DeltaError};
use crate::Pieces;

const NO_BASE: u8 = u8::MAX;
const _: () = assert!(Delta::MAX_BASES <= NO_BASE as usize);
/// A shorter array does not pay for the header of a segment.
const MIN_ARRAY_BYTES: u64 = 64;

/// An array of numbers in the target, and the location of its earlier version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArrayPair {
    /// The byte range in the target.
    pub target: Range<u64>,
    /// An index into [`Delta::bases`].
    pub base: usize,
    /// The start of the array in that base.
    pub base_offset_bytes: u64,
    /// The size of the numbers.
    pub width: ValueWidth,
}

/// Encodes bodies of version 2, and reuses its buffers.
#[derive(Debug)]
pub struct SegmentEncoder {
    differences: DifferenceEncoder,
    packer: Packer,
    base: Vec<u8>,
}

impl Default for SegmentEncoder {
    fn default() -> Self {
        let packer = Packer::new(Compression::Zstd);
        Self { differences: DifferenceEncoder::default(), packer, base: Vec::new() }
    }
}

impl SegmentEncoder {
    /// Returns the body of the piece at `offset_bytes` in the target. `pairs` are those of the whole target,
    /// sorted and disjoint. `read` is as for [`PieceBody::apply`](super::PieceBody::apply).
    ///
    /// # Errors
    /// Those of `read`.
    pub fn encode<E>(
        &mut self,
        offset_bytes: u64,
        piece: &[u8],
        pairs: &[ArrayPair],
        mut read: impl FnMut(usize, u64, &mut [u8]) -> Result<(), E>,
    ) -> Result<Vec<u8>, E> {
        let piece_end = offset_bytes + piece.len() as u64;
        let pairs = &pairs[pairs.partition_point(|pair| pair.target.end <= offset_bytes)..];
        let mut body = Vec::new();
        let mut encoded_end = 0;
        self.base.resize(piece.len(), 0);
        for pair in pairs.iter().take_while(|pair| pair.target.start < piece_end) {
            // A number that crosses the boundary of the piece is stored as new bytes.
            let width = pair.width.bytes() as u64;
            let skipped = offset_bytes.saturating_sub(pair.target.start).next_multiple_of(width);
            let start = pair.target.start + skipped;
            let len = pair.target.end.min(piece_end).saturating_sub(start) / width * width;
            if len < MIN_ARRAY_BYTES {
                continue;
            }
            let start = (start - offset_bytes) as usize;
            let len = len as usize;
            self.write_new_bytes(&piece[encoded_end..start], &mut body);
            let base = &mut self.base[..len];
            let base_offset = pair.base_offset_bytes + skipped;
            read(pair.base, base_offset, base)?;
            write_segment(&mut body, len, Some((pair.base, base_offset)), |body| {
                self.differences.encode(pair.width, base, &piece[start..][..len], body);
            });
            encoded_end = start + len;
        }
        self.write_new_bytes(&piece[encoded_end..], &mut body);
        if encoded_end > 0 && body.len() > piece.len() {
            body.clear();
            self.write_new_bytes(piece, &mut body);
        }
        Ok(body)
    }

    fn write_new_bytes(&mut self, bytes: &[u8], body: &mut Vec<u8>) {
        if !bytes.is_empty() {
            write_segment(body, bytes.len(), None, |body| self.packer.pack(bytes, body));
        }
    }
}

fn write_segment(
    body: &mut Vec<u8>,
    len: usize,
    base: Option<(usize, u64)>,
    write_code: impl FnOnce(&mut Vec<u8>),
) {
    body.extend((len as u32).to_le_bytes());
    let code_bytes_at = body.len();
    body.extend([0; 4]);
    body.push(base.map_or(NO_BASE, |(index, _)| index as u8));
    body.extend(base.into_iter().flat_map(|(_, offset_bytes)| offset_bytes.to_le_bytes()));
    let code_at = body.len();
    write_code(body);
    let code_bytes = (body.len() - code_at) as u32;
    body[code_bytes_at..][..4].copy_from_slice(&code_bytes.to_le_bytes());
}

/// The decoded segments, each with its range in the piece.
#[derive(Debug)]
pub(super) struct SegmentBody(Vec<(Range<usize>, Segment)>);

#[derive(Debug)]
enum Segment {
    New(Vec<u8>),
    Changed { base: usize, offset_bytes: u64, differences: Differences },
}

const TRUNCATED: DeltaError = DeltaError::Format("truncated segment");

fn take<const N: usize>(from: &mut &[u8]) -> Result<[u8; N], DeltaError> {
    let (bytes, rest) = from.split_first_chunk().ok_or(TRUNCATED)?;
    *from = rest;
    Ok(*bytes)
}

impl SegmentBody {
    pub fn decode(delta: &Delta, piece: &ChangedPiece, mut body: &[u8]) -> Result<Self, DeltaError> {
        let piece = piece.index();
        let piece_bytes = Pieces::new(delta.target.size_bytes).len(piece) as usize;
        let damaged = |source| DeltaError::Packed { piece, source };
        let mut segments = Vec::new();
        let mut start = 0;
        while start < piece_bytes || !body.is_empty() {
            let len = u32::from_le_bytes(take(&mut body)?) as usize;
            let code_bytes = u32::from_le_bytes(take(&mut body)?) as usize;
            if len == 0 || len > piece_bytes - start {
                return Err(DeltaError::PastEnd(piece));
            }
            let base = match take(&mut body)? {
                [NO_BASE] => None,
                [index] => Some((usize::from(index), u64::from_le_bytes(take(&mut body)?))),
            };
            let code = body.split_off(..code_bytes).ok_or(TRUNCATED)?;
            let segment = if let Some((base, offset_bytes)) = base {
                let base_bytes = delta.bases.get(base).map_or(0, |base| base.size_bytes);
                if offset_bytes.saturating_add(len as u64) > base_bytes {
                    return Err(DeltaError::Copy { piece, offset_bytes });
                }
                let differences = Differences::decode(code, len).map_err(damaged)?;
                Segment::Changed { base, offset_bytes, differences }
            } else {
                let bytes = velo_simd::unpack(code, len).map_err(damaged)?;
                if bytes.len() != len {
                    return Err(TRUNCATED);
                }
                Segment::New(bytes)
            };
            segments.push((start..start + len, segment));
            start += len;
        }
        Ok(Self(segments))
    }

    pub fn piece_bytes(&self) -> usize {
        self.0.last().map_or(0, |(range, _)| range.end)
    }

    pub fn apply<E>(
        &self,
        start: usize,
        part: &mut [u8],
        mut read: impl FnMut(usize, u64, &mut [u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let end = start + part.len();
        assert!(end <= self.piece_bytes(), "range exceeds the piece");
        let segments = &self.0[self.0.partition_point(|(range, _)| range.end <= start)..];
        for (range, segment) in segments.iter().take_while(|(range, _)| range.start < end) {
            let to = &mut part[range.start.max(start) - start..range.end.min(end) - start];
            let skipped = start.saturating_sub(range.start);
            match segment {
                Segment::New(bytes) => to.copy_from_slice(&bytes[skipped..][..to.len()]),
                Segment::Changed { base, offset_bytes, differences } => {
                    // Differences apply to whole numbers, so a part that splits one is widened.
                    let width = differences.width().bytes();
                    let widened = skipped / width * width..(skipped + to.len()).next_multiple_of(width);
                    let mut fill = |values: &mut [u8]| {
                        read(*base, offset_bytes + widened.start as u64, values)
                            .map(|()| differences.apply(widened.start, values))
                    };
                    if widened.len() == to.len() {
                        fill(to)?;
                    } else {
                        let mut values = vec![0; widened.len()];
                        fill(&mut values)?;
                        to.copy_from_slice(&values[skipped - widened.start..][..to.len()]);
                    }
                }
            }
        }
        Ok(())
    }

    pub fn memory_bytes(&self) -> usize {
        let heap_bytes = |(_, segment): &(_, Segment)| match segment {
            Segment::New(bytes) => bytes.capacity(),
            Segment::Changed { differences, .. } => differences.memory_bytes(),
        };
        size_of_val(&self.0[..]) + self.0.iter().map(heap_bytes).sum::<usize>()
    }
}
