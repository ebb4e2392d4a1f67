//! Reads request bodies into memory, within a limit for each body and one for all together.

use std::io::Read as _;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::StatusCode;
use futures_util::StreamExt as _;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::endpoint::ApiError;

/// Maximum size of a body, enough for 600,000 wanted objects.
const MAX_BODY_BYTES: usize = 32 << 20;
/// Time after which a client that neither sends nor receives is dropped.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The bytes that all bodies may take.
static BUDGET: Semaphore = Semaphore::const_new(16 * MAX_BODY_BYTES);

/// A body with its share of a budget.
struct Buffer {
    bytes: Vec<u8>,
    budget: &'static Semaphore,
    share: SemaphorePermit<'static>,
}

impl Buffer {
    fn new(budget: &'static Semaphore) -> Self {
        Self { bytes: Vec::new(), budget, share: budget.try_acquire_many(0).expect("it is never closed") }
    }

    /// Fails if the budget is used up, because incomplete bodies that wait for each other would deadlock.
    fn append(&mut self, chunk: &[u8]) -> Result<(), ApiError> {
        if self.bytes.len() + chunk.len() > MAX_BODY_BYTES {
            return Err(ApiError::invalid(format!("the body exceeds {} MiB", MAX_BODY_BYTES >> 20)));
        }
        self.share.merge(self.budget.try_acquire_many(chunk.len() as u32).map_err(|_| {
            ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "busy", "too many large requests: try again")
        })?);
        self.bytes.extend_from_slice(chunk);
        Ok(())
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

pub(super) async fn read_body(body: Body) -> Result<Bytes, ApiError> {
    let read = async {
        let (mut chunks, mut buffer) = (body.into_data_stream(), Buffer::new(&BUDGET));
        while let Some(chunk) = chunks.next().await {
            buffer.append(&chunk.map_err(ApiError::invalid)?)?;
        }
        Ok(Bytes::from_owner(buffer))
    };
    tokio::time::timeout(IDLE_TIMEOUT, read).await.map_err(ApiError::invalid)?
}

/// Decompresses a body. May block.
pub(super) fn gunzip(body: &[u8]) -> Result<Bytes, ApiError> {
    let (mut decoder, mut buffer) = (flate2::read::GzDecoder::new(body), Buffer::new(&BUDGET));
    let mut chunk = [0; 16 << 10];
    loop {
        match decoder.read(&mut chunk).map_err(|_| ApiError::invalid("the body is not valid gzip"))? {
            0 => return Ok(Bytes::from_owner(buffer)),
            len => buffer.append(&chunk[..len])?,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bodies_share_one_budget_until_they_are_dropped() {
        static SMALL: Semaphore = Semaphore::const_new(10);
        let (mut first, mut second) = (Buffer::new(&SMALL), Buffer::new(&SMALL));
        assert!(first.append(b"1234").is_ok() && first.append(b"5678").is_ok());
        assert!(second.append(b"abc").is_err_and(|error| error.status == StatusCode::SERVICE_UNAVAILABLE));
        drop(first);
        assert!(second.append(b"0123456789").is_ok());
    }
}
