//! Maps the bytes of a file to the objects ("xorbs") that a Xet client fetches.
//!
//! A xorb is a sequence of chunks. A chunk has up to 128 KiB of data after a header of 8 bytes: version 0,
//! the stored length (3 bytes, little-endian), the compression (0: none), and the data length (3 bytes). All
//! chunks but the last are full. So every position follows from the file size, and xorbs need not be stored.

use std::ops::Range;

/// Data bytes of a full chunk: the maximum that clients accept.
const CHUNK_BYTES: u64 = 128 << 10;
const HEADER_BYTES: u64 = 8;
/// Size of a full chunk with its header.
const STORED_CHUNK_BYTES: u64 = CHUNK_BYTES + HEADER_BYTES;
/// The chunks of a full xorb: a client fetches 16 MiB with one request.
const CHUNKS_PER_XORB: u64 = 128;
/// A chunk never spans two pieces of a blob.
const _: () = assert!(velo_object::PIECE_BYTES.is_multiple_of(CHUNK_BYTES));

/// The xorb layout of a file of this size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Layout(pub(super) u64);

/// A run of chunks within one xorb.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Term {
    /// Index of the xorb.
    pub(super) xorb: u64,
    /// Chunk indexes within the xorb.
    pub(super) chunks: Range<u64>,
    /// Byte range within the xorb.
    pub(super) bytes: Range<u64>,
    /// Size of the chunks without their headers.
    pub(super) data_bytes: u64,
}

/// A part of a xorb.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Part {
    /// A chunk header, or a part of one.
    Header(Vec<u8>),
    /// These bytes of the file.
    File(Range<u64>),
}

impl Layout {
    fn chunks(self) -> u64 {
        self.0.div_ceil(CHUNK_BYTES)
    }

    /// Returns the total size of the first `chunks` chunks, with their headers.
    fn end_of(self, chunks: u64) -> u64 {
        (chunks * CHUNK_BYTES).min(self.0) + chunks * HEADER_BYTES
    }

    /// Returns the byte range of a xorb in the concatenation of all xorbs, if it exists.
    fn span(self, xorb: u64) -> Option<Range<u64>> {
        let first = xorb.checked_mul(CHUNKS_PER_XORB).filter(|first| *first < self.chunks())?;
        Some(self.end_of(first)..self.end_of((first + CHUNKS_PER_XORB).min(self.chunks())))
    }

    /// Returns the size of a xorb, if it exists.
    pub(super) fn xorb_bytes(self, xorb: u64) -> Option<u64> {
        self.span(xorb).map(|span| span.end - span.start)
    }

    /// Returns the offset of a file position within its chunk.
    pub(super) fn offset_in_chunk(start: u64) -> u64 {
        start % CHUNK_BYTES
    }

    /// Returns one term for each xorb that overlaps a file range. Terms consist of complete chunks.
    pub(super) fn terms(self, range: Range<u64>) -> impl Iterator<Item = Term> {
        let last = range.end.min(self.0).div_ceil(CHUNK_BYTES);
        let xorbs = range.start / CHUNK_BYTES / CHUNKS_PER_XORB..last.div_ceil(CHUNKS_PER_XORB);
        xorbs.map(move |xorb| {
            let first_chunk = xorb * CHUNKS_PER_XORB;
            let start = (range.start / CHUNK_BYTES).max(first_chunk);
            let end = last.min(first_chunk + CHUNKS_PER_XORB);
            let at = self.end_of(first_chunk);
            Term {
                xorb,
                chunks: start - first_chunk..end - first_chunk,
                bytes: self.end_of(start) - at..self.end_of(end) - at,
                data_bytes: (end * CHUNK_BYTES).min(self.0) - start * CHUNK_BYTES,
            }
        })
    }

    /// Returns the file offset of the chunk that contains a byte of a xorb.
    pub(super) fn file_offset(self, xorb: u64, at: u64) -> u64 {
        (xorb * CHUNKS_PER_XORB + at / STORED_CHUNK_BYTES) * CHUNK_BYTES
    }

