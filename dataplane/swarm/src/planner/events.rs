//! Handles the announcements of sources and the results of successful reads.

use velo_object::{BlobId, NodeId, Pieces};

use super::Planner;
use crate::action::{Action, Arrival, DropReason, Have, Tag};
use crate::bits::Bits;
use crate::blob::{Blob, BlobSlot, HaveMap, Holder, Phase};
use crate::requests::RequestKind;
use crate::source::SourceSlot;

/// Maximum number of pieces kept per holder that were announced before the blob's size was known.
const MAX_EARLY_PIECES: usize = 1024;
const MAX_BLOB_BYTES: u64 = 1 << 46;

impl Planner {
    /// Replaces a source's have-map of a blob. Ignored for unknown blobs and sources.
    ///
    /// A puller that did not know the size at first must send a new have-map once it does.
    pub fn handle_have(&mut self, now: u64, node: &NodeId, blob: &BlobId, mut have: Have) {
        let Some((slot, source_slot)) = self.locate(node, blob) else { return };
        let (Some(state), Some(source)) = (self.blobs.get_mut(slot), self.sources.get_mut(source_slot))
        else {
            return;
        };
        if state.phase == Phase::Done || state.banned.contains(node) {
            return;
        }
        if state.size_proven && have.size_bytes != state.size && have.have.is_empty() {
            // This puller has been given a wrong size, and has not detected that yet.
            have = Have::default();
        }
        let count = have.size_bytes.map_or(0, |size| Pieces::new(size.min(MAX_BLOB_BYTES)).count());
        let lengths_match = have.have.len() == count && (have.holes.len() == count || have.holes.is_empty());
        let size_matches = !state.size_proven || have.size_bytes.is_none() || have.size_bytes == state.size;
        if !lengths_match || !size_matches || have.size_bytes.is_some_and(|size| size > MAX_BLOB_BYTES) {
            self.ban(now, slot, source_slot, DropReason::WrongSize);
            return;
        }
        let position = match state.holder_position(source_slot) {
            Ok(position) => position,
            Err(position) => {
                state.holders.insert(position, Holder::new(source_slot));
                position
            }
        };
        let full = have.have.is_full() && have.size_bytes.is_some();
        let backoff_until_us = state.corruption.backoff_until(node);
        let holder = &mut state.holders[position];
        holder.not_before_us = holder.not_before_us.max(backoff_until_us);
        source.map_words = source.map_words.saturating_sub(holder.heap_words());
        holder.size = have.size_bytes;
        holder.is_puller |= !full;
        holder.early_pieces.clear();
        holder.failures = 0;
        holder.outboard_not_before_us = 0;
        holder.holes = None;
        // A map needs up to two sets: pieces and holes. If they would exceed the memory limit, a partial map
        // is treated as empty, and a holder with a full map as a seed.
        let within_limit =
            source.map_words + 4 * count.div_ceil(64) as usize <= self.limits.map_words_per_source;
        holder.is_puller &= within_limit || !full;
        holder.map = match (full, have.have.is_empty() || !within_limit) {
            (true, _) => HaveMap::Full,
            (_, true) => HaveMap::Empty,
            _ => HaveMap::Partial(Bits::from_words(count, &have.have.words())),
        };
        if !have.holes.is_empty() && within_limit {
            holder.holes = Some(Box::new(Bits::from_words(count, &have.holes.words())));
        }
        source.is_seed |= full && !holder.is_puller;
        if holder.is_puller {
            source.last_announcement_us = now;
            source.active = true;
        }
        state.apply_size(position);
        source.map_words += state.holders[position].heap_words();
        self.blobs.queue_holes(slot, position);
        self.blobs.wake(now, slot, position, &mut self.sources);
        // The new holder may change which source should provide the outboard.
        if self.blobs.get(slot).is_some_and(|blob| blob.in_flight == 0 && blob.phase != Phase::Open) {
            self.wake_holders(now, slot);
        }
    }

    /// Reports that a source has no part of a blob and is not fetching it.
    pub fn handle_have_not(&mut self, now: u64, node: &NodeId, blob: &BlobId) {
        let Some((slot, source_slot)) = self.locate(node, blob) else { return };
        self.remove_holder(now, slot, source_slot);
        self.picker.invalidate_assignments();
    }

