//! Delivers the ranges of a file in order, while later ones are downloaded.
//!
//! A range that arrives early waits in memory. All downloads of a node share one budget for that, so more
//! connections mean smaller ranges.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::{JoinError, JoinHandle};
use velo_proto::readers::READ_BYTES;

use super::range::RangeReader;
use super::{Chunks, RemoteError};

/// The limits of the size of a range. The budget has one permit for each range of the smallest size.
const MIN_RANGE_BYTES: u64 = 1 << 20;
const MAX_RANGE_BYTES: u64 = 8 << 20;
/// The size of a range if each request counts against the hub's rate limit.
const METERED_RANGE_BYTES: u64 = 32 << 20;

/// The memory for ranges that are downloaded ahead.
#[derive(Debug)]
pub(super) struct Budget {
    permits: Arc<Semaphore>,
    /// The share for ranges in flight. The rest is for those that wait for an earlier one.
    in_flight_bytes: u64,
}

impl Default for Budget {
    fn default() -> Self {
        let permits = velo_runtime::host::scaled((READ_BYTES / MIN_RANGE_BYTES) as usize);
        let in_flight_bytes = permits as u64 * MIN_RANGE_BYTES / 3 * 2;
        Self { permits: Arc::new(Semaphore::new(permits)), in_flight_bytes }
    }
}

impl Budget {
    /// Returns the number of connections that the memory can keep busy.
    pub(super) fn max_connections(&self) -> usize {
        (self.in_flight_bytes / MIN_RANGE_BYTES) as usize
    }

    #[cfg(test)]
    pub(super) fn take_all(&self) -> OwnedSemaphorePermit {
        let permits = self.permits.available_permits() as u32;
        Arc::clone(&self.permits).try_acquire_many_owned(permits).expect("no download is running")
    }

    fn range_bytes(&self, connections: usize) -> u64 {
        1 << (self.in_flight_bytes / connections as u64).clamp(MIN_RANGE_BYTES, MAX_RANGE_BYTES).ilog2()
    }
}

/// The unused buffers of one download. A new buffer would cost a page fault for each page.
type Spares = Arc<Mutex<Vec<Vec<u8>>>>;

/// The memory of one range. It returns to its download when the consumer drops it.
struct Buffer {
    bytes: Vec<u8>,
    spares: Spares,
    _permit: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        // Spares are outside the budget. Each finished range starts one other, so two suffice.
        let mut spares = self.spares.lock();
        if spares.len() < 2 {
            spares.push(std::mem::take(&mut self.bytes));
        }
    }
}

/// A download of many ranges. Dropping it cancels them.
pub(super) struct ReadAhead {
    reader: Arc<RangeReader>,
    /// The bytes that have not been requested.
    rest: Range<u64>,
    running: VecDeque<JoinHandle<Result<Bytes, RemoteError>>>,
    spares: Spares,
}

impl ReadAhead {
    pub(super) fn new(reader: RangeReader, part: Range<u64>) -> Self {
        Self { reader: Arc::new(reader), rest: part, running: VecDeque::new(), spares: Spares::default() }
    }

    /// Requests only the first range, and waits until the server accepts it. So a server without ranges gets
    /// one request. The range must not be empty.
    pub(super) async fn check_ranges(&mut self) -> Result<(), RemoteError> {
        let (sender, accepted) = oneshot::channel();
        self.start(self.next_range_bytes(), None, Some(sender));
        match accepted.await {
            Ok(()) => Ok(()),
            Err(_) => self.next().await.map(drop),
        }
    }

    pub(super) fn into_chunks(self) -> Chunks {
        let next = |mut ranges: Self| async move { Ok(ranges.next().await?.map(|chunk| (chunk, ranges))) };
        futures_util::stream::try_unfold(self, next).boxed()
    }

    async fn next(&mut self) -> Result<Option<Bytes>, RemoteError> {
        // The next range needs no permit. Otherwise downloads whose consumers wait could stop all others.
        if self.running.is_empty() && !self.rest.is_empty() {
            self.start(self.next_range_bytes(), None, None);
        }
        loop {
            let range_bytes = self.next_range_bytes();
            let wants_more = range_bytes > 0
                && !self.reader.is_rate_limited()
                && self.running.len() < 2 * self.reader.link.connections();
            let permits = Arc::clone(&self.reader.remote.limit.read_ahead.permits);
            let Some(first) = self.running.front_mut() else { return Ok(None) };
            tokio::select! {
                biased;
                Ok(permit) = permits.acquire_many_owned(range_bytes.div_ceil(MIN_RANGE_BYTES) as u32), if wants_more => {
                    self.start(range_bytes, Some(permit), None);
                }
                joined = first => {
                    self.running.pop_front();
                    return match joined.map_err(JoinError::try_into_panic) {
                        Ok(result) => result.map(Some),
                        Err(Ok(panic)) => std::panic::resume_unwind(panic),
                        // The runtime is shutting down.
                        Err(Err(_)) => std::future::pending().await,
                    };
                }
            }
        }
    }

    fn next_range_bytes(&self) -> u64 {
        let range_bytes = if self.reader.is_rate_limited() {
            METERED_RANGE_BYTES
        } else {
            self.reader.remote.limit.read_ahead.range_bytes(self.reader.link.connections())
        };
        range_bytes.min(self.rest.end - self.rest.start)
    }

    /// Starts the next range in its own task, so that it continues while the consumer is busy.
    fn start(
        &mut self,
        bytes: u64,
        permit: Option<OwnedSemaphorePermit>,
        accepted: Option<oneshot::Sender<()>>,
    ) {
        let range = self.rest.start..self.rest.start + bytes;
        self.rest.start = range.end;
        let spare = self.spares.lock().pop().filter(|spare| spare.capacity() as u64 == bytes);
        let mut bytes = spare.unwrap_or_else(|| Vec::with_capacity(bytes as usize));
        bytes.clear();
        let mut buffer = Buffer { bytes, spares: Arc::clone(&self.spares), _permit: permit };
        let reader = Arc::clone(&self.reader);
        self.running.push_back(tokio::spawn(async move {
            reader.read(range, &mut buffer.bytes, accepted).await?;
            Ok(Bytes::from_owner(buffer))
        }));
    }
}

impl Drop for ReadAhead {
    fn drop(&mut self) {
        self.running.iter().for_each(JoinHandle::abort);
    }
}
