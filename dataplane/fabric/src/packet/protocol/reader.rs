//! The reading side of a path: its slots and their incoming data. [`granting`] schedules grants, and
//! [`timers`] detects loss.

mod granting;
mod timers;

use std::collections::VecDeque;

use super::congestion::Congestion;
use super::frame::Data;
use super::read_state::{PreviousState, ReadState, SegmentBuffer};
use super::reordering::Reordering;
use super::rtt::RttEstimator;
use super::seal::Payload;
use super::{EndpointCounters, EndpointOptions, Event};
use crate::bits::SlotSet;
use crate::packet::limits;
use crate::{Completion, PathId, Read, ReadError, Refusal};

const SLOTS: usize = limits::READS_PER_PATH;
/// Maximum segments in one CREDIT.
const SEGMENTS_PER_CREDIT: u32 = u64::BITS;

/// Number of recent grants for which delivery is tracked.
const TRACKED_CREDITS: usize = 1_024;
/// Limit of the unused credit of a short response that counts as delivered, as a multiple of its length.
const MAX_UNUSED_CREDIT_FACTOR: u64 = 3;

/// Reusable read states. They are boxed because they move between this list and the slots.
pub(super) type SpareReadStates = Vec<Box<ReadState>>;

/// The parts of the endpoint that a reader needs.
pub(super) struct ReaderContext<'a> {
    pub(super) path: PathId,
    pub(super) events: &'a mut VecDeque<Event>,
    pub(super) spare: &'a mut SpareReadStates,
    pub(super) counters: &'a mut EndpointCounters,
}

impl ReaderContext<'_> {
    fn complete_read(&mut self, mut state: Box<ReadState>, result: Result<u32, ReadError>) {
        match result {
            Ok(_) => self.counters.fabric.reads_done += 1,
            Err(_) => self.counters.fabric.reads_failed += 1,
        }
        if let Some(mut buffer) = state.take_buffer() {
            if let Ok(len) = result {
                buffer.set_len(len as usize);
            }
            let completion = Completion::Read { path: self.path, tag: state.tag, buffer, result };
            self.events.push_back(Event::Completion(completion));
        }
        self.spare.push(state);
    }
}

/// The reads of one path.
pub(super) struct Reader {
    slots: [Option<Box<ReadState>>; SLOTS],
    /// The number of the last read of each slot.
    read_numbers: [u32; SLOTS],
    /// The scheduling order of the slots: FIFO, except that an unconfirmed read moves to the back when it
    /// times out.
    order: [u32; SLOTS],
    next_order: u32,
    /// Slots with a read.
    active: SlotSet,
    /// Slots with a pending READ.
    request: SlotSet,
    /// Slots with a pending END, and slots whose END is repeated in the next frame.
    pending_end: SlotSet,
    end_repeat: SlotSet,
    /// Slots with segments that can be granted now.
    grantable: SlotSet,
    /// Slots with lost segments that must be granted again.
    needs_retransmit: SlotSet,
    /// Grantable slots whose data the sender has loaded, and unconfirmed slots that already have credit.
    confirmed: SlotSet,
    tentative: SlotSet,
    /// Nonzero while the sender seems short of buffers. Set by the timeout of an unconfirmed read, and
    /// decremented as later reads receive data.
    sender_backlog: u32,
    /// Slots with granted segments that later ones have overtaken.
    overtaken: SlotSet,
    inflight: u64,
    next_credit: u32,
    /// The numbers of recent grants for which data arrived, indexed modulo [`TRACKED_CREDITS`].
    delivered_credits: Box<[u32; TRACKED_CREDITS]>,
    /// The token bucket that spreads the window over the RTT: its level, its last refill, and the end of the
    /// current wait.
    pacing_tokens: u64,
    refilled_ns: u64,
    paced_until: Option<u64>,
    /// Whether grants wait for the endpoint's pacer.
    pub(super) paced: bool,
    pub(super) rtt: RttEstimator,
    pub(super) congestion: Congestion,
    pub(super) reordering: Reordering,
    /// The segment size for new reads. 0 until the path is validated.
    segment_bytes: u32,
    line_rate: Option<u64>,
    /// Whether the payload checksum may be omitted.
    omit_checksum: bool,
    /// The slot and grant of the last received segment.
    last_received: (usize, u32),
    /// Slot, read and first segment that are expected next.
    expected: (u16, u32, u16),
    /// Upper bound of the tail timeout, which allows several retries before the stall timeout.
    tail_max_ns: u64,
    /// Time of the last progress, or of the first read after an idle period.
    last_progress_ns: u64,
    arrived: u64,
    lost: u64,
}