    /// Adds pieces to a source's have-map. Each is (index, whether it is a hole).
    pub fn handle_have_more(&mut self, now: u64, node: &NodeId, blob: &BlobId, pieces: &[(u64, bool)]) {
        let Some((slot, source_slot)) = self.locate(node, blob) else { return };
        let (Some(state), Some(source)) = (self.blobs.get_mut(slot), self.sources.get_mut(source_slot))
        else {
            return;
        };
        if state.phase == Phase::Done || state.banned.contains(node) {
            return;
        }
        let position = match state.holder_position(source_slot) {
            Ok(position) => position,
            Err(position) => {
                let mut holder = Holder::new(source_slot);
                (holder.is_puller, holder.not_before_us) = (true, state.corruption.backoff_until(node));
                state.holders.insert(position, holder);
                position
            }
        };
        let holder = &mut state.holders[position];
        source.last_announcement_us = now;
        source.active = true;
        holder.outboard_not_before_us = 0;
        let assumed_size = if holder.size.is_some() { holder.size } else { state.size };
        let Some(size) = assumed_size.filter(|_| state.size.is_none() || holder.matches_size(state.size))
        else {
            let capacity = MAX_EARLY_PIECES - holder.early_pieces.len().min(MAX_EARLY_PIECES);
            holder.early_pieces.extend(pieces.iter().take(capacity));
            return;
        };
        let count = Pieces::new(size).count();
        let old_words = holder.heap_words();
        if matches!(holder.map, HaveMap::Empty) {
            if source.map_words + 4 * count.div_ceil(64) as usize > self.limits.map_words_per_source {
                return;
            }
            holder.map = HaveMap::Partial(Bits::new(count));
        }
        source.map_words = source.map_words.saturating_sub(old_words);
        let mut holes = false;
        let mut useful = state.phase != Phase::Open;
        if let HaveMap::Partial(bits) = &mut holder.map {
            for &(index, hole) in pieces {
                if !bits.insert(index) {
                    continue;
                }
                source.recent_pieces += 1;
                if state.verified.contains(index) {
                    continue;
                }
                let is_unrequested = state.unrequested.contains(index);
                useful |= is_unrequested;
                if hole && (state.size.is_none() || is_unrequested) {
                    holes = true;
                    holder.holes.get_or_insert_with(|| Box::new(Bits::new(count))).insert(index);
                }
            }
            if bits.is_full() {
                holder.map = HaveMap::Full;
            }
        }
        source.map_words += holder.heap_words();
        if holes {
            state.merge_holes();
            self.blobs.queue_holes(slot, position);
        }
        if useful {
            self.blobs.wake(now, slot, position, &mut self.sources);
        }
    }

    /// Allows reads of these pieces of a draft, whose hashes are now known.
    pub fn expect(&mut self, now: u64, blob: &BlobId, pieces: impl IntoIterator<Item = u64>) {
        let Some(slot) = self.blobs.slot_of(blob) else { return };
        let Some(state) = self.blobs.get_mut(slot).filter(|state| state.phase == Phase::Open) else { return };
        for index in pieces {
            let is_missing = index < state.verified.len() && !state.verified.contains(index);
            if is_missing && self.requests.tags_of_piece(slot, index).is_empty() {
                state.release_piece(index);
            }
        }
        self.wake_holders(now, slot);
    }

    /// Returns whether a blob has a piece that may be requested, and is not.
    pub fn needs_reads(&self, blob: &BlobId) -> bool {
        self.blobs.slot_of(blob).and_then(|slot| self.blobs.get(slot)).is_some_and(Blob::needs_reads)
    }

    /// Reports that an outboard's bytes have arrived. This frees the source, and ends the read's timeout. The
    /// check may take long, because it also hashes existing data at the destination.
    ///
    /// Returns false if the read has ended meanwhile. The caller must then discard the bytes, because the planner reads
    /// the outboard again.
    pub fn handle_outboard_read(&mut self, now: u64, tag: Tag) -> bool {
        let request = self.requests.mark_arrived(tag, RequestKind::Outboard);
        request.inspect(|request| self.release_source(now, request, true)).is_some()
    }

