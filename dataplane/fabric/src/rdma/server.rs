//! The serving side of a path: the peer's requests, and the memory that is leased to it.

#![forbid(unsafe_code)]

use std::collections::HashMap;
use std::time::{Duration, Instant};

use velo_object::NodeId;

use super::limits::READS_PER_PATH;
use super::message::{Grant, Message, ReadRequest};
use super::verbs::{LeaseMode, QueuePair, Span, Verbs};
use super::{RdmaCounters, RdmaOptions};
use crate::bits::set_bits;
use crate::pool::BUFFER_BYTES;
use crate::source::{DataSource, LoadRequest, LoadResponse, Loaded, LoadedBytes, RequestId};
use crate::{Bytes, PathId, ProtocolError, Refusal};

enum State {
    Vacant,
    /// Waiting for the data source.
    Loading,
    /// Waiting for a lease to be granted.
    Loaded(Loaded),
    /// The peer may read the buffer.
    Leased(Loaded),
    /// The buffer must be kept until the device confirms the revocation.
    Revoking(Loaded),
    /// A REFUSE is about to be sent.
    Refused(Refusal),
}

struct Slot {
    state: State,
    /// The number of the last read.
    read: u32,
    /// Arrival time of the REQUEST.
    requested_at: Instant,
    /// The expiry of the lease, and then the deadline of its revocation.
    deadline: Instant,
    /// Whether the peer has ended the read.
    ended: bool,
    /// The next request, which waits for the slot to become free.
    queued_request: Option<ReadRequest>,
}

/// Number of leases of each peer over all its paths, including closing ones.
pub(super) type LeaseCounts = HashMap<NodeId, u32>;

/// The parts of the fabric that a server needs.
pub(super) struct Context<'a> {
    pub(super) path: PathId,
    pub(super) peer: NodeId,
    pub(super) data_source: &'a mut dyn DataSource,
    pub(super) counters: &'a mut RdmaCounters,
    /// The worker's lease counter.
    pub(super) epoch: &'a mut u64,
    pub(super) leased: &'a mut LeaseCounts,
}

/// Serves the peer's reads on one path.
pub(super) struct Server {
    slots: [Slot; READS_PER_PATH],
    lease_mode: LeaseMode,
    lease: Duration,
    /// Timeout for the device to confirm a revocation.
    revoke_timeout: Duration,
    /// Maximum concurrent leases of the peer.
    max_leases: u32,
    /// The epoch of the last lease.
    last_epoch: u64,
    /// Slot masks: pending grants, pending refusals, pending revocations, and all leases that are not revoked
    /// yet.
    pending_grant: u64,
    pending_refuse: u64,
    pending_revoke: u64,
    leased: u64,
}

impl Server {
    pub(super) fn new(now: Instant, lease_mode: LeaseMode, options: &RdmaOptions) -> Self {
        let RdmaOptions { lease, stall_timeout: timeout, max_leased_bytes } = *options;
        let max_leases = (max_leased_bytes / BUFFER_BYTES as u64).clamp(1, u32::MAX.into()) as u32;
        let slot = || Slot {
            state: State::Vacant,
            read: 0,
            requested_at: now,
            deadline: now,
            ended: true,
            queued_request: None,
        };
        let slots = std::array::from_fn(|_| slot());
        Self {
            slots,
            lease_mode,
            lease,
            revoke_timeout: timeout,
            max_leases,
            last_epoch: 0,
            pending_grant: 0,
            pending_refuse: 0,
            pending_revoke: 0,
            leased: 0,
        }
    }

    pub(super) fn has_work(&self) -> bool {
        (self.pending_refuse | self.pending_revoke) != 0
    }

    /// Returns the epoch of the last lease, if another lease is pending. The path with the lowest epoch is
    /// served first.
    pub(super) fn pending_lease_epoch(&self) -> Option<u64> {
        (self.pending_grant != 0).then_some(self.last_epoch)
    }

    /// Handles a REQUEST.
    pub(super) fn handle_request(
        &mut self,
        now: Instant,
        request: &ReadRequest,
        context: &mut Context<'_>,
    ) -> Result<(), ProtocolError> {
        let index = usize::from(request.slot);
        let slot = &mut self.slots[index];
        if !slot.ended || slot.queued_request.is_some() {
            return Err(ProtocolError::TooManyReads { limit: READS_PER_PATH });
        }
        if matches!(slot.state, State::Vacant) {
            self.start_load(now, request, context);
        } else {
            slot.queued_request = Some(*request);
        }
        Ok(())
    }

    fn start_load(&mut self, now: Instant, request: &ReadRequest, context: &mut Context<'_>) {
        let index = usize::from(request.slot);
        let slot = &mut self.slots[index];
        (slot.state, slot.read, slot.requested_at, slot.ended) = (State::Loading, request.read, now, false);
        let id = RequestId { path: context.path, slot: request.slot, read: request.read };
        let ReadRequest { blob, read_kind, offset_bytes, len, .. } = *request;
        if context
            .data_source
            .request(LoadRequest { id, peer: context.peer, blob, read_kind, offset_bytes, len })
            .is_err()
        {
            self.queue_refusal(index, Refusal::Refused, context.counters);
        }
    }

