//! The reading side of a path: its requests, the leases that the peer has granted, and the READs in flight.

#![forbid(unsafe_code)]

use std::time::{Duration, Instant};

use super::RdmaCounters;
use super::limits::{LEASE_MARGIN_DIVISOR, LEASE_MAX, LEASES_PER_READ, READS_PER_PATH};
use super::message::{Grant, Message, ReadRequest};
use super::verbs::{QueuePair, Span, Verbs, WorkError};
use crate::bits::set_bits;
use crate::pool::Buffer;
use crate::{Completion, PathId, ProtocolError, Read, ReadError, ReadKind, Refusal};

/// The progress of a read.
enum State {
    /// The REQUEST is pending or was sent.
    Requested,
    /// The peer has granted a lease, and the READ is pending.
    Granted { span: Span, until: Instant },
    /// The READ is posted, and the device owns the buffer.
    Reading { len: u32, until: Instant },
}

struct Reading {
    tag: u64,
    blob: velo_object::BlobId,
    read_kind: ReadKind,
    offset_bytes: u64,
    len: u32,
    buffer: Option<Buffer>,
    state: State,
    /// Time of the request, which is a lower bound for the start of the lease.
    requested_at: Instant,
    expired_leases: u32,
    cancelled: bool,
}

#[derive(Default)]
struct Slot {
    reading: Option<Reading>,
    /// The number of the last read.
    number: u32,
    /// The number of the read whose END is to be sent.
    pending_end_read: u32,
}

/// The parts of the fabric that a reader needs.
pub(super) struct Context<'a> {
    pub(super) path: PathId,
    pub(super) completions: &'a mut Vec<Completion>,
    pub(super) counters: &'a mut RdmaCounters,
}

impl Context<'_> {
    fn complete_read(&mut self, tag: u64, mut buffer: Buffer, result: Result<u32, ReadError>) {
        let counters = &mut self.counters.fabric;
        if let Ok(len) = result {
            buffer.set_len(len as usize);
            counters.reads_done += 1;
            counters.payload_bytes_in += u64::from(len);
        } else {
            counters.reads_failed += 1;
        }
        self.completions.push(Completion::Read { path: self.path, tag, buffer, result });
    }
}

/// The reads of one path.
pub(super) struct Reader {
    slots: [Slot; READS_PER_PATH],
    active: u64,
    /// Slot masks for pending ENDs, REQUESTs and READs. A slot's END is sent before its REQUEST.
    pending_end: u64,
    pending_request: u64,
    granted: u64,
    /// Slots posted since the last poll. They get their timestamp in the next one.
    newly_posted: u64,
    /// Time of the last progress, or of the first read after an idle period.
    last_progress: Instant,
}

