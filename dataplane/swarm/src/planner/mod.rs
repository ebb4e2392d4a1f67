//! [`Planner`]: coordinates the tables of blobs, sources and requests.
//!
//! This file adds and removes blobs and sources, and starts and ends requests. `events` handles announcements
//! and results, `recovery` handles failures, and `timers` has the periodic work.

#[cfg(test)]
mod cost;
mod events;
mod recovery;
#[cfg(test)]
mod tests;
mod timers;

use std::collections::VecDeque;
use std::ops::Range;

use velo_object::{BlobId, NodeId, Outboard, PIECE_BYTES};

use crate::action::{
    Action, BlobSpec, Counters, Known, Limits, Progress, SourceInfo, SourceStatus, Tag, Usage,
};
use crate::announcements::Pace;
use crate::awaited::Awaited;
use crate::blob::{Blob, BlobSlot, DeviceId, HaveMap, Holder, Phase};
use crate::blob_table::BlobTable;
use crate::credit::Credit;
use crate::devices::DeviceShares;
use crate::neighbours::Gateways;
use crate::picker::{Pick, Picker};
use crate::rate_limit::{RateLimiter, Rates};
use crate::requests::{NO_SOURCE, Request, RequestKind, Requests};
use crate::runs::{self, Run};
use crate::source::{Source, SourceSlot, WindowLimits};
use crate::source_table::SourceTable;
use crate::throughput::Throughput;
use crate::urgent::UrgentPieces;

/// Up to this number of sources, coordination costs too little to be worth saving.
const FEW_SOURCES: usize = 6;

/// Decides which piece to read next from which source. The crate documentation has the order of calls.
#[derive(Debug)]
pub struct Planner {
    local_node: NodeId,
    limits: Limits,
    blobs: BlobTable,
    sources: SourceTable,
    requests: Requests,
    devices: DeviceShares,
    run: Option<Run>,
    is_overloaded: bool,
    picker: Picker,
    urgent: UrgentPieces,
    limiter: RateLimiter,
    credit: Credit,
    throughput: Throughput,
    /// Actions caused by events and timers. [`Self::poll`] returns them before any new read.
    actions: VecDeque<Action>,
    next_tick_us: u64,
    /// End of the pause after a local failure, or 0.
    paused_until_us: u64,
    counters: Counters,
}

impl Planner {
    /// Creates a planner for the node `local_node`. `seed` determines its random choices.
    pub fn new(local_node: NodeId, limits: Limits, seed: u64) -> Self {
        let window = WindowLimits {
            reads_per_source: limits.reads_per_source,
            reads_per_remote_source: limits.reads_per_remote_source,
            pipeline_us: limits.pipeline_us,
            queued_us: limits.queued_us,
        };
        Self {
            local_node,
            blobs: BlobTable::default(),
            sources: SourceTable::new(window),
            requests: Requests::default(),
            devices: DeviceShares::new(limits.bytes_in_flight),
            run: None,
            is_overloaded: false,
            picker: Picker::new(&local_node, seed),
            urgent: UrgentPieces::default(),
            limiter: RateLimiter::new(limits.rates),
            credit: Credit::default(),
            throughput: Throughput::default(),
            actions: VecDeque::new(),
            next_tick_us: 0,
            paused_until_us: 0,
            counters: Counters::default(),
            limits,
        }
    }

    /// Adds a wanted blob. Returns false if [`Limits::blobs`] is reached, or if the blob is known already. A
    /// known blob's priority is raised to that of `spec`.
    ///
    /// Earlier announcements for the blob were ignored, so request the have-maps after this call.
    pub fn add_blob(&mut self, now: u64, spec: BlobSpec) -> bool {
        if let Some(slot) = self.blobs.slot_of(&spec.blob) {
            self.blobs.raise_priority(slot, spec.priority, &mut self.sources);
            return false;
        }
        if self.blobs.len() >= self.limits.blobs {
            return false;
        }
        let slot = self.blobs.insert(&spec, self.picker.random_for(&spec.blob), self.picker.epoch());
        self.devices.add_blob(0);
        if self.blobs.unfinished() == 1 {
            self.next_tick_us = now;
        }
        // The empty blob needs no source.
        let is_empty = matches!(spec.known, Known::Size(0) | Known::Outboard(0));
        if is_empty && self.blobs.get(slot).is_some_and(|blob| !blob.unrequested.is_empty()) {
            let action = self.start_request(now, slot, NO_SOURCE, Pick::hole(0, 0));
            self.actions.extend(action);
        }
        self.finish_if_complete(slot);
        true
    }

