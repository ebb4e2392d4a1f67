//! Receives the bytes of a range into the caller's memory.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::incoming::Incoming;
use crate::range::{RangeRead, Ranges};
use crate::target::Target;
use crate::{Chunks, RemoteError};

/// The bytes of a range, in order.
pub struct Receiver(Source);

enum Source {
    Range(Box<RangeRead>),
    Response(Incoming),
}

impl Receiver {
    /// Downloads a range. Transient failures are retried, and an unexpected version is an error.
    pub fn of_range(ranges: &Arc<Ranges>, range: Range<u64>) -> Self {
        Self(Source::Range(Box::new(ranges.start(range))))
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
