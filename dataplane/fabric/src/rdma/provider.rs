//! The providing side of a path: the peer's requests, and the memory that is leased to it.

#![forbid(unsafe_code)]

use std::collections::HashMap;
use std::time::{Duration, Instant};

use velo_object::NodeId;

use super::limits::READS_PER_PATH;
use super::message::{AskMessage, Grant, Message};
use super::verbs::{Lending, QueuePair, Verbs};
use super::{RdmaCounters, RdmaOptions};
use crate::bits::set_bits;
use crate::pool::BUFFER_BYTES;
use crate::supply::{Answer, Ask, Loaded, LoadedBytes, ServeId, Supply};
use crate::{PathId, ProtocolError, Refusal};

enum State {
    Vacant,
    /// Waiting for the data source.
    Loading,
    /// Waiting for a lease to be granted.
    Loaded(Loaded),
    /// The peer may read the buffer.
    Lent(Loaded),
    /// The buffer must be kept until the device confirms the revocation.
    Revoking(Loaded),
    /// A REFUSE is about to be sent.
    Refused(Refusal),
}

struct Slot {
    state: State,
    /// The number of the last read.
    read: u32,
    /// Arrival time of the ASK.
    asked: Instant,
    /// The expiry of the lease, and then the deadline of its revocation.
    due: Instant,
    /// Whether the peer has ended the read.
    ended: bool,
    /// The next request, which waits for the slot to become free.
    next: Option<AskMessage>,
}

/// Number of leases of each peer over all its paths, including closing ones.
pub(super) type Lent = HashMap<NodeId, u32>;

/// The parts of the fabric that a provider needs.
pub(super) struct Desk<'a> {
    pub(super) path: PathId,
    pub(super) peer: NodeId,
    pub(super) supply: &'a mut dyn Supply,
    pub(super) counters: &'a mut RdmaCounters,
    /// The worker's lease counter.
    pub(super) epoch: &'a mut u64,
    pub(super) lent: &'a mut Lent,
}

/// Serves the peer's reads on one path.
pub(super) struct Provider {
    slots: [Slot; READS_PER_PATH],
    lending: Lending,
    lease: Duration,
    /// Timeout for the device to confirm a revocation.
    patience: Duration,
    /// Maximum concurrent leases of the peer.
    lent_max: u32,
    /// The epoch of the last lease.
    last: u64,
    /// Slot masks: pending grants, pending refusals, pending revocations, and all leases that are not revoked
    /// yet.
    lend: u64,
    refuse: u64,
    revoke: u64,
    lent: u64,
}

impl Provider {
    pub(super) fn new(now: Instant, lending: Lending, options: &RdmaOptions) -> Self {
        let RdmaOptions { lease, stall_timeout: timeout, lent_max_bytes } = *options;
        let lent_max = (lent_max_bytes / BUFFER_BYTES as u64).clamp(1, u32::MAX.into()) as u32;
        let slot = || Slot { state: State::Vacant, read: 0, asked: now, due: now, ended: true, next: None };
        let slots = std::array::from_fn(|_| slot());
        Self {
            slots,
            lending,
            lease,
            patience: timeout,
            lent_max,
            last: 0,
            lend: 0,
            refuse: 0,
            revoke: 0,
            lent: 0,
        }
    }

    pub(super) fn has_work(&self) -> bool {
        (self.refuse | self.revoke) != 0
    }

    /// Returns the epoch of the last lease, if another lease is pending. The path with the lowest epoch is
    /// served first.
    pub(super) fn waits_since(&self) -> Option<u64> {
        (self.lend != 0).then_some(self.last)
    }

    /// Handles an ASK.
    pub(super) fn ask(
        &mut self,
        now: Instant,
        ask: &AskMessage,
        desk: &mut Desk<'_>,
    ) -> Result<(), ProtocolError> {
        let index = usize::from(ask.slot);
        let slot = &mut self.slots[index];
        if !slot.ended || slot.next.is_some() {
            return Err(ProtocolError::TooManyReads { limit: READS_PER_PATH });
        }
        if matches!(slot.state, State::Vacant) {
            self.begin(now, ask, desk);
        } else {
            slot.next = Some(*ask);
        }
        Ok(())
    }

