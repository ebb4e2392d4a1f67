//! All wanted blobs, with the queues of blocked blobs and of unchecked holes.
//!
//! The planner does not scan all blobs for each read. Instead, a holder is *woken* when it may have become
//! useful, which adds the blob to its source's ready set.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::ops::Range;

use slab::Slab;
use velo_object::BlobId;

use crate::action::{BlobSpec, Known};
use crate::bits::Bits;
use crate::blob::{Blob, BlobSlot, HaveMap, Holder, Phase};
use crate::devices::DeviceShares;
use crate::source::{Source, SourceSlot};
use crate::source_table::SourceTable;
use crate::work;

/// Blobs are fetched in groups of this size, in the order added. Within a group each node has its own order,
/// so that nodes which start together request different blobs.
const GROUP_SIZE: u64 = 1024;
/// Number of blocked blobs examined in one pass.
const BLOCKED_BATCH: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct BlobTable {
    blobs: Slab<Blob>,
    by_id: HashMap<BlobId, BlobSlot>,
    added: u64,
    unfinished: usize,
    /// Blobs with unrequested pieces for which a holder was parked or removed. They are retried periodically.
    blocked: BTreeSet<BlobSlot>,
    blocked_cursor: BlobSlot,
    /// Holders with unchecked holes.
    hole_claims: VecDeque<(BlobSlot, SourceSlot)>,
}

impl BlobTable {
    pub(crate) fn len(&self) -> usize {
        self.blobs.len()
    }

    pub(crate) fn unfinished(&self) -> usize {
        self.unfinished
    }

    pub(crate) fn slot_of(&self, id: &BlobId) -> Option<BlobSlot> {
        self.by_id.get(id).copied()
    }

    pub(crate) fn get(&self, slot: BlobSlot) -> Option<&Blob> {
        work::step();
        self.blobs.get(slot as usize)
    }

