//! The sending side of a path: the peer's requests and the segments that it has granted. It does not track
//! delivery.

use std::collections::VecDeque;
use std::ops::Range;

use velo_object::NodeId;

use super::frame::{Credit, Data, ReadRequest};
use super::{EndpointCounters, Event, LoadRequest, LoadResponse, Loaded, LoadedBytes, RequestId};
use crate::bits::SlotSet;
use crate::packet::limits::{
    BASE_READS_PER_PATH, DATA_OVERHEAD_BYTES, GRANTS_PER_PATH, GRANTS_PER_SLOT, MAX_PENDING_EVENTS,
    READS_PER_PATH, SERVE_IDLE_NS,
};
use crate::{PathId, Refusal};

/// The null index of the grant lists.
const NONE: u16 = u16::MAX;

/// A queued grant.
#[derive(Clone, Copy)]
struct Grant {
    mask: u64,
    arrived_ns: u64,
    number: u32,
    stamp: u32,
    first: u16,
    /// The next grant in the slot's list or in the free list.
    next: u16,
}

enum State {
    Vacant,
    /// Waiting for the data source.
    Loading,
    Loaded(Loaded),
    Refused(Refusal),
}

struct Slot {
    state: State,
    read: u32,
    len: u32,
    segment_bytes: u32,
    omit_checksum: bool,
    first_grant: u16,
    last_grant: u16,
    grant_count: u16,
    sent_bytes: u64,
    /// Time of the last message for this slot.
    last_received_ns: u64,
}

/// The parts of the endpoint that a sender needs.
pub(super) struct SenderContext<'a> {
    pub(super) path: PathId,
    pub(super) peer: NodeId,
    pub(super) events: &'a mut VecDeque<Event>,
    pub(super) counters: &'a mut EndpointCounters,
}

/// Serves the peer's reads on one path.
pub(super) struct Sender {
    slots: Vec<Slot>,
    grants: Vec<Grant>,
    free_list: u16,
    /// Slots that hold a read.
    active: SlotSet,
    /// Slots with loaded data and at least one grant.
    sendable: SlotSet,
    /// The slot whose first grant is being sent.
    current: Option<usize>,
    /// Slots with a pending REFUSE.
    pending_refuse: SlotSet,
    /// Slots with a pending READY.
    pending_ready: SlotSet,
}

/// Consecutive segments to send.
pub(super) struct Run<'a> {
    /// The fields of the first segment.
    pub(super) data: Data,
    /// The payloads of all segments.
    pub(super) payload: &'a [u8],
    /// Offset of `payload` within the read.
    pub(super) offset: u32,
    /// Size of each segment. The last one may be shorter.
    pub(super) stride: usize,
    /// Whether the reader allows omitting the checksums.
    pub(super) omit_checksum: bool,
}

impl Sender {
    pub(super) fn new() -> Self {
        let mut sender = Self {
            slots: Vec::new(),
            grants: Vec::new(),
            free_list: NONE,
            active: SlotSet::default(),
            sendable: SlotSet::default(),
            current: None,
            pending_refuse: SlotSet::default(),
            pending_ready: SlotSet::default(),
        };
        sender.ensure_slot(BASE_READS_PER_PATH - 1);
        sender
    }

    /// Grows the tables to include a slot. Few paths need this after their start, and at most three times.
    fn ensure_slot(&mut self, index: usize) {
        if index < self.slots.len() {
            return;
        }
        let vacant = || Slot {
            state: State::Vacant,
            read: 0,
            len: 0,
            segment_bytes: 0,
            omit_checksum: false,
            first_grant: NONE,
            last_grant: NONE,
            grant_count: 0,
            sent_bytes: 0,
            last_received_ns: 0,
        };
        self.slots.resize_with((index + 1).next_power_of_two(), vacant);
        let added = self.grants.len()..self.slots.len() * (GRANTS_PER_PATH / READS_PER_PATH);
        self.grants.extend(added.map(|index| {
            let next = std::mem::replace(&mut self.free_list, index as u16);
            Grant { mask: 0, arrived_ns: 0, number: 0, stamp: 0, first: 0, next }
        }));
    }