    /// Sets the zone's gateways for a blob. By default every node is one.
    pub fn set_gateways(&mut self, now: u64, blob: &BlobId, gateways: Gateways) {
        let Some(slot) = self.blobs.slot_of(blob) else { return };
        if let Some(blob) = self.blobs.get_mut(slot).filter(|blob| blob.gateways != gateways) {
            blob.gateways = gateways;
            self.picker.invalidate_assignments();
            self.wake_holders(now, slot);
        }
    }

    /// Sets the device that a blob is written to. It is 0 at first.
    pub fn set_device(&mut self, blob: &BlobId, device: DeviceId) {
        if let Some(blob) = self.blobs.slot_of(blob).and_then(|slot| self.blobs.get_mut(slot)) {
            self.devices.remove_blob(std::mem::replace(&mut blob.device, device));
            self.devices.add_blob(device);
        }
    }

    /// Replaces the devices that complete no writes. Their blobs get no reads.
    pub fn set_stalled_devices(&mut self, devices: Vec<DeviceId>) {
        self.devices.set_stalled(&devices);
    }

    /// Sets whether this node's threads wait for processors. Seeds then get no reads that neighbours could serve.
    pub fn set_overloaded(&mut self, is_overloaded: bool) {
        self.is_overloaded = is_overloaded && self.sources.len() > FEW_SOURCES;
    }

    /// Whether this node is overloaded, and is part of a swarm.
    pub fn is_overloaded(&self) -> bool {
        self.is_overloaded
    }

    /// Whether no further read can start before one has ended, so that announcements can wait.
    pub fn is_saturated(&self) -> bool {
        !self.requests.is_empty() && !self.devices.allows_any()
    }

    /// Returns the pace for this node's announcements. If it is short of pieces, its neighbours probably are too.
    pub fn pace(&self) -> Pace {
        let is_supplied = self.requests.any_from_neighbours() && !self.urgent.has_readers();
        match is_supplied && self.sources.len() > FEW_SOURCES {
            true if self.is_overloaded => Pace::OVERLOADED,
            true => Pace::SUPPLIED,
            false => Pace::IMMEDIATE,
        }
    }

    /// Whether a source has announced a piece.
    pub fn source_has(&self, node: &NodeId, blob: &BlobId, index: u64) -> bool {
        let holder = self.locate(node, blob).and_then(|(slot, source)| self.blobs.get(slot)?.holder(source));
        holder.is_some_and(|holder| holder.has(index))
    }

    /// Whether an outstanding read brings its piece into this zone's swarm.
    pub fn is_first_copy(&self, tag: Tag) -> bool {
        self.requests.get(tag).is_none_or(|request| !request.is_from_neighbour)
    }

    /// Marks pieces that a reader is blocked on. The blob may be added later.
    pub fn prioritize(&mut self, now: u64, blob: &BlobId, pieces: Range<u64>) {
        self.urgent.add(now, blob, pieces);
        self.sources.window.pipeline_us = self.urgent.pipeline_us(self.limits.pipeline_us);
        if let Some(slot) = self.blobs.slot_of(blob) {
            self.wake_holders(now, slot);
        }
    }

