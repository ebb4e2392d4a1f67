//! Derives a plan from the reads of a file so far. No I/O.

use std::ops::Range;

use rangemap::RangeSet;
use velo_object::PIECE_BYTES;

/// The read-ahead is 1/n of the sequential run before it. That bounds what is fetched in vain.
const READ_AHEAD_SHARE: u64 = 8;
const MAX_READ_AHEAD_PIECES: u64 = 256;

/// The reads of one file.
#[derive(Debug, Default)]
pub(crate) struct Pattern {
    pieces: RangeSet<u64>,
    pub(crate) read_bytes: u64,
}

/// The ranges to fetch for one read.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) awaited: Range<u64>,
    /// It follows `awaited`, and may be empty.
    pub(crate) ahead: Range<u64>,
}

impl Plan {
    /// Returns the range that may be read before the next plan is due, so that the read-ahead never runs dry.
    pub(crate) fn covered(&self) -> Range<u64> {
        self.awaited.start
            ..self.ahead.start + (self.ahead.end - self.ahead.start) / PIECE_BYTES / 2 * PIECE_BYTES
    }
}

impl Pattern {
    /// Records a read that is not empty.
    pub(crate) fn record(&mut self, range: &Range<u64>) {
        self.pieces.insert(range.start / PIECE_BYTES..range.end.div_ceil(PIECE_BYTES));
        self.read_bytes += range.end - range.start;
    }

    /// Whether the reads have touched each piece, and have had as many bytes as the file.
    pub(crate) fn is_whole(&self, size_bytes: u64) -> bool {
        self.read_bytes >= size_bytes
            && self.pieces.get(&0).is_some_and(|run| run.end * PIECE_BYTES >= size_bytes)
    }

    pub(crate) fn plan(&self, awaited: Range<u64>, size_bytes: u64) -> Plan {
        let last = awaited.end.saturating_sub(1) / PIECE_BYTES;
        let run_pieces = self.pieces.get(&last).map_or(0, |run| last - run.start);
        let ahead_bytes = run_pieces.div_ceil(READ_AHEAD_SHARE).min(MAX_READ_AHEAD_PIECES) * PIECE_BYTES;
        Plan { ahead: awaited.end..size_bytes.min(awaited.end + ahead_bytes), awaited }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_sequential_run_has_its_own_read_ahead() {
        let piece = |index: u64| index * PIECE_BYTES..(index + 1) * PIECE_BYTES;
        let mut pattern = Pattern::default();
        (0..65).chain([100]).chain(200..5000).for_each(|index| pattern.record(&piece(index)));
        let plans = [64, 100, 4000, 4999].map(|index| pattern.plan(piece(index), 5002 * PIECE_BYTES));
        assert_eq!(plans[0].covered(), piece(64).start..piece(68).end);
        assert_eq!(plans.map(|plan| (plan.ahead.end - plan.ahead.start) / PIECE_BYTES), [8, 0, 256, 2]);
    }
}
