//! Handles failed reads and invalid data: retries pieces, and backs off from or bans sources.

use velo_object::NodeId;
use velo_pacing::Backoff;

use super::Planner;
use crate::action::{Accusation, Action, Blame, DropReason, Failure, Tag};
use crate::blob::{BlobSlot, HaveMap, Phase};
use crate::corruption::Severity;
use crate::requests::{NO_SOURCE, OUTBOARD, Request, RequestKind};
use crate::source::SourceSlot;

/// Number of refused or missing reads after which a holder is dropped.
const MAX_FAILURES: u8 = 8;
/// Delay before an outboard is requested from the same source again.
const OUTBOARD_RETRY_US: u64 = 1_000_000;
const REFUSED_RETRY: Backoff = Backoff::from_micros(100_000, 6_400_000);
const LOCAL_RETRY_US: u64 = 10_000;

impl Planner {
    /// Reports an outboard that is malformed, or has the wrong root or size. Returns `None` for an unknown
    /// tag or a repeat of the same fault.
    pub fn handle_bad_outboard(&mut self, now: u64, tag: Tag) -> Option<Blame> {
        let request = self.end_request(now, tag, true)?;
        self.counters.retries += 1;
        self.blobs.get_mut(request.slot)?.first_read_pending = false;
        self.blame(now, request.slot, request.node, Accusation::Outboard)
    }

    /// Reports that the unproven size of an outboard read exceeds this node's limit. Other sources are tried.
    pub fn handle_too_large(&mut self, now: u64, tag: Tag) {
        let Some(request) = self.end_request(now, tag, true) else { return };
        self.counters.retries += 1;
        if let Some(blob) = self.blobs.get_mut(request.slot) {
            blob.first_read_pending = false;
        }
        self.ban(now, request.slot, request.source, DropReason::TooLarge);
        self.wake_holders(now, request.slot);
    }

    /// Reports a piece or a hole that failed verification. Returns `None` for an unknown tag, a repeat of the
    /// same fault, or a false hole of a source that is already banned or removed.
    pub fn handle_bad_piece(&mut self, now: u64, tag: Tag) -> Option<Blame> {
        let request = self.end_request(now, tag, false)?;
        let Request { slot, node, index, .. } = request;
        self.counters.retries += 1;
        let blob = self.blobs.get(slot)?;
        let phase = blob.phase;
        let dropped = blob.banned.contains(&node) || request.source == NO_SOURCE;
        self.requeue(now, &request);
        match (request.kind, phase) {
            (RequestKind::Hole, _) if dropped => None,
            (_, Phase::Provisional(sender)) => {
                self.drop_outboard(now, slot);
                // Another source has announced the same size, so the fault is its own in any case.
                let accusation =
                    if node == sender { Accusation::Outboard } else { Accusation::Piece { index } };
                self.blame(now, slot, node, accusation)
            }
            (RequestKind::Hole, _) => self.blame(now, slot, node, Accusation::Hole { index }),
            _ => self.blame(now, slot, node, Accusation::Piece { index }),
        }
    }

    /// Reports a read that returned no data. It is retried, at another source if possible.
    pub fn handle_failed(&mut self, now: u64, tag: Tag, failure: Failure) {
        if let Some(request) = self.end_request(now, tag, false) {
            self.retry(now, &request, failure);
        }
    }

    /// Requeues a failed request, and penalises its source according to the failure.
    pub(super) fn retry(&mut self, now: u64, request: &Request, failure: Failure) {
        self.counters.retries += 1;
        self.requeue(now, request);
        match failure {
            Failure::Local => self.paused_until_us = now + LOCAL_RETRY_US,
            Failure::Busy => {
                self.counters.deferred += 1;
                if let Some(source) = self.sources.get_mut(request.source) {
                    source.mark_busy(now, self.throughput.zone_latency_us());
                }
                self.sources.reschedule(now, request.source);
            }
            Failure::Stalled | Failure::PathClosed => {
                // One lost path or stall fails many reads, but counts once.
                if let Some(source) =
                    self.sources.get_mut(request.source).filter(|source| source.is_usable(now))
                {
                    self.counters.stalls += u64::from(failure == Failure::Stalled);
                    source.back_off(now);
                    self.picker.invalidate_assignments();
                }
                self.sources.reschedule(now, request.source);
                self.try_other_outboard(now, request);
            }
            Failure::NotHere | Failure::Refused => {
                self.count_refusal(now, request, failure);
                self.try_other_outboard(now, request);
            }
        }
        self.wake_holders(now, request.slot);
    }