    pub(crate) fn get_mut(&mut self, slot: BlobSlot) -> Option<&mut Blob> {
        work::step();
        self.blobs.get_mut(slot as usize)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Blob> {
        self.blobs.iter().map(|(_, blob)| blob).inspect(|_| work::step())
    }

    /// Returns a range that covers all occupied slots, for loops that modify the planner.
    pub(crate) fn slots(&self) -> Range<BlobSlot> {
        0..self.blobs.capacity() as BlobSlot
    }

    pub(crate) fn is_seed(&self, slot: BlobSlot, source: SourceSlot) -> bool {
        self.get(slot).and_then(|blob| blob.holder(source)).is_some_and(|holder| !holder.is_puller)
    }

    /// Returns the blob with the fewest reads among `count` ready blobs of a source, which start at `first`
    /// and have its priority and device.
    pub(crate) fn least_busy(&self, source: &Source, first: BlobSlot, count: usize) -> BlobSlot {
        let Some(blob) = self.get(first).filter(|blob| count > 1 && blob.in_flight > 0) else { return first };
        let ready =
            source.ready.range((blob.sort_key, first)..=(blob.sort_key | u64::MAX >> 8, BlobSlot::MAX));
        let slots = ready
            .take(count)
            .map(|(_, slot)| *slot)
            .filter(|slot| self.get(*slot).is_some_and(|other| other.device == blob.device));
        slots.min_by_key(|slot| self.get(*slot).map(|blob| blob.in_flight)).unwrap_or(first)
    }

    pub(crate) fn insert(&mut self, spec: &BlobSpec, random: u64, epoch: u64) -> BlobSlot {
        let group = (self.added / GROUP_SIZE) & 0xff_ffff;
        let sort_key = priority_bits(spec.priority) | group << 32 | (random & 0xffff_ffff);
        self.added += 1;
        let mut blob = Blob::new(spec.blob, sort_key, random);
        blob.epoch = epoch;
        if let Known::Size(size) | Known::Outboard(size) | Known::Draft(size) = spec.known {
            blob.set_size(size, spec.have.as_ref());
            blob.size_proven = true;
            let open = !matches!(spec.known, Known::Size(_)) || Blob::is_single_piece(size);
            if matches!(spec.known, Known::Draft(_)) {
                blob.unrequested = Bits::new(blob.verified.len());
                blob.from_seeds = blob.unrequested.clone();
            }
            blob.phase = if open { Phase::Open } else { Phase::NeedsOutboard };
        }
        self.unfinished += 1;
        let slot = self.blobs.insert(blob) as BlobSlot;
        self.by_id.insert(spec.blob, slot);
        slot
    }

    pub(crate) fn raise_priority(&mut self, slot: BlobSlot, priority: u8, sources: &mut SourceTable) {
        let Some(blob) = self.get_mut(slot) else { return };
        let old = blob.sort_key;
        let new = priority_bits(priority) | blob.sort_key & u64::MAX >> 8;
        if new >= old {
            return;
        }
        blob.sort_key = new;
        for holder in blob.holders.iter().filter(|holder| holder.ready) {
            if let Some(source) = sources.get_mut(holder.source) {
                source.ready.remove(&(old, slot));
                source.ready.insert((new, slot));
            }
        }
    }

    pub(crate) fn remove(&mut self, now: u64, slot: BlobSlot, sources: &mut SourceTable) {
        let Some(blob) = self.blobs.try_remove(slot as usize) else { return };
        self.by_id.remove(&blob.id);
        if blob.phase != Phase::Done {
            self.unfinished -= 1;
        }
        self.blocked.remove(&slot);
        self.hole_claims.retain(|claim| claim.0 != slot);
        for holder in &blob.holders {
            detach(holder, blob.sort_key, slot, sources);
            sources.reschedule(now, holder.source);
        }
    }

    /// Marks a blob as done and frees its maps if all pieces are verified. Returns its id in that case.
    pub(crate) fn finish_if_complete(&mut self, slot: BlobSlot, sources: &mut SourceTable) -> Option<BlobId> {
        let blob = self.blobs.get_mut(slot as usize)?;
        if blob.phase != Phase::Open || !blob.verified.is_full() {
            return None;
        }
        blob.phase = Phase::Done;
        self.unfinished -= 1;
        self.blocked.remove(&slot);
        for holder in std::mem::take(&mut blob.holders) {
            detach(&holder, blob.sort_key, slot, sources);
        }
        blob.unrequested = Bits::new(blob.verified.len().min(64));
        blob.from_seeds = blob.unrequested.clone();
        Some(blob.id)
    }

    /// Removes a holder from a blob. Returns the blob's phase, or `None` if there was no such holder.
    pub(crate) fn remove_holder(
        &mut self,
        slot: BlobSlot,
        source: SourceSlot,
        epoch: u64,
        sources: &mut SourceTable,
    ) -> Option<Phase> {
        let blob = self.blobs.get_mut(slot as usize)?;
        let holder = blob.holders.remove(blob.holder_position(source).ok()?);
        if holder.holes.is_some() {
            blob.merge_holes();
            blob.reassign(epoch);
        }
        detach(&holder, blob.sort_key, slot, sources);
        if holder.hole_queued {
            self.hole_claims.retain(|claim| *claim != (slot, source));
        }
        self.blocked.insert(slot);
        Some(blob.phase)
    }

    /// Updates and wakes all holders after the blob's size or outboard became known.
    pub(crate) fn apply_size(&mut self, now: u64, slot: BlobSlot, sources: &mut SourceTable) {
        let Some(blob) = self.get_mut(slot) else { return };
        let holders = blob.holders.len();
        for position in 0..holders {
            let old_words = blob.holders[position].heap_words();
            blob.apply_size(position);
            let holder = &blob.holders[position];
            if let Some(source) = sources.get_mut(holder.source) {
                source.map_words = (source.map_words + holder.heap_words()).saturating_sub(old_words);
            }
        }
        (0..holders).for_each(|position| self.queue_holes(slot, position));
        self.wake_all(now, slot, sources);
    }

    pub(crate) fn queue_holes(&mut self, slot: BlobSlot, position: usize) {
        let Some(blob) = self.blobs.get_mut(slot as usize) else { return };
        let holder = &mut blob.holders[position];
        if holder.holes.is_some() && holder.matches_size(blob.size) && !holder.hole_queued {
            holder.hole_queued = true;
            self.hole_claims.push_back((slot, holder.source));
        }
    }

    /// Takes the next hole to check. Returns its blob, the source that announced it, and its piece index.
    pub(crate) fn next_hole(&mut self, devices: &DeviceShares) -> Option<(BlobSlot, SourceSlot, u64)> {
        loop {
            let is_allowed = |slot| self.get(slot).is_some_and(|blob| devices.allows_hole(blob.device));
            let claim = self.hole_claims.iter().position(|(slot, _)| is_allowed(*slot))?;
            let (slot, source) = self.hole_claims[claim];
            let blob = self.blobs.get_mut(slot as usize)?;
            if let Ok(position) = blob.holder_position(source) {
                let holder = &mut blob.holders[position];
                // Without a confirmed outboard the holes are kept, and queued again once there is one.
                if let (Phase::Open, Some(holes)) = (blob.phase, &mut holder.holes) {
                    while let Some(index) = holes.next(0) {
                        holes.remove(index);
                        if blob.unrequested.contains(index) {
                            return Some((slot, source, index));
                        }
                    }
                }
                holder.hole_queued = false;
            }
            self.hole_claims.remove(claim);
        }
    }

    /// Adds a blob to the ready set of the holder at `position`.
    pub(crate) fn wake(&mut self, now: u64, slot: BlobSlot, position: usize, sources: &mut SourceTable) {
        let Some(blob) = self.get_mut(slot) else { return };
        let holder = &mut blob.holders[position];
        if !std::mem::replace(&mut holder.ready, true)
            && let Some(source) = sources.get_mut(holder.source)
        {
            source.ready.insert((blob.sort_key, slot));
        }
        sources.reschedule(now, holder.source);
    }

    pub(crate) fn wake_all(&mut self, now: u64, slot: BlobSlot, sources: &mut SourceTable) {
        for position in 0..self.get(slot).map_or(0, |blob| blob.holders.len()) {
            self.wake(now, slot, position, sources);
        }
    }

    /// Removes a blob from the ready set of a source that has nothing to offer for it now.
    pub(crate) fn park(&mut self, now: u64, slot: BlobSlot, source: SourceSlot, sources: &mut SourceTable) {
        let Some(blob) = self.blobs.get_mut(slot as usize) else { return };
        if let Some(holder) = blob.holder_mut(source) {
            holder.ready = false;
        }
        if blob.needs_reads() {
            self.blocked.insert(slot);
        }
        if let Some(source) = sources.get_mut(source) {
            source.ready.remove(&(blob.sort_key, slot));
        }
        sources.reschedule(now, source);
    }

    pub(crate) fn mark_blocked(&mut self, slot: BlobSlot) {
        self.blocked.insert(slot);
    }

    pub(crate) fn any_blocked(&self) -> bool {
        !self.blocked.is_empty()
    }

    /// Returns the next batch of blocked blobs, round robin.
    pub(crate) fn next_blocked(&mut self) -> Vec<BlobSlot> {
        let slots: Vec<_> = self.blocked.range(self.blocked_cursor..).take(BLOCKED_BATCH).copied().collect();
        self.blocked_cursor = if slots.len() < BLOCKED_BATCH { 0 } else { slots[slots.len() - 1] + 1 };
        slots
    }

    /// Retries the blocked blobs whose pullers have changed. If there are none, retries the next batch of
    /// blocked blobs, so that no blob waits forever. Returns whether a source with free capacity may still
    /// announce a needed piece.
    pub(crate) fn retry_blocked(
        &mut self,
        now: u64,
        epoch: u64,
        any_urgent: bool,
        sources: &mut SourceTable,
    ) -> bool {
        let mut slots = Vec::new();
        for &slot in &self.blocked {
            work::step();
            if let Some(blob) = self.blobs.get_mut(slot as usize).filter(|blob| blob.epoch != epoch) {
                blob.reassign(epoch);
                slots.push(slot);
            }
        }
        if slots.is_empty() {
            slots = self.next_blocked();
        }
        let mut expects_more = false;
        for slot in slots {
            match self.get(slot).filter(|blob| blob.needs_reads()).map(|blob| blob.phase) {
                None => _ = self.blocked.remove(&slot),
                Some(Phase::Open) if !any_urgent => expects_more |= self.wake_useful(now, slot, sources),
                Some(_) => self.wake_all(now, slot, sources),
            }
        }
        expects_more
    }

    /// Wakes a blob's holders, except those without any unrequested piece. That saves most of a tick's time
    /// while the blob waits for a slow holder. Returns whether a skipped holder could take a read.
    fn wake_useful(&mut self, now: u64, slot: BlobSlot, sources: &mut SourceTable) -> bool {
        let mut has_capacity = false;
        for position in 0..self.get(slot).map_or(0, |blob| blob.holders.len()) {
            let Some(blob) = self.get(slot) else { break };
            let holder = &blob.holders[position];
            match &holder.map {
                HaveMap::Partial(bits) if bits.next_common(&blob.unrequested, None, 0).is_none() => {
                    has_capacity = has_capacity
                        || sources
                            .get(holder.source)
                            .is_some_and(|source| sources.can_take_read(now, source));
                }
                _ => self.wake(now, slot, position, sources),
            }
        }
        has_capacity
    }
}

fn priority_bits(priority: u8) -> u64 {
    u64::from(u8::MAX - priority) << 56
}

/// Removes a holder from its source's ready set and memory count.
fn detach(holder: &Holder, sort_key: u64, slot: BlobSlot, sources: &mut SourceTable) {
    if let Some(source) = sources.get_mut(holder.source) {
        source.ready.remove(&(sort_key, slot));
        source.map_words = source.map_words.saturating_sub(holder.heap_words());
    }
}