    /// Splits a range of a xorb into headers and file ranges.
    pub(super) fn parts(self, xorb: u64, range: Range<u64>) -> Vec<Part> {
        let Some(span) = self.span(xorb) else { return Vec::new() };
        let start = span.start + range.start;
        let end = (span.start + range.end).min(span.end);
        let mut parts = Vec::new();
        for chunk in start / STORED_CHUNK_BYTES..end.div_ceil(STORED_CHUNK_BYTES) {
            let at = chunk * STORED_CHUNK_BYTES;
            let data = chunk * CHUNK_BYTES..((chunk + 1) * CHUNK_BYTES).min(self.0);
            let cut = |from: u64, bytes: u64| {
                start.saturating_sub(from).min(bytes)..end.saturating_sub(from).min(bytes)
            };
            let head = cut(at, HEADER_BYTES);
            if !head.is_empty() {
                let length = (data.end - data.start).to_le_bytes();
                let header = [0, length[0], length[1], length[2], 0, length[0], length[1], length[2]];
                parts.push(Part::Header(header[head.start as usize..head.end as usize].to_vec()));
            }
            let body = cut(at + HEADER_BYTES, data.end - data.start);
            if !body.is_empty() {
                parts.push(Part::File(data.start + body.start..data.start + body.end));
            }
        }
        parts
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Decodes a xorb as a client does.
    fn decode_xorb(mut stored: &[u8]) -> Vec<u8> {
        let mut content = Vec::new();
        while let [0, a, b, c, 0, x, y, z, rest @ ..] = stored {
            assert_eq!([a, b, c], [x, y, z], "nothing is compressed");
            let length = u32::from_le_bytes([*a, *b, *c, 0]) as usize;
            content.extend_from_slice(&rest[..length]);
            stored = &rest[length..];
        }
        assert!(stored.is_empty(), "a whole number of chunks");
        content
    }

    fn stored(content: &[u8], xorb: u64, range: Range<u64>) -> Vec<u8> {
        let mut bytes = Vec::new();
        for part in Layout(content.len() as u64).parts(xorb, range) {
            match part {
                Part::Header(header) => bytes.extend(header),
                Part::File(range) => {
                    bytes.extend_from_slice(&content[range.start as usize..range.end as usize]);
                }
            }
        }
        bytes
    }

    #[test]
    fn terms_reconstruct_the_requested_range() {
        // Three xorbs, the last of one short chunk.
        let size = 2 * CHUNKS_PER_XORB * CHUNK_BYTES + 5;
        let content: Vec<u8> = (0..size).map(|at| (at * 31 % 251) as u8).collect();
        let layout = Layout(size);
        for range in [
            0..size,
            0..1,
            5..CHUNK_BYTES,
            CHUNK_BYTES - 1..CHUNK_BYTES + 1,
            16_777_215..16_777_217,
            size - 1..size,
        ] {
            let mut got = Vec::new();
            for term in layout.terms(range.clone()) {
                let part = decode_xorb(&stored(&content, term.xorb, term.bytes.clone()));
                assert_eq!(part.len() as u64, term.data_bytes);
                assert!(term.bytes.end <= layout.xorb_bytes(term.xorb).expect("it is there"));
                assert!(
                    content[layout.file_offset(term.xorb, term.bytes.start) as usize..].starts_with(&part)
                );
                got.extend(part);
            }
            let skipped = Layout::offset_in_chunk(range.start) as usize;
            let wanted = &content[range.start as usize..range.end as usize];
            assert!(got[skipped..].starts_with(wanted), "{range:?}");
        }
        assert_eq!((layout.xorb_bytes(2), layout.xorb_bytes(3)), (Some(13), None));
        assert_eq!(Layout(0).xorb_bytes(0), None);
    }

    proptest! {
        #[test]
        fn ranges_match_the_complete_xorb(size in 1u64..3_000_000, cut in 0.0f64..1.0) {
            let content: Vec<u8> = (0..size).map(|at| (at % 249) as u8).collect();
            let layout = Layout(size);
            let all = layout.xorb_bytes(0).expect("there is one");
            let at = (cut * all as f64) as u64;
            let whole = stored(&content, 0, 0..all);
            prop_assert_eq!(whole.len() as u64, all);
            prop_assert_eq!(&stored(&content, 0, 0..at)[..], &whole[..at as usize]);
            prop_assert_eq!(&stored(&content, 0, at..all)[..], &whole[at as usize..]);
        }
    }
}
