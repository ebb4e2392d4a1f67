//! Tracks the corrupt data that each source has sent for one blob.
//!
//! Such a source is paused and then used for other pieces, because it may be the only holder. Its corrupt
//! pieces are retried only when nothing else is left: they may have been repaired, or damaged in transit.

use velo_object::NodeId;
use velo_pacing::Backoff;

/// Initial pause. It doubles each time that the same item is corrupt again, up to a factor of 256.
const BACKOFF: Backoff = Backoff::from_micros(1_000_000, 256_000_000);
/// A source with at least this many corrupt items is banned, unless the blob has [`GOOD_PER_CORRUPT`]
/// verified pieces per corrupt item.
const SOFT_LIMIT: usize = 16;
const GOOD_PER_CORRUPT: u64 = 4;
const HARD_LIMIT: usize = 1024;

#[derive(Debug)]
struct Record {
    node: NodeId,
    /// Piece indexes, or the pseudo-index of the outboard.
    items: Vec<u64>,
    repeats: u32,
    backoff_until_us: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Severity {
    New,
    /// The same item was corrupt before, which is no new evidence against the source.
    Repeated,
    Ban,
}

#[derive(Debug, Default)]
pub(crate) struct CorruptionLog(Vec<Record>);

impl CorruptionLog {
    /// Records a corrupt item. `verified` is the blob's number of verified pieces.
    pub(crate) fn record(&mut self, now: u64, node: NodeId, item: u64, verified: u64) -> Severity {
        let position = self.0.iter().position(|record| record.node == node).unwrap_or_else(|| {
            self.0.push(Record { node, items: Vec::new(), repeats: 0, backoff_until_us: 0 });
            self.0.len() - 1
        });
        let record = &mut self.0[position];
        let repeated = record.items.contains(&item);
        if repeated {
            record.repeats += 1;
        } else {
            record.items.push(item);
        }
        record.backoff_until_us = now + BACKOFF.delay_us(record.repeats);
        let count = record.items.len();
        if count >= HARD_LIMIT || (count >= SOFT_LIMIT && count as u64 * GOOD_PER_CORRUPT > verified) {
            Severity::Ban
        } else if repeated {
            Severity::Repeated
        } else {
            Severity::New
        }
    }

    /// Returns the end of a source's pause, or 0.
    pub(crate) fn backoff_until(&self, node: &NodeId) -> u64 {
        self.get(node).map_or(0, |record| record.backoff_until_us)
    }

    /// Returns the corrupt items that a source has sent.
    pub(crate) fn items(&self, node: &NodeId) -> &[u64] {
        self.get(node).map_or(&[], |record| &record.items)
    }

    fn get(&self, node: &NodeId) -> Option<&Record> {
        self.0.iter().find(|record| record.node == *node)
    }
}
