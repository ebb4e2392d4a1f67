//! Bodies in memory, within a limit for each body and a budget for all together.
//!
//! A *budget* is a semaphore with one permit for each byte.

use std::io::{self, Read};
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The reason why a buffer cannot take more bytes.
#[derive(Debug, thiserror::Error)]
pub enum BufferError {
    /// The body exceeds this limit.
    #[error("the body exceeds {} MiB", .0 >> 20)]
    TooLarge(u32),
    /// Other requests use all buffer memory.
    #[error("too many large requests: try again")]
    Busy,
    /// The body could not be read.
    #[error("the body is not valid gzip")]
    Invalid(#[from] io::Error),
}

/// A body with its share of a budget. `Bytes::from_owner` keeps the share until the last copy is dropped.
pub struct Buffer {
    bytes: Vec<u8>,
    max_bytes: u32,
    share: OwnedSemaphorePermit,
}

impl Buffer {
    /// Creates a buffer whose share grows with it.
    pub fn new(budget: &Arc<Semaphore>, max_bytes: u32) -> Self {
        let share = Arc::clone(budget).try_acquire_many_owned(0).expect("it is never closed");
        Self { bytes: Vec::new(), max_bytes, share }
    }

    /// Waits for the whole share of a body of known size. Meanwhile no other share of this budget can grow.
    pub async fn reserve(budget: &Arc<Semaphore>, size_bytes: u32) -> Self {
        let share = Arc::clone(budget).acquire_many_owned(size_bytes).await.expect("it is never closed");
        Self { bytes: Vec::with_capacity(size_bytes as usize), max_bytes: size_bytes, share }
    }

    /// Fails if the budget is used up, because incomplete bodies that wait for each other would deadlock.
    pub fn append(&mut self, chunk: &[u8]) -> Result<(), BufferError> {
        let size_bytes = self.bytes.len() + chunk.len();
        if size_bytes > self.max_bytes as usize {
            return Err(BufferError::TooLarge(self.max_bytes));
        }
        let missing = size_bytes.saturating_sub(self.share.num_permits()) as u32;
        let added = Arc::clone(self.share.semaphore()).try_acquire_many_owned(missing);
        self.share.merge(added.map_err(|_| BufferError::Busy)?);
        self.bytes.extend_from_slice(chunk);
        Ok(())
    }

    /// Appends the whole output of a gzip decoder. May block.
    pub fn decompress(mut self, mut decoder: impl Read) -> Result<Self, BufferError> {
        let mut chunk = [0; 16 << 10];
        loop {
            match decoder.read(&mut chunk)? {
                0 => return Ok(self),
                len => self.append(&chunk[..len])?,
            }
        }
    }

    /// Moves the bytes out. Their share is held until the buffer is dropped.
    pub fn take_bytes(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.bytes)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn bodies_share_one_budget_until_they_are_dropped() {
        let budget = Arc::new(Semaphore::new(10));
        let mut first = Buffer::new(&budget, 8);
        let mut second = Buffer::new(&budget, 10);
        assert!(first.append(b"1234").is_ok() && first.append(b"5678").is_ok());
        assert!(matches!(first.append(b"9"), Err(BufferError::TooLarge(8))));
        assert!(matches!(second.append(b"abc"), Err(BufferError::Busy)));
        assert!(matches!(Buffer::new(&budget, 10).decompress(&b"abc"[..]), Err(BufferError::Busy)));
        drop(first);
        assert!(second.append(b"0123456789").is_ok());
    }

    #[test]
    fn a_reservation_waits_and_does_not_block_earlier_ones() {
        let budget = Arc::new(Semaphore::new(10));
        let mut first = Buffer::reserve(&budget, 8).now_or_never().expect("the budget is free");
        let mut second = std::pin::pin!(Buffer::reserve(&budget, 8));
        assert!(second.as_mut().now_or_never().is_none());
        assert!(first.append(b"12345678").is_ok());
        drop(first);
        assert!(second.now_or_never().is_some());
    }
}
