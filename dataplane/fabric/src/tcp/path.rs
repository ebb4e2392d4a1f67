//! One path: a socket with its receiving and its sending side, and the time of the last progress.

use std::io::{self, Read as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use rustix::fs::sendfile;
use rustix::io::Errno;
use rustix::net::{SendFlags, send};
use velo_object::NodeId;

use super::incoming::{Event, Incoming};
use super::outgoing::{NextOutput, Outgoing};
use super::patience::Patience;
use super::record::{self, HEADER_BYTES, MAX_PLAINTEXT_BYTES, OVERHEAD_BYTES, Opened, TAG_BYTES};
use super::sealed::{CARRY_BYTES, ChunkPool, RECORDS_PER_CHUNK, Tls};
use super::{READS_PER_PATH, TcpOptions, TlsError, TlsKeys};
use crate::ring::Waker;
use crate::{Completion, FabricCounters, PathError, PathId, ProtocolError, Serve};

/// Size of one socket read into the scratch buffer.
const SCRATCH_BYTES: usize = 256 << 10;
/// Size of one socket read while no payload is expected.
const FRAMES_BYTES: usize = 4 << 10;

/// The parts of the fabric that a path needs while it is polled.
pub(super) struct PollContext<'a> {
    pub now: Instant,
    pub options: &'a TcpOptions,
    pub serve: &'a dyn Serve,
    pub waker: &'a Waker,
    pub scratch: &'a mut [u8],
    pub chunks: &'a mut ChunkPool,
    pub counters: &'a mut FabricCounters,
    pub completions: &'a mut Vec<Completion>,
}

/// Size of [`PollContext::scratch`].
pub(super) const TOTAL_SCRATCH_BYTES: usize = CARRY_BYTES + SCRATCH_BYTES;

pub(super) struct Path {
    pub id: PathId,
    pub peer: NodeId,
    pub stream: TcpStream,
    pub incoming: Incoming,
    pub outgoing: Outgoing,
    pub tls: Option<Tls>,
    /// The readiness of the socket, as last known.
    pub readable: bool,
    pub writable: bool,
    /// Whether the peer has closed its side. Epoll reports this once, possibly together with the last bytes.
    pub hung_up: bool,
    /// Whether the path is in the run queue.
    pub queued: bool,
    /// Whether the path is in the queue for chunks.
    pub awaiting_chunk: bool,
    /// The error with which the next poll closes the path.
    pub close_reason: Option<PathError>,
    patience: Patience,
    /// Start of the send timer. `None` while the socket is writable.
    blocked_since: Option<Instant>,
}

impl Path {
    pub(super) fn new(
        id: PathId,
        peer: NodeId,
        stream: TcpStream,
        keys: Option<&TlsKeys>,
    ) -> Result<Self, TlsError> {
        let tls = keys.map(Tls::new).transpose()?;
        Ok(Self {
            id,
            peer,
            stream,
            incoming: Incoming::new(READS_PER_PATH),
            outgoing: Outgoing::new(),
            tls,
            readable: true,
            writable: true,
            hung_up: false,
            queued: false,
            awaiting_chunk: false,
            close_reason: None,
            patience: Patience::default(),
            blocked_since: None,
        })
    }

    /// Receives and sends up to one quantum. Returns the number of bytes transferred.
    pub(super) fn poll(&mut self, context: &mut PollContext<'_>) -> Result<usize, PathError> {
        if let Some(error) = self.close_reason.take() {
            return Err(error);
        }
        let reads_done = context.counters.reads_done;
        let received = if !self.readable {
            0
        } else if self.tls.is_some() {
            self.receive_sealed(context)?
        } else {
            self.receive_plain(context)?
        };
        if context.counters.reads_done > reads_done {
            self.patience.record_read(context.now);
        }
        self.patience.update(context.now, self.incoming.outstanding() > 0, received > 0);

        self.outgoing.prepare(context.serve, context.waker);
        let sent = if !self.writable {
            0
        } else if self.tls.is_some() {
            self.send_sealed(context)?
        } else {
            self.send_plain(context)?
        };
        if self.writable {
            self.blocked_since = None;
        } else if sent > 0 || self.blocked_since.is_none() {
            self.blocked_since = Some(context.now);
        }
        Ok(received + sent)
    }

    /// Whether the path can make progress without waiting for the socket or for a chunk.
    pub(super) fn is_runnable(&self, starved: bool) -> bool {
        self.close_reason.is_some() || self.readable || (self.writable && !starved && self.has_output())
    }

    fn has_output(&self) -> bool {
        match &self.tls {
            Some(tls) if tls.unsent_chunk.is_some() => true,
            Some(tls) if tls.is_client && !self.incoming.hello_received() => false,
            _ => !self.outgoing.is_empty(),
        }
    }

