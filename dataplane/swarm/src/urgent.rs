//! Pieces for which a reader waits: they are asked for before everything else.
//!
//! Where other nodes of the zone pull the same blob, a piece that nobody there has yet is left to the node that is to get it, for a moment. So
//! many nodes that read the same place at the same time do not all take it from the one holder.

use std::ops::Range;

use velo_object::BlobId;

use crate::action::Action;
use crate::blob::{Blob, Holder, Phase};
use crate::flight::FlightKind;
use crate::planner::Planner;
use crate::source::Source;

/// The most that is remembered. Whoever still waits for a piece says so again.
const MOST: usize = 256;
/// How long a piece is left to another node of the zone.
const LEFT_US: u64 = 100_000;
/// A piece is left to a peer that answers this many times faster. Slow peers still get other reads, which measure their speed.
const FASTER: u64 = 4;
/// How long a piece is remembered of a blob that cannot be asked for yet.
const REMEMBERED_US: u64 = 10_000_000;

/// How much is kept asked for at a source while there are readers, instead of [`Limits::pipeline_us`]: whatever a reader wants comes after that.
///
/// [`Limits::pipeline_us`]: crate::Limits::pipeline_us
const READERS_PIPELINE_US: u64 = 10_000;
/// How long after its last wish a reader is expected to go on.
const READERS_PAUSE_US: u64 = 2_000_000;

/// A piece for which a reader waits.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Urgent {
    blob: BlobId,
    index: u64,
    since_us: u64,
}

/// What is to become of an urgent piece.
enum Turn {
    /// It is asked for now.
    Now { slot: u32, size: u64 },
    /// Somebody else or a later time is better.
    Later,
    /// It is here or on its way.
    Never,
}

impl Planner {
    /// A reader waits for these pieces of a blob that is wanted, or will be.
    pub fn urge(&mut self, now: u64, blob: &BlobId, pieces: Range<u64>) {
        for index in pieces.take(MOST) {
            if !self.urgent.iter().any(|urgent| urgent.index == index && urgent.blob == *blob) {
                self.urgent.push_back(Urgent { blob: *blob, index, since_us: now });
            }
        }
        self.urged_us = Some(now);
        self.limits.pipeline_us = self.pipeline_us.min(READERS_PIPELINE_US);
        let excess = self.urgent.len().saturating_sub(MOST);
        self.urgent.drain(..excess);
        if let Some(&slot) = self.by_id.get(blob) {
            self.wake_all(now, slot);
        }
    }

    /// Asks for as much as without readers again, when there has been none for a while.
    pub(crate) fn look_for_readers(&mut self, now: u64) {
        if self.urged_us.is_some_and(|urged_us| now.saturating_sub(urged_us) > READERS_PAUSE_US) {
            self.urged_us = None;
            self.limits.pipeline_us = self.pipeline_us;
        }
    }

    /// The read of an urgent piece that a source can give.
    pub(crate) fn ask_urgent(&mut self, now: u64, at: u32) -> Option<Action> {
        let mut next = 0;
        while let Some(urgent) = self.urgent.get(next).copied() {
            match self.turn_of(now, at, &urgent) {
                Turn::Later => next += 1,
                Turn::Never => _ = self.urgent.remove(next),
                Turn::Now { slot, size } => {
                    self.urgent.remove(next);
                    let Urgent { blob, index, .. } = urgent;
                    let len = Self::piece_len(size, index);
                    let node = self.sources.get(at)?.node;
                    let tag = self.launch(now, slot, at, FlightKind::Piece, index, size, u64::from(len));
                    return Some(Action::ReadPiece { tag, node, blob, index, len });
                }
            }
        }
        None
    }

    fn turn_of(&self, now: u64, at: u32, urgent: &Urgent) -> Turn {
        let waited_us = now.saturating_sub(urgent.since_us);
        let known = self.by_id.get(&urgent.blob).and_then(|&slot| Some((slot, self.blobs.get(slot)?)));
        let Some((slot, blob)) = known.filter(|(_, blob)| blob.phase == Phase::Open) else {
            let done = known.is_some_and(|(_, blob)| blob.phase == Phase::Done);
            return if done || waited_us > REMEMBERED_US { Turn::Never } else { Turn::Later };
        };
        let index = urgent.index;
        if !blob.unrequested.contains(index) {
            return Turn::Never;
        }
        let (Ok(position), Some(source)) = (blob.position(at), self.sources.get(at)) else {
            return Turn::Later;
        };
        let holder: &Holder = &blob.holders[position];
        let gives = holder.has(index)
            && holder.matches_size(blob.size)
            && now >= holder.not_before_us
            && !blob.maybe_hole(index)
            && !blob.has_sent_damaged(&source.node, index)
            && self.paces.allows(blob.sort_key);
        let pulled_near = blob.holders.iter().any(|holder| holder.is_puller);
        let left_to_others = pulled_near
            && waited_us < LEFT_US
            && !(holder.is_puller && source.is_near())
            && (self.at_near_peer(now, blob, index) || !self.mine(now, blob, index));
        // The wait for a faster peer ends when this source would have delivered.
        let too_slow = || waited_us < source.latency_us && self.at_faster_peer(now, blob, index, source);
        if !gives || left_to_others || too_slow() {
            return Turn::Later;
        }
        Turn::Now { slot, size: blob.pieces().size_bytes() }
    }

    /// Whether a peer of this zone has the piece and answers much faster than `slow`.
    fn at_faster_peer(&self, now: u64, blob: &Blob, index: u64, slow: &Source) -> bool {
        let faster = |source: &Source| {
            let measured = source.latency_us > 0 && source.latency_us * FASTER < slow.latency_us;
            measured && source.is_near() && source.is_responsive(now) && !source.is_busy(now)
        };
        blob.holders.iter().any(|holder| {
            let gives = holder.has(index) && holder.matches_size(blob.size) && now >= holder.not_before_us;
            holder.is_puller && gives && self.sources.get(holder.source).is_some_and(faster)
        })
    }
}