    /// Requeues all reads of a source whose data has not arrived. `cancel` emits actions that cancel them.
    pub(super) fn retry_reads_of(&mut self, now: u64, source: SourceSlot, cancel: bool) {
        for tag in self.requests.tags_where(|request| request.source == source && request.awaits_data()) {
            let ended = if cancel { self.cancel(now, tag) } else { self.end_request(now, tag, false) };
            let Some(request) = ended else { continue };
            self.counters.retries += 1;
            self.requeue(now, &request);
            self.try_other_outboard(now, &request);
        }
    }

    /// Makes the item of an ended request available again, unless another request covers it.
    fn requeue(&mut self, now: u64, &Request { slot, index, kind, .. }: &Request) {
        let covered = !self.requests.tags_of_piece(slot, index).is_empty();
        let Some(blob) = self.blobs.get_mut(slot) else { return };
        if kind == RequestKind::Outboard || blob.phase == Phase::Unsized {
            blob.first_read_pending = covered;
            return self.wake_holders(now, slot);
        }
        if covered || blob.verified.contains(index) || !blob.unrequested.insert(index) {
            return;
        }
        blob.from_seeds.insert(index);
        if matches!(blob.phase, Phase::Provisional(sender) if self.sources.slot_of(&sender).is_none()) {
            return self.drop_outboard(now, slot);
        }
        if let (RequestKind::Hole, Some(holes)) = (kind, &mut blob.holes) {
            holes.remove(index);
        }
        self.wake_holders(now, slot);
    }

    /// Lets other sources go first if a request for an outboard, or for the piece that proves it, has failed.
    fn try_other_outboard(&mut self, now: u64, request: &Request) {
        let Some(blob) = self.blobs.get_mut(request.slot) else { return };
        if !blob.is_provisional() && request.kind != RequestKind::Outboard {
            return;
        }
        if let Some(holder) = blob.holder_mut(request.source) {
            holder.outboard_not_before_us = now + OUTBOARD_RETRY_US;
            self.blobs.mark_blocked(request.slot);
        }
        self.drop_outboard(now, request.slot);
    }

    /// Restarts a blob without its outboard, if that is provisional.
    pub(super) fn drop_outboard(&mut self, now: u64, slot: BlobSlot) {
        let Some(blob) = self.blobs.get(slot).filter(|blob| blob.is_provisional()) else { return };
        self.actions.push_back(Action::OutboardDropped { blob: blob.id });
        self.cancel_blob_requests(now, slot);
        if let Some(blob) = self.blobs.get_mut(slot) {
            blob.clear_size();
            blob.first_read_pending = false;
        }
        self.wake_holders(now, slot);
    }

    fn count_refusal(&mut self, now: u64, request: &Request, failure: Failure) {
        let Some(blob) = self.blobs.get_mut(request.slot) else { return };
        let id = blob.id;
        let Some(holder) = blob.holder_mut(request.source) else { return };
        holder.failures = holder.failures.saturating_add(1);
        let lacks_piece = failure == Failure::NotHere && request.kind == RequestKind::Piece;
        if holder.failures >= MAX_FAILURES || (lacks_piece && !matches!(holder.map, HaveMap::Partial(_))) {
            self.remove_holder(now, request.slot, request.source);
            self.actions.push_back(Action::Drop {
                node: request.node,
                blob: id,
                reason: DropReason::Refused,
            });
            self.picker.invalidate_assignments();
        } else if failure == Failure::Refused {
            holder.not_before_us = now + REFUSED_RETRY.delay_us(holder.failures.into());
            self.blobs.mark_blocked(request.slot);
        } else if lacks_piece && let HaveMap::Partial(bits) = &mut holder.map {
            bits.remove(request.index);
        }
    }

