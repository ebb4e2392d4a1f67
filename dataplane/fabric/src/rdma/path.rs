//! One path: a connected queue pair, and the reads over it in both directions.

#![forbid(unsafe_code)]

use std::time::{Duration, Instant};

use velo_object::NodeId;

use super::message::Message;
use super::reader::{self, Reader};
use super::server::{self, LeaseCounts, Server};
use super::verbs::{QueuePair, Verbs};
use super::{NewPath, RdmaCounters};
use crate::source::{DataSource, LoadResponse};
use crate::{Completion, PathError, PathId, ProtocolError, Read, ReadError};

/// State that all paths of a worker share.
pub(super) struct Shared {
    pub(super) data_source: Box<dyn DataSource>,
    pub(super) counters: RdmaCounters,
    pub(super) epoch: u64,
    pub(super) leased: LeaseCounts,
    pub(super) stall_timeout: Duration,
}

/// The state of a path that is being closed.
struct Closing {
    error: PathError,
    read_error: ReadError,
    /// Whether the queue pair has been retired.
    retired: bool,
}

pub(super) struct Path {
    pub(super) id: PathId,
    pub(super) qp: QueuePair,
    peer: NodeId,
    reader: Reader,
    server: Server,
    hello_pending: bool,
    welcome_pending: bool,
    hello_received: bool,
    validated: bool,
    /// Whether this side sends the first HELLO. The responder waits for that HELLO, because the initiator's
    /// queue pair may not be connected before.
    is_initiator: bool,
    closing: Option<Closing>,
}

impl Path {
    pub(super) fn new(path: NewPath, now: Instant, server: Server) -> Self {
        let NewPath { id, peer, qp, is_initiator } = path;
        Self {
            id,
            qp,
            peer,
            reader: Reader::new(now),
            server,
            hello_pending: is_initiator,
            is_initiator,
            welcome_pending: false,
            hello_received: false,
            validated: false,
            closing: None,
        }
    }

    /// Adds a read, or returns it if the path cannot accept it.
    pub(super) fn post(&mut self, read: Read) -> Result<(), Read> {
        if self.closing.is_some() { Err(read) } else { self.reader.post(read) }
    }

    /// Handles a response of the data source.
    pub(super) fn handle_load_response(&mut self, response: LoadResponse, counters: &mut RdmaCounters) {
        self.server.handle_load_response(response, counters);
    }