    /// Whether the peer has open requests.
    pub(super) fn is_active(&self) -> bool {
        !self.active.is_empty()
    }

    pub(super) fn has_data(&self) -> bool {
        !self.sendable.is_empty()
    }

    pub(super) fn has_messages(&self) -> bool {
        !self.pending_refuse.is_empty() || !self.pending_ready.is_empty()
    }

    /// Handles a READ. A duplicate refreshes the idle timer, and repeats a REFUSE or READY.
    pub(super) fn handle_read(&mut self, now: u64, request: &ReadRequest, context: &mut SenderContext<'_>) {
        let index = usize::from(request.slot);
        self.ensure_slot(index);
        let slot = &mut self.slots[index];
        if !matches!(slot.state, State::Vacant) {
            if slot.read == request.read {
                slot.last_received_ns = now;
                match slot.state {
                    State::Refused(_) => self.pending_refuse.insert(index),
                    // The READY may have been lost.
                    State::Loaded(_) if slot.first_grant == NONE => self.pending_ready.insert(index),
                    _ => {}
                }
                return;
            }
        } else if slot.read == request.read {
            // A late duplicate of a finished read.
            return;
        }
        if (request.read.wrapping_sub(slot.read) as i32) < 0 && slot.read != 0
            || context.events.len() >= MAX_PENDING_EVENTS
        {
            return;
        }
        self.release(index, context);
        let slot = &mut self.slots[index];
        slot.state = State::Loading;
        slot.read = request.read;
        slot.len = request.len;
        slot.segment_bytes = request.segment_bytes.into();
        slot.omit_checksum = request.omit_checksum;
        slot.sent_bytes = 0;
        slot.last_received_ns = now;
        self.active.insert(index);
        context.events.push_back(Event::Request(LoadRequest {
            id: RequestId { path: context.path, slot: request.slot, read: request.read },
            peer: context.peer,
            blob: request.blob,
            read_kind: request.read_kind,
            offset_bytes: request.offset_bytes,
            len: request.len,
        }));
    }

    /// Handles a CREDIT.
    pub(super) fn handle_credit(&mut self, now: u64, credit: &Credit, context: &mut SenderContext<'_>) {
        let index = usize::from(credit.slot);
        let Some(slot) = self.slots.get_mut(index) else { return };
        if slot.read != credit.read || !matches!(slot.state, State::Loading | State::Loaded(_)) {
            if slot.read == credit.read && matches!(slot.state, State::Refused(_)) {
                self.pending_refuse.insert(index);
            }
            return;
        }
        slot.last_received_ns = now;
        self.pending_ready.remove(index);
        self.remove_regranted(index, credit);
        let slot = &mut self.slots[index];
        if self.free_list == NONE || usize::from(slot.grant_count) >= GRANTS_PER_SLOT {
            context.counters.grants_dropped += 1;
            return;
        }
        let grant_index = self.free_list;
        self.free_list = self.grants[usize::from(grant_index)].next;
        self.grants[usize::from(grant_index)] = Grant {
            mask: credit.mask,
            arrived_ns: now,
            number: credit.number,
            stamp: credit.stamp,
            first: credit.first,
            next: NONE,
        };
        self.insert_grant(index, grant_index);
        if matches!(self.slots[index].state, State::Loaded(_)) {
            self.sendable.insert(index);
        }
    }

    /// Inserts a grant in the order of the numbers. This usually appends, because credits are rarely
    /// reordered.
    fn insert_grant(&mut self, index: usize, grant_index: u16) {
        let number = self.grants[usize::from(grant_index)].number;
        let slot = &mut self.slots[index];
        slot.grant_count += 1;
        let precedes = |grants: &[Grant], other: u16| {
            (grants[usize::from(other)].number.wrapping_sub(number) as i32) < 0
        };
        if slot.last_grant == NONE {
            (slot.first_grant, slot.last_grant) = (grant_index, grant_index);
        } else if precedes(&self.grants, slot.last_grant) {
            self.grants[usize::from(slot.last_grant)].next = grant_index;
            slot.last_grant = grant_index;
        } else if !precedes(&self.grants, slot.first_grant) {
            self.grants[usize::from(grant_index)].next = slot.first_grant;
            slot.first_grant = grant_index;
        } else {
            let mut at = slot.first_grant;
            while precedes(&self.grants, self.grants[usize::from(at)].next) {
                at = self.grants[usize::from(at)].next;
            }
            self.grants[usize::from(grant_index)].next = self.grants[usize::from(at)].next;
            self.grants[usize::from(at)].next = grant_index;
        }
    }