    fn begin(&mut self, now: Instant, ask: &AskMessage, desk: &mut Desk<'_>) {
        let index = usize::from(ask.slot);
        let slot = &mut self.slots[index];
        (slot.state, slot.read, slot.asked, slot.ended) = (State::Loading, ask.read, now, false);
        let id = ServeId { path: desk.path, slot: ask.slot, read: ask.read };
        let AskMessage { blob, what, offset_bytes, len, .. } = *ask;
        if desk.supply.ask(Ask { id, peer: desk.peer, blob, what, offset_bytes, len }).is_err() {
            self.refuse_it(index, Refusal::Refused, desk.counters);
        }
    }

    fn refuse_it(&mut self, index: usize, reason: Refusal, counters: &mut RdmaCounters) {
        counters.fabric.reads_refused += 1;
        self.slots[index].state = State::Refused(reason);
        self.refuse |= 1 << index;
    }

    /// Handles an END.
    pub(super) fn end(&mut self, now: Instant, slot: u16, read: u32, desk: &mut Desk<'_>) {
        let index = usize::from(slot);
        let slot = &mut self.slots[index];
        // The END may cancel the request that waits for the slot.
        if slot.next.take_if(|next| next.read == read).is_some() {
            return;
        }
        if slot.read != read || slot.ended {
            return;
        }
        slot.ended = true;
        match slot.state {
            State::Lent(_) => self.take_back(now, index),
            // A later response of the data source is dropped.
            State::Loading | State::Loaded(_) => self.vacate(now, index, desk),
            State::Vacant | State::Revoking(_) | State::Refused(_) => {}
        }
    }

    /// Schedules the revocation of a slot's lease.
    fn take_back(&mut self, now: Instant, index: usize) {
        let bit = 1 << index;
        if self.revoke & bit == 0 {
            self.revoke |= bit;
            self.slots[index].due = now + self.patience;
        }
    }

    /// Frees a slot, and starts the request that waits for it.
    fn vacate(&mut self, now: Instant, index: usize, desk: &mut Desk<'_>) {
        let slot = &mut self.slots[index];
        let id = ServeId { path: desk.path, slot: index as u16, read: slot.read };
        let bit = 1u64 << index;
        if self.lent & bit != 0
            && let Some(lent) = desk.lent.get_mut(&desk.peer)
        {
            *lent -= 1;
            if *lent == 0 {
                desk.lent.remove(&desk.peer);
            }
        }
        for mask in [&mut self.lend, &mut self.refuse, &mut self.revoke, &mut self.lent] {
            *mask &= !bit;
        }
        let state = std::mem::replace(&mut slot.state, State::Vacant);
        let next = slot.next.take();
        if !matches!(state, State::Vacant) {
            drop(state);
            desk.supply.release(id);
        }
        if let Some(ask) = next {
            self.begin(now, &ask, desk);
        }
    }

    /// Handles a response of the data source, or drops it if its request has ended.
    pub(super) fn answer(&mut self, answer: Answer, counters: &mut RdmaCounters) {
        let index = usize::from(answer.id.slot);
        let Some(slot) = self.slots.get_mut(index) else { return };
        if slot.read != answer.id.read || !matches!(slot.state, State::Loading) {
            return;
        }
        match answer.result {
            // Only pool buffers are registered with the device.
            Ok(loaded) if matches!(loaded.bytes, LoadedBytes::Buffer(_)) => {
                slot.state = State::Loaded(loaded);
                self.lend |= 1 << index;
            }
            Ok(_) => self.refuse_it(index, Refusal::Refused, counters),
            Err(reason) => self.refuse_it(index, reason, counters),
        }
    }

