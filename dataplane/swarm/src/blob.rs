//! One blob: its size in pieces, which of them are missing, and which sources have them.

use std::ops::Range;

use velo_object::{BlobId, NodeId, PIECE_BYTES, PieceSet, Pieces};

use crate::bits::Bits;
use crate::corruption::CorruptionLog;
use crate::neighbours::Gateways;
use crate::rendezvous;
use crate::source::SourceSlot;

/// Index into the table of blobs.
pub(crate) type BlobSlot = u32;

/// Identifies the device that a blob is written to. The planner only compares these numbers.
pub type DeviceId = u64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The size is unknown.
    Unsized,
    /// The size is proven, but the outboard is missing.
    NeedsOutboard,
    /// The given source sent an outboard, whose size the last piece must still prove.
    Provisional(NodeId),
    /// Any piece may be requested.
    Open,
    /// All pieces are verified.
    Done,
}

/// The pieces that a source has of a blob.
#[derive(Debug, Clone)]
pub(crate) enum HaveMap {
    Empty,
    Full,
    Partial(Bits),
}

/// The state of one source for one blob.
#[derive(Debug)]
pub(crate) struct Holder {
    pub(crate) source: SourceSlot,
    /// The announced size.
    pub(crate) size: Option<u64>,
    pub(crate) map: HaveMap,
    /// Whether the source ever announced an incomplete map. Otherwise it is a seed.
    pub(crate) is_puller: bool,
    /// Announced holes that have not been checked.
    pub(crate) holes: Option<Box<Bits>>,
    pub(crate) hole_queued: bool,
    /// Pieces announced before the size was known.
    pub(crate) early_pieces: Vec<(u64, bool)>,
    /// Whether the blob is in the source's ready set.
    pub(crate) ready: bool,
    pub(crate) failures: u8,
    /// Number of times that its reads were cancelled as too slow.
    pub(crate) timeouts: u8,
    pub(crate) not_before_us: u64,
    pub(crate) outboard_not_before_us: u64,
}

impl Holder {
    pub(crate) fn new(source: SourceSlot) -> Self {
        Self {
            source,
            size: None,
            map: HaveMap::Empty,
            is_puller: false,
            holes: None,
            hole_queued: false,
            early_pieces: Vec::new(),
            ready: false,
            failures: 0,
            timeouts: 0,
            not_before_us: 0,
            outboard_not_before_us: 0,
        }
    }

    pub(crate) fn has(&self, index: u64) -> bool {
        match &self.map {
            HaveMap::Empty => false,
            HaveMap::Full => true,
            HaveMap::Partial(bits) => bits.contains(index),
        }
    }

    pub(crate) fn is_complete(&self) -> bool {
        matches!(self.map, HaveMap::Full)
    }

    /// Returns whether the holder agrees on the blob's size and is not paused.
    pub(crate) fn is_eligible(&self, now: u64, size: Option<u64>) -> bool {
        self.matches_size(size) && now >= self.not_before_us
    }

    pub(crate) fn can_serve(&self, now: u64, size: Option<u64>, index: u64) -> bool {
        self.has(index) && self.is_eligible(now, size)
    }

    pub(crate) fn claims_hole(&self, index: u64) -> bool {
        self.holes.as_ref().is_some_and(|holes| holes.contains(index))
    }

    pub(crate) fn heap_words(&self) -> usize {
        let map = if let HaveMap::Partial(bits) = &self.map { bits.heap_words() } else { 0 };
        map + self.holes.as_ref().map_or(0, |holes| holes.heap_words())
    }

    /// Returns whether the have-map applies to a blob of this size.
    pub(crate) fn matches_size(&self, size: Option<u64>) -> bool {
        size.is_some() && (self.size == size || self.size.is_none())
    }
}

/// The state of a blob of which only some pieces are wanted.
#[derive(Debug)]
pub(crate) struct Restriction {
    /// The wanted pieces, which outlive a change of the size.
    wanted: Vec<Range<u64>>,
    /// The missing pieces that nobody wants. They are not in [`Blob::unrequested`].
    unwanted: Bits,
}

/// A wanted blob.
#[derive(Debug)]
pub(crate) struct Blob {
    pub(crate) id: BlobId,
    pub(crate) key: u64,
    /// Lower goes first: 8 bits of inverted priority, 24 bits of group number, and 32 random bits.
    pub(crate) sort_key: u64,
    pub(crate) gateways: Gateways,
    pub(crate) device: DeviceId,
    pub(crate) phase: Phase,
    pub(crate) size: Option<u64>,
    pub(crate) size_proven: bool,
    pub(crate) verified: Bits,
    /// Pieces that are neither verified nor requested.
    pub(crate) unrequested: Bits,
    pub(crate) restriction: Option<Box<Restriction>>,
    /// Unrequested pieces that may be read from seeds, because they are not known to be assigned to another
    /// puller.
    pub(crate) from_seeds: Bits,
    /// The epoch of the pullers for which `from_seeds` was computed.
    pub(crate) epoch: u64,
    /// Union of the holders' unchecked holes.
    pub(crate) holes: Option<Box<Bits>>,
    /// Sorted by source.
    pub(crate) holders: Vec<Holder>,
    pub(crate) banned: Vec<NodeId>,
    pub(crate) corruption: CorruptionLog,
    pub(crate) in_flight: u32,
    /// Whether the outboard, or the only piece of a blob of unknown size, is being read.
    pub(crate) first_read_pending: bool,
    /// This node takes a piece from a seed even if this many other gateways rank higher for it.
    pub(crate) takeover_rank: u32,
    /// Time of the last increase of `takeover_rank`.
    pub(crate) takeover_us: u64,
    /// Number of pieces that may be read from a seed regardless of their assignment.
    pub(crate) fallback_quota: u32,
    /// Piece index at which the next search starts.
    pub(crate) cursor: u64,
}