    /// Removes the segments of `credit` from earlier queued grants, so that they are sent only once.
    fn remove_regranted(&mut self, index: usize, credit: &Credit) {
        let mut at = self.slots[index].first_grant;
        let mut previous = NONE;
        while at != NONE {
            let grant = &mut self.grants[usize::from(at)];
            let distance = i32::from(credit.first) - i32::from(grant.first);
            grant.mask &= !match distance {
                0..64 => credit.mask << distance,
                -63..0 => credit.mask >> -distance,
                _ => 0,
            };
            let next = grant.next;
            if grant.mask == 0 {
                self.drop_grant(index, at, previous);
            } else {
                previous = at;
            }
            at = next;
        }
    }

    /// Unlinks and frees the grant that follows `previous`.
    fn drop_grant(&mut self, index: usize, grant_index: u16, previous: u16) {
        let slot = &mut self.slots[index];
        let next = std::mem::replace(&mut self.grants[usize::from(grant_index)].next, self.free_list);
        self.free_list = grant_index;
        match previous {
            NONE => slot.first_grant = next,
            previous => self.grants[usize::from(previous)].next = next,
        }
        if slot.last_grant == grant_index {
            slot.last_grant = previous;
        }
        slot.grant_count -= 1;
        if slot.first_grant == NONE {
            self.sendable.remove(index);
        }
        if previous == NONE && self.current == Some(index) {
            self.current = None;
        }
    }

    /// Handles an END, which also covers all earlier reads of the slot.
    pub(super) fn handle_end(&mut self, slot: u16, read: u32, context: &mut SenderContext<'_>) {
        let index = usize::from(slot);
        self.ensure_slot(index);
        if (self.slots[index].read.wrapping_sub(read) as i32) <= 0 {
            self.release(index, context);
            // Remember the number, so that a late READ is ignored.
            self.slots[index].read = read;
        }
    }

    /// Handles a response of the data source, or drops it if its request has ended.
    pub(super) fn respond(&mut self, response: LoadResponse, context: &mut SenderContext<'_>) {
        let index = usize::from(response.id.slot);
        let Some(slot) = self.slots.get_mut(index) else { return };
        if slot.read != response.id.read || !matches!(slot.state, State::Loading) {
            return;
        }
        match response.result {
            Ok(loaded)
                if (1..=slot.len).contains(&loaded.len) && loaded.bytes.len() >= loaded.len as usize =>
            {
                slot.len = loaded.len;
                slot.state = State::Loaded(loaded);
                context.counters.fabric.reads_served += 1;
                // If there is credit, the DATA frames make READY unnecessary.
                let mask =
                    if slot.first_grant == NONE { &mut self.pending_ready } else { &mut self.sendable };
                mask.insert(index);
            }
            // A refusal, or a response with an invalid length.
            other => {
                slot.state = State::Refused(other.err().unwrap_or(Refusal::NotHere));
                context.counters.fabric.reads_refused += 1;
                self.drop_grants(index);
                self.pending_refuse.insert(index);
            }
        }
    }

    fn drop_grants(&mut self, index: usize) {
        while self.slots[index].first_grant != NONE {
            self.drop_grant(index, self.slots[index].first_grant, NONE);
        }
    }

    fn release(&mut self, index: usize, context: &mut SenderContext<'_>) {
        self.drop_grants(index);
        let slot = &mut self.slots[index];
        let state = std::mem::replace(&mut slot.state, State::Vacant);
        self.active.remove(index);
        self.pending_refuse.remove(index);
        self.pending_ready.remove(index);
        if !matches!(state, State::Vacant) {
            let id = RequestId { path: context.path, slot: index as u16, read: slot.read };
            context.events.push_back(Event::Release { id, peer: context.peer, sent_bytes: slot.sent_bytes });
        }
    }