    /// Reports an outboard that matches the blob's id and the requested size.
    pub fn handle_outboard(&mut self, now: u64, tag: Tag) {
        let Some(request) = self.end_request(now, tag, true) else { return };
        let Some(blob) = self.blobs.get_mut(request.slot) else { return };
        blob.first_read_pending = false;
        match blob.phase {
            Phase::NeedsOutboard => blob.phase = Phase::Open,
            Phase::Unsized => {
                blob.set_size(request.size, None);
                blob.phase = Phase::Provisional(request.node);
            }
            Phase::Provisional(_) | Phase::Open | Phase::Done => return,
        }
        if blob.is_provisional() && self.sources.slot_of(&request.node).is_none() {
            // The sender left during the check, and may be the only source that can prove this size.
            return self.drop_outboard(now, request.slot);
        }
        self.blobs.apply_size(now, request.slot, &mut self.sources);
        self.finish_if_complete(request.slot);
    }

    /// Reports that a piece's bytes have arrived, which frees the source. Returns whether they are still
    /// needed.
    pub fn handle_piece_read(&mut self, now: u64, tag: Tag, bytes: u32) -> Arrival {
        let Some(request) = self.requests.mark_arrived(tag, RequestKind::Piece) else {
            if self.requests.take_cancelled(tag) {
                self.counters.duplicates += 1;
                self.counters.duplicate_bytes += u64::from(bytes);
            }
            return Arrival::Discard;
        };
        self.credit.refund(self.sources.route(request.source), request.bytes.saturating_sub(bytes.into()));
        // Use the requested length, because `bytes` may be a compressed one.
        let latency_us = now.saturating_sub(request.started_us);
        let is_in_zone = self.sources.get(request.source).is_some_and(|source| source.is_in_zone());
        self.throughput.record_read(request.bytes, is_in_zone.then_some(latency_us));
        if self.blobs.is_seed(request.slot, request.source) {
            self.throughput.record_seed_latency(latency_us);
        }
        self.release_source(now, &request, true);
        for other in self.requests.tags_of_piece(request.slot, request.index).to_vec() {
            if other != tag && self.requests.get(other).is_some_and(|other| !other.arrived) {
                self.cancel(now, other);
            }
        }
        Arrival::Check
    }

    /// Reports a verified and stored piece or hole, from any origin. Returns false if it was known or is not
    /// wanted.
    pub fn handle_verified(&mut self, now: u64, blob: &BlobId, index: u64) -> bool {
        let Some(slot) = self.blobs.slot_of(blob) else { return false };
        let mut size = None;
        for tag in self.requests.tags_of_piece(slot, index).to_vec() {
            let Some(request) = self.cancel(now, tag) else { continue };
            size = Some(request.size);
            self.counters.holes += u64::from(request.kind == RequestKind::Hole);
        }
        let Some(state) = self.blobs.get_mut(slot) else { return false };
        if state.phase == Phase::Unsized {
            // The only piece of a small blob proves the size that its request assumed.
            let Some(size) = size.filter(|&size| index == 0 && Blob::is_single_piece(size)) else {
                return false;
            };
            state.set_size(size, None);
            state.size_proven = true;
            state.first_read_pending = false;
            state.phase = Phase::Open;
        }
        if !state.verified.insert(index) {
            return false;
        }
        self.counters.verified += 1;
        self.picker.lag.record_piece();
        state.reserve_piece(index);
        if let Some(holes) = &mut state.holes {
            holes.remove(index);
        }
        if matches!(state.phase, Phase::Provisional(_)) && index == state.pieces().last() {
            let size_bytes = state.pieces().size_bytes();
            state.size_proven = true;
            state.phase = Phase::Open;
            let mut wrong_size = Vec::new();
            for holder in &mut state.holders {
                match holder.map {
                    _ if holder.size.is_none_or(|size| size == size_bytes) => {}
                    HaveMap::Empty => holder.size = None,
                    HaveMap::Full | HaveMap::Partial(_) => wrong_size.push(holder.source),
                }
            }
            self.actions.push_back(Action::SizeConfirmed { blob: *blob, size_bytes });
            wrong_size
                .into_iter()
                .for_each(|source_slot| self.ban(now, slot, source_slot, DropReason::WrongSize));
            self.blobs.apply_size(now, slot, &mut self.sources);
        }
        self.finish_if_complete(slot);
        true
    }

    pub(super) fn locate(&self, node: &NodeId, blob: &BlobId) -> Option<(BlobSlot, SourceSlot)> {
        self.blobs.slot_of(blob).zip(self.sources.slot_of(node))
    }
}
