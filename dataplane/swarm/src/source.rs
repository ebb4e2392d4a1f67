//! One source: its speed, the limit of its outstanding reads, and the blobs for which it may have pieces.

use std::collections::BTreeSet;

use velo_object::{NodeId, PIECE_BYTES};
use velo_pacing::Backoff;

use crate::action::SourceInfo;
use crate::rate_limit::RateLimiter;

/// Initial and minimum request window. It is small because the other pullers may not be known yet.
const MIN_WINDOW_BYTES: u64 = 2 * PIECE_BYTES;
/// Bytes to keep outstanding at a seed before other sources get reads.
const SEED_PIPELINE_BYTES: u64 = 3 * PIECE_BYTES;
/// Assumed latency of a source after a stall.
const STALLED_LATENCY_US: u64 = 1_000_000;
/// A source is stuck after this time without a delivery, and after this multiple of its latency.
const MIN_STUCK_US: u64 = 2_000_000;
const STUCK_FACTOR: u64 = 3;
/// Minimum duration of a rate sample.
const MIN_SAMPLE_US: u64 = 20_000;
/// An idle source's latency estimate decays to zero within this multiple of the latency.
const DECAY_FACTOR: u64 = 2;
const BACKOFF: Backoff = Backoff::from_micros(100_000, 12_800_000);
/// Delay after a source responds "busy".
const BUSY_BACKOFF: Backoff = Backoff::from_micros(20_000, 320_000);
const MAX_BUSY_US: u64 = 1_000_000;

/// Index into the table of sources.
pub(crate) type SourceSlot = u32;

/// The current limits of each source's request window. See [`Limits`](crate::Limits).
#[derive(Debug)]
pub(crate) struct WindowLimits {
    pub(crate) reads_per_source: u32,
    pub(crate) reads_per_remote_source: u32,
    pub(crate) pipeline_us: u64,
    pub(crate) queued_us: u64,
}

#[derive(Debug)]
pub(crate) struct Source {
    pub(crate) node: NodeId,
    pub(crate) key: u64,
    pub(crate) info: SourceInfo,
    /// The remote zones that its pieces cross, nearest first. The last is its own.
    pub(crate) route: Vec<String>,
    /// Whether a zone on the route is out of credit.
    pub(crate) awaits_credit: bool,
    /// Whether the source has been a seed for any blob.
    pub(crate) is_seed: bool,
    /// (sort key, blob slot) of the blobs for which the source may have a useful piece. Only these are
    /// searched.
    pub(crate) ready: BTreeSet<(u64, u32)>,
    pub(crate) reads_in_flight: u32,
    pub(crate) bytes_in_flight: u64,
    pub(crate) delivered: u64,
    pub(crate) rate: u64,
    /// Minimum and smoothed latency of a read.
    pub(crate) min_latency_us: u64,
    pub(crate) latency_us: u64,
    /// Time of the last delivery, or of the first read after being idle.
    pub(crate) last_delivery_us: u64,
    /// End of the last read, or `u64::MAX` while reads are outstanding.
    pub(crate) idle_since_us: u64,
    /// Time of the last announcement, and whether it is recent enough to assign pieces to this puller.
    pub(crate) last_announcement_us: u64,
    pub(crate) active: bool,
    /// Number of recently announced pieces, and whether it is far below that of other pullers.
    pub(crate) recent_pieces: u64,
    pub(crate) lagging: bool,
    pub(crate) backoff_until_us: u64,
    backoff_level: u32,
    busy_until_us: u64,
    busy_level: u32,
    /// Size of the next fallback quota for this seed.
    pub(crate) fallback_burst: u32,
    pub(crate) accusations: u32,
    /// Heap words used by the source's have-maps.
    pub(crate) map_words: usize,
    sample_start_us: u64,
    sample_bytes: u64,
    window_filled: bool,
}

