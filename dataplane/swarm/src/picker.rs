//! The piece picker: chooses what to request of a given blob from a given source.
//!
//! From a puller in this zone it picks a rare piece. From a seed or another zone it picks only pieces that
//! rendezvous hashing assigns to this node.

use velo_object::{BlobId, NodeId, Pieces};

use crate::blob::{Blob, HaveMap, Holder, Phase};
use crate::lag::LagDetector;
use crate::rendezvous::{blob_key, mix, node_key, piece_key, score};
use crate::requests::{OUTBOARD, RequestKind};
use crate::source::{Source, SourceSlot};
use crate::source_table::SourceTable;

/// For blobs up to this many pieces, the scores of all pieces are compared.
const SMALL_BLOB_PIECES: u64 = 64;
/// Number of pieces sampled to find a rare one.
const RARITY_SAMPLE: usize = 6;
/// Bound on the pieces that a search skips because the source cannot provide them.
const MAX_SKIPPED: u32 = 64;
/// Time without announcements after which a puller in a zone on the route is bypassed.
const TRANSIT_TIMEOUT_US: u64 = 5_000_000;

/// An item to request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pick {
    pub(crate) kind: RequestKind,
    pub(crate) index: u64,
    /// The assumed size of the blob.
    pub(crate) size: u64,
}

impl Pick {
    pub(crate) fn piece(index: u64, size: u64) -> Self {
        Self { kind: RequestKind::Piece, index, size }
    }

    pub(crate) fn hole(index: u64, size: u64) -> Self {
        Self { kind: RequestKind::Hole, index, size }
    }

    fn outboard(size: u64) -> Self {
        Self { kind: RequestKind::Outboard, index: OUTBOARD, size }
    }
}

#[derive(Debug)]
pub(crate) struct Picker {
    pub(crate) lag: LagDetector,
    node_key: u64,
    random_seed: u64,
    /// Increases whenever the set of reliable pullers changes, which invalidates the assignment of pieces.
    epoch: u64,
    fallback_reads: u64,
}