    /// Returns the time at which the path times out without further progress.
    pub(super) fn deadline(&self, options: &TcpOptions) -> Option<Instant> {
        let stall = self.patience.deadline(options.stall_timeout).map(|(at, _)| at);
        let send = self.blocked_since.map(|since| since + options.send_timeout);
        stall.into_iter().chain(send).min()
    }

    /// Returns the error if the path has timed out.
    pub(super) fn timeout_error(&self, now: Instant, options: &TcpOptions) -> Option<PathError> {
        let timed_out = |since: Option<Instant>, timeout| since.is_some_and(|since| now >= since + timeout);
        let ms = |timeout: Duration| u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        if self.readable {
            // There may be unread input.
            return None;
        }
        if let Some((_, timeout)) = self.patience.deadline(options.stall_timeout).filter(|(at, _)| now >= *at)
        {
            return Some(PathError::Stalled { ms: ms(timeout) });
        }
        if timed_out(self.blocked_since, options.send_timeout) {
            return Some(PathError::NotReading { ms: ms(options.send_timeout) });
        }
        None
    }

    /// Shuts the stream down without blocking, and releases its chunk.
    pub(super) fn shut_down(&mut self, chunks: &mut ChunkPool) {
        if let Some(tls) = &mut self.tls {
            tls.shut_down(&self.stream, chunks);
        }
        let _ = self.stream.shutdown(std::net::Shutdown::Both);
    }