    /// Limits the reads of a blob to the pieces of [`Self::want`], or lifts that limit.
    pub fn set_restricted(&mut self, now: u64, blob: &BlobId, is_restricted: bool) {
        let Some(slot) = self.blobs.slot_of(blob) else { return };
        match self.blobs.get_mut(slot) {
            Some(blob) if is_restricted => blob.restrict(),
            Some(blob) if blob.restriction.is_some() => {
                blob.lift_restriction();
                self.wake_holders(now, slot);
            }
            _ => {}
        }
    }

    /// Allows reads of these pieces of a restricted blob.
    pub fn want(&mut self, now: u64, blob: &BlobId, pieces: impl IntoIterator<Item = Range<u64>>) {
        let Some(slot) = self.blobs.slot_of(blob) else { return };
        let Some(blob) = self.blobs.get_mut(slot) else { return };
        let before = blob.unrequested.count();
        pieces.into_iter().for_each(|pieces| blob.want(pieces));
        if blob.unrequested.count() > before {
            self.wake_holders(now, slot);
        }
    }

    /// Returns whether a restricted blob has all its wanted pieces.
    pub fn has_wanted_pieces(&self, blob: &BlobId) -> bool {
        self.blobs.slot_of(blob).and_then(|slot| self.blobs.get(slot)).is_some_and(|blob| {
            blob.restriction.is_some()
                && blob.phase == Phase::Open
                && blob.in_flight == 0
                && !blob.needs_reads()
        })
    }

    /// Removes a blob that is committed or no longer wanted, and cancels its reads.
    pub fn remove_blob(&mut self, now: u64, blob: &BlobId) {
        if let Some(slot) = self.blobs.slot_of(blob) {
            self.cancel_blob_requests(now, slot);
            self.blobs.get(slot).inspect(|blob| self.devices.remove_blob(blob.device));
            self.blobs.remove(now, slot, &mut self.sources);
        }
    }

    /// Adds a source, or updates its `info`. Returns false for this node itself, or if [`Limits::sources`] is
    /// reached.
    pub fn add_source(&mut self, now: u64, node: NodeId, info: SourceInfo) -> bool {
        if let Some(source) = self.sources.slot_of(&node).and_then(|slot| self.sources.get_mut(slot)) {
            source.info = info;
            self.picker.invalidate_assignments();
            return true;
        }
        if self.sources.len() >= self.limits.sources || node == self.local_node {
            return false;
        }
        self.sources.insert(Source::new(now, node, info));
        true
    }

    /// Sets the remote zones that a source's pieces cross, nearest first and ending with its own. Each adds
    /// to its distance.
    pub fn set_route(&mut self, node: &NodeId, route: Vec<String>) {
        if let Some(source) = self.sources.slot_of(node).and_then(|slot| self.sources.get_mut(slot)) {
            if !route.is_empty() {
                source.info.distance = u8::try_from(route.len() + 1).unwrap_or(u8::MAX);
            }
            source.route = route;
        }
    }

    /// Makes reads from or through a zone depend on [`Self::handle_credit`].
    pub fn limit_zone(&mut self, zone: &str) {
        self.credit.limit(zone);
    }

    /// Returns the zones that have run out of credit. Each needs one call of [`Self::handle_credit`].
    pub fn take_credit_requests(&mut self) -> Vec<String> {
        std::mem::take(&mut self.credit.requests)
    }

    /// Allows further bytes from a limited zone.
    pub fn handle_credit(&mut self, now: u64, zone: &str, bytes: u64) {
        self.credit.grant(zone, bytes);
        self.resume_credit_waiters(now);
    }

    /// Replaces the download rates, and lifts the limits of all zones.
    pub fn reset_limits(&mut self, now: u64, rates: Rates) {
        self.limiter = RateLimiter::new(rates);
        self.credit = Credit::default();
        self.resume_credit_waiters(now);
    }

    fn resume_credit_waiters(&mut self, now: u64) {
        for slot in self.sources.slots() {
            if let Some(source) = self.sources.get_mut(slot).filter(|source| source.awaits_credit) {
                source.awaits_credit = false;
                // The wait is no reason to take over the pieces of other pullers.
                source.idle_since_us = source.idle_since_us.max(now);
                self.sources.reschedule(now, slot);
            }
        }
    }

