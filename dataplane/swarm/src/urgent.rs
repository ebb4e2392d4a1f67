//! Pieces that a local reader is blocked on. They are requested before all others.
//!
//! An urgent piece that is assigned to another puller is still left to that puller briefly. Otherwise many
//! nodes that read the same range at once would all fetch it from the seed.

use std::collections::VecDeque;
use std::ops::Range;

use velo_object::BlobId;

use crate::blob::{Blob, BlobSlot, Phase};
use crate::blob_table::BlobTable;
use crate::picker::{Pick, Picker};
use crate::source::{Source, SourceSlot};
use crate::source_table::SourceTable;

/// Beyond this number the oldest entries are dropped. A reader that is still blocked repeats its request.
const MAX_PIECES: usize = 256;
/// Time for which a piece is left to another puller.
const PULLER_GRACE_US: u64 = 100_000;
/// A piece is left to a puller that is this many times faster. Slow sources still get other reads, which
/// measure their speed.
const FASTER_FACTOR: u64 = 4;
/// Lifetime of an entry whose blob cannot be requested yet.
const EXPIRY_US: u64 = 10_000_000;
/// Pipeline depth while readers are active. An urgent read queues behind the source's outstanding ones.
const READER_PIPELINE_US: u64 = 10_000;
/// Time after the last urgent request for which readers count as active.
const READER_TIMEOUT_US: u64 = 2_000_000;

#[derive(Debug, Clone, Copy)]
struct Entry {
    blob: BlobId,
    index: u64,
    since_us: u64,
}

#[derive(Debug, Default)]
pub(crate) struct UrgentPieces {
    /// Oldest first.
    queue: VecDeque<Entry>,
    /// Set while readers are active.
    last_request_us: Option<u64>,
}

impl UrgentPieces {
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(crate) fn has_readers(&self) -> bool {
        self.last_request_us.is_some()
    }

    /// Returns the pipeline depth to use now.
    pub(crate) fn pipeline_us(&self, configured_us: u64) -> u64 {
        if self.has_readers() { configured_us.min(READER_PIPELINE_US) } else { configured_us }
    }

    pub(crate) fn add(&mut self, now: u64, blob: &BlobId, pieces: Range<u64>) {
        for index in pieces.take(MAX_PIECES) {
            if !self.queue.iter().any(|entry| entry.index == index && entry.blob == *blob) {
                self.queue.push_back(Entry { blob: *blob, index, since_us: now });
            }
        }
        self.last_request_us = Some(now);
        self.queue.drain(..self.queue.len().saturating_sub(MAX_PIECES));
    }

    pub(crate) fn expire_readers(&mut self, now: u64) {
        self.last_request_us.take_if(|at| now.saturating_sub(*at) > READER_TIMEOUT_US);
    }

    /// Takes the oldest piece that should be read from `source`, and drops obsolete entries before it.
    pub(crate) fn pick(
        &mut self,
        now: u64,
        source: SourceSlot,
        blobs: &BlobTable,
        sources: &SourceTable,
        picker: &Picker,
        may_read: impl Fn(&Blob) -> bool,
    ) -> Option<(BlobSlot, Pick)> {
        let mut position = 0;
        while let Some(entry) = self.queue.get(position).copied() {
            let obsolete = match blobs.slot_of(&entry.blob).and_then(|slot| Some((slot, blobs.get(slot)?))) {
                Some((slot, blob)) if blob.phase == Phase::Open && blob.unrequested.contains(entry.index) => {
                    if may_read(blob) && entry.should_read_from(now, blob, source, sources, picker) {
                        self.queue.remove(position);
                        return Some((slot, Pick::piece(entry.index, blob.pieces().size_bytes())));
                    }
                    false
                }
                Some((_, blob)) if matches!(blob.phase, Phase::Open | Phase::Done) => true,
                _ => now.saturating_sub(entry.since_us) > EXPIRY_US,
            };
            if obsolete {
                self.queue.remove(position);
            } else {
                position += 1;
            }
        }
        None
    }
}

impl Entry {
    /// Returns whether `source` can serve the piece, and no better source is worth waiting for.
    fn should_read_from(
        &self,
        now: u64,
        blob: &Blob,
        source: SourceSlot,
        sources: &SourceTable,
        picker: &Picker,
    ) -> bool {
        let (Some(holder), Some(source)) = (blob.holder(source), sources.get(source)) else { return false };
        let index = self.index;
        let waited_us = now.saturating_sub(self.since_us);
        let was_corrupt = blob.corruption.items(&source.node).contains(&index);
        if !holder.can_serve(now, blob.size, index) || blob.maybe_hole(index) || was_corrupt {
            return false;
        }
        let is_upstream = !(holder.is_puller && source.is_in_zone());
        if is_upstream
            && waited_us < PULLER_GRACE_US
            && blob.has_pullers()
            && !picker.should_fetch_for_zone(now, blob, index, sources)
        {
            return false;
        }
        // Stop waiting for a faster puller once this source would have delivered.
        waited_us >= source.latency_us || !has_faster_puller(now, blob, index, source, sources)
    }
}

/// Returns whether a puller in this zone has the piece and is much faster than `slow`.
fn has_faster_puller(now: u64, blob: &Blob, index: u64, slow: &Source, sources: &SourceTable) -> bool {
    let is_better = |source: &Source| {
        let faster = source.latency_us > 0 && source.latency_us * FASTER_FACTOR < slow.latency_us;
        faster && source.is_in_zone() && source.is_responsive(now) && !source.is_busy(now)
    };
    blob.holders.iter().any(|holder| {
        holder.is_puller
            && holder.can_serve(now, blob.size, index)
            && sources.get(holder.source).is_some_and(is_better)
    })
}
