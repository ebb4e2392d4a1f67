//! Streams bytes into a pipe that velod ingests.

use std::os::fd::OwnedFd;

use futures_util::TryStreamExt as _;
use tokio::io::AsyncWriteExt as _;
use tokio::net::unix::pipe;
use velo_runtime::boxed;

use super::{Chunks, RemoteError};

/// Requested capacity of the pipe.
const PIPE_BYTES: usize = 1 << 20;

/// Copies a stream into a pipe.
pub struct PipeWriter {
    chunks: Chunks,
    writer: pipe::Sender,
}

impl PipeWriter {
    /// Creates a pipe, and returns the writer and the reading end.
    pub fn new(chunks: Chunks) -> std::io::Result<(Self, OwnedFd)> {
        let (writer, reader) = pipe::pipe()?;
        let reader = reader.into_blocking_fd()?;
        // A smaller pipe is only slower.
        let _ = rustix::pipe::fcntl_setpipe_size(&reader, PIPE_BYTES);
        Ok((Self { chunks, writer }, reader))
    }

    /// Copies the stream, which must have its own timeouts. A closed pipe is not an error here, because the
    /// reader reports the cause.
    #[boxed]
    pub async fn run(mut self) -> Result<(), RemoteError> {
        while let Some(chunk) = self.chunks.try_next().await? {
            if self.writer.write_all(&chunk).await.is_err() {
                break;
            }
        }
        Ok(())
    }
}