    fn queue_refusal(&mut self, index: usize, reason: Refusal, counters: &mut RdmaCounters) {
        counters.fabric.reads_refused += 1;
        self.slots[index].state = State::Refused(reason);
        self.pending_refuse |= 1 << index;
    }

    /// Handles an END.
    pub(super) fn handle_end(&mut self, now: Instant, slot: u16, read: u32, context: &mut Context<'_>) {
        let index = usize::from(slot);
        let slot = &mut self.slots[index];
        // The END may cancel the request that waits for the slot.
        if slot.queued_request.take_if(|next| next.read == read).is_some() {
            return;
        }
        if slot.read != read || slot.ended {
            return;
        }
        slot.ended = true;
        match slot.state {
            // The memory tier has no window to revoke.
            State::Leased(Loaded { bytes: LoadedBytes::Exposed(_), .. }) => {
                self.free_slot(now, index, context)
            }
            State::Leased(_) => self.start_revocation(now, index),
            // A later response of the data source is dropped.
            State::Loading | State::Loaded(_) => self.free_slot(now, index, context),
            State::Vacant | State::Revoking(_) | State::Refused(_) => {}
        }
    }

    /// Schedules the revocation of a slot's lease.
    fn start_revocation(&mut self, now: Instant, index: usize) {
        let bit = 1 << index;
        if self.pending_revoke & bit == 0 {
            self.pending_revoke |= bit;
            self.slots[index].deadline = now + self.revoke_timeout;
        }
    }

    /// Frees a slot, and starts the request that waits for it.
    fn free_slot(&mut self, now: Instant, index: usize, context: &mut Context<'_>) {
        let slot = &mut self.slots[index];
        let id = RequestId { path: context.path, slot: index as u16, read: slot.read };
        let bit = 1u64 << index;
        if self.leased & bit != 0
            && let Some(leased) = context.leased.get_mut(&context.peer)
        {
            *leased -= 1;
            if *leased == 0 {
                context.leased.remove(&context.peer);
            }
        }
        for mask in
            [&mut self.pending_grant, &mut self.pending_refuse, &mut self.pending_revoke, &mut self.leased]
        {
            *mask &= !bit;
        }
        let state = std::mem::replace(&mut slot.state, State::Vacant);
        let next = slot.queued_request.take();
        if !matches!(state, State::Vacant) {
            drop(state);
            context.data_source.release(id);
        }
        if let Some(request) = next {
            self.start_load(now, &request, context);
        }
    }

    /// Handles a response of the data source, or drops it if its request has ended.
    pub(super) fn handle_load_response(&mut self, response: LoadResponse, counters: &mut RdmaCounters) {
        let index = usize::from(response.id.slot);
        let Some(slot) = self.slots.get_mut(index) else { return };
        if slot.read != response.id.read || !matches!(slot.state, State::Loading) {
            return;
        }
        match response.result {
            // Other memory is not registered with the device.
            Ok(loaded) if !matches!(loaded.bytes, LoadedBytes::Shared(_)) => {
                slot.state = State::Loaded(loaded);
                self.pending_grant |= 1 << index;
            }
            Ok(_) => self.queue_refusal(index, Refusal::Refused, counters),
            Err(reason) => self.queue_refusal(index, reason, counters),
        }
    }

    /// Handles the device's confirmation of a revocation.
    pub(super) fn handle_revoked(&mut self, now: Instant, tag: u32, context: &mut Context<'_>) {
        let index = tag as usize;
        if self.slots.get(index).is_some_and(|slot| matches!(slot.state, State::Revoking(_))) {
            context.counters.leases_revoked += 1;
            self.free_slot(now, index, context);
        }
    }