    pub(super) fn remove_holder(&mut self, now: u64, slot: BlobSlot, source: SourceSlot) {
        let Some(phase) = self.blobs.remove_holder(slot, source, self.picker.epoch(), &mut self.sources)
        else {
            return;
        };
        let sent_outboard =
            self.sources.get(source).is_some_and(|source| phase == Phase::Provisional(source.node));
        // If the last piece has arrived, keep the outboard: verifying that piece will confirm or reject it.
        if sent_outboard && !self.requests.iter().any(|request| request.slot == slot && request.arrived) {
            self.drop_outboard(now, slot);
        }
        self.sources.reschedule(now, source);
    }

    /// Pauses or bans a source that sent invalid data. Returns `None` for a repeat of the same fault.
    fn blame(&mut self, now: u64, slot: BlobSlot, node: NodeId, accusation: Accusation) -> Option<Blame> {
        let blob = self.blobs.get_mut(slot)?;
        let id = blob.id;
        let verified = blob.verified.count();
        let (severity, reason) = match accusation {
            Accusation::Piece { index } => {
                (blob.corruption.record(now, node, index, verified), DropReason::BadPiece)
            }
            Accusation::Outboard => {
                (blob.corruption.record(now, node, OUTBOARD, verified), DropReason::BadOutboard)
            }
            // No disk or network fault explains a false hole.
            Accusation::Hole { .. } => (Severity::Ban, DropReason::BadPiece),
        };
        let source = self.sources.slot_of(&node);
        if severity != Severity::Repeated {
            self.counters.accusations += 1;
            if let Some(source) = source.and_then(|source| self.sources.get_mut(source)) {
                source.accusations += 1;
            }
        }
        match (severity, source) {
            (Severity::Ban, Some(source)) => self.ban(now, slot, source, reason),
            (Severity::Ban, None) => {
                // The source has been removed. The ban applies if it returns.
                if !blob.banned.contains(&node) {
                    blob.banned.push(node);
                }
                self.actions.push_back(Action::Drop { node, blob: id, reason });
            }
            (_, Some(source)) => {
                let until_us = blob.corruption.backoff_until(&node);
                if let Some(holder) = blob.holder_mut(source) {
                    holder.not_before_us = holder.not_before_us.max(until_us);
                }
                self.cancel_holder_reads(now, slot, source);
                self.blobs.mark_blocked(slot);
                self.picker.invalidate_assignments();
            }
            (_, None) => {}
        }
        self.wake_holders(now, slot);
        (severity != Severity::Repeated).then_some(Blame { node, blob: id, accusation })
    }

    /// Stops using a source for a blob, whatever it announces later.
    pub(super) fn ban(&mut self, now: u64, slot: BlobSlot, source: SourceSlot, reason: DropReason) {
        let Some(node) = self.sources.get(source).map(|source| source.node) else { return };
        let Some(blob) = self.blobs.get_mut(slot).filter(|blob| !blob.banned.contains(&node)) else { return };
        blob.banned.push(node);
        // A wrong size in an outboard has been reported already.
        if reason != DropReason::WrongSize || !blob.corruption.items(&node).contains(&OUTBOARD) {
            self.actions.push_back(Action::Drop { node, blob: blob.id, reason });
        }
        self.cancel_holder_reads(now, slot, source);
        self.remove_holder(now, slot, source);
        self.picker.invalidate_assignments();
    }

    fn cancel_holder_reads(&mut self, now: u64, slot: BlobSlot, source: SourceSlot) {
        let matches =
            |request: &Request| request.slot == slot && request.source == source && request.awaits_data();
        for tag in self.requests.tags_where(matches) {
            if let Some(request) = self.cancel(now, tag) {
                self.requeue(now, &request);
            }
        }
    }
}
