//! Receives the bytes of a response into the caller's memory.

use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::StreamExt as _;
use parking_lot::Mutex;

use crate::http::ResponseBody;
use crate::range::RangeRead;
use crate::{Chunks, RemoteError, direct};

/// Maximum length of a chunk for a caller that has no memory of its own.
pub(crate) const CHUNK_BYTES: u64 = 256 << 10;

/// Memory that is filled from its start. It is locked only while bytes are written, so others can read or move it while a
/// receiver waits.
pub trait Target: Send {
    /// Returns the part that is not filled yet, which must not be empty.
    fn spare(&mut self) -> &mut [u8];
    /// Records that the start of that part is filled.
    fn advance(&mut self, len: usize);
}

/// The bytes of a range, in order.
pub struct Receiver(Source);

enum Source {
    Range(Box<RangeRead>),
    Response(Incoming),
}

impl Receiver {
    pub(crate) fn of_range(range: RangeRead) -> Self {
        Self(Source::Range(Box::new(range)))
    }

    /// Waits for the next bytes, and appends them to `target`. Returns their number, or 0 at the end.
    pub async fn receive(&mut self, target: &Mutex<dyn Target>) -> Result<usize, RemoteError> {
        match &mut self.0 {
            Source::Range(range) => range.receive(target).await,
            Source::Response(incoming) => incoming.receive(target, u64::MAX).await,
        }
    }
}

/// Copies the chunks.
impl From<Chunks> for Receiver {
    fn from(chunks: Chunks) -> Self {
        Self(Source::Response(Incoming::Chunks { chunks, rest: Bytes::new() }))
    }
}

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

    /// Like [`Receiver::receive`], for at most `max_bytes`. It is safe to cancel.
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

/// The memory from which chunks are cut.
#[derive(Default)]
pub(crate) struct Scratch {
    memory: BytesMut,
    len: usize,
}

impl Scratch {
    /// Makes room for the next chunk of a body that has `remaining_bytes`.
    pub(crate) fn prepare(&mut self, remaining_bytes: u64) {
        if self.memory.is_empty() {
            self.memory.resize(remaining_bytes.clamp(1, CHUNK_BYTES) as usize, 0);
        }
    }

    /// Returns the filled part.
    pub(crate) fn take(&mut self) -> Bytes {
        self.memory.split_to(std::mem::take(&mut self.len)).freeze()
    }
}

impl Target for Scratch {
    fn spare(&mut self) -> &mut [u8] {
        &mut self.memory[self.len..]
    }

    fn advance(&mut self, len: usize) {
        self.len += len;
    }
}