impl Reader {
    pub(super) fn new(options: &EndpointOptions) -> Self {
        let slack = if options.lossless { limits::TAIL_SLACK_LOSSLESS_NS } else { limits::TAIL_SLACK_NS };
        let max =
            options.window_max_bytes.clamp(limits::SEGMENT_MAX_BYTES as u64 * 2, limits::WINDOW_MAX_BYTES);
        let queue_target = options.queue_target.as_nanos().min(1 << 40) as u64;
        Self {
            slots: [const { None }; SLOTS],
            read_numbers: [0; SLOTS],
            order: [0; SLOTS],
            next_order: 0,
            active: SlotSet::default(),
            request: SlotSet::default(),
            pending_end: SlotSet::default(),
            end_repeat: SlotSet::default(),
            grantable: SlotSet::default(),
            needs_retransmit: SlotSet::default(),
            confirmed: SlotSet::default(),
            tentative: SlotSet::default(),
            sender_backlog: 0,
            overtaken: SlotSet::default(),
            inflight: 0,
            next_credit: 1,
            delivered_credits: Box::new([0; TRACKED_CREDITS]),
            pacing_tokens: 0,
            refilled_ns: 0,
            paced_until: None,
            paced: false,
            rtt: RttEstimator::new(slack),
            congestion: Congestion::new(options.lossless, limits::INITIAL_WINDOW_BYTES, max, queue_target),
            reordering: Reordering::default(),
            segment_bytes: 0,
            line_rate: options.line_rate_bytes_per_s,
            omit_checksum: options.checksums,
            last_received: (0, 0),
            expected: (u16::MAX, 0, 0),
            tail_max_ns: (options.stall_timeout.as_nanos() as u64 / 4).max(1),
            last_progress_ns: 0,
            arrived: 0,
            lost: 0,
        }
    }

    pub(super) fn inflight(&self) -> u64 {
        self.inflight
    }

    /// Returns the numbers of received and of lost segments.
    pub(super) fn segment_counts(&self) -> (u64, u64) {
        (self.arrived, self.lost)
    }

    /// Adds a read. Returns it if no slot is free or its tag is in use.
    pub(super) fn post(&mut self, now: u64, read: Read, context: &mut ReaderContext<'_>) -> Result<(), Read> {
        let Some(slot) = self.active.first_absent() else { return Err(read) };
        if self.slot_of_tag(read.tag).is_some() {
            return Err(read);
        }
        let mut state = context.spare.pop().unwrap_or_else(ReadState::vacant);
        state.begin(read);
        state.last_activity_ns = now;
        if self.active.is_empty() {
            self.last_progress_ns = now;
            self.sender_backlog = 0;
        }
        self.slots[slot] = Some(state);
        self.active.insert(slot);
        self.move_to_back(slot);
        if self.segment_bytes != 0 {
            self.request(slot);
        }
        Ok(())
    }

    fn move_to_back(&mut self, slot: usize) {
        self.order[slot] = self.next_order;
        self.next_order = self.next_order.wrapping_add(1);
    }

    /// Returns the slot of the mask that is first in scheduling order.
    fn first_scheduled(&self, slots: &SlotSet) -> Option<usize> {
        slots.iter().min_by_key(|slot| self.order[*slot].wrapping_sub(self.next_order))
    }

    fn slot_of_tag(&self, tag: u64) -> Option<usize> {
        self.active.iter().find(|slot| self.slots[*slot].as_ref().is_some_and(|state| state.tag == tag))
    }

    /// Queues a READ for the slot, with a new read number.
    fn request(&mut self, slot: usize) {
        let Some(state) = &mut self.slots[slot] else { return };
        self.inflight -= state.granted_bytes();
        state.prepare_request(self.segment_bytes);
        self.read_numbers[slot] = self.read_numbers[slot].wrapping_add(1);
        self.request.insert(slot);
        self.pending_end.remove(slot);
        self.end_repeat.remove(slot);
        self.overtaken.remove(slot);
        self.update_masks(slot);
    }

    /// Sets the segment size. Active reads with larger segments are requested again.
    pub(super) fn set_segment_bytes(&mut self, bytes: u32) {
        let before = std::mem::replace(&mut self.segment_bytes, bytes);
        self.congestion.set_segment_bytes(bytes.into());
        for slot in self.active.iter() {
            let larger = self.slots[slot].as_ref().is_some_and(|state| state.segment_bytes > bytes);
            if before == 0 || larger {
                self.request(slot);
            }
        }
    }

    /// Raises the initial window of a long path, and to the bandwidth-delay product if the line rate is known.
    pub(super) fn raise_initial_window(&mut self) {
        if self.rtt.is_long() {
            self.congestion.raise_initial_window(limits::INITIAL_WINDOW_LONG_BYTES);
        }
        if let Some(rate) = self.line_rate {
            let bdp_bytes = u128::from(rate) * u128::from(self.rtt.min_rtt()) / 1_000_000_000;
            self.congestion.raise_initial_window((bdp_bytes as u64).min(limits::INITIAL_WINDOW_MAX_BYTES));
        }
    }

