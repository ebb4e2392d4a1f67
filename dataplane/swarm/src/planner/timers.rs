//! Periodic work: detects stalls and inactive pullers, keeps seeds busy, and runs the end game.

use std::collections::BTreeSet;

use super::Planner;
use crate::action::Failure;
use crate::blob::{BlobSlot, Holder, Phase};
use crate::picker::{Pick, is_behind_holder};
use crate::requests::{Request, RequestKind};
use crate::source::{Source, SourceSlot};

const TICK_US: u64 = 25_000;
/// Timeout for an outboard, or for the last piece that proves it, plus one microsecond per byte.
const OUTBOARD_TIMEOUT_US: u64 = 2_000_000;
/// Timeouts double at most this often, which is enough for a piece at 200 kbit/s.
const MAX_TIMEOUT_DOUBLINGS: u8 = 4;
/// Minimum idle time of a seed before this node takes over other pullers' pieces.
const MIN_TAKEOVER_US: u64 = 100_000;
/// The factor for the waits of an overloaded node. Its neighbours probably run late too.
const OVERLOAD_PATIENCE: u64 = 10;
/// Maximum fallback quota granted at once for one seed.
const MAX_FALLBACK_BURST: u32 = 64;
/// Minimum age of a read that the end game duplicates. The age must also exceed [`LATE_FACTOR`] times the
/// median latency, and the same multiple of the second source's latency.
const MIN_LATE_US: u64 = 500_000;
const LATE_FACTOR: u64 = 8;
const MAX_DUPLICATES_PER_TICK: usize = 8;

impl Planner {
    pub(super) fn tick(&mut self, now: u64) {
        self.next_tick_us = now + TICK_US;
        self.throughput.tick(now);
        self.urgent.expire_readers(now);
        self.sources.window.pipeline_us = self.urgent.pipeline_us(self.limits.pipeline_us);
        self.detect_stalls(now);
        self.expire_outboard_reads(now);
        let timeout_us = self.puller_timeout_us(now);
        self.detect_inactive_pullers(now, timeout_us);
        if self.picker.lag.update(self.is_overloaded, &mut self.sources) {
            self.picker.invalidate_assignments();
        }
        let expects_more =
            self.blobs.retry_blocked(now, self.picker.epoch(), !self.urgent.is_empty(), &mut self.sources);
        if !(self.is_overloaded && self.requests.any_from_neighbours()) {
            self.take_over(now);
            self.fall_back_to_seeds(now, timeout_us);
        }
        if !expects_more && !self.sources.any_runnable() {
            self.end_game(now);
        }
    }

    fn patience(&self) -> u64 {
        if self.is_overloaded { OVERLOAD_PATIENCE } else { 1 }
    }

    fn detect_stalls(&mut self, now: u64) {
        for slot in self.sources.slots() {
            if self.is_stalled(now, slot) {
                let blobs: BTreeSet<_> = self.reads_of(slot).map(|request| request.slot).collect();
                for blob in blobs {
                    self.count_timeout(blob, slot);
                }
                if let Some(source) = self.sources.get_mut(slot) {
                    source.back_off(now);
                }
                self.counters.stalls += 1;
                self.picker.invalidate_assignments();
                self.retry_reads_of(now, slot, true);
            }
            self.sources.reschedule(now, slot);
        }
    }

    fn is_stalled(&self, now: u64, slot: SourceSlot) -> bool {
        let Some(source) = self.sources.get(slot) else { return false };
        let waited_us = now.saturating_sub(source.last_delivery_us);
        source.reads_in_flight > 0
            && waited_us > 4 * source.latency_us
            && waited_us > self.limits.stall_us
            && self.reads_of(slot).all(|request| self.is_overdue(request, waited_us, self.limits.stall_us))
    }

    fn reads_of(&self, source: SourceSlot) -> impl Iterator<Item = &Request> {
        self.requests.iter().filter(move |request| request.source == source && request.awaits_data())
    }

    /// Gives other holders their turn if the one read that a blob waits for is late.
    fn expire_outboard_reads(&mut self, now: u64) {
        let expired = self.requests.tags_where(|request| {
            let Some(blob) = self.blobs.get(request.slot) else { return false };
            let waited_us = now.saturating_sub(request.started_us);
            request.awaits_data()
                && (request.kind == RequestKind::Outboard || blob.is_provisional())
                && blob.holders.iter().any(|holder| holder.source != request.source)
                && self.is_overdue(request, waited_us, OUTBOARD_TIMEOUT_US + request.bytes)
        });
        for tag in expired {
            if let Some(request) = self.cancel(now, tag) {
                self.count_timeout(request.slot, request.source);
                self.retry(now, &request, Failure::Stalled);
            }
        }
    }

