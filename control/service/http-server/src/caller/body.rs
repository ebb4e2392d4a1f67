//! The bodies of a caller's request and response.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use futures_util::future::BoxFuture;
use hyper::body::{Frame, SizeHint};
use tokio::sync::Semaphore;

use super::Caller;
use crate::fair::Lease;
use crate::flows::{self, Client, Part};

/// The longest wait for a turn. A body that nobody polls could hold one.
const TURN_TIMEOUT: Duration = Duration::from_millis(250);

/// Lets all tasks run that are ready. Each party has equally many among them, however many connections it has, so busy
/// processors are shared equally. Idle ones delay nothing.
async fn wait_for_turn(turns: Arc<Semaphore>) {
    let _turn = tokio::time::timeout(TURN_TIMEOUT, turns.acquire()).await;
    tokio::task::yield_now().await;
}

/// A chunk that keeps the request's memory reserved until it is sent, which may be long after the body's end.
struct Unsent {
    bytes: Bytes,
    _caller: Caller,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[derive(Clone, Copy)]
pub(super) enum Direction {
    Request,
    Response,
}

/// A body that takes turns with those of other parties, and fails once the caller's token has ended.
struct GuardedBody {
    body: Body,
    caller: Caller,
    direction: Direction,
    /// The size, if the body counts as a transfer.
    flow_bytes: Option<u64>,
    turn: Option<BoxFuture<'static, ()>>,
    /// Whether it is a response that is produced while it is sent, after the handler has left the request's span.
    is_streamed: bool,
}

pub(super) fn guard(body: Body, caller: &Caller, direction: Direction, size_bytes: Option<u64>) -> Body {
    if matches!(direction, Direction::Request) && body.is_end_stream() {
        return body;
    }
    let flow_bytes = size_bytes.filter(|bytes| *bytes >= flows::MIN_BYTES);
    let is_streamed = matches!(direction, Direction::Response) && body.size_hint().lower() == 0;
    Body::new(GuardedBody { body, caller: caller.clone(), direction, flow_bytes, turn: None, is_streamed })
}

impl Caller {
    fn client(&self) -> Client {
        (self.who(), self.0.addresses.map(|addresses| addresses.peer.ip()))
    }

    /// Gives the client's next transfers by id the name or URL of this request.
    pub fn name_transfers(&self) {
        let target = self.0.notes.lock().target.clone();
        target.into_iter().for_each(|target| self.0.gate.flows.set_last_name(self.client(), target));
    }

    fn join_flow(&self, direction: Direction, bytes: u64) -> Option<Part> {
        let flows = &self.0.gate.flows;
        let client = self.client();
        let notes = self.0.notes.lock();
        let subject =
            notes.target.clone().or_else(|| flows.last_name(&client).filter(|_| self.0.port == "api"));
        // The space keeps it from passing for a name.
        let subject = subject.unwrap_or_else(|| {
            format!("{} {}", self.0.port, velo_peers::access::Secret::redact(&notes.request))
        });
        flows.join(
            (client, subject, matches!(direction, Direction::Request)),
            self.0.addresses.map(|addresses| addresses.peer),
            bytes,
        )
    }
}

impl HttpBody for GuardedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Self { body, caller, direction, flow_bytes, turn, is_streamed } = self.get_mut();
        let flow = flow_bytes
            .and_then(|bytes| caller.0.flow.get_or_init(|| caller.join_flow(*direction, bytes)).as_ref());
        if let Some(waiting) = turn {
            ready!(waiting.as_mut().poll(context));
            *turn = None;
        }
        let _entered = is_streamed.then(|| caller.0.span.enter());
        let Some(frame) = ready!(Pin::new(body).poll_frame(context)?) else { return Poll::Ready(None) };
        if caller.has_ended() {
            return Poll::Ready(Some(Err(axum::Error::new("the token has ended"))));
        }
        flow.zip(frame.data_ref()).iter().for_each(|(flow, bytes)| flow.add(bytes.len()));
        let visit = &caller.0;
        visit.connection.iter().for_each(|connection| connection.0.record_progress());
        *turn = visit
            .memory
            .lock()
            .as_ref()
            .and_then(Lease::turns)
            .map(|turns| Box::pin(wait_for_turn(turns)) as _);
        Poll::Ready(Some(Ok(frame.map_data(|bytes| match direction {
            Direction::Request => {
                visit
                    .space
                    .lock()
                    .iter()
                    .for_each(|space| space.resize(|rest| rest.saturating_sub(bytes.len() as u64)));
                bytes
            }
            Direction::Response => Bytes::from_owner(Unsent { bytes, _caller: caller.clone() }),
        }))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
