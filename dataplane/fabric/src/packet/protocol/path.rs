//! One path: dispatches received frames to its reader and its sender, and builds the frames that both need to
//! send.

use std::collections::VecDeque;
use std::time::Duration;

use velo_object::NodeId;

use super::control::{push_message, push_pending_messages};
use super::frame::{CloseReason, Data, Header, Kind, Message};
use super::nonces::Nonces;
use super::pacer::Pacer;
use super::probing::{Outgoing, ProbeResult, Probing};
use super::reader::{Reader, ReaderContext, SpareReadStates};
use super::seal::{AuthStrength, Frame, OpenError, Opened, Opener, PathKeys, Sealer};
use super::sender::{Run, Sender, SenderContext};
use super::{EndpointCounters, EndpointOptions, Event, LoadResponse, NewPath, PathInfo};
use crate::packet::limits;
use crate::packet::port::{Ecn, PayloadRef, RxDatagram, TxDatagram};
use crate::{Completion, PathError, PathId, ProtocolError, Read, ReadError};

/// Maximum size of a CONTROL frame, which must fit on every path.
const MAX_CONTROL_BYTES: usize = limits::DATAGRAM_MIN_BYTES;
/// Maximum number of queued PONGs.
const MAX_QUEUED_PONGS: usize = 4;

/// State that all paths of an endpoint share.
pub(super) struct Shared {
    pub(super) options: EndpointOptions,
    pub(super) pacer: Pacer,
    pub(super) events: VecDeque<Event>,
    pub(super) spare: SpareReadStates,
    pub(super) counters: EndpointCounters,
}

/// The state of a closed path that is still sending CLOSE.
#[derive(Debug, Clone, Copy)]
struct Closing {
    reason: CloseReason,
    sent: u32,
    next_ns: u64,
}

pub(super) struct Path {
    pub(super) id: PathId,
    pub(super) peer: NodeId,
    /// The local wire number.
    pub(super) number: u32,
    sealer: Sealer,
    opener: Opener,
    reader: Reader,
    sender: Sender,
    probing: Probing,
    closing: Option<Closing>,
    pongs: [Option<u32>; MAX_QUEUED_PONGS],
    /// Whether a PING is pending, the time of the next one, and the current backoff.
    ping_pending: bool,
    ping_at_ns: u64,
    ping_backoff_ns: u64,
    /// Time of the last authenticated datagram.
    last_received_ns: u64,
    /// Whether the next deadline may have moved earlier.
    pub(super) rearm: bool,
    /// Bytes sent in the current scheduling quantum.
    quantum_bytes: usize,
    /// Whether the path is in the endpoint's send queue, and whether it is in the pacer's queue.
    pub(super) queued: bool,
    pub(super) awaiting_pacer: bool,
}

impl Path {
    pub(super) fn new(now: u64, path: NewPath, options: &EndpointOptions, nonces: Nonces) -> Self {
        let NewPath { id, peer, remote, keys, datagram_max_bytes } = path;
        let number = keys.number();
        let PathKeys { sealer, mut opener } = keys;
        if options.checksums {
            opener.allow_omitted_checksum();
        }
        let max = datagram_max_bytes.min(options.datagram_max_bytes).min(limits::DATAGRAM_MAX_BYTES);
        Self {
            id,
            peer,
            number,
            sealer,
            opener,
            reader: Reader::new(options),
            sender: Sender::new(),
            probing: Probing::new(now, remote, max, nonces),
            closing: None,
            pongs: [None; MAX_QUEUED_PONGS],
            ping_pending: false,
            ping_at_ns: u64::MAX,
            ping_backoff_ns: limits::PING_AFTER_NS,
            last_received_ns: now,
            rearm: true,
            quantum_bytes: 0,
            queued: false,
            awaiting_pacer: false,
        }
    }

    pub(super) fn info(&self) -> PathInfo {
        let (segments_arrived, segments_lost) = self.reader.segment_counts();
        PathInfo {
            remote: self.probing.remote(),
            proven: self.probing.confirmed_size() != 0,
            datagram_bytes: self.probing.confirmed_size(),
            rtt: Duration::from_nanos(self.reader.rtt.smoothed()),
            rtt_min: Duration::from_nanos(self.reader.rtt.min_rtt()),
            window_bytes: self.reader.congestion.window(),
            inflight_bytes: self.reader.inflight(),
            rate_bytes_per_s: self.reader.congestion.rate(),
            segments_arrived,
            segments_lost,
            reordering_packets: self.reader.reordering.threshold().into(),
        }
    }