    /// Applies a timeout that doubles whenever all holders have missed it. A cancelled read loses its data,
    /// so with a fixed timeout a slow link would never complete one. The only holder of a piece gets the longest
    /// timeout at once, because it would only have to send the piece again.
    fn is_overdue(&self, request: &Request, waited_us: u64, timeout_us: u64) -> bool {
        waited_us > timeout_us
            && self.blobs.get(request.slot).is_none_or(|blob| {
                waited_us
                    > (timeout_us
                        << blob.min_timeouts(request.source, request.index).unwrap_or(MAX_TIMEOUT_DOUBLINGS))
            })
    }

    fn count_timeout(&mut self, slot: BlobSlot, source: SourceSlot) {
        if let Some(holder) = self.blobs.get_mut(slot).and_then(|blob| blob.holder_mut(source)) {
            holder.timeouts = (holder.timeouts + 1).min(MAX_TIMEOUT_DOUBLINGS);
        }
    }

    /// Returns the time that a puller may go without announcements. Seeds that are slow for this node are
    /// slow for other pullers too.
    fn puller_timeout_us(&self, now: u64) -> u64 {
        let from_seed =
            |request: &&Request| request.awaits_piece() && self.blobs.is_seed(request.slot, request.source);
        let oldest_us =
            self.requests.iter().find(from_seed).map_or(0, |request| now.saturating_sub(request.started_us));
        (self.patience() * self.limits.puller_timeout_us)
            .max(2 * oldest_us)
            .max(3 * self.throughput.seed_latency_us())
    }

    fn detect_inactive_pullers(&mut self, now: u64, timeout_us: u64) {
        for source in self.sources.iter_mut() {
            if source.active && now.saturating_sub(source.last_announcement_us) > timeout_us {
                source.active = false;
                self.picker.invalidate_assignments();
            }
        }
    }

    /// Work stealing: once this node has its share from a seed, it also takes the pieces for which it ranks
    /// second, then third, and so on. Each step waits until recent deliveries should have been announced.
    fn take_over(&mut self, now: u64) {
        let delay_us = (self.patience() * MIN_TAKEOVER_US).max(4 * self.throughput.seed_latency_us());
        let quick_us = MIN_TAKEOVER_US.min(4 * self.throughput.seed_latency_us());
        // A lagging node has enough to read from the other pullers.
        let saturated = self.picker.lag.is_lagging() && self.devices.total_bytes() > 0;
        for slot in self.blobs.next_blocked() {
            let Some(blob) = self.blobs.get_mut(slot) else { continue };
            let allowed = self.picker.is_gateway(blob) && self.limiter.allows(blob.sort_key) && !saturated;
            let due = now.saturating_sub(blob.takeover_us) >= delay_us;
            if blob.phase != Phase::Open || blob.unrequested.is_empty() || !allowed || !due {
                continue;
            }
            let is_idle_seed = |holder: &Holder| {
                holder.is_complete()
                    && !holder.is_puller
                    && self.sources.get(holder.source).is_some_and(|source| source.is_idle_for(now, delay_us))
                    && !is_behind_holder(now, blob, holder.source, &self.sources)
            };
            // While a quick puller keeps this node busy, the others have only not announced their pieces yet.
            let is_quick = |source: &Source| {
                source.latency_us < quick_us
                    && source.last_delivery_us + MIN_TAKEOVER_US > now
                    && source.rate > 0
            };
            let is_supplying =
                |holder: &Holder| holder.is_puller && self.sources.get(holder.source).is_some_and(is_quick);
            let is_busy = blob.in_flight > 0 && blob.holders.iter().any(is_supplying);
            if !is_busy && blob.holders.iter().any(is_idle_seed) {
                blob.takeover_rank += 1;
                blob.takeover_us = now;
                blob.from_seeds = blob.unrequested.clone();
                self.wake_holders(now, slot);
            }
        }
    }

    /// Allows any piece to be read from a seed that has long been idle, if the other sources deliver too
    /// little.
    fn fall_back_to_seeds(&mut self, now: u64, timeout_us: u64) {
        if !self.blobs.any_blocked() {
            return;
        }
        // `recent_rate` sums all sources that delivered recently, `current_rate` only those that also have
        // outstanding reads.
        let mut recent_rate = 0;
        let mut current_rate = 0;
        for source in self.sources.iter() {
            if now.saturating_sub(source.last_delivery_us) < timeout_us {
                recent_rate += source.rate;
                current_rate += if source.reads_in_flight > 0 { source.rate } else { 0 };
            }
        }
        for slot in self.sources.slots() {
            let Some(source) = self.sources.get(slot) else { continue };
            if source.is_idle_for(now, timeout_us) && current_rate <= source.rate / 4 {
                // Pullers that are faster than the seed are often idle between pieces. If they delivered
                // enough recently, only gateways fall back, because other nodes would duplicate the gateways'
                // reads.
                let gateways_only = recent_rate > source.rate / 4;
                self.grant_fallback_quota(now, slot, source.fallback_burst, gateways_only);
            }
        }
    }