impl Blob {
    pub(crate) fn new(id: BlobId, sort_key: u64, cursor: u64) -> Self {
        Self {
            id,
            key: rendezvous::blob_key(&id),
            sort_key,
            gateways: Gateways::ALL,
            device: 0,
            phase: Phase::Unsized,
            size: None,
            size_proven: false,
            verified: Bits::new(0),
            unrequested: Bits::new(0),
            restriction: None,
            from_seeds: Bits::new(0),
            epoch: 0,
            holes: None,
            holders: Vec::new(),
            banned: Vec::new(),
            corruption: CorruptionLog::default(),
            in_flight: 0,
            first_read_pending: false,
            takeover_rank: 0,
            takeover_us: 0,
            fallback_quota: 0,
            cursor,
        }
    }

    /// Sets the size, which is proven or stated by a checked outboard, and the pieces that are stored
    /// already.
    pub(crate) fn set_size(&mut self, size: u64, have: Option<&PieceSet>) {
        let count = Pieces::new(size).count();
        self.size = Some(size);
        self.verified = match have.filter(|have| have.len() == count) {
            Some(have) => Bits::from_words(count, &have.words()),
            None => Bits::new(count),
        };
        let unrequested: Vec<u64> = self.verified.words().iter().map(|word| !word).collect();
        self.unrequested = Bits::from_words(count, &unrequested);
        self.from_seeds = self.unrequested.clone();
        self.holes = None;
        self.cursor %= count;
        if let Some(restriction) = self.restriction.take() {
            self.restrict();
            restriction.wanted.into_iter().for_each(|pieces| self.want(pieces));
        }
    }

    /// Makes all unrequested pieces unwanted, except the last one if it must prove the size.
    pub(crate) fn restrict(&mut self) {
        if self.restriction.is_some() {
            return;
        }
        let count = self.unrequested.len();
        let unwanted = std::mem::replace(&mut self.unrequested, Bits::new(count));
        self.from_seeds = Bits::new(count);
        self.restriction = Some(Box::new(Restriction { wanted: Vec::new(), unwanted }));
        if count > 0 && (count == 1 || !self.size_proven) {
            self.release_unwanted(count - 1..count);
        }
    }

    /// Adds to the wanted pieces of a restricted blob.
    pub(crate) fn want(&mut self, pieces: Range<u64>) {
        if let Some(restriction) = self.restriction.as_mut().filter(|_| !self.size_proven) {
            restriction.wanted.push(pieces.clone());
        }
        self.release_unwanted(pieces);
    }

    pub(crate) fn lift_restriction(&mut self) {
        self.release_unwanted(0..u64::MAX);
        self.restriction = None;
    }

    fn release_unwanted(&mut self, pieces: Range<u64>) {
        let Some(restriction) = &mut self.restriction else { return };
        while let Some(index) = restriction.unwanted.next(pieces.start).filter(|index| *index < pieces.end) {
            restriction.unwanted.remove(index);
            self.unrequested.insert(index);
            self.from_seeds.insert(index);
        }
    }

    /// Makes the holes of a holder wanted. They cost no traffic, and would be forgotten otherwise.
    fn release_holes(&mut self, position: usize) {
        let Some(holes) = self.restriction.as_ref().and(self.holders[position].holes.clone()) else { return };
        for index in std::iter::successors(holes.next(0), |last| holes.next(last + 1)) {
            self.release_unwanted(index..index + 1);
        }
    }

    pub(crate) fn clear_size(&mut self) {
        self.size = None;
        self.phase = Phase::Unsized;
        self.verified = Bits::new(0);
        self.unrequested = Bits::new(0);
        self.from_seeds = Bits::new(0);
        self.holes = None;
        self.restriction.iter_mut().for_each(|restriction| restriction.unwanted = Bits::new(0));
    }

    pub(crate) fn pieces(&self) -> Pieces {
        Pieces::new(self.size.unwrap_or(0))
    }

    pub(crate) fn is_single_piece(size: u64) -> bool {
        size <= PIECE_BYTES
    }

    pub(crate) fn is_provisional(&self) -> bool {
        matches!(self.phase, Phase::Provisional(_))
    }

    pub(crate) fn needs_reads(&self) -> bool {
        self.phase != Phase::Done && (!self.unrequested.is_empty() || self.size.is_none())
    }

    pub(crate) fn has_pullers(&self) -> bool {
        self.holders.iter().any(|holder| holder.is_puller)
    }