impl Source {
    pub(crate) fn new(now: u64, node: NodeId, info: SourceInfo) -> Self {
        Self {
            node,
            key: crate::rendezvous::node_key(&node),
            info,
            route: Vec::new(),
            awaits_credit: false,
            is_seed: false,
            ready: BTreeSet::new(),
            reads_in_flight: 0,
            bytes_in_flight: 0,
            delivered: 0,
            rate: 0,
            min_latency_us: 0,
            latency_us: 0,
            last_delivery_us: now,
            idle_since_us: now,
            last_announcement_us: now,
            active: true,
            recent_pieces: 0,
            lagging: false,
            backoff_until_us: 0,
            backoff_level: 0,
            busy_until_us: 0,
            busy_level: 0,
            fallback_burst: 1,
            accusations: 0,
            map_words: 0,
            sample_start_us: now,
            sample_bytes: 0,
            window_filled: false,
        }
    }

    /// Returns whether the source is in this zone.
    pub(crate) fn is_in_zone(&self) -> bool {
        self.info.distance <= 1
    }

    /// Returns whether the source gets reads before others. New pieces enter the zone only through seeds and
    /// remote sources, so they should never be idle. A few reads suffice; more would only queue and use up
    /// the total budget.
    pub(crate) fn is_preferred(&self) -> bool {
        let round_trip_bytes = u128::from(self.rate) * u128::from(2 * self.min_latency_us) / 1_000_000;
        let target_bytes =
            SEED_PIPELINE_BYTES.max(if self.is_in_zone() { 0 } else { round_trip_bytes as u64 });
        (self.is_seed || !self.is_in_zone()) && self.bytes_in_flight < target_bytes
    }

    /// Returns the slot of the first ready blob whose priority is not rate limited, and whose device `has_room`.
    pub(crate) fn first_ready(&self, limiter: &RateLimiter, has_room: impl Fn(u32) -> bool) -> Option<u32> {
        let mut next = self.ready.first();
        while let Some(&(sort_key, slot)) = next {
            let from = match limiter.allows(sort_key) {
                true if has_room(slot) => return Some(slot),
                true => (sort_key, slot + 1),
                // Skip to the next priority.
                false => (sort_key | u64::MAX >> 8, u32::MAX),
            };
            next = self.ready.range(from..).next();
        }
        None
    }

    /// Returns whether the source is available but has had no reads for `duration_us`.
    pub(crate) fn is_idle_for(&self, now: u64, duration_us: u64) -> bool {
        self.reads_in_flight == 0
            && self.is_usable(now)
            && !self.is_busy(now)
            && now.saturating_sub(self.idle_since_us) >= duration_us
    }

    pub(crate) fn is_usable(&self, now: u64) -> bool {
        now >= self.backoff_until_us
    }

    /// Returns whether the source has delivered since its last stall.
    pub(crate) fn is_responsive(&self, now: u64) -> bool {
        self.is_usable(now) && self.backoff_level == 0
    }

    /// The expected time for one more read. The estimate fades while the source gets no reads, because only a
    /// read can correct it. Otherwise all nodes would avoid a source that was busy once, and the pieces that
    /// only this source has would not spread.
    pub(crate) fn expected_wait_us(&self, now: u64) -> u64 {
        let idle_us = now.saturating_sub(self.idle_since_us);
        (self.latency_us * u64::from(self.reads_in_flight + 1)).saturating_sub(idle_us / DECAY_FACTOR)
    }

    /// Returns whether the source has delivered nothing for far longer than its reads usually take.
    pub(crate) fn is_stuck(&self, now: u64) -> bool {
        let silent_us = now.saturating_sub(self.last_delivery_us);
        self.latency_us > 0 && silent_us > MIN_STUCK_US.max(STUCK_FACTOR * self.latency_us)
    }

    pub(crate) fn is_busy(&self, now: u64) -> bool {
        now < self.busy_until_us || self.awaits_credit
    }

    /// Handles a "busy" response. Responses to concurrent reads count once. A puller needs about `read_us` to finish what
    /// it is sending. A seed is asked sooner, because it must never be idle.
    pub(crate) fn mark_busy(&mut self, now: u64, read_us: u64) {
        if now >= self.busy_until_us {
            let least_us = if self.is_seed { 0 } else { read_us.min(MAX_BUSY_US) };
            self.busy_until_us = now + BUSY_BACKOFF.delay_us(self.busy_level).max(least_us);
            self.busy_level = self.busy_level.saturating_add(1);
        }
    }