    pub(super) fn cancel(&mut self, tag: u64, context: &mut ReaderContext<'_>) {
        if let Some(slot) = self.slot_of_tag(tag) {
            self.finish(slot, Err(ReadError::Cancelled), context);
        }
    }

    pub(super) fn fail_all(&mut self, error: ReadError, context: &mut ReaderContext<'_>) {
        for slot in self.active.iter() {
            self.finish(slot, Err(error), context);
        }
    }

    /// Handles a REFUSE.
    pub(super) fn handle_refuse(
        &mut self,
        now: u64,
        slot: u16,
        read: u32,
        reason: Refusal,
        context: &mut ReaderContext<'_>,
    ) {
        let slot = usize::from(slot);
        let requested = self.slots[slot].as_ref().is_some_and(|state| state.is_requested());
        if !requested || self.read_numbers[slot] != read {
            return;
        }
        self.last_progress_ns = now;
        self.finish(slot, Err(reason.into()), context);
    }

    /// Handles a READY.
    pub(super) fn handle_ready(&mut self, slot: u16, read: u32) {
        let slot = usize::from(slot);
        if self.read_numbers[slot] != read {
            return;
        }
        if let Some(state) = self.slots[slot].as_mut().filter(|state| state.is_requested()) {
            (state.confirmed, state.timeouts) = (true, 0);
            self.update_masks(slot);
        }
    }

    fn finish(&mut self, slot: usize, result: Result<u32, ReadError>, context: &mut ReaderContext<'_>) {
        let Some(state) = self.slots[slot].take() else { return };
        self.inflight -= state.granted_bytes();
        self.active.remove(slot);
        // Send END even if the READ was not sent, because the sender may still hold the slot's previous read.
        self.pending_end.insert(slot);
        for mask in [
            &mut self.request,
            &mut self.grantable,
            &mut self.needs_retransmit,
            &mut self.overtaken,
            &mut self.confirmed,
            &mut self.tentative,
        ] {
            mask.remove(slot);
        }
        context.complete_read(state, result);
    }

    /// Updates the bits of `slot` in the masks.
    fn update_masks(&mut self, slot: usize) {
        let Some(state) = &self.slots[slot] else { return };
        // An unconfirmed read gets only its first grant, unless the wait for the confirmation is expensive.
        let is_grantable =
            state.needs_grant() && (state.confirmed || !state.has_credit || self.grants_ahead());
        self.grantable.set(slot, is_grantable);
        self.needs_retransmit.set(slot, state.has_lost() && state.confirmed);
        self.confirmed.set(slot, is_grantable && state.confirmed);
        self.tentative.set(slot, state.has_credit && !state.confirmed);
        self.overtaken.set(slot, state.has_overtaken());
    }

    /// Whether reads are granted in full before the sender confirms them, which saves a round trip.
    fn grants_ahead(&self) -> bool {
        self.sender_backlog == 0 && self.rtt.is_long()
    }

    /// Predicts the destination of the next payloads, and returns it with their size. The sender transmits in
    /// the order of the grants.
    pub(super) fn scatter_target(&mut self) -> Option<(&mut [u8], usize)> {
        let next = |slot: usize| self.slots[slot].as_ref()?.next_expected();
        let (slot, credit) = self.last_received;
        let slot = if next(slot).is_some_and(|next| next.1 == credit) {
            slot
        } else {
            let age =
                |slot: &usize| next(*slot).map_or(0, |(_, credit)| self.next_credit.wrapping_sub(credit));
            self.active.iter().max_by_key(age)?
        };
        let (segment, _) = next(slot)?;
        self.expected = (slot as u16, self.read_numbers[slot], segment as u16);
        let state = self.slots[slot].as_mut()?;
        let payload_bytes = state.segment_bytes as usize;
        Some((state.expected_buffer()?, payload_bytes))
    }

    /// Whether `data` is the `nth` segment that [`scatter_target`](Self::scatter_target) predicted.
    pub(super) fn is_expected(&self, nth: usize, data: &Data) -> bool {
        let (slot, read, first) = self.expected;
        (data.slot, data.read, usize::from(data.segment)) == (slot, read, usize::from(first) + nth)
    }

