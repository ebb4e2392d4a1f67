//! Handles time: stalled reads, nodes that stop announcing, late pieces, and the end game.

use crate::Planner;
use crate::action::{Action, Tag};
use crate::blob::{HaveMap, Phase};
use crate::flight::FlightKind;

/// The time over which what comes is measured.
const MEASURED_US: u64 = 250_000;
/// As many seconds of it may be asked for, and so much in any case.
const QUEUED_S: u64 = 2;
const LEAST_BYTES: u64 = 16 << 20;
/// The same while there are readers.
const READERS_QUEUED_MS: u64 = 20;
const READERS_LEAST_BYTES: u64 = 8 << 20;
/// Time between two looks at the clock's doings.
const TICK_US: u64 = 25_000;
/// Waiting blobs looked at in one tick; the next tick goes on behind them.
const LOOKED_AT: usize = 64;
/// The most pieces that are taken impatiently at once from one source.
const BURST: u32 = 64;
/// How long a complete holder rests at least before this node takes what others were to get there.
const TAKE_OVER_US: u64 = 100_000;
/// A read younger than this is never doubled.
const LATE_US: u64 = 500_000;
/// Nor one that has waited less than so many times as long as is usual, or as the other source needs.
const TIMES_LATE: u64 = 8;
/// Second reads begun in one tick.
const SECOND_READS: usize = 8;
/// An outboard, or the last piece that proves it, is given this long, and a microsecond for each byte.
const OUTBOARD_US: u64 = 2_000_000;

impl Planner {
    pub(crate) fn tick(&mut self, now: u64) {
        self.next_tick_us = now + TICK_US;
        self.measure(now);
        self.look_for_readers(now);
        self.find_stalled(now);
        self.late_outboards(now);
        let patience_us = self.patience_us(now);
        self.find_inactive(now, patience_us);
        self.find_laggards();
        let expects_more = self.look_at_waiting(now);
        self.take_over(now);
        self.grow_impatient(now, patience_us);
        if !expects_more {
            self.end_game(now);
        }
    }

    fn measure(&mut self, now: u64) {
        let elapsed_us = now.saturating_sub(self.looked_us);
        if elapsed_us >= MEASURED_US {
            let sample = (u128::from(self.came_bytes) * 1_000_000 / u128::from(elapsed_us)) as u64;
            self.rate = sample.max(self.rate - self.rate / 4 + sample / 4);
            (self.came_bytes, self.looked_us) = (0, now);
        }
    }

    /// What may be asked for and not verified, over all sources: no more than comes in a few seconds, for the rest would only wait at uplinks
    /// that others need.
    pub(crate) fn budget_bytes(&self) -> u64 {
        let queued = match self.urged_us {
            // What a reader waits for is verified and written after all that has come before it.
            Some(_) => (self.rate / 1_000 * READERS_QUEUED_MS).max(READERS_LEAST_BYTES),
            None => (self.rate * QUEUED_S).max(LEAST_BYTES),
        };
        self.limits.bytes_in_flight.min(queued)
    }

    fn find_stalled(&mut self, now: u64) {
        for at in 0..self.sources.end() {
            let Some(source) = self.sources.get_mut(at) else { continue };
            // Where reads take long, they are not late before that.
            let patience_us = self.limits.stall_us.max(4 * source.latency_us);
            if source.reads > 0 && now.saturating_sub(source.last_delivery_us) > patience_us {
                source.back_off(now);
                self.counters.stalls += 1;
                self.epoch += 1;
                self.recall(now, at, true);
            }
            self.touch(at, now);
        }
    }

    fn late_outboards(&mut self, now: u64) {
        let late: Vec<Tag> = self
            .flights
            .iter()
            .filter(|(_, flight)| {
                let phase = self.blobs.get(flight.slot).map(|blob| blob.phase);
                let proof = matches!(phase, Some(Phase::Provisional(_)));
                let piece = flight.kind == FlightKind::Piece && proof;
                !flight.checking && (flight.kind == FlightKind::Outboard || piece)
            })
            .filter(|(_, flight)| now > flight.began_us + OUTBOARD_US + flight.bytes)
            .map(|(&tag, _)| tag)
            .collect();
        for tag in late {
            let Some(flight) = self.flights.get(&tag).cloned() else { continue };
            self.cancel(now, tag);
            self.counters.retries += 1;
            self.reopen(now, &flight);
            self.fail(now, &flight, crate::Failure::Stalled);
        }
    }

    /// How long another puller may announce nothing: longer where complete holders are slow, for then they are slow for it too.
    fn patience_us(&self, now: u64) -> u64 {
        let from_seed = |flight: &&crate::flight::Flight| {
            let blob = self.blobs.get(flight.slot);
            let holder = blob.and_then(|blob| Some(&blob.holders[blob.position(flight.source).ok()?]));
            flight.kind == FlightKind::Piece
                && !flight.checking
                && holder.is_some_and(|holder| !holder.is_puller)
        };
        let oldest_us =
            self.flights.values().find(from_seed).map_or(0, |flight| now.saturating_sub(flight.began_us));
        self.limits.patience_us.max(2 * oldest_us).max(3 * self.seed_latency_us)
    }