    /// Handles the device's confirmation of a revocation.
    pub(super) fn revoked(&mut self, now: Instant, tag: u32, desk: &mut Desk<'_>) {
        let index = tag as usize;
        if self.slots.get(index).is_some_and(|slot| matches!(slot.state, State::Revoking(_))) {
            desk.counters.leases_revoked += 1;
            self.vacate(now, index, desk);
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
        for index in set_bits(self.lent) {
            if self.slots[index].due > now {
                continue;
            }
            if self.revoke >> index & 1 == 1 || matches!(self.slots[index].state, State::Revoking(_)) {
                counters.revocations_late += 1;
                return Err("the device did not confirm that it revoked a memory lease");
            }
            counters.leases_expired += 1;
            if self.lending == Lending::Slabs {
                return Err("the peer held memory beyond the end of its lease");
            }
            self.take_back(now, index);
        }
        Ok(())
    }

    pub(super) fn next_timeout(&self) -> Option<Instant> {
        set_bits(self.lent).map(|index| self.slots[index].due).min()
    }

    /// Posts as many revocations and refusals as the send queue accepts.
    pub(super) fn transmit(
        &mut self,
        now: Instant,
        qp: QueuePair,
        verbs: &mut dyn Verbs,
        desk: &mut Desk<'_>,
    ) {
        for index in set_bits(self.revoke) {
            if !verbs.revoke(qp, index as u32) {
                return;
            }
            self.revoke &= !(1 << index);
            let slot = &mut self.slots[index];
            slot.state = match std::mem::replace(&mut slot.state, State::Vacant) {
                State::Lent(loaded) => State::Revoking(loaded),
                other => other,
            };
        }
        for index in set_bits(self.refuse) {
            let State::Refused(reason) = self.slots[index].state else { continue };
            let refuse = Message::Refuse { slot: index as u16, read: self.slots[index].read, why: reason };
            if !verbs.send(qp, refuse.encode().as_ref()) {
                return;
            }
            // The peer sends no END for a refused read.
            self.slots[index].ended = true;
            self.vacate(now, index, desk);
        }
    }

    /// Grants pending leases, as far as the send queue and the peer's quota allow.
    pub(super) fn lend(&mut self, now: Instant, qp: QueuePair, verbs: &mut dyn Verbs, desk: &mut Desk<'_>) {
        for index in set_bits(self.lend) {
            if desk.lent.get(&desk.peer).is_some_and(|lent| *lent >= self.lent_max) {
                return;
            }
            let slot = &mut self.slots[index];
            let State::Loaded(Loaded { bytes: LoadedBytes::Buffer(buffer), len, .. }) = &slot.state else {
                continue;
            };
            let Some(span) = verbs.lend(qp, index as u32, buffer, *len) else { return };
            *desk.epoch += 1;
            self.last = *desk.epoch;
            *desk.lent.entry(desk.peer).or_default() += 1;
            // The ASK may have arrived after the start of this poll.
            let begins = now.max(slot.asked);
            let held = begins - slot.asked;
            let grant = Message::Grant(Grant {
                slot: index as u16,
                read: slot.read,
                span,
                lease_ms: self.lease.as_millis() as u32,
                held_us: u32::try_from(held.as_micros()).unwrap_or(u32::MAX),
                epoch: *desk.epoch,
            });
            let sent = verbs.send(qp, grant.encode().as_ref());
            let len = *len;
            slot.state = match std::mem::replace(&mut slot.state, State::Vacant) {
                State::Loaded(loaded) => State::Lent(loaded),
                other => other,
            };
            slot.due = begins + self.lease;
            self.lend &= !(1 << index);
            self.lent |= 1 << index;
            if !sent {
                // The device should have reserved space for the GRANT. If not, revoke the lease. The reader
                // then times out.
                self.take_back(now, index);
                return;
            }
            desk.counters.leases_granted += 1;
            desk.counters.fabric.reads_served += 1;
            desk.counters.fabric.payload_bytes_out += u64::from(len);
            desk.supply.sent(desk.peer, len.into());
        }
    }

    /// Frees all slots without a lease, because the path is closing.
    pub(super) fn close(&mut self, now: Instant, desk: &mut Desk<'_>) {
        for index in 0..READS_PER_PATH {
            self.slots[index].next = None;
            if !matches!(self.slots[index].state, State::Vacant | State::Lent(..) | State::Revoking(_)) {
                self.vacate(now, index, desk);
            }
        }
        (self.lend, self.refuse, self.revoke) = (0, 0, 0);
    }

    /// Frees all slots after the queue pair was retired. If it could not be destroyed, the leased buffers are
    /// leaked, because the peer can still read them.
    pub(super) fn gone(&mut self, now: Instant, kept: bool, desk: &mut Desk<'_>) {
        for index in 0..READS_PER_PATH {
            self.slots[index].next = None;
            if let State::Lent(loaded) | State::Revoking(loaded) = &mut self.slots[index].state
                && let LoadedBytes::Buffer(buffer) = &mut loaded.bytes
                && kept
            {
                buffer.give_up();
            }
            self.vacate(now, index, desk);
        }
    }
}

#[cfg(test)]
mod tests;
