//! Reads the body of one response into a [`Target`].

use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use futures_util::StreamExt as _;
use parking_lot::Mutex;

use crate::http::ResponseBody;
use crate::target::Target;
use crate::{Chunks, RemoteError, direct};

/// The body of one response.
pub(crate) enum Incoming {
    Direct { body: direct::Body, url: String },
    Chunks { chunks: Chunks, rest: Bytes },
}

impl Incoming {
    pub(crate) fn new(response: ResponseBody, url: &str) -> Self {
        match response.direct.and_then(|shared| shared.take()) {
            Some(body) => Self::Direct { body, url: url.to_owned() },
            None => Self::Chunks { chunks: response.chunks, rest: Bytes::new() },
        }
    }

    /// Waits for up to `max_bytes`, and appends them to `target`. Returns 0 at the end. It is safe to cancel.
    pub(crate) async fn receive(
        &mut self,
        target: &Mutex<dyn Target>,
        max_bytes: u64,
    ) -> Result<usize, RemoteError> {
        std::future::poll_fn(|context| {
            let mut target = target.lock();
            let spare = target.spare();
            let max_len = spare.len().min(usize::try_from(max_bytes).unwrap_or(usize::MAX));
            let len = ready!(self.poll_read(context, &mut spare[..max_len]))?;
            target.advance(len);
            Poll::Ready(Ok(len))
        })
        .await
    }

    fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<Result<usize, RemoteError>> {
        match self {
            Self::Direct { body, url } => {
                body.poll_read(context, buffer).map_err(|error| direct::interrupted(url, &error))
            }
            Self::Chunks { chunks, rest } => {
                while rest.is_empty() {
                    let Some(chunk) = ready!(chunks.poll_next_unpin(context)) else {
                        return Poll::Ready(Ok(0));
                    };
                    *rest = chunk?;
                }
                let len = buffer.len().min(rest.len());
                rest.copy_to_slice(&mut buffer[..len]);
                Poll::Ready(Ok(len))
            }
        }
    }
}