    /// Schedules the revocation of expired leases.
    ///
    /// # Errors
    /// Returns the reason if a lease can only be revoked by destroying the queue pair.
    pub(super) fn handle_timeout(
        &mut self,
        now: Instant,
        counters: &mut RdmaCounters,
    ) -> Result<(), &'static str> {
        for index in set_bits(self.leased) {
            if self.slots[index].deadline > now {
                continue;
            }
            if self.pending_revoke >> index & 1 == 1 || matches!(self.slots[index].state, State::Revoking(_))
            {
                counters.revocations_late += 1;
                return Err("the device did not confirm that it revoked a memory lease");
            }
            counters.leases_expired += 1;
            let is_exposed = matches!(
                self.slots[index].state,
                State::Leased(Loaded { bytes: LoadedBytes::Exposed(_), .. })
            );
            if is_exposed || self.lease_mode == LeaseMode::WholePool {
                return Err("the peer held memory beyond the end of its lease");
            }
            self.start_revocation(now, index);
        }
        Ok(())
    }

    pub(super) fn next_timeout(&self) -> Option<Instant> {
        set_bits(self.leased).map(|index| self.slots[index].deadline).min()
    }

    /// Posts as many revocations and refusals as the send queue accepts.
    pub(super) fn transmit(
        &mut self,
        now: Instant,
        qp: QueuePair,
        verbs: &mut dyn Verbs,
        context: &mut Context<'_>,
    ) {
        for index in set_bits(self.pending_revoke) {
            if !verbs.revoke(qp, index as u32) {
                return;
            }
            self.pending_revoke &= !(1 << index);
            let slot = &mut self.slots[index];
            slot.state = match std::mem::replace(&mut slot.state, State::Vacant) {
                State::Leased(loaded) => State::Revoking(loaded),
                other => other,
            };
        }
        for index in set_bits(self.pending_refuse) {
            let State::Refused(reason) = self.slots[index].state else { continue };
            let refuse = Message::Refuse { slot: index as u16, read: self.slots[index].read, reason };
            if !verbs.send(qp, refuse.encode().as_ref()) {
                return;
            }
            // The peer sends no END for a refused read.
            self.slots[index].ended = true;
            self.free_slot(now, index, context);
        }
    }

    /// Grants pending leases, as far as the send queue and the peer's quota allow.
    pub(super) fn grant_pending_leases(
        &mut self,
        now: Instant,
        qp: QueuePair,
        verbs: &mut dyn Verbs,
        context: &mut Context<'_>,
    ) {
        for index in set_bits(self.pending_grant) {
            if context.leased.get(&context.peer).is_some_and(|leased| *leased >= self.max_leases) {
                return;
            }
            let slot = &mut self.slots[index];
            let State::Loaded(Loaded { bytes, len, .. }) = &slot.state else { continue };
            let span = match bytes {
                LoadedBytes::Buffer(buffer) => verbs.grant_lease(qp, index as u32, buffer, *len),
                LoadedBytes::Exposed(exposed) => {
                    Some(Span { address: exposed.address, rkey: exposed.rkey, len: *len })
                }
                LoadedBytes::Shared(_) => continue,
            };
            let Some(span) = span else { return };
            // The REQUEST may have arrived after the start of this poll.
            let lease_start = now.max(slot.requested_at);
            let held = lease_start - slot.requested_at;
            let grant = Message::Grant(Grant {
                slot: index as u16,
                read: slot.read,
                span,
                lease_ms: self.lease.as_millis() as u32,
                held_us: u32::try_from(held.as_micros()).unwrap_or(u32::MAX),
                epoch: *context.epoch + 1,
            });
            let sent = verbs.send(qp, grant.encode().as_ref());
            if !sent && matches!(bytes, LoadedBytes::Exposed(_)) {
                return;
            }
            *context.epoch += 1;
            self.last_epoch = *context.epoch;
            *context.leased.entry(context.peer).or_default() += 1;
            let len = *len;
            slot.state = match std::mem::replace(&mut slot.state, State::Vacant) {
                State::Loaded(loaded) => State::Leased(loaded),
                other => other,
            };
            slot.deadline = lease_start + self.lease;
            self.pending_grant &= !(1 << index);
            self.leased |= 1 << index;
            if !sent {
                // The device should have reserved space for the GRANT. If not, revoke the lease. The reader
                // then times out.
                self.start_revocation(now, index);
                return;
            }
            context.counters.leases_granted += 1;
            context.counters.fabric.reads_served += 1;
            context.counters.fabric.payload_bytes_out += u64::from(len);
            context.data_source.sent(context.peer, len.into());
        }
    }

    /// Frees all slots without a lease, because the path is closing.
    pub(super) fn close(&mut self, now: Instant, context: &mut Context<'_>) {
        for index in 0..READS_PER_PATH {
            self.slots[index].queued_request = None;
            if !matches!(self.slots[index].state, State::Vacant | State::Leased(..) | State::Revoking(_)) {
                self.free_slot(now, index, context);
            }
        }
        (self.pending_grant, self.pending_refuse, self.pending_revoke) = (0, 0, 0);
    }

    /// Frees all slots after the queue pair was retired. If it could not be destroyed, the leased memory is
    /// leaked, because the peer can still read it.
    pub(super) fn release_all(&mut self, now: Instant, leaked: bool, context: &mut Context<'_>) {
        for index in 0..READS_PER_PATH {
            self.slots[index].queued_request = None;
            if let State::Leased(loaded) | State::Revoking(loaded) = &mut self.slots[index].state
                && leaked
            {
                std::mem::forget(std::mem::replace(&mut loaded.bytes, LoadedBytes::Shared(Bytes::new())));
            }
            self.free_slot(now, index, context);
        }
    }
}

#[cfg(test)]
mod tests;