    /// Releases all requests.
    pub(super) fn release_all(&mut self, context: &mut SenderContext<'_>) {
        for index in self.active.iter() {
            self.release(index, context);
        }
    }

    /// Releases the requests that were idle for [`SERVE_IDLE_NS`].
    pub(super) fn release_idle(&mut self, now: u64, context: &mut SenderContext<'_>) {
        for index in self.active.iter() {
            if now >= self.slots[index].last_received_ns.saturating_add(SERVE_IDLE_NS) {
                self.release(index, context);
                // Accept the same READ again, in case the reader was only slow.
                self.slots[index].read = self.slots[index].read.wrapping_sub(1);
            }
        }
    }

    /// Returns the slot, read number and reason of the next pending REFUSE.
    pub(super) fn next_refuse(&mut self) -> Option<(u16, u32, Refusal)> {
        let index = self.pending_refuse.pop_first()?;
        let slot = &self.slots[index];
        match slot.state {
            State::Refused(reason) => Some((index as u16, slot.read, reason)),
            _ => None,
        }
    }

    /// Returns the slot and read number of the next pending READY.
    pub(super) fn next_ready(&mut self) -> Option<(u16, u32)> {
        let index = self.pending_ready.pop_first()?;
        Some((index as u16, self.slots[index].read))
    }

    /// Returns the next segments in grant order: at most `max`, and as many as fit into `capacity` bytes.
    pub(super) fn next_run(
        &mut self,
        now: u64,
        capacity: usize,
        max: usize,
        counters: &mut EndpointCounters,
    ) -> Option<Run<'_>> {
        loop {
            let index = match self.current {
                Some(index) => index,
                None => {
                    let number = |index: &usize| {
                        let first = self.slots[*index].first_grant;
                        self.grants.get(usize::from(first)).map_or(0, |grant| grant.number)
                    };
                    let base_number = number(&self.sendable.iter().next()?);
                    let index = self
                        .sendable
                        .iter()
                        .min_by_key(|index| number(index).wrapping_sub(base_number) as i32)?;
                    self.current = Some(index);
                    index
                }
            };
            let (first, segment_bytes, len) = {
                let slot = &self.slots[index];
                (slot.first_grant, slot.segment_bytes, slot.len)
            };
            let grant = self.grants.get_mut(usize::from(first))?;
            let skipped = grant.mask.trailing_zeros();
            let segment = u32::from(grant.first) + skipped;
            let max_segments = capacity / (segment_bytes as usize + DATA_OVERHEAD_BYTES);
            let count = ((grant.mask >> skipped).trailing_ones()).min(max.min(max_segments).max(1) as u32);
            grant.mask &= !(u64::MAX >> (u64::BITS - count) << skipped);
            let Grant { mask, arrived_ns, number, stamp, .. } = *grant;
            if mask == 0 {
                self.drop_grant(index, first, NONE);
            }
            let from = segment * segment_bytes;
            // A grant may extend beyond a short response.
            if from >= len {
                continue;
            }
            let to_byte = (from + count * segment_bytes).min(len);
            let slot = &mut self.slots[index];
            let bytes = u64::from(to_byte - from);
            slot.sent_bytes += bytes;
            counters.fabric.payload_bytes_out += bytes;
            let held = u32::try_from(now.saturating_sub(arrived_ns) / 1_000).unwrap_or(u32::MAX);
            let State::Loaded(loaded) = &slot.state else { return None };
            return Some(Run {
                data: Data {
                    slot: index as u16,
                    segment: segment as u16,
                    read: slot.read,
                    len,
                    credit: number,
                    echo: stamp,
                    held,
                },
                payload: loaded.bytes.as_ref().get(from as usize..to_byte as usize)?,
                offset: from,
                stride: segment_bytes as usize,
                omit_checksum: slot.omit_checksum,
            });
        }
    }

    /// Returns a range of a slot's loaded data, or an empty slice if there is none.
    pub(super) fn loaded_bytes(&self, slot: u16, range: Range<usize>) -> &[u8] {
        match self.slots.get(usize::from(slot)).map(|slot| &slot.state) {
            Some(State::Loaded(loaded)) => loaded.bytes.as_ref().get(range).unwrap_or_default(),
            _ => &[],
        }
    }
}