    pub(super) fn reader_with_context<'a>(
        &'a mut self,
        counters: &'a mut RdmaCounters,
        completions: &'a mut Vec<Completion>,
    ) -> (&'a mut Reader, reader::Context<'a>) {
        (&mut self.reader, reader::Context { path: self.id, completions, counters })
    }

    pub(super) fn server_with_context<'a>(
        &'a mut self,
        shared: &'a mut Shared,
    ) -> (&'a mut Server, server::Context<'a>) {
        let Shared { data_source, counters, epoch, leased, .. } = shared;
        let path = self.id;
        let peer = self.peer;
        let data_source = &mut **data_source;
        let context = server::Context { path, peer, data_source, counters, epoch, leased };
        (&mut self.server, context)
    }

    /// Starts closing the path. Reads and requests whose buffers the device does not use end immediately.
    pub(super) fn close(
        &mut self,
        now: Instant,
        error: PathError,
        shared: &mut Shared,
        completions: &mut Vec<Completion>,
    ) {
        if self.closing.is_some() {
            return;
        }
        let read_error = match &error {
            PathError::Stalled { .. } => {
                shared.counters.fabric.stalls += 1;
                ReadError::Stalled
            }
            PathError::Protocol(_) => {
                shared.counters.fabric.protocol_errors += 1;
                ReadError::PathClosed
            }
            _ => ReadError::PathClosed,
        };
        shared.counters.fabric.paths_closed += 1;
        self.closing = Some(Closing { error, read_error, retired: false });
        let (reader, mut context) = self.reader_with_context(&mut shared.counters, completions);
        reader.fail_all(read_error, &mut context);
        let (server, mut context) = self.server_with_context(shared);
        server.close(now, &mut context);
    }

    /// Finishes closing after the queue pair was destroyed or leaked.
    pub(super) fn finish_close(
        mut self,
        now: Instant,
        leaked: bool,
        shared: &mut Shared,
        completions: &mut Vec<Completion>,
    ) {
        let error = || PathError::Io(std::io::Error::other("its queue pair was destroyed"));
        self.close(now, error(), shared, completions);
        let (server, mut context) = self.server_with_context(shared);
        server.release_all(now, leaked, &mut context);
        debug_assert!(self.reader.is_idle(), "the device reports every READ before the queue pair is gone");
        let error = self.closing.take().map_or_else(error, |closing| closing.error);
        completions.push(Completion::PathClosed { path: self.id, peer: self.peer, error });
    }

    /// Returns the error for the remaining reads, if the path is closing.
    pub(super) fn closing_error(&self) -> Option<ReadError> {
        self.closing.as_ref().map(|closing| closing.read_error)
    }

    /// Handles a received message.
    pub(super) fn handle_received(
        &mut self,
        now: Instant,
        bytes: &[u8],
        shared: &mut Shared,
        completions: &mut Vec<Completion>,
    ) {
        if self.closing.is_some() {
            return;
        }
        shared.counters.messages_in += 1;
        shared.counters.fabric.bytes_in += bytes.len() as u64;
        let result = Message::decode(bytes)
            .and_then(|message| self.dispatch_message(now, &message, shared, completions));
        if let Err(error) = result {
            self.close(now, error.into(), shared, completions);
        }
    }

    fn dispatch_message(
        &mut self,
        now: Instant,
        message: &Message,
        shared: &mut Shared,
        completions: &mut Vec<Completion>,
    ) -> Result<(), ProtocolError> {
        if !self.hello_received && *message != Message::Hello {
            return Err(ProtocolError::MissingHello);
        }
        match message {
            Message::Hello if self.hello_received => return Err(ProtocolError::DuplicateHello),
            Message::Hello => {
                (self.hello_received, self.welcome_pending, self.hello_pending) =
                    (true, true, self.hello_pending || !self.is_initiator)
            }
            Message::Welcome if self.validated => return Err(ProtocolError::DuplicateHello),
            Message::Welcome => {
                self.validated = true;
                completions.push(Completion::PathValidated { path: self.id });
            }
            Message::Request(request) => {
                let (server, mut context) = self.server_with_context(shared);
                server.handle_request(now, request, &mut context)?;
            }
            Message::End { slot, read } => {
                let (server, mut context) = self.server_with_context(shared);
                server.handle_end(now, *slot, *read, &mut context);
            }
            Message::Grant(grant) => {
                let (reader, mut context) = self.reader_with_context(&mut shared.counters, completions);
                reader.handle_grant(now, grant, &mut context)?;
            }
            Message::Refuse { slot, read, reason } => {
                let (reader, mut context) = self.reader_with_context(&mut shared.counters, completions);
                reader.handle_refuse(now, *slot, *read, *reason, &mut context)?;
            }
        }
        Ok(())
    }

    /// Whether [`transmit`](Self::transmit) has pending work.
    pub(super) fn has_work(&self) -> bool {
        match &self.closing {
            Some(closing) => !closing.retired,
            None => {
                self.hello_pending || self.welcome_pending || self.reader.has_work() || self.server.has_work()
            }
        }
    }

    /// Posts as much pending work as the send queue accepts.
    pub(super) fn transmit(
        &mut self,
        now: Instant,
        verbs: &mut dyn Verbs,
        shared: &mut Shared,
        completions: &mut Vec<Completion>,
    ) {
        let qp = self.qp;
        if let Some(closing) = &mut self.closing {
            if !std::mem::replace(&mut closing.retired, true) {
                verbs.retire(qp);
            }
            return;
        }
        for (due, message) in
            [(&mut self.hello_pending, Message::Hello), (&mut self.welcome_pending, Message::Welcome)]
        {
            if *due {
                if !verbs.send(qp, message.encode().as_ref()) {
                    return;
                }
                *due = false;
            }
        }
        let (server, mut context) = self.server_with_context(shared);
        server.transmit(now, qp, verbs, &mut context);
        // Requests wait until the path is validated.
        if self.validated {
            let (reader, mut context) = self.reader_with_context(&mut shared.counters, completions);
            reader.transmit(now, qp, verbs, &mut context);
        }
    }

    /// Returns the epoch of the last lease, if another lease is pending.
    pub(super) fn pending_lease_epoch(&self) -> Option<u64> {
        self.server.pending_lease_epoch()
    }

    /// Grants pending leases, as far as the send queue and the peer's quota allow.
    pub(super) fn grant_pending_leases(&mut self, now: Instant, verbs: &mut dyn Verbs, shared: &mut Shared) {
        let qp = self.qp;
        let (server, mut context) = self.server_with_context(shared);
        server.grant_pending_leases(now, qp, verbs, &mut context);
    }

    /// Runs the expired timers.
    pub(super) fn handle_timeout(
        &mut self,
        now: Instant,
        shared: &mut Shared,
        completions: &mut Vec<Completion>,
    ) {
        self.reader.begin_poll(now);
        if self.closing.is_some() {
            return;
        }
        if self.reader.stalls_at(shared.stall_timeout).is_some_and(|at| at <= now) {
            let error = PathError::Stalled { ms: shared.stall_timeout.as_millis() as u64 };
            return self.close(now, error, shared, completions);
        }
        if let Err(reason) = self.server.handle_timeout(now, &mut shared.counters) {
            let error = PathError::Io(std::io::Error::new(std::io::ErrorKind::TimedOut, reason));
            self.close(now, error, shared, completions);
        }
    }

    /// Returns the next deadline for [`handle_timeout`](Self::handle_timeout).
    pub(super) fn next_timeout(&self, stall_timeout: Duration) -> Option<Instant> {
        if self.closing.is_some() {
            return None;
        }
        [self.reader.stalls_at(stall_timeout), self.server.next_timeout()].into_iter().flatten().min()
    }
}