impl Reader {
    pub(super) fn new(now: Instant) -> Self {
        let slots = std::array::from_fn(|_| Slot::default());
        Self {
            slots,
            active: 0,
            pending_end: 0,
            pending_request: 0,
            granted: 0,
            newly_posted: 0,
            last_progress: now,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.active == 0
    }

    pub(super) fn has_work(&self) -> bool {
        (self.pending_end | self.pending_request | self.granted) != 0
    }

    /// Sets the timestamp of the reads that were posted since the last poll.
    pub(super) fn begin_poll(&mut self, now: Instant) {
        if self.newly_posted != 0 && self.newly_posted == self.active {
            self.last_progress = now;
        }
        for slot in set_bits(std::mem::take(&mut self.newly_posted)) {
            if let Some(reading) = &mut self.slots[slot].reading {
                reading.requested_at = now;
            }
        }
    }

    /// Adds a read. Returns it if no slot is free or its tag is in use.
    pub(super) fn post(&mut self, read: Read) -> Result<(), Read> {
        let slot = (!self.active).trailing_zeros() as usize;
        if slot >= READS_PER_PATH || self.slot_of_tag(read.tag).is_some() {
            return Err(read);
        }
        let now = self.last_progress;
        let Read { tag, blob, read_kind, offset_bytes, len, buffer } = read;
        self.slots[slot].reading = Some(Reading {
            tag,
            blob,
            read_kind,
            offset_bytes,
            len,
            buffer: Some(buffer),
            state: State::Requested,
            requested_at: now,
            expired_leases: 0,
            cancelled: false,
        });
        self.active |= 1 << slot;
        self.newly_posted |= 1 << slot;
        self.queue_request(now, slot);
        Ok(())
    }

    /// Queues a REQUEST for the slot, with a new read number.
    fn queue_request(&mut self, now: Instant, slot: usize) {
        let Slot { reading, number, .. } = &mut self.slots[slot];
        *number = number.wrapping_add(1);
        if let Some(reading) = reading {
            (reading.state, reading.requested_at) = (State::Requested, now);
        }
        self.pending_request |= 1 << slot;
    }

    fn slot_of_tag(&self, tag: u64) -> Option<usize> {
        set_bits(self.active)
            .find(|slot| self.slots[*slot].reading.as_ref().is_some_and(|reading| reading.tag == tag))
    }

    /// Cancels a read. It completes immediately unless the device owns its buffer.
    pub(super) fn cancel(&mut self, tag: u64, context: &mut Context<'_>) {
        let Some(slot) = self.slot_of_tag(tag) else { return };
        let Some(reading) = &mut self.slots[slot].reading else { return };
        reading.cancelled = true;
        if !matches!(reading.state, State::Reading { .. }) {
            self.finish(slot, Err(ReadError::Cancelled), context);
        }
    }

    /// Fails all reads, except those whose buffers the device owns. These fail when their READs complete.
    pub(super) fn fail_all(&mut self, error: ReadError, context: &mut Context<'_>) {
        for slot in set_bits(self.active) {
            let reading = self.slots[slot].reading.as_ref();
            if reading.is_some_and(|reading| !matches!(reading.state, State::Reading { .. })) {
                self.finish(slot, Err(error), context);
            }
        }
        (self.pending_end, self.pending_request, self.granted) = (0, 0, 0);
    }

    fn finish(&mut self, slot: usize, result: Result<u32, ReadError>, context: &mut Context<'_>) {
        let bit = 1u64 << slot;
        let Slot { reading, number, pending_end_read: ended } = &mut self.slots[slot];
        // If the device owns the buffer, the read ends with its READ.
        let Some(Reading { tag, buffer: Some(buffer), .. }) =
            reading.take_if(|reading| reading.buffer.is_some())
        else {
            return;
        };
        // No END is needed if the REQUEST was never sent or was refused.
        if self.pending_request & bit == 0
            && !matches!(result, Err(ReadError::NotHere | ReadError::Refused | ReadError::Busy))
        {
            *ended = *number;
            self.pending_end |= bit;
        }
        for mask in [&mut self.active, &mut self.pending_request, &mut self.granted, &mut self.newly_posted] {
            *mask &= !bit;
        }
        context.complete_read(tag, buffer, result);
    }

    /// Returns the read in `slot`, if it has this number and its REQUEST was sent.
    fn find_requested(&mut self, slot: u16, read: u32) -> Option<&mut Reading> {
        let index = usize::from(slot);
        if self.slots[index].number != read || self.pending_request >> index & 1 == 1 {
            return None;
        }
        self.slots[index].reading.as_mut()
    }

    /// Handles a GRANT.
    pub(super) fn handle_grant(
        &mut self,
        now: Instant,
        grant: &Grant,
        context: &mut Context<'_>,
    ) -> Result<(), ProtocolError> {
        let slot = usize::from(grant.slot);
        // Ignore a GRANT for a cancelled read. That read's END releases the lease.
        let Some(reading) = self.find_requested(grant.slot, grant.read) else { return Ok(()) };
        if !matches!(reading.state, State::Requested) {
            return Err(ProtocolError::Unrequested { tag: grant.read.into() });
        }
        if grant.span.len > reading.len {
            return Err(ProtocolError::TooLong {
                tag: grant.read.into(),
                len: grant.span.len,
                requested: reading.len,
            });
        }
        let duration = Duration::from_millis(grant.lease_ms.into()).min(LEASE_MAX);
        let held = Duration::from_micros(grant.held_us.into());
        // The lease began at least `held` after the request, by the server's clock.
        let duration = held + duration;
        let until = reading.requested_at + (duration - duration / LEASE_MARGIN_DIVISOR);
        reading.state = State::Granted { span: grant.span, until };
        if now >= until {
            self.handle_lease_expiry(now, slot, context);
        } else {
            self.granted |= 1 << slot;
        }
        Ok(())
    }

    /// Retries or fails a read whose lease expired before its data arrived.
    fn handle_lease_expiry(&mut self, now: Instant, slot: usize, context: &mut Context<'_>) {
        context.counters.leases_ran_out += 1;
        self.granted &= !(1 << slot);
        let Slot { reading: Some(reading), number, pending_end_read: ended } = &mut self.slots[slot] else {
            return;
        };
        reading.expired_leases += 1;
        if reading.expired_leases >= LEASES_PER_READ {
            return self.finish(slot, Err(ReadError::Stalled), context);
        }
        *ended = *number;
        self.pending_end |= 1 << slot;
        self.queue_request(now, slot);
    }

    /// Handles a REFUSE.
    pub(super) fn handle_refuse(
        &mut self,
        now: Instant,
        slot: u16,
        read: u32,
        reason: Refusal,
        context: &mut Context<'_>,
    ) -> Result<(), ProtocolError> {
        let Some(reading) = self.find_requested(slot, read) else { return Ok(()) };
        // A REFUSE after a GRANT is invalid, and the device may already own the buffer.
        if !matches!(reading.state, State::Requested) {
            return Err(ProtocolError::Unrequested { tag: read.into() });
        }
        self.last_progress = now;
        self.finish(slot.into(), Err(reason.into()), context);
        Ok(())
    }

    /// Handles a READ that had completed by `now`. `closing` is the error to report if the path is closing.
    pub(super) fn handle_read_completion(
        &mut self,
        now: Instant,
        tag: u32,
        buffer: Buffer,
        result: Result<(), WorkError>,
        closing: Option<ReadError>,
        context: &mut Context<'_>,
    ) {
        let slot = tag as usize;
        let Some(reading) = self.slots.get_mut(slot).and_then(|slot| slot.reading.as_mut()) else { return };
        let State::Reading { len, until } = reading.state else { return };
        reading.buffer = Some(buffer);
        let cancelled = reading.cancelled.then_some(ReadError::Cancelled);
        match (result, cancelled.or(closing)) {
            (_, Some(error)) => self.finish(slot, Err(error), context),
            // The caller also closes the path.
            (Err(_), None) => self.finish(slot, Err(ReadError::PathClosed), context),
            // The server may have reused the memory during the READ.
            (Ok(()), None) if now >= until => self.handle_lease_expiry(now, slot, context),
            (Ok(()), None) => {
                self.last_progress = now;
                self.finish(slot, Ok(len), context);
            }
        }
    }

    /// Posts as much pending work as the send queue accepts.
    pub(super) fn transmit(
        &mut self,
        now: Instant,
        qp: QueuePair,
        verbs: &mut dyn Verbs,
        context: &mut Context<'_>,
    ) {
        for slot in set_bits(self.pending_end) {
            let end = Message::End { slot: slot as u16, read: self.slots[slot].pending_end_read };
            if !verbs.send(qp, end.encode().as_ref()) {
                return;
            }
            self.pending_end &= !(1 << slot);
        }
        for slot in set_bits(self.granted) {
            let Some(reading) = &mut self.slots[slot].reading else { continue };
            let State::Granted { span, until } = reading.state else { continue };
            if now >= until {
                self.handle_lease_expiry(now, slot, context);
                continue;
            }
            let Some(buffer) = reading.buffer.take() else { continue };
            if let Err(buffer) = verbs.read(qp, slot as u32, span, buffer) {
                reading.buffer = Some(buffer);
                return;
            }
            reading.state = State::Reading { len: span.len, until };
            self.granted &= !(1 << slot);
        }
        // A REQUEST must follow the END of the slot's previous read.
        for slot in set_bits(self.pending_request & !self.pending_end) {
            let Slot { reading: Some(reading), number, .. } = &self.slots[slot] else { continue };
            let request = Message::Request(ReadRequest {
                slot: slot as u16,
                read: *number,
                blob: reading.blob,
                read_kind: reading.read_kind,
                offset_bytes: reading.offset_bytes,
                len: reading.len,
            });
            if !verbs.send(qp, request.encode().as_ref()) {
                return;
            }
            self.pending_request &= !(1 << slot);
        }
    }

    /// Returns the time at which the path stalls without further progress.
    pub(super) fn stalls_at(&self, stall_timeout: Duration) -> Option<Instant> {
        (self.active != 0).then(|| self.last_progress + stall_timeout)
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::os::fd::BorrowedFd;

    use velo_object::BlobId;

    use super::super::verbs::{Event, LeaseMode};
    use super::*;
    use crate::pool::Pool;

    /// A device that accepts work and never completes it.
    #[derive(Default)]
    struct IdleDevice {
        messages: Vec<Message>,
        reads: Vec<Buffer>,
    }

    impl Verbs for IdleDevice {
        fn name(&self) -> &str {
            "idle"
        }
        fn lease_mode(&self) -> LeaseMode {
            LeaseMode::Windows
        }
        fn rate_bytes_per_s(&self) -> Option<u64> {
            None
        }
        fn is_registered(&self, _: &Buffer) -> bool {
            true
        }
        fn send(&mut self, _: QueuePair, message: &[u8]) -> bool {
            self.messages.push(Message::decode(message).expect("a valid message"));
            true
        }
        fn read(&mut self, _: QueuePair, _: u32, _: Span, to: Buffer) -> Result<(), Buffer> {
            self.reads.push(to);
            Ok(())
        }
        fn grant_lease(&mut self, _: QueuePair, _: u32, _: &Buffer, _: u32) -> Option<Span> {
            None
        }
        fn revoke(&mut self, _: QueuePair, _: u32) -> bool {
            false
        }
        fn flush(&mut self) {}
        fn retire(&mut self, _: QueuePair) {}
        fn poll(&mut self, _: &mut dyn FnMut(Instant, Event<'_>)) -> usize {
            0
        }
        fn arm(&mut self) -> io::Result<()> {
            Ok(())
        }
        fn descriptor(&self) -> Option<BorrowedFd<'_>> {
            None
        }
    }

    const LEASE_MS: u32 = 1_800;
    /// The lease minus the margin for clock drift.
    const USABLE_LEASE: Duration = Duration::from_millis(1_500);

    /// Returns a reader whose read 1 in slot 0 was granted at `now`, with its READ posted.
    fn reader_with_grant(now: Instant, context: &mut Context<'_>) -> (Reader, IdleDevice) {
        let pool = Pool::new(1 << 20).expect("the pool can be allocated");
        let mut reader = Reader::new(now);
        let mut device = IdleDevice::default();
        let buffer = pool.take().expect("a buffer");
        let blob = BlobId::from_bytes([1; 32]);
        let read_kind = ReadKind::Blob;
        assert!(reader.post(Read { tag: 9, blob, read_kind, offset_bytes: 0, len: 4096, buffer }).is_ok());
        reader.begin_poll(now);
        reader.transmit(now, QueuePair(1), &mut device, context);
        assert!(matches!(
            device.messages.pop(),
            Some(Message::Request(ReadRequest { slot: 0, read: 1, .. }))
        ));
        let span = Span { address: 1 << 20, rkey: 1, len: 4096 };
        let grant = Grant { slot: 0, read: 1, span, lease_ms: LEASE_MS, held_us: 0, epoch: 1 };
        reader.handle_grant(now, &grant, context).expect("the grant matches a request");
        reader.transmit(now, QueuePair(1), &mut device, context);
        (reader, device)
    }

    /// Returns the outcome of a READ that completes `elapsed` after its grant.
    fn read_that_takes(elapsed: Duration) -> (Vec<Completion>, RdmaCounters, Vec<Message>) {
        let mut completions = Vec::new();
        let mut counters = RdmaCounters::default();
        let mut context = Context { path: 1, completions: &mut completions, counters: &mut counters };
        let start = Instant::now();
        let (mut reader, mut device) = reader_with_grant(start, &mut context);
        let buffer = device.reads.pop().expect("a READ was posted");
        reader.handle_read_completion(start + elapsed, 0, buffer, Ok(()), None, &mut context);
        reader.transmit(start + elapsed, QueuePair(1), &mut device, &mut context);
        (completions, counters, device.messages)
    }

    #[test]
    fn a_refusal_after_a_grant_is_a_protocol_error_and_leaks_no_buffer() {
        let mut completions = Vec::new();
        let mut counters = RdmaCounters::default();
        let mut context = Context { path: 1, completions: &mut completions, counters: &mut counters };
        let start = Instant::now();
        let (mut reader, mut device) = reader_with_grant(start, &mut context);
        let refused = reader.handle_refuse(start, 0, 1, Refusal::Refused, &mut context);
        assert!(matches!(refused, Err(ProtocolError::Unrequested { .. })), "{refused:?}");
        let buffer = device.reads.pop().expect("a READ was posted");
        reader.handle_read_completion(start, 0, buffer, Ok(()), Some(ReadError::PathClosed), &mut context);
        assert!(matches!(completions[..], [Completion::Read { tag: 9, result: Err(_), .. }]));
        assert!(reader.is_idle());
    }

    #[test]
    fn data_received_within_the_lease_is_delivered() {
        let (completions, counters, messages) = read_that_takes(USABLE_LEASE - Duration::from_millis(1));
        assert!(matches!(completions[..], [Completion::Read { tag: 9, result: Ok(4096), .. }]));
        assert_eq!(counters.leases_ran_out, 0);
        assert!(matches!(messages[..], [Message::End { .. }]), "{messages:?}");
    }

    #[test]
    fn data_after_the_lease_is_discarded_and_requested_again() {
        let (completions, counters, messages) = read_that_takes(USABLE_LEASE);
        assert!(completions.is_empty(), "{completions:?}");
        assert_eq!(counters.leases_ran_out, 1);
        assert!(matches!(messages[..], [Message::End { .. }, Message::Request(_)]), "{messages:?}");
    }
}
