//! Chooses the next read: the next source in turn, its first blob with something to fetch, and the piece.

use std::collections::BTreeSet;

use velo_object::{Outboard, PIECE_BYTES, Pieces};

use crate::Planner;
use crate::action::Action;
use crate::blob::{Blob, HaveMap, Phase};
use crate::flight::{FlightKind, OUTBOARD};
use crate::rendezvous::{mix, piece_key, score};

/// Trials of holes at a time.
const TRIALS: u32 = 32;
/// Sources that are compared to find the one that should answer first.
const COMPARED: usize = 4;
/// Up to so many pieces all of a blob are compared to find the one to ask a complete holder for.
const MOST_COMPARED: u64 = 64;
/// Pieces of a peer that are compared to find the rarest.
const SAMPLE: usize = 6;

enum Pick {
    Outboard { size: u64 },
    Piece { index: u64, size: u64 },
    Hole { index: u64 },
}

impl Planner {
    /// What to do next; `None` when there is nothing to do before the next event or [`Planner::next_deadline`].
    pub fn poll(&mut self, now: u64) -> Option<Action> {
        if let Some(action) = self.out.pop_front() {
            return Some(action);
        }
        if now >= self.next_tick_us {
            self.tick(now);
            if let Some(action) = self.out.pop_front() {
                return Some(action);
            }
        }
        if now < self.paused_until_us {
            return None;
        }
        self.paused_until_us = 0;
        self.paces.refill(now);
        if let Some(action) = self.next_hole(now) {
            return Some(action);
        }
        loop {
            if self.bytes_in_flight + PIECE_BYTES > self.budget_bytes() && self.bytes_in_flight > 0 {
                return None;
            }
            let at = self.next_source(now)?;
            self.last_picked = at;
            if let Some(action) = self.ask(now, at) {
                return Some(action);
            }
        }
    }

    /// Chooses the source to ask next. Complete holders and other zones come first, because their pieces must come through them. Otherwise a few
    /// sources are compared in turn, and the one with the shortest expected wait wins. So a slow or busy source gets less work.
    fn next_source(&self, now: u64) -> Option<u32> {
        let turn =
            |of: &BTreeSet<u32>| of.range(self.last_picked + 1..).next().or_else(|| of.first()).copied();
        if let Some(at) = turn(&self.scarce) {
            return Some(at);
        }
        let in_turn = self.runnable.range(self.last_picked + 1..).chain(self.runnable.iter());
        let wait_us =
            |at: &&u32| self.sources.get(**at).map_or(u64::MAX, |source| source.expected_wait_us(now));
        in_turn.take(COMPARED.min(self.runnable.len())).min_by_key(wait_us).copied()
    }

    fn ask(&mut self, now: u64, at: u32) -> Option<Action> {
        if !self.urgent.is_empty()
            && let Some(action) = self.ask_urgent(now, at)
        {
            return Some(action);
        }
        while let Some((order, slot)) = self.next_blob(at) {
            let pick = self.pick(now, at, slot);
            let blob = self.blobs.get_mut(slot)?;
            let (id, node) = (blob.id, self.sources.get(at)?.node);
            match pick {
                Some(Pick::Outboard { size }) => {
                    blob.first_read_pending = true;
                    let bytes = Outboard::encoded_bytes(size);
                    let tag = self.launch(now, slot, at, FlightKind::Outboard, OUTBOARD, size, bytes);
                    return Some(Action::ReadOutboard { tag, node, blob: id, size_bytes: size, bytes });
                }
                Some(Pick::Piece { index, size }) => {
                    blob.first_read_pending |= blob.phase == Phase::Unsized;
                    let len = Self::piece_len(size, index);
                    let tag = self.launch(now, slot, at, FlightKind::Piece, index, size, u64::from(len));
                    return Some(Action::ReadPiece { tag, node, blob: id, index, len });
                }
                Some(Pick::Hole { index }) => {
                    let size = blob.pieces().size_bytes();
                    let len = Self::piece_len(size, index);
                    let tag = self.launch(now, slot, at, FlightKind::Hole, index, size, 0);
                    return Some(Action::TryHole { tag, blob: id, index, len });
                }
                None => {
                    if let Some(holder) = blob.holder_mut(at) {
                        holder.ready = false;
                    }
                    if !matches!(blob.phase, Phase::Done)
                        && (!blob.unrequested.is_empty() || blob.size.is_none())
                    {
                        self.waiting.insert(slot);
                    }
                    self.sources.get_mut(at)?.ready.remove(&(order, slot));
                    self.touch(at, now);
                }
            }
        }
        // What is left there waits until its rate allows it: the next tick looks again.
        self.runnable.remove(&at);
        self.scarce.remove(&at);
        None
    }