    /// Reads from the socket once. Returns `None` if no data is available.
    fn receive(
        &mut self,
        target: ReadTarget<'_>,
        counters: &mut FabricCounters,
    ) -> Result<Option<usize>, PathError> {
        let target = match target {
            ReadTarget::Scratch(target) => target,
            ReadTarget::Payload => match self.incoming.payload() {
                Some((target, _)) => target,
                None => return Ok(None),
            },
        };
        loop {
            match (&self.stream).read(target) {
                Ok(0) => return Err(PathError::ClosedByPeer),
                Ok(count) => {
                    // A short read means that the socket is drained, so the next input causes a new edge.
                    self.readable = count == target.len() || self.hung_up;
                    counters.bytes_in += count as u64;
                    return Ok(Some(count));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.readable = false;
                    return Ok(None);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(PathError::Io(error)),
            }
        }
    }

    fn receive_plain(&mut self, context: &mut PollContext<'_>) -> Result<usize, PathError> {
        let mut received = 0;
        while self.readable && received < context.options.quantum_bytes {
            let into_buffer = match self.incoming.payload() {
                Some((buffer, _)) if !buffer.is_empty() => true,
                Some((_, missing)) => {
                    let read_len = missing.min(context.scratch.len());
                    let Some(count) = self
                        .receive(ReadTarget::Scratch(&mut context.scratch[..read_len]), context.counters)?
                    else {
                        break;
                    };
                    received += count;
                    self.incoming.advance_payload(count);
                    continue;
                }
                None => false,
            };
            if into_buffer {
                let Some(count) = self.receive(ReadTarget::Payload, context.counters)? else { break };
                received += count;
                if let Some(event) = self.incoming.advance_payload(count) {
                    on_event(event, self.id, &mut self.outgoing, context.counters, context.completions)?;
                }
                continue;
            }
            // If a payload may follow, read only one header, so that the payload goes directly to its buffer.
            let read_len = match self.incoming.outstanding() {
                0 => FRAMES_BYTES,
                _ => self.incoming.missing_header_bytes(),
            };
            let Some(count) =
                self.receive(ReadTarget::Scratch(&mut context.scratch[..read_len]), context.counters)?
            else {
                break;
            };
            received += count;
            self.parse(0, count, context)?;
        }
        Ok(received)
    }

    fn parse(&mut self, from: usize, to: usize, context: &mut PollContext<'_>) -> Result<(), PathError> {
        let Self { incoming, outgoing, id, .. } = self;
        let counters = &mut *context.counters;
        let completions = &mut *context.completions;
        incoming.parse(&context.scratch[from..to], |event| {
            on_event(event, *id, outgoing, counters, completions)
        })?;
        Ok(())
    }

    fn send_plain(&mut self, context: &mut PollContext<'_>) -> Result<usize, PathError> {
        let mut total = 0;
        while total < context.options.quantum_bytes {
            let budget = context.options.quantum_bytes - total;
            let next = self.outgoing.next(budget, self.peer, context.serve, context.counters);
            let (outcome, is_payload) = match next {
                NextOutput::Nothing => break,
                NextOutput::Frames(bytes, more) => {
                    let more = if more { SendFlags::MORE } else { SendFlags::empty() };
                    (send(&self.stream, bytes, more | SendFlags::NOSIGNAL), false)
                }
                NextOutput::Payload(served, range) => {
                    let from = range.start as usize;
                    let to = range.end as usize;
                    // The kernel does not copy what it sends from a file.
                    let outcome = match served.content.file() {
                        Some((file, offset_bytes)) => {
                            sendfile(&self.stream, file, Some(&mut (offset_bytes + from as u64)), to - from)
                        }
                        None => {
                            let bytes = served.content.memory().unwrap_or_default();
                            send(&self.stream, &bytes[from..to], SendFlags::NOSIGNAL)
                        }
                    };
                    if outcome == Ok(0) {
                        return Err(PathError::Source(io::ErrorKind::UnexpectedEof.into()));
                    }
                    (outcome, true)
                }
            };
            match outcome {
                Ok(count) => {
                    total += count;
                    context.counters.bytes_out += count as u64;
                    if is_payload {
                        context.counters.payload_bytes_out += count as u64;
                        context.serve.sent(self.peer, count as u64);
                    }
                    context.counters.reads_served += u64::from(self.outgoing.advance(count));
                }
                Err(Errno::AGAIN) => {
                    self.writable = false;
                    break;
                }
                Err(Errno::INTR) => {}
                Err(error) => return Err(PathError::Io(error.into())),
            }
        }
        Ok(total)
    }
}

// The encrypted counterparts of `receive_plain` and `send_plain`.
impl Path {
    fn receive_sealed(&mut self, context: &mut PollContext<'_>) -> Result<usize, PathError> {
        let mut received = 0;
        while self.readable && received < context.options.quantum_bytes {
            let buffer = &mut context.scratch[CARRY_BYTES..];
            let Some(count) = self.receive(ReadTarget::Scratch(buffer), context.counters)? else { break };
            received += count;
            let Some(tls) = &mut self.tls else { break };
            let mut at = CARRY_BYTES - tls.partial_record.len();
            context.scratch[at..CARRY_BYTES].copy_from_slice(&tls.partial_record);
            tls.partial_record.clear();
            let end = CARRY_BYTES + count;
            while let Some(header) = context.scratch[at..end].first_chunk::<HEADER_BYTES>() {
                let header = *header;
                let body = record::body_bytes(&header)?;
                let begin = at + HEADER_BYTES;
                if end - begin < body {
                    break;
                }
                let Some(tls) = &mut self.tls else { break };
                let record = &mut context.scratch[begin..begin + body];
                // A record that ends within the current payload is decrypted into the buffer of its read.
                let place =
                    self.incoming.payload().and_then(|(buffer, _)| buffer.get_mut(..body - TAG_BYTES));
                let is_in_place = place.is_some();
                let opened = match place {
                    Some(place) => tls.opener.open_into(&header, record, place)?,
                    None => tls.opener.open(&header, record)?,
                };
                match opened {
                    // The content type has taken the last byte, so the payload is not complete yet.
                    Opened::Data(len) if is_in_place => drop(self.incoming.advance_payload(len)),
                    Opened::Data(len) => self.parse(begin, begin + len, context)?,
                    Opened::KeyUpdate => {}
                    Opened::Closed => return Err(PathError::ClosedByPeer),
                }
                at = begin + body;
            }
            if let Some(tls) = &mut self.tls {
                tls.partial_record.extend_from_slice(&context.scratch[at..end]);
            }
        }
        Ok(received)
    }

    fn send_sealed(&mut self, context: &mut PollContext<'_>) -> Result<usize, PathError> {
        let mut total = 0;
        while total < context.options.quantum_bytes && self.has_output() {
            let Some(tls) = &mut self.tls else { break };
            let (chunk, begin, end) = match tls.unsent_chunk.take() {
                Some(sealed) => sealed,
                None => {
                    let Some(mut chunk) = context.chunks.take() else { break };
                    let end = match self.seal(&mut chunk, context) {
                        Ok(end) => end,
                        Err(error) => {
                            // Sealed records were lost, so prevent `finish` from sending an alert.
                            if let Some(tls) = &mut self.tls {
                                tls.unsent_chunk = Some((chunk, 0, 0));
                            }
                            return Err(error);
                        }
                    };
                    (chunk, 0, end)
                }
            };
            let outcome = send(&self.stream, &chunk[begin..end], SendFlags::NOSIGNAL);
            let count = outcome.unwrap_or(0);
            total += count;
            context.counters.bytes_out += count as u64;
            if begin + count == end {
                context.chunks.release(chunk);
            } else if let Some(tls) = &mut self.tls {
                tls.unsent_chunk = Some((chunk, begin + count, end));
            }
            match outcome {
                Ok(_) | Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => {
                    self.writable = false;
                    break;
                }
                Err(error) => return Err(PathError::Io(error.into())),
            }
        }
        Ok(total)
    }