impl LoadedBytes {
    fn len(&self) -> usize {
        self.as_ref().len()
    }
}

impl AsRef<[u8]> for LoadedBytes {
    fn as_ref(&self) -> &[u8] {
        match self {
            Self::Buffer(buffer) => buffer.as_ref(),
            Self::Shared(bytes) => bytes,
            Self::Exposed(exposed) => exposed.range.as_ref(),
        }
    }
}

#[cfg(test)]
mod tests {
    use velo_object::BlobId;

    use super::*;
    use crate::ReadKind;

    const PEER: NodeId = NodeId::from_bytes([0; 32]);

    fn read(read: u32) -> ReadRequest {
        let blob = BlobId::from_bytes([0; 32]);
        let read_kind = ReadKind::Blob;
        ReadRequest {
            slot: 3,
            read,
            blob,
            read_kind,
            offset_bytes: 0,
            len: 10,
            segment_bytes: 1_024,
            omit_checksum: false,
        }
    }

    #[test]
    fn loaded_data_without_credit_causes_a_ready() {
        let mut events = VecDeque::new();
        let mut counters = EndpointCounters::default();
        let mut context = SenderContext { path: 1, peer: PEER, events: &mut events, counters: &mut counters };
        let mut sender = Sender::new();
        let response = |read| {
            let bytes = LoadedBytes::Shared(vec![7; 10].into());
            let result = Ok(Loaded { bytes, len: 10, lease: Box::new(()) });
            LoadResponse { id: RequestId { path: 1, slot: 3, read }, result }
        };
        let credit = |read, number| Credit { slot: 3, read, number, stamp: 0, first: 0, mask: 1 };
        sender.handle_read(0, &read(1), &mut context);
        assert_eq!(sender.next_ready(), None, "the data is not loaded yet");
        sender.respond(response(1), &mut context);
        assert!(sender.has_messages() && !sender.has_data());
        assert_eq!(sender.next_ready(), Some((3, 1)));
        assert_eq!(sender.next_ready(), None);
        sender.handle_read(1, &read(1), &mut context);
        assert_eq!(sender.next_ready(), Some((3, 1)), "a duplicate READ repeats the READY");
        sender.handle_read(2, &read(1), &mut context);
        sender.handle_credit(2, &credit(1, 1), &mut context);
        assert!(!sender.has_messages() && sender.has_data(), "DATA makes READY unnecessary");
        assert!(sender.next_run(2, 2_000, 1, context.counters).is_some());
        sender.handle_read(3, &read(1), &mut context);
        sender.handle_end(3, 1, &mut context);
        assert!(!sender.has_messages(), "no READY after END");
        sender.handle_read(4, &read(2), &mut context);
        sender.handle_credit(4, &credit(2, 2), &mut context);
        sender.respond(response(2), &mut context);
        assert!(!sender.has_messages() && sender.has_data());
    }

    #[test]
    fn an_end_covers_the_reads_before_it() {
        let mut events = VecDeque::new();
        let mut counters = EndpointCounters::default();
        let mut context = SenderContext { path: 1, peer: PEER, events: &mut events, counters: &mut counters };
        let mut sender = Sender::new();
        sender.handle_read(0, &read(5), &mut context);
        sender.handle_end(3, 4, &mut context);
        assert!(sender.is_active(), "the END of an earlier read is ignored");
        sender.handle_end(3, 7, &mut context);
        assert!(!sender.is_active(), "the END of a later read also ends this one");
        sender.handle_read(0, &read(7), &mut context);
        assert!(!sender.is_active(), "a READ after its END is ignored");
        sender.handle_read(0, &read(8), &mut context);
        assert!(sender.is_active());
        sender.handle_end(3, 8, &mut context);
        let released = events.iter().filter(|event| matches!(event, Event::Release { .. })).count();
        assert_eq!((sender.is_active(), released), (false, 2));
    }
}
