//! Runs of pieces, which a fast transfer chooses at once: a rare piece, and the next ones that the same neighbour has.
//!
//! The search is then paid once for the run, and the reads in flight go to a few neighbours instead of all. Each piece
//! is still requested, verified and passed on by itself.
//!
//! A run ends before a piece that is less rare. Otherwise common pieces would take the uplinks of the few nodes that have new
//! ones, and a large swarm would reach only two thirds of its links' rate.

use velo_object::PIECE_BYTES;

use crate::blob::{Blob, BlobSlot, Phase};
use crate::source::{Source, SourceSlot};

const MAX_PIECES: u64 = 16;
/// A run takes at most this long at the node's rate.
const RUN_US: u64 = 2_000;
/// The least number of runs in flight.
const MIN_CONCURRENT_RUNS: u64 = 16;

/// Returns the length of the runs that a node reads from its neighbours.
pub(crate) fn length(bytes_per_s: u64, budget_bytes: u64) -> u64 {
    ((bytes_per_s / 1_000_000 * RUN_US).min(budget_bytes / MIN_CONCURRENT_RUNS) / PIECE_BYTES)
        .clamp(1, MAX_PIECES)
}

/// The rest of the run that is being requested.
#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) source: SourceSlot,
    pub(crate) slot: BlobSlot,
    last: u64,
    /// The number of sources that have the last piece, once it is counted.
    copies: Option<usize>,
    remaining: u64,
}

impl Run {
    /// Returns the rest of a run that begins with `first`.
    pub(crate) fn after(source: SourceSlot, slot: BlobSlot, first: u64, length: u64) -> Self {
        Self { source, slot, last: first, copies: None, remaining: length - 1 }
    }

    /// Takes the next piece that is needed and that the source can serve, unless it is less rare.
    pub(crate) fn next_piece(&mut self, now: u64, blob: &Blob, source: &Source) -> Option<u64> {
        self.remaining = self.remaining.checked_sub(1)?;
        let is_sound = blob.phase == Phase::Open
            && source.is_in_zone()
            && blob.corruption.items(&source.node).is_empty();
        let holder = blob
            .holder(self.source)
            .filter(|holder| is_sound && holder.is_puller && holder.is_eligible(now, blob.size))?;
        let next = blob.next_available(holder, self.last + 1)?;
        let max_copies = self.copies.unwrap_or_else(|| blob.copies(self.last));
        let copies = Some(blob.copies(next)).filter(|copies| *copies <= max_copies)?;
        self.last = next;
        self.copies = Some(copies);
        Some(next)
    }
}

#[cfg(test)]
mod tests {
    use velo_object::{BlobId, NodeId};

    use super::*;
    use crate::action::SourceInfo;
    use crate::bits::Bits;
    use crate::blob::{HaveMap, Holder};

    #[test]
    fn a_run_ends_before_a_piece_that_more_sources_have() {
        let size_bytes = 8 * PIECE_BYTES;
        let mut blob = Blob::new(BlobId::of(b"blob"), 0, 0);
        blob.set_size(size_bytes, None);
        blob.phase = Phase::Open;
        for (slot, pieces) in [(0, 0b0111_1011), (1, 0b0010_0011)] {
            let map = HaveMap::Partial(Bits::from_words(8, &[pieces]));
            blob.holders.push(Holder { size: Some(size_bytes), map, is_puller: true, ..Holder::new(slot) });
        }
        let source = Source::new(0, NodeId::from_bytes([1; 32]), SourceInfo { distance: 1 });
        let rest = |length| {
            let mut run = Run::after(0, 0, 0, length);
            Vec::from_iter(std::iter::from_fn(|| run.next_piece(0, &blob, &source)))
        };
        assert_eq!(rest(16), [1, 3, 4]);
        assert_eq!(rest(2), [1]);
    }
}