    /// Fills `chunk` with sealed records of the pending output, and returns their length.
    fn seal(&mut self, chunk: &mut [u8], context: &mut PollContext<'_>) -> Result<usize, PathError> {
        let Some(tls) = &mut self.tls else { return Ok(0) };
        let mut end = 0;
        let mut payload_bytes = 0;
        let mut copied_bytes = 0;
        let mut free_records = RECORDS_PER_CHUNK;
        while free_records > 0 {
            end += tls.sealer.rekey_if_due(&mut chunk[end..]);
            let max_bytes = free_records.min(tls.sealer.records_until_rekey()) * MAX_PLAINTEXT_BYTES;
            if let NextOutput::Payload(served, range) =
                self.outgoing.next(max_bytes, self.peer, context.serve, context.counters)
                && let Some((file, offset_bytes)) =
                    served.content.file().filter(|_| served.content.memory().is_none())
                && range.len() >= MAX_PLAINTEXT_BYTES
            {
                let records = range.len().div_ceil(MAX_PLAINTEXT_BYTES);
                let count = range.len();
                let offset_bytes = offset_bytes + u64::from(range.start);
                end += tls
                    .sealer
                    .seal_file(file, offset_bytes, count, &mut chunk[end..])
                    .map_err(PathError::Source)?;
                free_records -= records;
                copied_bytes += count as u64;
                payload_bytes += count as u64;
                context.counters.reads_served += u64::from(self.outgoing.advance(count));
                continue;
            }
            free_records -= 1;
            let record = &mut chunk[end..end + MAX_PLAINTEXT_BYTES + OVERHEAD_BYTES];
            if let NextOutput::Payload(served, range) =
                self.outgoing.next(MAX_PLAINTEXT_BYTES, self.peer, context.serve, context.counters)
                && let Some(memory) = served.content.memory()
            {
                let content = &memory[range.start as usize..range.end as usize];
                end += tls.sealer.seal_from(content, record);
                let count = content.len();
                payload_bytes += count as u64;
                context.counters.reads_served += u64::from(self.outgoing.advance(count));
                continue;
            }
            let content = &mut record[HEADER_BYTES..HEADER_BYTES + MAX_PLAINTEXT_BYTES];
            let mut filled = 0;
            while filled < content.len() {
                let buffer = &mut content[filled..];
                let count = match self.outgoing.next(buffer.len(), self.peer, context.serve, context.counters)
                {
                    NextOutput::Nothing => break,
                    NextOutput::Frames(bytes, _) => {
                        let count = bytes.len().min(buffer.len());
                        buffer[..count].copy_from_slice(&bytes[..count]);
                        count
                    }
                    NextOutput::Payload(served, range) => {
                        let count = (range.end - range.start) as usize;
                        served
                            .content
                            .copy_to(range.start as usize, &mut buffer[..count])
                            .map_err(PathError::Source)?;
                        copied_bytes += count as u64;
                        payload_bytes += count as u64;
                        count
                    }
                };
                context.counters.reads_served += u64::from(self.outgoing.advance(count));
                filled += count;
            }
            if filled == 0 {
                break;
            }
            end += tls.sealer.seal(record, filled);
        }
        // Once per chunk, because all workers share the peer's counters.
        if payload_bytes > 0 {
            context.counters.payload_bytes_out += payload_bytes;
            context.serve.sent(self.peer, payload_bytes);
            context.serve.record_copy(copied_bytes);
        }
        Ok(end)
    }
}

/// The destination of a socket read.
enum ReadTarget<'a> {
    Scratch(&'a mut [u8]),
    /// The buffer of the current read.
    Payload,
}

fn on_event(
    event: Event,
    path: PathId,
    outgoing: &mut Outgoing,
    counters: &mut FabricCounters,
    completions: &mut Vec<Completion>,
) -> Result<(), ProtocolError> {
    match event {
        Event::Request(request) => outgoing.queue_request(request)?,
        Event::Cancel { tag } => outgoing.mark_cancelled(tag),
        Event::Done { tag, buffer, result } => {
            match result {
                Ok(count) => {
                    counters.reads_done += 1;
                    counters.payload_bytes_in += u64::from(count);
                }
                Err(_) => counters.reads_failed += 1,
            }
            completions.push(Completion::Read { path, tag, buffer, result });
        }
    }
    Ok(())
}