    /// The first blob that a source may have something for, of those whose priority may be asked for now.
    fn next_blob(&self, at: u32) -> Option<(u64, u32)> {
        let ready = &self.sources.get(at)?.ready;
        let mut next = ready.first();
        while let Some(&(order, slot)) = next {
            if self.paces.allows(order) {
                return Some((order, slot));
            }
            next = ready.range((order | u64::MAX >> 8, u32::MAX)..).next();
        }
        None
    }

    fn next_hole(&mut self, now: u64) -> Option<Action> {
        while self.trials < TRIALS {
            let &(slot, at) = self.hole_claims.front()?;
            let blob = self.blobs.get_mut(slot)?;
            let (id, size) = (blob.id, blob.pieces().size_bytes());
            let found = match (blob.position(at), blob.phase) {
                (Ok(position), Phase::Open) => {
                    let holder = &mut blob.holders[position];
                    let mut found = None;
                    while let Some(index) = holder.holes.as_ref().and_then(|holes| holes.next(0)) {
                        holder.holes.as_mut().map(|holes| holes.remove(index));
                        if blob.unrequested.contains(index) {
                            found = Some(index);
                            break;
                        }
                    }
                    found
                }
                _ => None,
            };
            let Some(index) = found else {
                // Without a confirmed outboard the claims wait; they are queued again when there is one.
                self.hole_claims.pop_front();
                if let Some(holder) = blob.holder_mut(at) {
                    holder.hole_queued = false;
                }
                continue;
            };
            let tag = self.launch(now, slot, at, FlightKind::Hole, index, size, 0);
            return Some(Action::TryHole { tag, blob: id, index, len: Self::piece_len(size, index) });
        }
        None
    }

    fn pick(&mut self, now: u64, at: u32, slot: u32) -> Option<Pick> {
        let blob = self.blobs.get(slot)?;
        let holder = &blob.holders[blob.position(at).ok()?];
        if now < holder.not_before_us {
            return None;
        }
        match blob.phase {
            Phase::Done => None,
            Phase::Unsized => {
                let size = holder.size.filter(|_| !blob.first_read_pending)?;
                if Blob::is_single_piece(size) {
                    let free = holder.is_puller || blob.fallback_quota > 0 || self.mine(now, blob, 0);
                    if !free || !holder.has(0) {
                        return None;
                    }
                    self.spend_impatience(slot, at);
                    return Some(Pick::Piece { index: 0, size });
                }
                // Only who can also prove the size, by the last piece, is asked.
                let proves = holder.has(Pieces::new(size).last());
                (proves && now >= holder.outboard_not_before_us).then_some(Pick::Outboard { size })
            }
            Phase::NeedsOutboard => {
                let able = holder.size == blob.size && !matches!(holder.map, HaveMap::Empty);
                let ask = able && !blob.first_read_pending && now >= holder.outboard_not_before_us;
                ask.then(|| Pick::Outboard { size: blob.pieces().size_bytes() })
            }
            Phase::Provisional(sender) => {
                let last = blob.pieces().last();
                let may = self.sources.get(at)?.node == sender && blob.unrequested.contains(last);
                if !may {
                    return None;
                }
                if holder.claims_hole(last) {
                    return Some(Pick::Hole { index: last });
                }
                Some(Pick::Piece { index: last, size: blob.pieces().size_bytes() })
            }
            Phase::Open => {
                if !holder.matches_size(blob.size) {
                    return None;
                }
                let size = blob.pieces().size_bytes();
                let node = self.sources.get(at)?.node;
                let aside = self.blobs.get_mut(slot)?.set_aside(&node);
                let mut index = self.open_piece_of(now, slot, at);
                if !aside.is_empty() {
                    self.blobs.get_mut(slot)?.put_back(&aside);
                    index = index.or_else(|| self.open_piece_of(now, slot, at));
                }
                Some(Pick::Piece { index: index?, size })
            }
        }
    }