    /// Distributes `quota` pieces over the blocked blobs of a seed, and doubles the seed's next quota.
    fn grant_fallback_quota(&mut self, now: u64, source: SourceSlot, mut quota: u32, gateways_only: bool) {
        let mut granted = Vec::new();
        for slot in self.blobs.next_blocked() {
            let Some(blob) = self.blobs.get_mut(slot) else { continue };
            let Ok(position) = blob.holder_position(source) else { continue };
            let is_seed = blob.holders[position].is_complete() && !blob.holders[position].is_puller;
            let needs_read = match blob.phase {
                Phase::Open => !blob.unrequested.is_empty(),
                Phase::Unsized => !blob.first_read_pending,
                _ => false,
            };
            let allowed =
                self.limiter.allows(blob.sort_key) && (!gateways_only || self.picker.is_gateway(blob));
            if quota > 0
                && allowed
                && is_seed
                && needs_read
                && !is_behind_holder(now, blob, source, &self.sources)
            {
                blob.fallback_quota = blob.unrequested.count().clamp(1, quota.into()) as u32;
                quota -= blob.fallback_quota;
                granted.push((slot, position));
            }
        }
        if !granted.is_empty()
            && let Some(source) = self.sources.get_mut(source)
        {
            source.fallback_burst = (source.fallback_burst * 2).min(MAX_FALLBACK_BURST);
            source.idle_since_us = now;
        }
        for (slot, position) in granted {
            self.blobs.wake(now, slot, position, &mut self.sources);
        }
    }

    /// Requests late pieces from a second source.
    fn end_game(&mut self, now: u64) {
        // The median is not affected by a few slow or stalled sources.
        let mut latencies_us: Vec<u64> =
            self.sources.iter().map(|source| source.latency_us).filter(|us| *us > 0).collect();
        latencies_us.sort_unstable();
        let median_us = latencies_us.get(latencies_us.len().saturating_sub(1) / 2).copied().unwrap_or(0);
        let late_us = MIN_LATE_US.max(LATE_FACTOR * median_us);
        let late = self.requests.tags_where(|request| {
            // A seed serves many nodes, so it is also compared with its own latency.
            let seed = self.sources.get(request.source).filter(|source| source.is_seed);
            let late_us = late_us.max(seed.map_or(0, |seed| LATE_FACTOR * seed.latency_us));
            request.awaits_piece()
                && (now.saturating_sub(request.started_us) > late_us || self.is_stuck(now, request))
                && self.requests.tags_of_piece(request.slot, request.index).len() == 1
        });
        let mut duplicates = 0;
        for tag in late {
            let Some(request) = self.requests.get(tag) else { continue };
            let Some(source) = self.second_source(now, &request) else { continue };
            let action =
                self.start_request(now, request.slot, source, Pick::piece(request.index, request.size));
            self.actions.extend(action);
            self.counters.end_game += 1;
            duplicates += 1;
            if duplicates == MAX_DUPLICATES_PER_TICK {
                return;
            }
        }
    }

    /// The latencies of the other sources date from when the links were full, so they cannot show this.
    fn is_stuck(&self, now: u64, request: &Request) -> bool {
        self.sources.get(request.source).is_some_and(|source| source.is_stuck(now))
    }

    /// Returns the fastest other source for a late read, if a duplicate is allowed and promising.
    fn second_source(&self, now: u64, request: &Request) -> Option<SourceSlot> {
        let blob = self.blobs.get(request.slot)?;
        if blob.phase != Phase::Open
            || self.devices.total_bytes() + request.bytes > self.limits.bytes_in_flight
        {
            return None;
        }
        let waited_us = now.saturating_sub(request.started_us);
        let is_fast_enough = |source: &&Source| {
            source.is_responsive(now)
                && source.has_capacity(&self.sources.window)
                && self.credit.allows(&source.route)
                && (LATE_FACTOR * source.latency_us < waited_us
                    || (source.reads_in_flight == 0 && self.is_stuck(now, request)))
        };
        blob.holders
            .iter()
            .filter(|holder| {
                holder.source != request.source && holder.can_serve(now, blob.size, request.index)
            })
            .filter_map(|holder| {
                Some((holder.source, self.sources.get(holder.source).filter(is_fast_enough)?))
            })
            .min_by_key(|(_, source)| source.latency_us)
            .map(|(slot, _)| slot)
    }
}
