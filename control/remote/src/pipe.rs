//! Streams downloaded bytes into a pipe that velod ingests, and verifies their digest.

use std::os::fd::OwnedFd;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use tokio::io::AsyncWriteExt as _;
use tokio::net::unix::pipe;

use super::{Chunks, Digest, RemoteError};

/// Requested capacity of the pipe.
const PIPE_BYTES: usize = 1 << 20;

/// Copies a stream into a pipe.
pub struct PipeWriter {
    chunks: Chunks,
    url: String,
    writer: pipe::Sender,
    digest: Digest,
}

impl PipeWriter {
    /// Creates a pipe, and returns the writer and the reading end.
    pub fn new(chunks: Chunks, url: &str) -> std::io::Result<(Self, OwnedFd)> {
        let (writer, reader) = pipe::pipe()?;
        let reader = reader.into_blocking_fd()?;
        // A smaller pipe is only slower.
        let _ = rustix::pipe::fcntl_setpipe_size(&reader, PIPE_BYTES);
        Ok((Self { chunks, url: url.to_owned(), writer, digest: Digest::none() }, reader))
    }

    /// Withholds the last chunk unless the digest matches. The reader expects a length, so it rejects the
    /// incomplete data.
    pub fn with_digest(self, digest: Digest) -> Self {
        Self { digest, ..self }
    }

    /// Copies the stream, which must have its own timeouts. A closed pipe is not an error here, because the
    /// reader reports the cause.
    pub async fn run(mut self) -> Result<(), RemoteError> {
        let mut withheld = Bytes::new();
        while let Some(chunk) = self.chunks.try_next().await? {
            if chunk.is_empty() {
                continue;
            }
            self.digest.update(&chunk);
            if self.writer.write_all(&std::mem::replace(&mut withheld, chunk)).await.is_err() {
                return Ok(());
            }
        }
        if !self.digest.matches() {
            return Err(RemoteError::Damaged(self.url));
        }
        let _ = self.writer.write_all(&withheld).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use futures_util::StreamExt as _;

    use super::*;

    async fn copy_through_pipe(digest: Digest) -> (Result<(), RemoteError>, Vec<u8>) {
        let chunks = ["ab", "", "c"].map(|chunk| Ok(Bytes::from_static(chunk.as_bytes())));
        let (writer, reader) =
            PipeWriter::new(futures_util::stream::iter(chunks).boxed(), "x://y").expect("a pipe");
        let result = writer.with_digest(digest).run().await;
        let mut received = Vec::new();
        std::fs::File::from(reader).read_to_end(&mut received).expect("read");
        (result, received)
    }

    #[tokio::test]
    async fn the_last_chunk_requires_a_matching_digest() {
        let sha256 = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        let git = "f2ba8f84ab5c1bce84a7b441cb1959cfc7093b7f";
        let sha256 = hex::decode(sha256).expect("hex").try_into().expect("32 bytes");
        let git: [u8; 20] = hex::decode(git).expect("hex").try_into().expect("20 bytes");
        for digest in [Digest::none(), Digest::sha256(sha256), Digest::git(git, 3)] {
            let (result, received) = copy_through_pipe(digest).await;
            assert!(result.is_ok() && received == b"abc", "{result:?} {received:?}");
        }
        let (result, received) = copy_through_pipe(Digest::sha256([0; 32])).await;
        assert!(matches!(result, Err(RemoteError::Damaged(url)) if url == "x://y"));
        assert_eq!(received, b"ab");
    }
}