    /// The piece of an open blob that a source is to be asked for.
    fn open_piece_of(&mut self, now: u64, slot: u32, at: u32) -> Option<u64> {
        let blob = self.blobs.get(slot)?;
        let holder = &blob.holders[blob.position(at).ok()?];
        if holder.is_puller && self.sources.get(at)?.is_near() {
            return self.peer_piece(slot, at);
        }
        self.far_piece(now, slot, at).or_else(|| {
            // Pullers may have come and gone since the pieces were divided.
            let epoch = self.epoch;
            let blob = self.blobs.get_mut(slot)?;
            if blob.epoch == epoch || blob.unrequested.is_empty() {
                return None;
            }
            blob.reassign(epoch);
            self.far_piece(now, slot, at)
        })
    }

    /// A piece that a peer of this zone has: the rarest of a few.
    fn peer_piece(&mut self, slot: u32, at: u32) -> Option<u64> {
        let blob = self.blobs.get_mut(slot)?;
        let has = match &blob.holders[blob.position(at).ok()?].map {
            HaveMap::Empty => return None,
            HaveMap::Full => &blob.unrequested,
            HaveMap::Partial(bits) => bits,
        };
        let next = |from| has.next_common(&blob.unrequested, blob.holes.as_deref(), from);
        let mut sample = [0; SAMPLE];
        let mut found = 0;
        let mut from = blob.cursor;
        while found < SAMPLE {
            let Some(index) = next(from).or_else(|| next(0)) else { break };
            if sample[..found].contains(&index) {
                break;
            }
            sample[found] = index;
            found += 1;
            from = index + 1;
        }
        let rarity = |index: &u64| blob.holders.iter().filter(|holder| holder.has(*index)).count();
        let index = *sample[..found].iter().min_by_key(|index| rarity(index))?;
        blob.cursor = mix(blob.cursor ^ self.seed ^ index) % blob.unrequested.len();
        Some(index)
    }

    /// A piece that a complete holder, or one in another zone, is to be asked for: one that no peer of this zone has, and that
    /// falls to this node among those that pull the blob.
    fn far_piece(&mut self, now: u64, slot: u32, at: u32) -> Option<u64> {
        let blob = self.blobs.get(slot)?;
        let distance = self.sources.get(at)?.info.distance.max(1);
        let impatient = blob.fallback_quota > 0;
        let nearer = |holder: &crate::blob::Holder| {
            matches!(holder.map, HaveMap::Full)
                && holder.matches_size(blob.size)
                && now >= holder.not_before_us
                && self
                    .sources
                    .get(holder.source)
                    .is_some_and(|s| s.info.distance.max(1) < distance && s.is_usable(now))
        };
        if !impatient && blob.holders.iter().any(nearer) {
            return None;
        }
        if impatient {
            let start = mix(self.seed ^ self.me_key ^ blob.key ^ now) % blob.unrequested.len();
            let index = self.open_piece(slot, at, start)?;
            self.spend_impatience(slot, at);
            return Some(index);
        }
        if !blob.gateways.contains(self.me_key) {
            return None;
        }
        let mut from = blob.cursor;
        let peers = blob.holders.iter().any(|holder| holder.is_puller);
        let mut skipped = 0;
        loop {
            let blob = self.blobs.get(slot)?;
            let index = match blob.unrequested.len() {
                ..=MOST_COMPARED => self.own_piece(blob, at)?,
                _ => blob.from_seeds.next_wrapping(from)?,
            };
            let holder = &blob.holders[blob.position(at).ok()?];
            if !holder.has(index) {
                // Another complete holder may have it.
                skipped += 1;
                if skipped > 64 {
                    return None;
                }
                from = index + 1;
                continue;
            }
            let free = !blob.maybe_hole(index)
                && (!peers || (!self.at_near_peer(now, blob, index) && self.mine(now, blob, index)));
            let blob = self.blobs.get_mut(slot)?;
            blob.from_seeds.remove(index);
            from = index + 1;
            if free {
                blob.cursor = from % blob.unrequested.len();
                if let Some(source) = self.sources.get_mut(at) {
                    source.fallback_burst = 1;
                }
                return Some(index);
            }
        }
    }

