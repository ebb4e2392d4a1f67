//! The sending side of a path: local requests, and the responses to the peer's reads in order.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Instant;

use velo_object::NodeId;

use super::READS_PER_PATH;
use super::frame::{Frame, Reason, Request};
use crate::loading::Readiness;
use crate::ring::Waker;
use crate::{FabricCounters, ProtocolError, Refusal, Serve, Served};

/// Frames are gathered up to about this many bytes before they are sent.
const FRAME_BATCH_BYTES: usize = 4 << 10;
/// No reads are accepted while this many bytes of frames are queued. Otherwise a peer that responds to unsent
/// requests could grow the queue without bound.
const MAX_QUEUED_CONTROL_BYTES: usize = 16 << 10;

/// A response that is being sent.
struct Response {
    served: Served,
    sent: u32,
}

/// The next bytes to send.
pub(super) enum NextOutput<'a> {
    /// Encoded frames, and whether a payload follows immediately.
    Frames(&'a [u8], bool),
    /// A range of a response's payload.
    Payload(&'a Served, Range<u32>),
    Nothing,
}

pub(super) struct Outgoing {
    /// The frames that are being sent, and the number of bytes already sent.
    frame_batch: Vec<u8>,
    frame_batch_sent: usize,
    /// Frames that follow the current response.
    control: Vec<u8>,
    requests: VecDeque<Request>,
    /// The state of the content of the first requests. The others have just arrived.
    readiness: VecDeque<Readiness>,
    /// The time since which the first request waits for a device, and whether it has waited too long.
    loading_since: Option<Instant>,
    has_expired: bool,
    response: Option<Response>,
}

impl Outgoing {
    pub(super) fn new() -> Self {
        let mut control = Vec::with_capacity(256);
        Frame::Hello.encode(&mut control);
        Self {
            frame_batch: Vec::new(),
            frame_batch_sent: 0,
            control,
            requests: VecDeque::new(),
            readiness: VecDeque::new(),
            loading_since: None,
            has_expired: false,
            response: None,
        }
    }

    /// Queues a frame that is not a response.
    pub(super) fn push(&mut self, frame: &Frame) {
        frame.encode(&mut self.control);
    }

    /// Whether another READ can be queued.
    pub(super) fn has_space(&self) -> bool {
        self.control.len() < MAX_QUEUED_CONTROL_BYTES
    }

    /// Queues a request of the peer.
    pub(super) fn queue_request(&mut self, request: Request) -> Result<(), ProtocolError> {
        if self.requests.len() >= READS_PER_PATH {
            return Err(ProtocolError::TooManyReads { limit: READS_PER_PATH });
        }
        self.requests.push_back(request);
        Ok(())
    }

    /// Marks a request as cancelled. It still gets a REFUSE, in order.
    pub(super) fn mark_cancelled(&mut self, tag: u64) {
        if let Some(request) = self.requests.iter_mut().find(|request| request.tag == tag) {
            request.cancelled = true;
        }
    }

    /// Whether there is nothing to send.
    pub(super) fn is_empty(&self) -> bool {
        self.frame_batch.is_empty()
            && self.control.is_empty()
            && self.response.is_none()
            && !self.can_respond()
    }

    fn can_respond(&self) -> bool {
        let first = self.requests.front().zip(self.readiness.front());
        first.is_some_and(|(request, readiness)| {
            request.cancelled || self.has_expired || readiness.patience().is_none()
        })
    }

    /// Has the devices read the content of all new requests.
    pub(super) fn prepare(&mut self, serve: &dyn Serve, waker: &Waker) {
        for Request { blob, read_kind, offset_bytes, len, .. } in
            self.requests.iter().skip(self.readiness.len())
        {
            self.readiness.push_back(serve.prepare(
                blob,
                *read_kind,
                *offset_bytes..offset_bytes + u64::from(*len),
                waker,
            ));
        }
    }

    /// Returns the time until which the next response waits for a device, if it does.
    pub(super) fn check_loading(&mut self, now: Instant) -> Option<Instant> {
        let patience = self.readiness.front()?.patience().filter(|_| self.response.is_none())?;
        let deadline = *self.loading_since.get_or_insert(now) + patience;
        self.has_expired = now >= deadline;
        (!self.has_expired).then_some(deadline)
    }

    /// Returns the next bytes to send, with at most `limit` bytes of payload.
    pub(super) fn next(
        &mut self,
        limit: usize,
        peer: NodeId,
        serve: &dyn Serve,
        counters: &mut FabricCounters,
    ) -> NextOutput<'_> {
        if self.frame_batch.is_empty() && self.response.is_none() {
            std::mem::swap(&mut self.frame_batch, &mut self.control);
            self.serve(peer, serve, counters);
        }
        if !self.frame_batch.is_empty() {
            return NextOutput::Frames(&self.frame_batch[self.frame_batch_sent..], self.response.is_some());
        }
        match &self.response {
            Some(Response { served, sent }) => {
                let end = sent.saturating_add(u32::try_from(limit).unwrap_or(u32::MAX)).min(served.len);
                NextOutput::Payload(served, *sent..end)
            }
            None => NextOutput::Nothing,
        }
    }

    /// Consumes `count` of the bytes that [`next`](Self::next) returned. Returns whether that completed a
    /// response.
    pub(super) fn advance(&mut self, count: usize) -> bool {
        if !self.frame_batch.is_empty() {
            self.frame_batch_sent += count;
            if self.frame_batch_sent == self.frame_batch.len() {
                self.frame_batch.clear();
                self.frame_batch_sent = 0;
            }
            return false;
        }
        let Some(response) = &mut self.response else { return false };
        response.sent += count as u32;
        let complete = response.sent == response.served.len;
        if complete {
            self.response = None;
        }
        complete
    }

    /// Encodes responses up to the first one with a payload.
    fn serve(&mut self, peer: NodeId, serve: &dyn Serve, counters: &mut FabricCounters) {
        while self.frame_batch.len() < FRAME_BATCH_BYTES && self.response.is_none() && self.can_respond() {
            let Some((request, readiness)) = self.requests.pop_front().zip(self.readiness.pop_front()) else {
                return;
            };
            self.loading_since = None;
            self.has_expired = false;
            let Request { tag, len, offset_bytes, .. } = request;
            let range = offset_bytes..offset_bytes + u64::from(len);
            let response = if request.cancelled {
                Err(Reason::Cancelled)
            } else if readiness.patience().is_some() {
                // Responses go in order, so content from other devices would wait for each of these.
                if matches!(readiness, Readiness::Loading(_)) {
                    self.readiness.iter_mut().for_each(Readiness::give_up_if_queued);
                }

                Err(Reason::Refusal(Refusal::Busy))
            } else {
                serve.serve(peer, &request.blob, request.read_kind, range).map_err(Reason::Refusal)
            };
            match response {
                Ok(served) if (1..=len).contains(&served.len) && covers_served_len(&served) => {
                    Frame::Data { tag, len: served.len }.encode(&mut self.frame_batch);
                    self.response = Some(Response { served, sent: 0 });
                }
                // The served length is invalid.
                Ok(_) => {
                    counters.reads_refused += 1;
                    Frame::Refuse { tag, reason: Reason::Refusal(Refusal::NotHere) }
                        .encode(&mut self.frame_batch);
                }
                Err(reason) => {
                    counters.reads_refused += 1;
                    Frame::Refuse { tag, reason }.encode(&mut self.frame_batch);
                }
            }
        }
    }
}

fn covers_served_len(served: &Served) -> bool {
    served.content.memory().is_none_or(|memory| memory.len() >= served.len as usize)
}