    fn find_inactive(&mut self, now: u64, patience_us: u64) {
        for (_, source) in self.sources.iter_mut() {
            if source.active && now.saturating_sub(source.last_announcement_us) > patience_us {
                source.active = false;
                self.epoch += 1;
            }
        }
    }

    /// Blobs that wait are looked at again: all of them if the pullers have changed, else a few in turn, so that whatever a
    /// blob waits for, it does not wait for ever. Returns whether a source has room and may still announce an open piece.
    fn look_at_waiting(&mut self, now: u64) -> bool {
        let epoch = self.epoch;
        let mut again: Vec<u32> = self
            .waiting
            .iter()
            .copied()
            .filter(|&slot| self.blobs.get(slot).is_some_and(|blob| blob.epoch != epoch))
            .collect();
        for &slot in &again {
            if let Some(blob) = self.blobs.get_mut(slot) {
                blob.reassign(epoch);
            }
        }
        if again.is_empty() {
            again = self.waiting_in_turn();
        }
        let mut expects_more = false;
        for slot in again {
            match self
                .blobs
                .get(slot)
                .map(|blob| (blob.phase, blob.unrequested.is_empty() && blob.size.is_some()))
            {
                None | Some((Phase::Done, _) | (_, true)) => {
                    self.waiting.remove(&slot);
                }
                Some(_) => expects_more |= self.wake_useful(now, slot),
            }
        }
        expects_more
    }

    /// Wakes the holders of a blob, except those that have none of its open pieces. That saves most of a tick's time while the blob waits for a
    /// slow holder. Returns whether one of the skipped holders could take a read.
    fn wake_useful(&mut self, now: u64, slot: u32) -> bool {
        let mut has_room = false;
        for position in 0..self.blobs.get(slot).map_or(0, |blob| blob.holders.len()) {
            let Some(blob) = self.blobs.get(slot) else { break };
            let holder = &blob.holders[position];
            let useless = blob.phase == Phase::Open
                && self.urgent.is_empty()
                && matches!(&holder.map, HaveMap::Partial(bits) if bits.next_common(&blob.unrequested, None, 0).is_none());
            if useless {
                has_room = has_room
                    || self.sources.get(holder.source).is_some_and(|source| {
                        source.is_usable(now) && !source.is_busy(now) && source.has_capacity(&self.limits)
                    });
            } else {
                self.wake(now, slot, position);
            }
        }
        has_room
    }

    fn waiting_in_turn(&mut self) -> Vec<u32> {
        let behind = self.waiting.range(self.waiting_cursor..).take(LOOKED_AT);
        let slots: Vec<u32> = behind.copied().collect();
        self.waiting_cursor = if slots.len() < LOOKED_AT { 0 } else { slots[slots.len() - 1] + 1 };
        slots
    }

    /// A complete holder that has sent this node its share would be idle while a slower one has not got its own: what is left there goes to
    /// the next in the order of rendezvous hashing, and then to the one after that. What came lately should have been announced by now.
    fn take_over(&mut self, now: u64) {
        let after_us = TAKE_OVER_US.max(4 * self.seed_latency_us);
        for slot in self.waiting_in_turn() {
            let Some(blob) = self.blobs.get_mut(slot) else { continue };
            // Who lags gets enough to do from the others.
            let may = blob.gateways.contains(self.me_key) && self.paces.allows(blob.sort_key);
            let may = may && !(self.lags && self.bytes_in_flight > 0);
            if blob.phase != Phase::Open || blob.unrequested.is_empty() || !may {
                continue;
            }
            let idle = |holder: &crate::blob::Holder| {
                let source = self.sources.get(holder.source);
                let rests = source.is_some_and(|source| {
                    source.reads == 0
                        && source.is_usable(now)
                        && !source.is_busy(now)
                        && now.saturating_sub(source.idle_since_us.max(blob.takeover_us)) >= after_us
                });
                matches!(holder.map, HaveMap::Full) && !holder.is_puller && rests
            };
            if blob.holders.iter().any(idle) {
                blob.takeover_rank += 1;
                blob.takeover_us = now;
                blob.from_seeds = blob.unrequested.clone();
                self.wake_all(now, slot);
            }
        }
    }