    /// Of a small blob, the piece that falls to this node more clearly than the others. Pullers do not begin at one time, and who comes later does not know
    /// what has been asked for: it is least likely to want the same.
    fn own_piece(&self, blob: &Blob, at: u32) -> Option<u64> {
        let holder = &blob.holders[blob.position(at).ok()?];
        let own = |index: &u64| score(piece_key(blob.key, *index), self.me_key);
        let first = blob.from_seeds.next_wrapping(0);
        let all = std::iter::successors(first, |last| blob.from_seeds.next(*last + 1));
        all.filter(|index| holder.has(*index)).max_by_key(own)
    }

    /// Any open piece that this source has, from `start` on.
    fn open_piece(&self, slot: u32, at: u32, start: u64) -> Option<u64> {
        let blob = self.blobs.get(slot)?;
        let holder = &blob.holders[blob.position(at).ok()?];
        let mut from = start;
        for _ in 0..64 {
            let index = blob.unrequested.next_wrapping(from)?;
            if holder.has(index) && !blob.maybe_hole(index) {
                return Some(index);
            }
            from = index + 1;
        }
        None
    }

    fn spend_impatience(&mut self, slot: u32, at: u32) {
        let Some(blob) = self.blobs.get_mut(slot) else { return };
        if blob.fallback_quota > 0 && blob.holder_mut(at).is_some_and(|holder| !holder.is_puller) {
            blob.fallback_quota -= 1;
            self.counters.impatient += 1;
        }
    }

    pub(crate) fn at_near_peer(&self, now: u64, blob: &Blob, index: u64) -> bool {
        blob.holders.iter().any(|holder| {
            // Who lags passes on late what nobody else has, unless it has all and gets no more.
            let soon = |source: &crate::source::Source| {
                source.is_near()
                    && source.is_responsive(now)
                    && (!source.lagging || matches!(holder.map, HaveMap::Full))
            };
            holder.is_puller
                && holder.has(index)
                && holder.matches_size(blob.size)
                && now >= holder.not_before_us
                && self.sources.get(holder.source).is_some_and(soon)
        })
    }

    /// Whether this node is the one, of those in its zone that pull the blob, that gets the piece first; or the next one, where those before
    /// it have had their time.
    pub(crate) fn mine(&self, now: u64, blob: &Blob, index: u64) -> bool {
        let piece = piece_key(blob.key, index);
        let own = score(piece, self.me_key);
        let before = blob.holders.iter().filter(|holder| {
            holder.is_puller
                && !matches!(holder.map, HaveMap::Full)
                && self.sources.get(holder.source).is_some_and(|source| blob.gateways.contains(source.key))
                && (holder.size.is_none() || blob.size.is_none() || holder.size == blob.size)
                && self.sources.get(holder.source).is_some_and(|source| {
                    let first = self.lags || score(piece, source.key) > own;
                    source.is_near() && source.active && source.is_responsive(now) && !source.lagging && first
                })
        });
        blob.gateways.contains(self.me_key)
            && before.take(blob.takeover_rank as usize + 1).count() <= blob.takeover_rank as usize
    }
}
