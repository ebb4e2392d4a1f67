//! [`PieceBody`]: the decoded body of a changed piece, in either version of the format.

use std::ops::Range;

use super::pages::PageBody;
use super::segments::SegmentBody;
use super::{ChangedPiece, Delta, DeltaError, Format};

/// A validated and decompressed body, which can produce any part of its piece.
#[derive(Debug)]
pub struct PieceBody(Body);

#[derive(Debug)]
enum Body {
    Pages(PageBody),
    Segments(SegmentBody),
}

impl Delta {
    /// Validates and decodes the untrusted bytes at [`ChangedPiece::body`].
    ///
    /// # Errors
    /// [`DeltaError`] if the body is malformed.
    pub fn open(&self, piece: &ChangedPiece, body: &[u8]) -> Result<PieceBody, DeltaError> {
        Ok(PieceBody(match self.format {
            Format::Pages { page_log2 } => Body::Pages(PageBody::decode(self, 1 << page_log2, piece, body)?),
            Format::Segments => Body::Segments(SegmentBody::decode(self, piece, body)?),
        }))
    }
}

impl PieceBody {
    /// Fills `part` with the target piece from offset `start`. `read` gets an index into [`Delta::bases`] and
    /// an offset, and reads that base, with zeros beyond its end. Each output byte needs at most one read.
    ///
    /// # Errors
    /// Those of `read`. `part` is undefined then.
    ///
    /// # Panics
    /// If `part` goes past the end of the piece.
    pub fn apply<E>(
        &self,
        start: usize,
        part: &mut [u8],
        mut read: impl FnMut(usize, u64, &mut [u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        match &self.0 {
            Body::Pages(body) => body.apply(start, part, |offset_bytes, to| read(0, offset_bytes, to)),
            Body::Segments(body) => body.apply(start, part, read),
        }
    }

    /// Returns the ranges that may differ from the first base, in order.
    pub fn parts(&self) -> Vec<Range<usize>> {
        match &self.0 {
            Body::Pages(body) => body.parts().collect(),
            Body::Segments(body) => std::iter::once(0..body.piece_bytes()).collect(),
        }
    }

    /// Returns the approximate memory usage.
    pub fn memory_bytes(&self) -> usize {
        match &self.0 {
            Body::Pages(body) => body.memory_bytes(),
            Body::Segments(body) => body.memory_bytes(),
        }
    }
}
