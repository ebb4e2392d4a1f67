//! Ends the requests of clients that make no progress, which frees their memory, files and connection slots.
//!
//! Only time spent waiting for the client counts. A slow transfer and a slow handler have no limit.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use hyper::body::{Frame, SizeHint};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep};

/// The timeout of most ports. It is long, because programs keep a response open while they compute.
pub const STALL_TIMEOUT: Duration = Duration::from_mins(15);
/// The timeout of the mirrors, where a few responses can hold all the memory for documents.
pub const MIRROR_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Makes the kernel fail the connection if the client accepts no data for this long.
///
/// A timer around writes would also drop slow clients: a socket becomes writable only after a third of its
/// buffer has drained, which can be more than a megabyte.
pub(super) fn set_send_timeout(stream: &TcpStream, timeout: Duration) {
    let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
    if let Err(error) = rustix::net::sockopt::set_tcp_user_timeout(stream, timeout_ms) {
        tracing::debug!(%error, "cannot set TCP_USER_TIMEOUT");
    }
}

/// A request body that fails if its reader waits too long for the next bytes.
pub(super) struct TimedBody {
    body: Body,
    timeout: Duration,
    /// Set while the reader waits.
    timer: Option<Pin<Box<Sleep>>>,
}

impl TimedBody {
    pub(super) fn new(body: Body, timeout: Duration) -> Self {
        Self { body, timeout, timer: None }
    }
}

impl HttpBody for TimedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Self { body, timeout, timer } = self.get_mut();
        if let Poll::Ready(frame) = Pin::new(body).poll_frame(context) {
            *timer = None;
            return Poll::Ready(frame);
        }
        ready!(timer.get_or_insert_with(|| Box::pin(sleep(*timeout))).as_mut().poll(context));
        let reason = format!("the client sent nothing for {} s", timeout.as_secs());
        Poll::Ready(Some(Err(axum::Error::new(reason))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_long_pause_of_the_client_fails_a_body() {
        let chunks = futures_util::stream::iter([59, 59, 61]).then(|pause_s: u64| async move {
            sleep(Duration::from_secs(pause_s)).await;
            std::io::Result::Ok("data")
        });
        let body = TimedBody::new(Body::from_stream(chunks), Duration::from_secs(60));
        let mut chunks = Body::new(body).into_data_stream();
        for is_received in [true, true, false] {
            // The handler's own time does not count.
            sleep(Duration::from_secs(100)).await;
            assert_eq!(chunks.next().await.expect("a result").is_ok(), is_received);
        }
    }
}