    /// Returns the request window: the bytes delivered in the pipeline time plus the transit time. So the
    /// window grows until the rate stops growing. At a near source that needs long for each piece, a second read would
    /// only wait, while another source could deliver it.
    fn window_bytes(&self, limits: &WindowLimits) -> u64 {
        if self.is_in_zone() && self.rate > 0 && self.bytes_in(limits.queued_us) < PIECE_BYTES {
            return PIECE_BYTES;
        }
        self.bytes_in(limits.pipeline_us + self.transit_us()).max(MIN_WINDOW_BYTES)
    }

    /// Returns the time that a read may need without a queue. Between zones this includes a retransmission.
    fn transit_us(&self) -> u64 {
        self.min_latency_us * if self.is_in_zone() { 2 } else { 4 }
    }

    fn bytes_in(&self, time_us: u64) -> u64 {
        (u128::from(self.rate) * u128::from(time_us) / 1_000_000) as u64
    }

    fn max_reads(&self, limits: &WindowLimits) -> u32 {
        let in_transit = if self.is_in_zone() { 0 } else { self.bytes_in(self.transit_us()) / PIECE_BYTES };
        limits.reads_per_source.max(in_transit.min(limits.reads_per_remote_source.into()) as u32)
    }

    pub(crate) fn has_capacity(&self, limits: &WindowLimits) -> bool {
        let has_recovered = self.backoff_level == 0;
        self.reads_in_flight < self.max_reads(limits)
            && (self.reads_in_flight == 0
                || (has_recovered && self.bytes_in_flight < self.window_bytes(limits)))
    }

    pub(crate) fn start_read(&mut self, now: u64, bytes: u64, limits: &WindowLimits) {
        if self.reads_in_flight == 0 {
            self.sample_start_us = now;
            self.sample_bytes = 0;
            self.window_filled = false;
            self.last_delivery_us = now;
            self.idle_since_us = u64::MAX;
        }
        self.reads_in_flight += 1;
        self.bytes_in_flight += bytes;
        self.window_filled |= !self.has_capacity(limits);
    }

    /// Records the end of a read, successful or not.
    pub(crate) fn end_read(&mut self, now: u64, bytes: u64) {
        self.reads_in_flight -= 1;
        self.bytes_in_flight -= bytes;
        if self.reads_in_flight == 0 {
            self.idle_since_us = now;
        }
    }

    /// Updates the latency and the rate for a read that was requested at `started_us`.
    pub(crate) fn record_delivery(&mut self, now: u64, started_us: u64, bytes: u64) {
        let latency_us = now.saturating_sub(started_us).max(1);
        self.min_latency_us =
            if self.min_latency_us == 0 { latency_us } else { self.min_latency_us.min(latency_us) };
        self.latency_us = if self.latency_us == 0 {
            latency_us
        } else {
            self.latency_us - self.latency_us / 8 + latency_us / 8
        };
        self.last_delivery_us = now;
        self.delivered += bytes;
        self.backoff_level = 0;
        self.busy_level = 0;
        self.sample_bytes += bytes;
        let elapsed_us = now.saturating_sub(self.sample_start_us);
        if elapsed_us >= MIN_SAMPLE_US || self.rate == 0 {
            let sample = (u128::from(self.sample_bytes) * 1_000_000 / u128::from(elapsed_us.max(1))) as u64;
            // Lower the estimate only if the window was full. Otherwise the source may just have lacked
            // requests.
            if self.rate == 0 {
                self.rate = sample.max(1);
            } else if sample / 2 > self.rate && !self.is_in_zone() {
                // The window must keep ahead of the fabric's slow start.
                self.rate = self.rate.midpoint(sample);
            } else if sample > self.rate || self.window_filled {
                self.rate = (self.rate - self.rate / 4 + sample / 4).max(1);
            }
            self.sample_start_us = now;
            self.sample_bytes = 0;
            self.window_filled = false;
        }
    }

    /// Pauses the source with exponential backoff. It then gets one read at a time until it delivers again.
    pub(crate) fn back_off(&mut self, now: u64) {
        self.backoff_until_us = now + BACKOFF.delay_us(self.backoff_level);
        self.backoff_level = self.backoff_level.saturating_add(1);
        self.rate /= 2;
        self.latency_us = self.latency_us.max(STALLED_LATENCY_US);
    }
}
