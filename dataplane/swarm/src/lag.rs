//! Detects pullers that are much slower than the median of their zone.
//!
//! A piece that a seed sends to such a node would reach the others late. So a lagging node is assigned no
//! pieces, and reads from the other pullers. All nodes see the same announcements and reach the same result.

use crate::source::Source;
use crate::source_table::SourceTable;

/// All counts are halved when the median reaches this value, so that old pieces weigh less.
const DECAY_AT: u64 = 64;
/// Minimum median piece count for a meaningful comparison.
const MIN_MEDIAN: u64 = 16;
/// A node starts lagging below 1/n of the median, and stops at 2/n.
const LAG_RATIO: u64 = 4;

/// This node's own count and state. Those of the other pullers are in their [`Source`].
#[derive(Debug, Default)]
pub(crate) struct LagDetector {
    recent_pieces: u64,
    lagging: bool,
}

impl LagDetector {
    pub(crate) fn record_piece(&mut self) {
        self.recent_pieces += 1;
    }

    pub(crate) fn is_lagging(&self) -> bool {
        self.lagging
    }

    /// Classifies this node and all sources. Returns whether any result changed. Under overload the counts only
    /// show which nodes have had a processor, so none lags.
    pub(crate) fn update(&mut self, is_overloaded: bool, sources: &mut SourceTable) -> bool {
        let is_puller = |source: &Source| source.is_in_zone() && source.active && !source.is_seed;
        let pullers = sources.iter().filter(|source| is_puller(source));
        let mut counts: Vec<u64> =
            pullers.map(|source| source.recent_pieces).chain([self.recent_pieces]).collect();
        let middle = (counts.len() - 1) / 2;
        let median = *counts.select_nth_unstable(middle).1;
        // The counts of a large neighbourhood arrive later, because its nodes hear of pieces in turns.
        if median < (counts.len() as u64).clamp(MIN_MEDIAN, DECAY_AT / 2) {
            return false;
        }
        let mut changed = false;
        let local_entry = (true, &mut self.lagging, &mut self.recent_pieces);
        let others = sources
            .iter_mut()
            .map(|source| (is_puller(source), &mut source.lagging, &mut source.recent_pieces));
        for (is_puller, lagging, count) in others.chain([local_entry]) {
            let lags = is_puller && !is_overloaded && *count * LAG_RATIO < median * (1 + u64::from(*lagging));
            changed |= std::mem::replace(lagging, lags) != lags;
            *count >>= u64::from(median >= DECAY_AT);
        }
        changed
    }
}
