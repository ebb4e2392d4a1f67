//! Builds the pieces of a missing pack from small files that the store has, so that only the *gaps* are
//! fetched.
//!
//! The tree's table gives the layout and the index of the pack. Neither it nor the local bytes are trusted:
//! each piece is verified like one from a peer.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use velo_object::pack::{Extent, Extents, encode_index, sample_entries};
use velo_object::{Expected, PackEntry, Pieces, Verified};

use crate::StoreError;
use crate::catalog::Catalog;
use crate::shared::Shared;
use crate::staging::Staging;

/// Gaps that are closer than this are fetched together, because each read has a cost.
const MIN_DISTANCE_BYTES: u64 = 512;
/// Maximum number of gaps in a piece. The closest ones are merged.
const MAX_GAPS: usize = 256;
/// A piece is fetched whole unless at least this fraction of it is local.
const MIN_LOCAL_DIVISOR: u64 = 8;

/// The locations of the local parts of a missing pack.
pub struct PackPatch {
    pieces: Pieces,
    local: Extents,
    /// The pack's index and trailer.
    tail: Vec<u8>,
    shared: Arc<Shared>,
    catalog: Arc<Catalog>,
}

impl std::fmt::Debug for PackPatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PackPatch").field("local_bytes", &self.local.total_bytes()).finish_non_exhaustive()
    }
}

/// Implements [`crate::Store::has_part_of_pack`].
pub(crate) fn has_part(catalog: &Catalog, entries: &[PackEntry]) -> bool {
    sample_entries(entries).iter().any(|entry| matches!(catalog.locate(&entry.blob), Ok(Some(_))))
}

impl PackPatch {
    pub(crate) fn new(
        shared: &Arc<Shared>,
        catalog: &Arc<Catalog>,
        entries: &[PackEntry],
    ) -> Result<Self, StoreError> {
        let locate = |&PackEntry { blob, offset_bytes, len }: &PackEntry| -> Result<_, StoreError> {
            let located = catalog.locate(&blob)?.filter(|located| located.size_bytes == u64::from(len));
            Ok(located.map(|at| Extent {
                offset_bytes,
                len,
                base: at.file,
                base_offset_bytes: at.offset_bytes as u32,
            }))
        };
        let local: Extents =
            entries.iter().filter_map(|entry| locate(entry).transpose()).collect::<Result<_, _>>()?;
        // Mark the files as used, so that the reservation for the new pack evicts others first.
        local.bases().iter().for_each(|base| drop(catalog.open_file(base)));
        let tail = encode_index(entries);
        let pieces = Pieces::new(entries.last().map_or(0, |last| last.range().end) + tail.len() as u64);
        Ok(Self { pieces, local, tail, shared: shared.clone(), catalog: catalog.clone() })
    }

    fn tail_start(&self) -> u64 {
        self.pieces.size_bytes() - self.tail.len() as u64
    }

    /// Returns the ranges of the pack that must be fetched for a piece, or `None` to fetch the whole piece.
    pub fn gaps(&self, index: u64) -> Option<Vec<Range<u64>>> {
        let piece = (index < self.pieces.count()).then(|| self.pieces.range(index))?;
        let runs = self.local.runs(piece.start..piece.end.min(self.tail_start()));
        let mut gaps: Vec<Range<u64>> = runs.filter(|run| run.base.is_none()).map(|run| run.range).collect();
        let mut distance = MIN_DISTANCE_BYTES;
        loop {
            gaps.dedup_by(|next, previous| {
                let is_close = next.start - previous.end < distance;
                if is_close {
                    previous.end = next.end;
                }
                is_close
            });
            if gaps.len() <= MAX_GAPS {
                break;
            }
            distance *= 2;
        }
        let len = self.pieces.len(index);
        let missing = gaps.iter().map(|gap| gap.end - gap.start).sum::<u64>();
        (len - missing >= len / MIN_LOCAL_DIVISOR).then_some(gaps)
    }

    /// Builds and verifies a piece. `fetched` has the bytes of its [gaps](Self::gaps), in order. Returns
    /// `None` if a local file is gone, or if any byte is wrong.
    pub fn assemble(
        &self,
        index: u64,
        fetched: &[Vec<u8>],
        expected: Expected<'_>,
    ) -> Option<Verified<Vec<u8>>> {
        let gaps = self.gaps(index)?;
        let range = self.pieces.range(index);
        let len = self.pieces.len(index) as usize;
        let mut piece = vec![0; len];
        for run in self.local.runs(range.clone()) {
            if let Some((base, offset)) = run.base {
                self.catalog.read_at(&base, &mut piece[run.within(range.start)], offset).ok()?;
            }
        }
        let [start, end] = [range.start, range.end].map(|at| at.saturating_sub(self.tail_start()) as usize);
        piece[len - (end - start)..].copy_from_slice(&self.tail[start..end]);
        let mut reused_bytes = len;
        for (gap, bytes) in gaps.iter().zip(fetched) {
            let part = &mut piece[(gap.start - range.start) as usize..(gap.end - range.start) as usize];
            part.copy_from_slice(bytes.get(..part.len())?);
            reused_bytes -= part.len();
        }
        let verified = Verified::check(piece, len, expected).ok()?;
        self.shared.counts.reused_bytes.fetch_add(reused_bytes as u64, Relaxed);
        Some(verified)
    }

    /// Writes the missing pieces that have no gap. A piece that fails is left to the transfer.
    pub fn seed(&self, staging: &Staging) {
        let Some(outboard) = staging.outboard().filter(|_| staging.size_bytes() == self.pieces.size_bytes())
        else {
            return;
        };
        for index in (0..self.pieces.count()).filter(|index| !staging.has(*index)) {
            if self.gaps(index).is_some_and(|gaps| gaps.is_empty())
                && let Some(piece) = self.assemble(index, &[], Expected::Piece(&outboard, index))
                && staging.write(&piece).is_err()
            {
                return;
            }
        }
    }
}