    /// Whether the path is closed and has sent its last CLOSE.
    pub(super) fn is_closed(&self) -> bool {
        self.closing.is_some_and(|closing| closing.sent >= limits::CLOSE_TRANSMISSIONS)
    }

    pub(super) fn is_closing(&self) -> bool {
        self.closing.is_some()
    }

    pub(super) fn post(&mut self, now: u64, read: Read, shared: &mut Shared) -> Result<(), Read> {
        let (reader, mut context) = self.reader_with_context(shared);
        reader.post(now, read, &mut context)
    }

    pub(super) fn cancel(&mut self, tag: u64, shared: &mut Shared) {
        let (reader, mut context) = self.reader_with_context(shared);
        reader.cancel(tag, &mut context);
    }

    pub(super) fn set_background(&mut self, is_background: bool) {
        self.reader.congestion.set_background(is_background);
    }

    pub(super) fn respond(&mut self, now: u64, response: LoadResponse, shared: &mut Shared) {
        let (sender, mut context) = self.sender_with_context(shared);
        sender.respond(response, &mut context);
        self.reset_keep_alive(now);
    }

    fn reader_with_context<'a>(&'a mut self, shared: &'a mut Shared) -> (&'a mut Reader, ReaderContext<'a>) {
        let context = ReaderContext {
            path: self.id,
            events: &mut shared.events,
            spare: &mut shared.spare,
            counters: &mut shared.counters,
        };
        (&mut self.reader, context)
    }

    fn sender_with_context<'a>(&'a mut self, shared: &'a mut Shared) -> (&'a mut Sender, SenderContext<'a>) {
        let context = SenderContext {
            path: self.id,
            peer: self.peer,
            events: &mut shared.events,
            counters: &mut shared.counters,
        };
        (&mut self.sender, context)
    }

    /// Fails all reads, releases all requests and reports the closure. With a `reason`, it also starts
    /// sending CLOSE.
    pub(super) fn close(
        &mut self,
        now: u64,
        error: PathError,
        reason: Option<CloseReason>,
        shared: &mut Shared,
    ) {
        if self.closing.is_some() {
            return;
        }
        let read_error = match error {
            PathError::Stalled { .. } => ReadError::Stalled,
            _ => ReadError::PathClosed,
        };
        match error {
            PathError::Stalled { .. } => shared.counters.fabric.stalls += 1,
            PathError::Protocol(_) => shared.counters.fabric.protocol_errors += 1,
            _ => {}
        }
        shared.counters.fabric.paths_closed += 1;
        let (reader, mut context) = self.reader_with_context(shared);
        reader.fail_all(read_error, &mut context);
        let (sender, mut context) = self.sender_with_context(shared);
        sender.release_all(&mut context);
        let closed = Completion::PathClosed { path: self.id, peer: self.peer, error };
        shared.events.push_back(Event::Completion(closed));
        self.closing = Some(match reason {
            Some(reason) => Closing { reason, sent: 0, next_ns: now },
            None => Closing { reason: CloseReason::Done, sent: limits::CLOSE_TRANSMISSIONS, next_ns: now },
        });
    }

    /// Returns the destination of the next payloads and the size of each.
    pub(super) fn scatter_target(&mut self) -> Option<(&mut [u8], usize)> {
        let can_scatter = self.closing.is_none() && !self.sealer.is_sealed();
        if can_scatter { self.reader.scatter_target() } else { None }
    }

    /// Whether the unauthenticated header `head` belongs to the `nth` predicted payload.
    pub(super) fn is_expected(&self, nth: usize, head: &[u8]) -> bool {
        Header::parse_prefix(head, limits::DATAGRAM_MAX_BYTES).is_ok_and(|header| {
            header.path == self.number
                && header.kind == Kind::Data
                && Data::parse(head).is_ok_and(|data| self.reader.is_expected(nth, &data))
        })
    }

    /// Handles a datagram for this path. `scattered` bytes of its payload are already at their destination.
    pub(super) fn handle_datagram(
        &mut self,
        now: u64,
        rx_datagram: RxDatagram<'_>,
        scattered: usize,
        shared: &mut Shared,
    ) {
        let RxDatagram { from, datagram, ecn } = rx_datagram;
        let len = datagram.len() + scattered;
        let reader = &mut self.reader;
        let opened = match self
            .opener
            .open_scattered(datagram, scattered, |data, len| reader.missing_segment(data, len))
        {
            Ok(opened) => opened,
            Err(OpenError::Protocol(error)) => {
                return self.close(now, error.into(), Some(CloseReason::Protocol), shared);
            }
            Err(OpenError::Rejected(super::frame::Reject::Replayed)) => {
                shared.counters.replayed += 1;
                return;
            }
            Err(OpenError::Rejected(_)) => {
                shared.counters.rejected += 1;
                return;
            }
        };
        if self.closing.is_some() {
            return;
        }
        shared.counters.datagrams_in += 1;
        shared.counters.fabric.bytes_in += len as u64;
        self.last_received_ns = now;
        let Opened { number, newest, auth_strength: proof, frame } = opened;
        if newest && proof == AuthStrength::Strong && from != self.probing.remote() {
            self.probing.on_packet_from(now, from);
            self.rearm = true;
        }
        self.rearm |= !matches!(frame, Frame::Data(..));
        match frame {
            Frame::Data(data, payload) => {
                let highest = self.opener.newest();
                let context = &mut ReaderContext {
                    path: self.id,
                    events: &mut shared.events,
                    spare: &mut shared.spare,
                    counters: &mut shared.counters,
                };
                self.reader.handle_data(
                    now,
                    number,
                    highest,
                    &data,
                    &payload,
                    ecn == Ecn::Congested,
                    context,
                );
            }
            Frame::Control(messages) => {
                for message in messages {
                    if let Err(error) = self.handle_message(now, &message, shared) {
                        return self.close(now, error.into(), Some(CloseReason::Protocol), shared);
                    }
                    // Ignore messages after a CLOSE.
                    if self.closing.is_some() {
                        return;
                    }
                }
                self.reset_keep_alive(now);
            }
            Frame::Probe { nonce } => self.probing.queue_response(nonce, len, from),
            Frame::Probed { nonce } => {
                let result = self.probing.on_response(now, nonce, len, from);
                self.apply_probe_result(now, result, shared);
            }
        }
    }

    fn handle_message(
        &mut self,
        now: u64,
        message: &Message,
        shared: &mut Shared,
    ) -> Result<(), ProtocolError> {
        match message {
            Message::Read(request) => {
                if usize::from(request.segment_bytes) + limits::DATA_OVERHEAD_BYTES
                    > shared.options.datagram_max_bytes
                {
                    return Err(ProtocolError::Field { frame: "read", field: "segment_bytes" });
                }
                let (sender, mut context) = self.sender_with_context(shared);
                sender.handle_read(now, request, &mut context);
            }
            Message::Credit(credit) => {
                let (sender, mut context) = self.sender_with_context(shared);
                sender.handle_credit(now, credit, &mut context);
            }
            Message::End { slot, read } => {
                let (sender, mut context) = self.sender_with_context(shared);
                sender.handle_end(*slot, *read, &mut context);
            }
            Message::Refuse { slot, read, reason } => {
                let (reader, mut context) = self.reader_with_context(shared);
                reader.handle_refuse(now, *slot, *read, *reason, &mut context);
            }
            Message::Ready { slot, read } => self.reader.handle_ready(*slot, *read),
            Message::Close { .. } => self.close(now, PathError::ClosedByPeer, None, shared),
            Message::Ping { stamp } => {
                if let Some(pong) = self.pongs.iter_mut().find(|pong| pong.is_none()) {
                    *pong = Some(*stamp);
                }
                self.reader.repeat_ends();
            }
            Message::Pong { .. } => {}
        }
        Ok(())
    }

    fn apply_probe_result(&mut self, now: u64, result: ProbeResult, shared: &mut Shared) {
        if result.new_address.is_some() {
            shared.counters.moves += 1;
            self.reader.rtt.restart();
            self.reader.congestion.restart(limits::INITIAL_WINDOW_BYTES);
        }
        if let Some(rtt) = result.rtt_ns.filter(|_| !self.reader.rtt.is_known()) {
            self.reader.rtt.add_sample(now, rtt, rtt);
            self.reader.raise_initial_window();
        }
        if result.resized {
            self.update_segment_size();
        }
        if result.validated {
            shared.events.push_back(Event::Proven { path: self.id });
        }
    }

    /// Derives the segment size from the path MTU, rounded down so that segments are aligned to cache lines.
    fn update_segment_size(&mut self) {
        let segment = (self.probing.confirmed_size() - limits::DATA_OVERHEAD_BYTES) & !63;
        self.reader.set_segment_bytes(segment.max(limits::SEGMENT_MIN_BYTES) as u32);
    }

    /// Restarts the keep-alive timer, which runs while the peer has open requests.
    fn reset_keep_alive(&mut self, now: u64) {
        self.ping_backoff_ns = limits::PING_AFTER_NS;
        self.ping_at_ns = if self.sender.is_active() { now + self.ping_backoff_ns } else { u64::MAX };
    }

    /// Whether there is something to send now.
    pub(super) fn has_work(&self, now: u64) -> bool {
        if let Some(closing) = self.closing {
            return closing.sent < limits::CLOSE_TRANSMISSIONS && closing.next_ns <= now;
        }
        self.may_send_data() || self.has_messages() || self.probing.is_due(now)
    }

    /// Whether data may be sent. The address must be validated, or a peer could direct a flood at a third
    /// party.
    fn may_send_data(&self) -> bool {
        self.sender.has_data() && self.probing.confirmed_size() != 0
    }

    fn has_messages(&self) -> bool {
        self.ping_pending
            || self.sender.has_messages()
            || (self.probing.confirmed_size() != 0 && self.reader.has_messages())
            || self.pongs.iter().any(Option::is_some)
    }

    /// Whether the path waits for the pacer.
    pub(super) fn is_paced(&self) -> bool {
        self.reader.paced
    }

    /// Resumes granting after a wait for the pacer.
    pub(super) fn resume(&mut self) {
        self.reader.paced = false;
    }

    /// Returns whether the scheduling quantum is used up, and resets it if so.
    pub(super) fn end_quantum(&mut self) -> bool {
        if self.quantum_bytes < limits::QUANTUM_BYTES {
            return false;
        }
        self.quantum_bytes = 0;
        true
    }

    /// Writes the next datagram, if any. If `max_gathered` is not 0, it may instead write the headers of up
    /// to that many datagrams, and return a reference to their payloads with the slot as the buffer id.
    pub(super) fn transmit(
        &mut self,
        now: u64,
        buffer: &mut [u8],
        max_gathered: usize,
        shared: &mut Shared,
    ) -> Option<(TxDatagram, Option<PayloadRef>)> {
        self.rearm = true;
        let mut tx_datagram =
            TxDatagram { to: self.probing.remote(), len: 0, ecn: Ecn::Capable, probe: false };
        if let Some(closing) = &mut self.closing {
            if closing.sent >= limits::CLOSE_TRANSMISSIONS || closing.next_ns > now {
                return None;
            }
            let reason = closing.reason;
            closing.sent += 1;
            closing.next_ns = now + (2 * self.reader.rtt.smoothed()).max(limits::PROBE_INITIAL_NS / 4);
            tx_datagram.len = self.sealer.control(buffer, |body| {
                push_message(body, &Message::Close { reason });
            })?;
            return Some((self.record_sent(tx_datagram, shared), None));
        }
        while let Some(outgoing) = self.probing.next(now, self.reader.rtt.smoothed()) {
            let (to, written) = match outgoing {
                Outgoing::Probe { nonce, bytes, to } => (to, self.sealer.probe(buffer, nonce, bytes)),
                Outgoing::Probed { nonce, bytes, to } => (to, self.sealer.probed(buffer, nonce, bytes)),
            };
            if let Some(len) = written {
                tx_datagram = TxDatagram { to, len, ecn: Ecn::NotCapable, probe: true };
                return Some((self.record_sent(tx_datagram, shared), None));
            }
        }
        let has_messages = self.has_messages();
        if has_messages {
            let max = buffer.len().min(MAX_CONTROL_BYTES);
            let Self { sealer, reader, sender, pongs, ping_pending: ping, probing, .. } = self;
            let pacer = &mut shared.pacer;
            let written = sealer.control(&mut buffer[..max], |body| {
                for stamp in pongs.iter_mut().filter_map(Option::take) {
                    push_message(body, &Message::Pong { stamp });
                }
                if std::mem::take(ping) {
                    push_message(body, &Message::Ping { stamp: (now / 1_000) as u32 });
                }
                push_pending_messages(body, now, sender, reader, pacer, probing.confirmed_size() != 0);
            });
            if let Some(len) = written {
                tx_datagram.len = len;
                return Some((self.record_sent(tx_datagram, shared), None));
            }
        }
        // A delayed grant may have set a deadline.
        self.rearm = has_messages;
        if !self.may_send_data() {
            return None;
        }
        let max_gathered = if self.sealer.is_sealed() { 0 } else { max_gathered };
        let run = self.sender.next_run(now, buffer.len(), max_gathered.max(1), &mut shared.counters)?;
        let Run { mut data, payload, offset, stride, omit_checksum } = run;
        let first_len = payload.len().min(stride);
        tx_datagram.len = limits::DATA_OVERHEAD_BYTES + first_len;
        let with_checksum = !(omit_checksum && shared.options.checksums);
        if max_gathered == 0 || first_len < limits::GATHER_MIN_BYTES {
            if with_checksum || self.sealer.is_sealed() {
                self.sealer.data(buffer, &data, payload)?;
            } else {
                self.sealer.write_data_header(buffer, &data, payload, with_checksum)?;
                buffer[limits::DATA_OVERHEAD_BYTES..tx_datagram.len].copy_from_slice(payload);
            }
            return Some((self.record_sent(tx_datagram, shared), None));
        }
        let payload_ref = PayloadRef {
            buffer_id: data.slot.into(),
            offset,
            len: payload.len() as u32,
            stride: stride as u32,
        };
        for (payload, buffer) in payload.chunks(stride).zip(buffer.chunks_mut(tx_datagram.len)) {
            self.sealer.write_data_header(buffer, &data, payload, with_checksum)?;
            data.segment += 1;
        }
        let overhead = payload_ref.datagrams() * limits::DATA_OVERHEAD_BYTES;
        self.count_sent(payload_ref.datagrams(), overhead + payload_ref.len as usize, shared);
        Some((tx_datagram, Some(payload_ref)))
    }

    /// Resolves a payload reference. It is only valid until a method other than `transmit` changes the path.
    pub(super) fn payload_ref(&self, payload_ref: &PayloadRef) -> &[u8] {
        let begin = payload_ref.offset as usize;
        self.sender.loaded_bytes(payload_ref.buffer_id as u16, begin..begin + payload_ref.len as usize)
    }

    fn record_sent(&mut self, tx_datagram: TxDatagram, shared: &mut Shared) -> TxDatagram {
        self.count_sent(1, tx_datagram.len, shared);
        tx_datagram
    }

    fn count_sent(&mut self, datagrams: usize, bytes: usize, shared: &mut Shared) {
        shared.counters.datagrams_out += datagrams as u64;
        shared.counters.fabric.bytes_out += bytes as u64;
        self.quantum_bytes += bytes;
    }

    /// Runs the expired timers.
    pub(super) fn handle_timeout(&mut self, now: u64, shared: &mut Shared) {
        if self.closing.is_some() {
            return;
        }
        let stall_timeout = shared.options.stall_timeout;
        let stalls_at = self.reader.stalls_at(stall_timeout.as_nanos() as u64);
        if stalls_at.is_some_and(|at| at <= now) {
            let error = PathError::Stalled { ms: stall_timeout.as_millis() as u64 };
            return self.close(now, error, Some(CloseReason::Stalled), shared);
        }
        let newest = self.opener.newest();
        let (reader, mut context) = self.reader_with_context(shared);
        reader.detect_loss(now, newest, &mut context);
        if reader.handle_timeout(now, &mut context) {
            self.probing.suspect_black_hole(now);
        }
        if self.probing.handle_timeout(now) {
            shared.counters.black_holes += 1;
            self.update_segment_size();
        }
        let (sender, mut context) = self.sender_with_context(shared);
        sender.release_idle(now, &mut context);
        if now >= self.ping_at_ns {
            self.ping_pending = self.sender.is_active();
            self.ping_backoff_ns = (2 * self.ping_backoff_ns).min(limits::SERVE_IDLE_NS / 4);
            self.ping_at_ns = if self.ping_pending { now + self.ping_backoff_ns } else { u64::MAX };
        }
    }

    /// Returns the next deadline for [`handle_timeout`](Self::handle_timeout) or
    /// [`transmit`](Self::transmit).
    pub(super) fn next_timeout(&self, now: u64, options: &EndpointOptions) -> Option<u64> {
        if let Some(closing) = self.closing {
            return Some(closing.next_ns);
        }
        let stalls = self.reader.stalls_at(options.stall_timeout.as_nanos() as u64);
        let tail = self.reader.next_timeout(now);
        let fixed = self.probing.next_timeout().min(self.ping_at_ns);
        let next = [stalls, tail].into_iter().flatten().fold(fixed, u64::min);
        (next != u64::MAX).then_some(next)
    }

    /// Returns a cheap lower bound for the deadlines that the last change may have added.
    pub(super) fn earliest_timeout(&self, now: u64, options: &EndpointOptions) -> u64 {
        if let Some(closing) = self.closing {
            return closing.next_ns;
        }
        let tail = if self.reader.inflight() > 0 { self.reader.earliest_timeout(now) } else { u64::MAX };
        let stalls = self.reader.stalls_at(options.stall_timeout.as_nanos() as u64).unwrap_or(u64::MAX);
        tail.min(stalls).min(self.probing.next_timeout()).min(self.ping_at_ns)
    }
}