    /// Returns the destination of a payload of `len` bytes, unless that segment has arrived.
    pub(super) fn missing_segment(&mut self, data: &Data, len: usize) -> Option<&mut [u8]> {
        let slot = usize::from(data.slot);
        let state = self.slots[slot].as_mut().filter(|_| self.read_numbers[slot] == data.read)?;
        match state.segment_buffer(data.segment.into(), len) {
            SegmentBuffer::Free(buffer) => Some(buffer),
            SegmentBuffer::Filled | SegmentBuffer::Invalid => None,
        }
    }

    /// Handles the DATA frame in packet `number`. `newest` is the highest packet number so far.
    #[expect(clippy::too_many_arguments, reason = "they are independent properties of one packet")]
    pub(super) fn handle_data(
        &mut self,
        now: u64,
        number: u64,
        newest: u64,
        data: &Data,
        payload: &Payload<'_>,
        marked: bool,
        context: &mut ReaderContext<'_>,
    ) {
        let slot = usize::from(data.slot);
        self.reordering.on_packet(number, newest);
        let Some(state) = self.slots[slot]
            .as_mut()
            .filter(|state| state.is_requested() && self.read_numbers[slot] == data.read)
        else {
            context.counters.segments_late += 1;
            // The END may have been lost. If the slot was reused, its new READ implies the END.
            if !self.active.contains(slot) {
                self.pending_end.insert(slot);
            }
            return;
        };
        let granted_before = state.granted_bytes();
        let segment = u32::from(data.segment);
        let stored = state.set_reported_len(data.len)
            && match state.segment_buffer(segment, payload.len()) {
                SegmentBuffer::Free(buffer) => payload.copy_to(buffer).is_ok(),
                SegmentBuffer::Filled => {
                    self.inflight -= granted_before - state.granted_bytes();
                    context.counters.segments_spurious += 1;
                    return;
                }
                SegmentBuffer::Invalid => false,
            };
        if !stored {
            self.inflight -= granted_before - state.granted_bytes();
            context.counters.rejected += 1;
            return;
        }
        let len = payload.len() as u64;
        // On a long path, a read is granted before its coded length is known. The window could never grow
        // if only the shorter response counted as its use.
        let unused_credit = if self.rtt.is_long() { granted_before - state.granted_bytes() } else { 0 };
        let used_credit = len + unused_credit.min(MAX_UNUSED_CREDIT_FACTOR * u64::from(data.len));
        self.delivered_credits[data.credit as usize % TRACKED_CREDITS] = data.credit;
        self.last_received = (slot, data.credit);
        let previous_state = state.mark_received(segment, data.credit, number);
        let was_declared_lost = previous_state != PreviousState::Granted;
        if was_declared_lost {
            context.counters.segments_spurious += 1;
            self.reordering.on_spurious_loss();
        }
        self.inflight -= granted_before - state.granted_bytes();
        if !state.confirmed {
            self.sender_backlog = self.sender_backlog.saturating_sub(1);
        }
        let changed = !state.confirmed || previous_state == PreviousState::Lost;
        state.confirmed = true;
        state.last_activity_ns = now;
        state.timeouts = 0;
        self.last_progress_ns = now;
        self.arrived += 1;
        context.counters.fabric.payload_bytes_in += len;
        self.update_rtt_and_window(now, used_credit, data, marked, was_declared_lost, context);
        let Some(state) = &self.slots[slot] else { return };
        if state.is_complete() {
            let len = state.len;
            return self.finish(slot, Ok(len), context);
        }
        if state.has_overtaken() {
            self.detect_loss_in(now, slot, newest, context);
        } else if changed || self.overtaken.contains(slot) {
            self.update_masks(slot);
        }
        // Run loss detection for the other slots on every eighth packet.
        if number.is_multiple_of(8) && !self.overtaken.is_empty() {
            self.detect_loss(now, newest, context);
        }
    }

    fn update_rtt_and_window(
        &mut self,
        now: u64,
        len: u64,
        data: &Data,
        marked: bool,
        was_declared_lost: bool,
        context: &mut ReaderContext<'_>,
    ) {
        // These are microseconds of the local clock, which may have wrapped since the grant.
        let response = ((now / 1_000) as u32).wrapping_sub(data.echo);
        let rtt = response.saturating_sub(data.held);
        if response > u32::MAX / 2 {
            return;
        }
        let rtt = u64::from(rtt.max(1)) * 1_000;
        let response = u64::from(response.max(1)) * 1_000;
        self.rtt.add_sample(now, rtt, response);
        if was_declared_lost {
            self.rtt.on_spurious_loss(response);
        }
        context.counters.congestion_marks += u64::from(marked);
        let reductions_before = self.congestion.reductions();
        if self.congestion.on_packet(now, len, rtt, data.credit, self.next_credit, marked, &self.rtt) {
            self.rtt.end_round();
        }
        context.counters.window_cuts += self.congestion.reductions() - reductions_before;
    }
}