    /// Cancels a source's reads whose data has not arrived. They are planned again.
    pub fn cancel_reads_from(&mut self, now: u64, node: &NodeId) {
        if let Some(source) = self.sources.slot_of(node) {
            self.retry_reads_of(now, source, true);
        }
    }

    /// Removes a source and its have-maps. Its pending reads are planned again, without [`Action::Cancel`].
    pub fn remove_source(&mut self, now: u64, node: &NodeId) {
        let Some(source) = self.sources.start_removal(node) else { return };
        self.retry_reads_of(now, source, false);
        for slot in self.blobs.slots() {
            self.remove_holder(now, slot, source);
        }
        self.sources.remove(source);
        self.picker.invalidate_assignments();
        self.requests.detach_source(source);
    }

    /// Returns a blob's progress, or `None` for an unknown blob. Takes time proportional to its holders.
    pub fn progress(&self, blob: &BlobId) -> Option<Progress> {
        let blob = self.blobs.get(self.blobs.slot_of(blob)?)?;
        let only_corrupt = |holder: &Holder| {
            self.sources.get(holder.source).is_some_and(|source| blob.has_only_corrupt(&source.node))
        };
        // A puller with no more pieces than this node is useless, unless the outboard is missing.
        let is_useful = |holder: &Holder| match &holder.map {
            HaveMap::Empty => false,
            HaveMap::Partial(bits) if blob.phase == Phase::Open && blob.in_flight == 0 => {
                blob.unrequested.is_empty() || blob.unrequested.next_common(bits, None, 0).is_some()
            }
            HaveMap::Partial(_) | HaveMap::Full => true,
        };
        Some(Progress {
            size_bytes: blob.size,
            pieces: blob.verified.len(),
            verified: blob.verified.count(),
            in_flight: blob.in_flight,
            sources: blob.holders.iter().filter(|holder| is_useful(holder) && !only_corrupt(holder)).count()
                as u32,
            provisional: blob.is_provisional(),
        })
    }

    /// Returns the blobs for which this node may try a server. A configured limit rules that out.
    pub fn awaited(&self, now: u64) -> impl Iterator<Item = Awaited> {
        let unlimited = self.blobs.iter().filter(|blob| !self.limiter.is_limited(blob.sort_key));
        unlimited.filter_map(move |blob| Awaited::of(now, blob, self.local_node, &self.sources, &self.credit))
    }