    /// Returns the number of sources that have announced a piece.
    pub(crate) fn copies(&self, index: u64) -> usize {
        self.holders.iter().filter(|holder| holder.has(index)).count()
    }

    /// Returns the first unrequested piece at or after `from` that a holder has, except holes.
    pub(crate) fn next_available(&self, holder: &Holder, from: u64) -> Option<u64> {
        let available = match &holder.map {
            HaveMap::Empty => return None,
            HaveMap::Full => &self.unrequested,
            HaveMap::Partial(bits) => bits,
        };
        available.next_common(&self.unrequested, self.holes.as_deref(), from)
    }

    /// Makes a piece unavailable to the picker.
    pub(crate) fn reserve_piece(&mut self, index: u64) {
        self.unrequested.remove(index);
        self.from_seeds.remove(index);
        self.restriction.iter_mut().for_each(|restriction| _ = restriction.unwanted.remove(index));
    }

    pub(crate) fn release_piece(&mut self, index: u64) {
        self.unrequested.insert(index);
        self.from_seeds.insert(index);
    }

    /// Returns the unrequested pieces of which `node` has sent a corrupt copy.
    pub(crate) fn corrupt_unrequested(&self, node: &NodeId) -> impl Iterator<Item = u64> {
        self.corruption.items(node).iter().copied().filter(|index| self.unrequested.contains(*index))
    }

    /// Returns whether `node` has sent corrupt copies of everything that can be requested now.
    pub(crate) fn has_only_corrupt(&self, node: &NodeId) -> bool {
        !self.corruption.items(node).is_empty()
            && (self.phase != Phase::Open
                || self.corrupt_unrequested(node).count() as u64 == self.unrequested.count())
    }

    pub(crate) fn holder_position(&self, source: SourceSlot) -> Result<usize, usize> {
        self.holders.binary_search_by_key(&source, |holder| holder.source)
    }

    pub(crate) fn holder(&self, source: SourceSlot) -> Option<&Holder> {
        Some(&self.holders[self.holder_position(source).ok()?])
    }

    pub(crate) fn holder_mut(&mut self, source: SourceSlot) -> Option<&mut Holder> {
        let position = self.holder_position(source).ok()?;
        Some(&mut self.holders[position])
    }

    /// Returns the fewest timeouts among `source` and the holders that could take over its read of `index`, or `None`
    /// if no other holder could.
    pub(crate) fn min_timeouts(&self, source: SourceSlot, index: u64) -> Option<u8> {
        let could_serve = |holder: &&Holder| match self.phase {
            _ if holder.source == source => false,
            Phase::Open | Phase::Done => holder.has(index),
            Phase::NeedsOutboard => !matches!(holder.map, HaveMap::Empty),
            Phase::Unsized | Phase::Provisional(_) => {
                holder.size.is_some_and(|size| holder.has(Pieces::new(size).last()))
            }
        };
        let others = self.holders.iter().filter(could_serve).map(|holder| holder.timeouts).min()?;
        Some(self.holder(source).map_or(others, |own| own.timeouts.min(others)))
    }

    /// Applies a holder's early announcements once the blob's size is known.
    pub(crate) fn apply_size(&mut self, position: usize) {
        let count = self.pieces().count();
        let holder = &mut self.holders[position];
        if !holder.matches_size(self.size) {
            return;
        }
        let early = std::mem::take(&mut holder.early_pieces);
        if !early.is_empty() && !matches!(holder.map, HaveMap::Full) {
            let mut bits = match &holder.map {
                HaveMap::Partial(bits) => bits.clone(),
                _ => Bits::new(count),
            };
            for (index, hole) in early {
                bits.insert(index);
                if hole {
                    holder.holes.get_or_insert_with(|| Box::new(Bits::new(count))).insert(index);
                }
            }
            holder.map = if bits.is_full() { HaveMap::Full } else { HaveMap::Partial(bits) };
        }
        self.release_holes(position);
        let holder = &mut self.holders[position];
        if let Some(holes) = &mut holder.holes {
            **holes = holes.intersection(&self.unrequested);
            if holes.is_empty() {
                holder.holes = None;
            }
        }
        self.merge_holes();
    }

    /// Recomputes `holes` from the holders.
    pub(crate) fn merge_holes(&mut self) {
        let mut words: Vec<u64> = Vec::new();
        for holes in
            self.holders.iter().filter(|h| h.matches_size(self.size)).filter_map(|h| h.holes.as_ref())
        {
            words.resize(words.len().max(holes.words().len()), 0);
            words.iter_mut().zip(holes.words()).for_each(|(merged, word)| *merged |= word);
        }
        self.holes = (!words.is_empty()).then(|| Box::new(Bits::from_words(self.pieces().count(), &words)));
    }

    pub(crate) fn maybe_hole(&self, index: u64) -> bool {
        self.holes.as_ref().is_some_and(|holes| holes.contains(index))
    }

    /// Recomputes `from_seeds` after the set of pullers has changed.
    pub(crate) fn reassign(&mut self, epoch: u64) {
        self.epoch = epoch;
        self.from_seeds = self.unrequested.clone();
    }
}
