//! The body of a response, which is read into the caller's memory.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead as _, AsyncReadExt as _, ReadBuf};

use super::SMALL_READ_BYTES;
use super::connection::Connection;
use super::framing::{Framing, Head, Next};

/// The wait for the end of a chunked body whose content has been read.
const END_TIMEOUT: Duration = Duration::from_secs(1);

/// Dropping it before its end closes the connection.
pub(crate) struct Body {
    /// `None` after the end.
    connection: Option<Connection>,
    /// The bytes that have arrived with the head or with framing.
    input: BytesMut,
    framing: Framing,
    keeps_connection: bool,
}

impl Body {
    pub(super) fn new(connection: Connection, input: BytesMut, head: &Head) -> Self {
        let keeps_connection = head.keeps_connection();
        let mut body = Self { connection: Some(connection), input, framing: head.framing, keeps_connection };
        body.release_at_end();
        body
    }

    /// Returns the length of the rest, if it is known.
    pub(super) fn remaining_bytes(&self) -> Option<u64> {
        if let Framing::Rest(bytes) = self.framing { Some(bytes) } else { None }
    }

    /// Reads content into `buffer`, which must not be empty. Returns 0 at the end.
    pub(crate) fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let ended_early = || io::Error::new(io::ErrorKind::UnexpectedEof, "the response ended early");
        let max_bytes = loop {
            match self.framing.next(&mut self.input)? {
                Next::Content(bytes) => break bytes,
                Next::End => {
                    self.release_at_end();
                    return Poll::Ready(Ok(0));
                }
                Next::Framing => {
                    let mut bytes = [0; SMALL_READ_BYTES];
                    match ready!(self.poll_socket(context, &mut bytes))? {
                        0 => return Poll::Ready(Err(ended_early())),
                        len => self.input.extend_from_slice(&bytes[..len]),
                    }
                }
            }
        };
        let mut len = buffer.len().min(usize::try_from(max_bytes).unwrap_or(usize::MAX));
        if self.input.is_empty() {
            len = ready!(self.poll_socket(context, &mut buffer[..len]))?;
        } else {
            len = len.min(self.input.len());
            self.input.copy_to_slice(&mut buffer[..len]);
        }
        if len == 0 && self.framing != Framing::UntilClose {
            return Poll::Ready(Err(ended_early()));
        }
        self.framing.consume(len);
        // A caller that has all bytes of its range does not read again.
        self.release_at_end();
        Poll::Ready(Ok(len))
    }

    fn poll_socket(&mut self, context: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        let mut buffer = ReadBuf::new(buffer);
        if let Some(connection) = &mut self.connection {
            ready!(Pin::new(&mut connection.stream).poll_read(context, &mut buffer))?;
        }
        Poll::Ready(Ok(buffer.filled().len()))
    }

    fn release_at_end(&mut self) {
        if self.framing == Framing::Rest(0)
            && let Some(connection) = self.connection.take()
            && self.keeps_connection
            && self.input.is_empty()
        {
            connection.keep_idle();
        }
    }
}

/// A caller that has all bytes of its range does not read the last, empty chunk.
impl Drop for Body {
    fn drop(&mut self) {
        if self.framing == Framing::Chunk(0)
            && self.keeps_connection
            && let Some(connection) = self.connection.take()
        {
            let ending = keep_after_last_chunk(connection, std::mem::take(&mut self.input));
            velo_runtime::spawn_shared(async { _ = tokio::time::timeout(END_TIMEOUT, ending).await });
        }
    }
}

/// Keeps a connection that is at the end of a chunk, unless more content follows.
async fn keep_after_last_chunk(mut connection: Connection, mut input: BytesMut) -> io::Result<()> {
    let mut framing = Framing::Chunk(0);
    while framing.next(&mut input)? == Next::Framing {
        input.reserve(SMALL_READ_BYTES);
        if connection.stream.read_buf(&mut input).await? == 0 {
            return Ok(());
        }
    }
    if framing == Framing::Rest(0) && input.is_empty() {
        connection.keep_idle();
    }
    Ok(())
}