impl Picker {
    pub(crate) fn new(local_node: &NodeId, random_seed: u64) -> Self {
        Self {
            lag: LagDetector::default(),
            node_key: node_key(local_node),
            random_seed,
            epoch: 1,
            fallback_reads: 0,
        }
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(crate) fn invalidate_assignments(&mut self) {
        self.epoch += 1;
    }

    /// Returns the number of pieces picked from seeds regardless of their assignment.
    pub(crate) fn fallback_reads(&self) -> u64 {
        self.fallback_reads
    }

    /// Returns a pseudo-random number that differs between nodes and blobs.
    pub(crate) fn random_for(&self, blob: &BlobId) -> u64 {
        mix(self.random_seed ^ self.node_key ^ blob_key(blob))
    }

    pub(crate) fn is_gateway(&self, blob: &Blob) -> bool {
        blob.gateways.contains(self.node_key)
    }

    pub(crate) fn pick(
        &mut self,
        now: u64,
        blob: &mut Blob,
        source: SourceSlot,
        sources: &mut SourceTable,
    ) -> Option<Pick> {
        let holder = blob.holder(source).filter(|holder| now >= holder.not_before_us)?;
        let may_read_outboard = now >= holder.outboard_not_before_us;
        let size = blob.pieces().size_bytes();
        match blob.phase {
            Phase::Done => None,
            Phase::Unsized => {
                let size = holder.size.filter(|_| !blob.first_read_pending)?;
                if !Blob::is_single_piece(size) {
                    // The sender of the outboard must be able to prove the size with the last piece.
                    let can_prove = holder.has(Pieces::new(size).last());
                    return (can_prove && may_read_outboard).then_some(Pick::outboard(size));
                }
                let allowed = holder.is_puller
                    || blob.fallback_quota > 0
                    || self.is_assigned_here(now, blob, 0, sources);
                if !allowed || !holder.has(0) {
                    return None;
                }
                self.use_fallback_quota(blob, source);
                Some(Pick::piece(0, size))
            }
            Phase::NeedsOutboard => {
                let has_outboard = holder.size == blob.size && !matches!(holder.map, HaveMap::Empty);
                (has_outboard && !blob.first_read_pending && may_read_outboard)
                    .then_some(Pick::outboard(size))
            }
            Phase::Provisional(sender) => {
                let last = blob.pieces().last();
                // If only the sender could prove the size, a seed would send its last piece to every puller.
                let claims_same = holder.size == blob.size && holder.has(last) && may_read_outboard;
                let can_prove = claims_same || sources.get(source)?.node == sender;
                if !can_prove || !blob.unrequested.contains(last) {
                    return None;
                }
                Some(if holder.claims_hole(last) { Pick::hole(last, size) } else { Pick::piece(last, size) })
            }
            Phase::Open if !holder.matches_size(blob.size) => None,
            Phase::Open => {
                // Pieces that arrived corrupt from this source are picked last.
                let corrupt: Vec<u64> = blob.corrupt_unrequested(&sources.get(source)?.node).collect();
                corrupt.iter().for_each(|index| blob.reserve_piece(*index));
                let mut index = self.pick_piece(now, blob, source, sources);
                if !corrupt.is_empty() {
                    corrupt.iter().for_each(|index| blob.release_piece(*index));
                    index = index.or_else(|| self.pick_piece(now, blob, source, sources));
                }
                Some(Pick::piece(index?, size))
            }
        }
    }

    fn pick_piece(
        &mut self,
        now: u64,
        blob: &mut Blob,
        source: SourceSlot,
        sources: &mut SourceTable,
    ) -> Option<u64> {
        if blob.holder(source)?.is_puller && sources.get(source)?.is_in_zone() {
            return self.pick_rarest(blob, source);
        }
        self.pick_upstream(now, blob, source, sources).or_else(|| {
            // Pullers may have joined or left since the pieces were assigned.
            if blob.epoch == self.epoch || blob.unrequested.is_empty() {
                return None;
            }
            blob.reassign(self.epoch);
            self.pick_upstream(now, blob, source, sources)
        })
    }

    /// Picks the rarest of a sample of the source's pieces.
    fn pick_rarest(&self, blob: &mut Blob, source: SourceSlot) -> Option<u64> {
        let holder = blob.holder(source)?;
        let next = |from| blob.next_available(holder, from);
        let mut sample = [0; RARITY_SAMPLE];
        let mut sample_len = 0;
        let mut from = blob.cursor;
        while sample_len < RARITY_SAMPLE {
            let Some(index) = next(from).or_else(|| next(0)) else { break };
            if sample[..sample_len].contains(&index) {
                break;
            }
            sample[sample_len] = index;
            sample_len += 1;
            from = index + 1;
        }
        let index = *sample[..sample_len].iter().min_by_key(|index| blob.copies(**index))?;
        blob.cursor = mix(blob.cursor ^ self.random_seed ^ index) % blob.unrequested.len();
        Some(index)
    }

    /// Picks from a seed or another zone: a piece that is not in this zone yet and is assigned to this node.
    fn pick_upstream(
        &mut self,
        now: u64,
        blob: &mut Blob,
        source: SourceSlot,
        sources: &mut SourceTable,
    ) -> Option<u64> {
        if is_behind_holder(now, blob, source, sources) {
            return None;
        }
        let distance = sources.get(source)?.info.distance.max(1);
        if blob.fallback_quota > 0 {
            let start = mix(self.random_seed ^ self.node_key ^ blob.key ^ now) % blob.unrequested.len();
            // A faster seed is no reason to carry a piece between zones twice.
            let is_wanted = |index| distance == 1 || !zone_provides(now, blob, index, sources);
            if let Some(index) = any_piece(blob, blob.holder(source)?, start, is_wanted) {
                self.use_fallback_quota(blob, source);
                return Some(index);
            }
        }
        let is_nearer = |other: &Source| other.info.distance.max(1) < distance && other.is_usable(now);
        let is_nearer_copy = |holder: &Holder| {
            holder.is_complete()
                && holder.is_eligible(now, blob.size)
                && sources.get(holder.source).is_some_and(is_nearer)
        };
        if !self.is_gateway(blob) || blob.holders.iter().any(is_nearer_copy) {
            return None;
        }
        let has_pullers = blob.has_pullers();
        let mut from = blob.cursor;
        let mut skipped = 0;
        while skipped <= MAX_SKIPPED {
            let holder = blob.holder(source)?;
            let index = match (blob.unrequested.len(), &holder.map) {
                (..=SMALL_BLOB_PIECES, _) => self.highest_scoring(blob, holder)?,
                (_, HaveMap::Partial(bits)) => {
                    let next = |from| bits.next_common(&blob.from_seeds, None, from);
                    next(from).or_else(|| next(0))?
                }
                _ => blob.from_seeds.next_wrapping(from)?,
            };
            from = index + 1;
            if !holder.has(index) {
                // The piece stays in `from_seeds`, because another source may have it.
                skipped += 1;
                continue;
            }
            blob.from_seeds.remove(index);
            if !blob.maybe_hole(index)
                && (!has_pullers || self.should_fetch_for_zone(now, blob, index, sources))
            {
                blob.cursor = from % blob.unrequested.len();
                sources.get_mut(source)?.fallback_burst = 1;
                return Some(index);
            }
        }
        None
    }

    /// Returns the piece for which this node has the highest rendezvous score. A puller that joins later
    /// cannot see this node's requests, but is least likely to be assigned this piece.
    fn highest_scoring(&self, blob: &Blob, holder: &Holder) -> Option<u64> {
        let pieces = std::iter::successors(blob.from_seeds.next(0), |last| blob.from_seeds.next(*last + 1));
        pieces
            .filter(|index| holder.has(*index))
            .max_by_key(|index| score(piece_key(blob.key, *index), self.node_key))
    }

    fn use_fallback_quota(&mut self, blob: &mut Blob, source: SourceSlot) {
        if blob.fallback_quota > 0 && blob.holder(source).is_some_and(|holder| !holder.is_puller) {
            blob.fallback_quota -= 1;
            self.fallback_reads += 1;
        }
    }

    /// Returns whether this node should fetch a piece for its zone: no puller can provide it, and it is
    /// assigned here.
    pub(crate) fn should_fetch_for_zone(
        &self,
        now: u64,
        blob: &Blob,
        index: u64,
        sources: &SourceTable,
    ) -> bool {
        !zone_provides(now, blob, index, sources) && self.is_assigned_here(now, blob, index, sources)
    }

    /// Returns whether at most [`Blob::takeover_rank`] reliable gateways outrank this node for a piece.
    fn is_assigned_here(&self, now: u64, blob: &Blob, index: u64, sources: &SourceTable) -> bool {
        let piece = piece_key(blob.key, index);
        let own_score = score(piece, self.node_key);
        let outranks = |source: &Source| {
            let reliable =
                source.is_in_zone() && source.active && source.is_responsive(now) && !source.lagging;
            reliable
                && blob.gateways.contains(source.key)
                && (self.lag.is_lagging() || score(piece, source.key) > own_score)
        };
        let mut higher = blob.holders.iter().filter(|holder| {
            holder.is_puller
                && !holder.is_complete()
                && (holder.size.is_none() || blob.size.is_none() || holder.size == blob.size)
                && sources.get(holder.source).is_some_and(outranks)
        });
        self.is_gateway(blob) && higher.nth(blob.takeover_rank as usize).is_none()
    }
}

/// Returns whether a puller in this zone can provide a piece.
fn zone_provides(now: u64, blob: &Blob, index: u64, sources: &SourceTable) -> bool {
    let provides = |holder: &Holder| {
        // A lagging puller is slow to pass pieces on, until it has finished its own download.
        let can_relay_quickly = |source: &Source| {
            source.is_in_zone() && source.is_responsive(now) && (!source.lagging || holder.is_complete())
        };
        holder.is_puller
            && holder.can_serve(now, blob.size, index)
            && sources.get(holder.source).is_some_and(can_relay_quickly)
    };
    blob.holders.iter().any(provides)
}

/// Returns whether the route to a source crosses a zone that has the blob or is fetching it.
pub(crate) fn is_behind_holder(now: u64, blob: &Blob, source: SourceSlot, sources: &SourceTable) -> bool {
    let [transit @ .., _] = sources.route(source) else { return false };
    let provides = |holder: &Holder| {
        sources.get(holder.source).is_some_and(|other| {
            let is_fetching = holder.is_puller && now < other.last_announcement_us + TRANSIT_TIMEOUT_US;
            other.route.len() <= transit.len()
                && other.route.last().is_some_and(|zone| transit.contains(zone))
                && other.is_usable(now)
                && if holder.is_complete() { holder.is_eligible(now, blob.size) } else { is_fetching }
        })
    };
    !transit.is_empty() && blob.holders.iter().any(provides)
}

/// Returns any unrequested piece of a holder, searching from `from`.
fn any_piece(blob: &Blob, holder: &Holder, mut from: u64, is_wanted: impl Fn(u64) -> bool) -> Option<u64> {
    for _ in 0..MAX_SKIPPED {
        let index = blob.unrequested.next_wrapping(from)?;
        if holder.has(index) && !blob.maybe_hole(index) && is_wanted(index) {
            return Some(index);
        }
        from = index + 1;
    }
    None
}