    /// Returns the statistics of all sources.
    pub fn sources(&self) -> impl Iterator<Item = SourceStatus> + '_ {
        self.sources.iter().map(|source| SourceStatus {
            node: source.node,
            distance: source.info.distance,
            in_flight: source.reads_in_flight,
            bytes_per_s: source.rate,
            delivered_bytes: source.delivered,
            accusations: source.accusations,
        })
    }

    /// Returns a source's smoothed rate in bytes per second, or 0 if it is unknown.
    pub fn rate_of(&self, node: &NodeId) -> u64 {
        self.sources.slot_of(node).and_then(|slot| self.sources.get(slot)).map_or(0, |source| source.rate)
    }

    /// Returns the current resource usage. Visits all have-maps.
    pub fn usage(&self) -> Usage {
        let mut words = vec![0; self.sources.slots().len()];
        for holder in self.blobs.iter().flat_map(|blob| &blob.holders) {
            words[holder.source as usize] += holder.heap_words();
        }
        Usage {
            bytes_in_flight: self.devices.total_bytes(),
            reads_per_source: self.sources.iter().map(|source| source.reads_in_flight).max().unwrap_or(0),
            sources: self.sources.len(),
            map_words_per_source: words.into_iter().max().unwrap_or(0),
        }
    }

    /// Returns the cumulative counters.
    pub fn counters(&self) -> Counters {
        Counters { fallback_reads: self.picker.fallback_reads(), ..self.counters }
    }

    /// Returns the time at which to poll even without an event, or `None` if the planner is idle.
    pub fn next_deadline(&self) -> Option<u64> {
        let busy = self.blobs.unfinished() > 0 || !self.requests.is_empty();
        let resume_at = if self.paused_until_us > 0 { self.paused_until_us } else { u64::MAX };
        busy.then(|| self.next_tick_us.min(resume_at))
    }

    /// Returns the next action, or `None` if there is none before the next event or
    /// [`Planner::next_deadline`].
    pub fn poll(&mut self, now: u64) -> Option<Action> {
        if self.actions.is_empty() && now >= self.next_tick_us {
            self.tick(now);
        }
        if let Some(action) = self.actions.pop_front() {
            return Some(action);
        }
        if now < self.paused_until_us {
            return None;
        }
        self.paused_until_us = 0;
        self.limiter.refill(now);
        if let Some((slot, source, index)) = self.blobs.next_hole(&self.devices) {
            let size = self.blobs.get(slot)?.pieces().size_bytes();
            return self.start_request(now, slot, source, Pick::hole(index, size));
        }
        let budget = self
            .throughput
            .budget_bytes(self.urgent.has_readers(), self.limits.queued_us)
            .min(self.limits.bytes_in_flight);
        self.devices.budget_bytes = budget;
        if !self.devices.allows_any() {
            return None;
        }
        if self.urgent.is_empty()
            && !self.sources.any_preferred()
            && let Some(action) = self.continue_run(now)
        {
            return Some(action);
        }
        loop {
            let source = self.sources.pick(now)?;
            if !self.credit.allows(self.sources.route(source)) {
                self.credit.request(self.sources.route(source));
                self.sources.get_mut(source)?.awaits_credit = true;
            } else if let Some((slot, pick)) = self.pick_for(now, source) {
                if pick.kind == RequestKind::Piece && !self.blobs.is_seed(slot, source) {
                    self.run = Some(Run::after(
                        source,
                        slot,
                        pick.index,
                        runs::length(self.throughput.bytes_per_s(), budget),
                    ));
                }

                return self.start_request(now, slot, source, pick);
            }
            // Any blobs left in its ready set are rate limited or lack buffers. The next tick reschedules the source.
            self.sources.unschedule(source);
        }
    }

    fn continue_run(&mut self, now: u64) -> Option<Action> {
        let mut run = self.run.take()?;
        let source = self.sources.get(run.source).filter(|source| self.sources.can_take_read(now, source))?;
        let blob = self
            .blobs
            .get(run.slot)
            .filter(|blob| self.limiter.allows(blob.sort_key) && self.devices.allows(blob.device))?;
        let pick = Pick::piece(run.next_piece(now, blob, source)?, blob.pieces().size_bytes());
        let action = self.start_request(now, run.slot, run.source, pick);
        self.run = Some(run);
        action
    }

    fn pick_for(&mut self, now: u64, source: SourceSlot) -> Option<(BlobSlot, Pick)> {
        let parallel_blobs =
            self.throughput.parallel_blobs(self.sources.get(source)?.rate).min(self.limits.writers);
        let Self { blobs, sources, picker, urgent, limiter, devices, .. } = self;
        let may_read = |blob: &Blob| limiter.allows(blob.sort_key) && devices.allows(blob.device);
        if let Some(picked) = urgent.pick(now, source, blobs, sources, picker, may_read) {
            return Some(picked);
        }
        loop {
            let has_room = |slot| blobs.get(slot).is_some_and(|blob| devices.allows(blob.device));
            let slot = sources.get(source)?.first_ready(limiter, has_room)?;
            let slot = blobs.least_busy(sources.get(source)?, slot, parallel_blobs);
            let blob = blobs.get_mut(slot)?;
            match picker.pick(now, blob, source, sources) {
                Some(pick) => return Some((slot, pick)),
                None => blobs.park(now, slot, source, sources),
            }
        }
    }

    /// Records a request in all tables, and returns its action.
    fn start_request(
        &mut self,
        now: u64,
        slot: BlobSlot,
        source: SourceSlot,
        Pick { kind, index, size }: Pick,
    ) -> Option<Action> {
        let blob = self.blobs.get_mut(slot)?;
        let node = self.sources.get(source).map_or(self.local_node, |source| source.node);
        let piece_len = || (size - index * PIECE_BYTES).min(PIECE_BYTES) as u32;
        let bytes = match kind {
            RequestKind::Outboard => Outboard::encoded_bytes(size),
            RequestKind::Piece => u64::from(piece_len()),
            RequestKind::Hole => 0,
        };
        let is_from_neighbour = blob.holder(source).is_some_and(|holder| holder.is_puller)
            && self.sources.get(source).is_some_and(Source::is_in_zone);
        self.devices.take(blob.device, kind, bytes);
        let request = Request {
            slot,
            index,
            source,
            node,
            kind,
            size,
            bytes,
            started_us: now,
            device: blob.device,
            is_from_neighbour,
            arrived: false,
        };
        let tag = self.requests.insert(request);
        blob.first_read_pending |= kind == RequestKind::Outboard || blob.phase == Phase::Unsized;
        blob.in_flight += 1;
        blob.reserve_piece(index);
        self.limiter.spend(blob.sort_key, bytes);
        self.credit.spend(self.sources.route(source), bytes);
        if kind != RequestKind::Hole {
            self.sources.start_read(now, source, bytes);
        }
        let blob = blob.id;
        Some(match kind {
            RequestKind::Outboard => Action::ReadOutboard { tag, node, blob, size_bytes: size, bytes },
            RequestKind::Piece => Action::ReadPiece { tag, node, blob, index, len: piece_len() },
            RequestKind::Hole => Action::CheckHole { tag, blob, index, len: piece_len() },
        })
    }

    /// Removes a request from all tables. `delivered` means that its data has arrived, even if that was not
    /// reported before.
    fn end_request(&mut self, now: u64, tag: Tag, delivered: bool) -> Option<Request> {
        let request = self.requests.remove(tag)?;
        self.devices.release(request.device, request.kind, request.bytes);
        if let Some(blob) = self.blobs.get_mut(request.slot) {
            blob.in_flight -= 1;
            if !delivered && !request.arrived {
                self.limiter.refund(blob.sort_key, request.bytes);
                self.credit.refund(self.sources.route(request.source), request.bytes);
            }
        }
        if request.awaits_data() {
            self.release_source(now, &request, delivered);
        } else if request.kind != RequestKind::Hole {
            self.sources.reschedule(now, request.source);
        }
        Some(request)
    }

    /// Frees a read's share of its source's window.
    fn release_source(&mut self, now: u64, request: &Request, delivered: bool) {
        if let Some(source) = self.sources.get_mut(request.source) {
            source.end_read(now, request.bytes);
            if delivered {
                source.record_delivery(now, request.started_us, request.bytes);
            }
        }
        self.sources.reschedule(now, request.source);
    }

    /// Ends a request, with an [`Action::Cancel`] if its data has not arrived.
    fn cancel(&mut self, now: u64, tag: Tag) -> Option<Request> {
        let request = self.end_request(now, tag, false)?;
        if request.awaits_data() {
            self.actions.push_back(Action::Cancel { tag, node: request.node });
            self.requests.remember_cancelled(tag);
        }
        Some(request)
    }

    fn cancel_blob_requests(&mut self, now: u64, slot: BlobSlot) {
        for tag in self.requests.tags_where(|request| request.slot == slot) {
            self.cancel(now, tag);
        }
    }

    fn wake_holders(&mut self, now: u64, slot: BlobSlot) {
        self.blobs.wake_all(now, slot, &mut self.sources);
    }

    fn finish_if_complete(&mut self, slot: BlobSlot) {
        if let Some(blob) = self.blobs.finish_if_complete(slot, &mut self.sources) {
            self.actions.push_back(Action::BlobReady { blob });
        }
    }
}
