//! Reads a file with a known digest in one request, for clients that wait for its bytes.
//!
//! Unlike `read.rs`, it gives up soon, so that a client can use another
//! source.

use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _};
use reqwest::header::{HeaderMap, RANGE};
use reqwest::{Method, StatusCode};
use tokio::time::{Instant, timeout_at};

use super::client::failed;
use super::http::range_starts_at;
use super::retry::RetryBudget;
use super::{Chunks, Location, Remote, RemoteError, Validator};

/// Time without a new byte, including all retries, after which a read fails.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(20);

impl Remote {
    /// Reads the file, or one part of it, and resumes after interruptions. The caller verifies the bytes.
    /// `file_bytes` receives the size of the complete file, once the server has reported it.
    pub fn read_for_mirror(
        &self,
        part: Option<Range<u64>>,
        read_bytes: Arc<AtomicU64>,
        file_bytes: Arc<OnceLock<u64>>,
    ) -> Chunks {
        let (position, end) = part.map_or((0, None), |part| (part.start, Some(part.end)));
        let remote = self.clone();
        let read = SequentialRead {
            remote,
            read_bytes,
            position,
            end,
            body: None,
            has_received_data: false,
            file_bytes,
        };
        let next =
            |mut read: SequentialRead| async move { Ok(read.next().await?.map(|chunk| (chunk, read))) };
        futures_util::stream::try_unfold(read, next).boxed()
    }
}

struct SequentialRead {
    remote: Remote,
    read_bytes: Arc<AtomicU64>,
    /// Offset of the next byte to deliver.
    position: u64,
    /// The end of the requested range, if any.
    end: Option<u64>,
    /// The current response, and the offset of its next byte.
    body: Option<(Chunks, u64)>,
    has_received_data: bool,
    file_bytes: Arc<OnceLock<u64>>,
}

impl SequentialRead {
    /// Returns the next bytes, or `None` at the end.
    async fn next(&mut self) -> Result<Option<Bytes>, RemoteError> {
        let mut deadline = Instant::now() + PROGRESS_TIMEOUT;
        let mut retries = RetryBudget::new(self.has_received_data);
        loop {
            match self.try_next(&mut deadline).await {
                Err(error) => {
                    timeout_at(deadline, retries.wait(error.clone())).await.map_err(|_| error)??
                }
                chunk => return chunk,
            }
        }
    }

    async fn try_next(&mut self, deadline: &mut Instant) -> Result<Option<Bytes>, RemoteError> {
        let remote = &self.remote;
        let interrupted = |reason: String| RemoteError::Connection { url: remote.url().to_owned(), reason };
        if Some(self.position) == self.end {
            return Ok(None);
        }
        let (mut chunks, mut offset) = match self.body.take() {
            Some(body) => body,
            None => {
                let queued_at = Instant::now();
                remote.limit.acquire_request(remote.url()).await;
                *deadline += queued_at.elapsed();
                let opened =
                    timeout_at(*deadline, open(remote, self.position, self.end, &self.file_bytes)).await;
                opened.map_err(|_| {
                    interrupted(format!("no data arrived for {} s", PROGRESS_TIMEOUT.as_secs()))
                })??
            }
        };
        while let Some(chunk) = remote.next_chunk(&mut chunks, &self.read_bytes).await? {
            let start = offset;
            offset += chunk.len() as u64;
            // A server without ranges repeats the bytes that were already delivered.
            if offset > self.position {
                let end = offset.min(self.end.unwrap_or(u64::MAX));
                let chunk = chunk.slice((self.position - start) as usize..(end - start) as usize);
                (self.position, self.body, self.has_received_data) = (end, Some((chunks, offset)), true);
                return Ok(Some(chunk));
            }
        }
        if self.end.or(self.file_bytes.get().copied()).is_some_and(|end| self.position < end) {
            return Err(interrupted("the response ended early".to_owned()));
        }
        Ok(None)
    }
}

/// Sends the request. Returns its body, and the offset of the first byte.
async fn open(
    remote: &Remote,
    position: u64,
    end: Option<u64>,
    file_bytes: &OnceLock<u64>,
) -> Result<(Chunks, u64), RemoteError> {
    let url = remote.url().to_owned();
    let Location::Http(file) = &remote.location else {
        return Err(RemoteError::Url(format!("`{url}` is not an HTTP URL")));
    };
    let mut headers = HeaderMap::new();
    if position > 0 || end.is_some() {
        let last = end.or(file_bytes.get().copied()).map(|end| end.saturating_sub(1).to_string());
        let range = format!("bytes={}-{}", position, last.unwrap_or_default());
        headers.insert(RANGE, range.parse().expect("a valid header value"));
    }
    let response = file.send_checked(Method::GET, headers).await?;
    let offset = match response.status() {
        StatusCode::PARTIAL_CONTENT if range_starts_at(response.headers(), position) => position,
        StatusCode::PARTIAL_CONTENT => return Err(RemoteError::NoRange(url)),
        _ => 0,
    };
    if let Some(size_bytes) = Validator::from_headers(response.headers()).size_bytes {
        file_bytes.get_or_init(|| size_bytes);
    }
    Ok((response.bytes_stream().map_err(move |error| failed(&url, &error)).boxed(), offset))
}