    /// Where a complete holder has long not been asked for anything and the peers do not make up for it, take pieces from it that
    /// others were to get first: one at first, then more.
    fn grow_impatient(&mut self, now: u64, patience_us: u64) {
        if self.waiting.is_empty() {
            return;
        }
        // The rates of the sources that have delivered lately, and of those of them that have reads now.
        let (mut lately, mut at_work) = (0, 0);
        for (_, source) in self.sources.iter() {
            if now.saturating_sub(source.last_delivery_us) < patience_us {
                lately += source.rate;
                at_work += if source.reads > 0 { source.rate } else { 0 };
            }
        }
        for at in 0..self.sources.end() {
            let Some(source) = self.sources.get(at) else { continue };
            let idle = source.reads == 0 && now.saturating_sub(source.idle_since_us) >= patience_us;
            if !idle || !source.is_usable(now) || source.is_busy(now) || at_work > source.rate / 4 {
                continue;
            }
            let (mut left, is_fed) = (source.fallback_burst, lately > source.rate / 4);
            let mut lent = Vec::new();
            for slot in self.waiting_in_turn() {
                let Some(blob) = self.blobs.get_mut(slot) else { continue };
                let Ok(position) = blob.position(at) else { continue };
                let open = matches!(blob.phase, Phase::Open) && !blob.unrequested.is_empty();
                let seed =
                    matches!(blob.holders[position].map, HaveMap::Full) && !blob.holders[position].is_puller;
                // Peers that are faster than the holder are often idle. A node outside the front would then read what the front has asked for.
                let may = left > 0
                    && self.paces.allows(blob.sort_key)
                    && (blob.gateways.contains(self.me_key) || !is_fed);
                if may && seed && (open || (blob.phase == Phase::Unsized && !blob.first_read_pending)) {
                    blob.fallback_quota =
                        u32::try_from(blob.unrequested.count().max(1)).unwrap_or(left).min(left);
                    left -= blob.fallback_quota;
                    lent.push((slot, position));
                }
            }
            if lent.is_empty() {
                continue;
            }
            if let Some(source) = self.sources.get_mut(at) {
                source.fallback_burst = (source.fallback_burst * 2).min(BURST);
                source.idle_since_us = now;
            }
            lent.into_iter().for_each(|(slot, position)| self.wake(now, slot, position));
        }
    }

    /// When nothing else is left to ask, ask a second source for what is late at its first.
    fn end_game(&mut self, now: u64) {
        if !self.runnable.is_empty() {
            return;
        }
        // What is usual: a few sources that stand still, or are slow, do not count.
        let delivering = self.sources.iter().filter(|(_, source)| source.latency_us > 0);
        let mut latencies_us: Vec<u64> = delivering.map(|(_, source)| source.latency_us).collect();
        latencies_us.sort_unstable();
        let usual_us = latencies_us.get(latencies_us.len().saturating_sub(1) / 2).copied().unwrap_or(0);
        let late_us = LATE_US.max(TIMES_LATE * usual_us);
        let late: Vec<Tag> = self
            .flights
            .iter()
            .filter(|(_, flight)| flight.kind == FlightKind::Piece && !flight.checking)
            .filter(|(_, flight)| {
                // All ask a complete holder: that it takes long there is no wonder.
                let holder = self.sources.get(flight.source).filter(|source| source.is_seed);
                let own_us = holder.map_or(0, |source| TIMES_LATE * source.latency_us);
                now.saturating_sub(flight.began_us) > late_us.max(own_us)
            })
            .filter(|(_, f)| self.by_piece.get(&(f.slot, f.index)).is_some_and(|tags| tags.len() == 1))
            .map(|(&tag, _)| tag)
            .collect();
        let mut begun = 0;
        for tag in late {
            if begun == SECOND_READS {
                return;
            }
            let Some(flight) = self.flights.get(&tag).cloned() else { continue };
            let Some(blob) = self.blobs.get(flight.slot) else { continue };
            if blob.phase != Phase::Open || self.bytes_in_flight + flight.bytes > self.limits.bytes_in_flight
            {
                continue;
            }
            let waited_us = now.saturating_sub(flight.began_us);
            let able = |holder: &&crate::blob::Holder| {
                holder.source != flight.source
                    && holder.has(flight.index)
                    && holder.matches_size(blob.size)
                    && now >= holder.not_before_us
            };
            let soon = |source: &&crate::source::Source| {
                source.is_responsive(now)
                    && source.has_capacity(&self.limits)
                    && TIMES_LATE * source.latency_us < waited_us
            };
            let others = blob.holders.iter().filter(able);
            let others = others.filter_map(|h| Some((h.source, self.sources.get(h.source).filter(soon)?)));
            let Some((at, _)) = others.min_by_key(|(_, source)| source.latency_us) else { continue };
            let (id, index, size) = (blob.id, flight.index, flight.size);
            let Some(node) = self.sources.get(at).map(|source| source.node) else { continue };
            let second = self.launch(now, flight.slot, at, FlightKind::Piece, index, size, flight.bytes);
            let len = Self::piece_len(size, index);
            self.out.push_back(Action::ReadPiece { tag: second, node, blob: id, index, len });
            self.counters.end_game += 1;
            begun += 1;
        }
    }
}
