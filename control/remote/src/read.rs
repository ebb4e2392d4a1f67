//! Reads the bytes of a remote file in order and in one version, while many ranges are requested at once.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::{GetOptions, GetRange};
use velo_proto::readers::RANGE_BYTES;

use super::http::ResponseBody;
use super::range::RangeReader;
use super::read_ahead::ReadAhead;
use super::retry::RetryBudget;
use super::{
    Chunks, Digest, FIRST_BYTE_TIMEOUT, Location, Remote, RemoteError, STALL_TIMEOUT, Validator,
    VersionCheck, from_store_error, with_retries,
};

impl Remote {
    /// Downloads the file, and returns once the first chunk has arrived. Transient failures are retried, and
    /// an unexpected version is an error. The stream ends with an error if S3 has another checksum.
    /// `read_bytes` counts all received bytes, including repeated ones.
    pub async fn read(
        &self,
        size_bytes: Option<u64>,
        expected: VersionCheck,
        read_bytes: Arc<AtomicU64>,
    ) -> Result<Chunks, RemoteError> {
        let ranged_size =
            size_bytes.filter(|size| *size > RANGE_BYTES && expected != VersionCheck::Unavailable);
        let Some(size) = ranged_size else { return self.read_without_ranges(expected, read_bytes).await };
        let mut ranges = self.ranges(0..size, expected.clone(), Arc::clone(&read_bytes));
        let (checked, digest) = tokio::join!(ranges.check_ranges(), self.checksum(&expected));
        match checked {
            // Some servers reject `Range`. Any other cause fails the plain request too.
            Err(RemoteError::NoRange(_) | RemoteError::Failed { .. }) => {
                return self.read_without_ranges(expected, read_bytes).await;
            }
            checked => checked?,
        }
        await_first_chunk(digest.verify(ranges.into_chunks(), self.url())).await
    }

    /// Returns the checksum that S3 has for a version of the whole file. A failure means no checksum: the
    /// service may not know the request, or only other nodes may have access.
    pub async fn checksum(&self, expected: &VersionCheck) -> Digest {
        let file = match &self.location {
            Location::Http(file) if file.may_have_checksum(expected) => file,
            _ => return Digest::none(),
        };
        let request = || async {
            self.limit.acquire_request(self.url()).await;
            file.checksum(expected).await
        };
        with_retries(request).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot get the checksum of an object");
            Digest::none()
        })
    }

    /// Like [`Self::read`], for a range of the file.
    pub fn read_part(&self, part: Range<u64>, expected: VersionCheck, read_bytes: Arc<AtomicU64>) -> Chunks {
        self.ranges(part, expected, read_bytes).into_chunks()
    }

    fn ranges(&self, part: Range<u64>, expected: VersionCheck, read_bytes: Arc<AtomicU64>) -> ReadAhead {
        let link = self.limit.link(self.url());
        ReadAhead::new(RangeReader { remote: self.clone(), link, expected, read_bytes }, part)
    }

    async fn read_without_ranges(
        &self,
        expected: VersionCheck,
        read_bytes: Arc<AtomicU64>,
    ) -> Result<Chunks, RemoteError> {
        let retries = RetryBudget::new(false);
        let (remote, hash) = (self.clone(), blake3::Hasher::new());
        let download = PlainDownload {
            remote,
            expected,
            read_bytes,
            body: None,
            delivered_bytes: 0,
            hash,
            unconfirmed_length: None,
            retries,
        };
        let chunks = futures_util::stream::try_unfold(download, |mut download| async move {
            Ok(download.next().await?.map(|chunk| (chunk, download)))
        });
        await_first_chunk(chunks.boxed()).await
    }

    /// Returns the next chunk, within the rate limit.
    pub(super) async fn next_chunk(
        &self,
        chunks: &mut Chunks,
        read_bytes: &AtomicU64,
    ) -> Result<Option<Bytes>, RemoteError> {
        let stalled = |_| RemoteError::Stalled(self.url().to_owned());
        let chunk = tokio::time::timeout(STALL_TIMEOUT, chunks.try_next()).await.map_err(stalled)??;
        let received_bytes = chunk.as_ref().map_or(0, Bytes::len);
        read_bytes.fetch_add(received_bytes as u64, Ordering::Relaxed);
        self.limit.consume_bytes(received_bytes, self.url()).await;
        Ok(chunk)
    }

    pub(super) async fn open(
        &self,
        range: Option<&Range<u64>>,
        expected: &VersionCheck,
    ) -> Result<ResponseBody, RemoteError> {
        self.limit.acquire_request(self.url()).await;
        let opened = tokio::time::timeout(FIRST_BYTE_TIMEOUT, self.send_request(range, expected)).await;
        opened.unwrap_or_else(|_| Err(RemoteError::NoResponse(self.url().to_owned())))
    }

    async fn send_request(
        &self,
        range: Option<&Range<u64>>,
        expected: &VersionCheck,
    ) -> Result<ResponseBody, RemoteError> {
        let (store, path, url) = match &self.location {
            Location::Http(file) => return file.open(range, expected).await,
            Location::Object { store, path, url } => (store, path, url.clone()),
        };
        let validator =
            if let VersionCheck::Validator(validator) = expected { Some(validator) } else { None };
        let options = GetOptions {
            range: range.cloned().map(GetRange::Bounded),
            if_match: validator.and_then(|validator| validator.strong_etag().map(str::to_owned)),
            ..GetOptions::default()
        };
        let object = store.get_opts(path, options).await.map_err(|error| from_store_error(&url, &error))?;
        let actual =
            Validator { etag: object.meta.e_tag.clone(), modified: None, size_bytes: Some(object.meta.size) };
        if validator.is_some_and(|validator| !validator.matches(&actual)) {
            return Err(RemoteError::Changed(url));
        }
        let chunks = object.into_stream().map_err(move |error| from_store_error(&url, &error)).boxed();
        Ok(ResponseBody { chunks, has_framing: true })
    }
}

/// Waits for the first chunk, so that the consumer is not started while the server is still busy.
pub async fn await_first_chunk(mut chunks: Chunks) -> Result<Chunks, RemoteError> {
    let first = chunks.try_next().await?;
    Ok(futures_util::stream::iter(first.map(Ok)).chain(chunks).boxed())
}

/// A download without ranges. After an interruption it restarts, and checks that the bytes already delivered
/// are unchanged.
struct PlainDownload {
    remote: Remote,
    expected: VersionCheck,
    read_bytes: Arc<AtomicU64>,
    body: Option<ResponseBody>,
    /// Number of delivered bytes, which `hash` covers.
    delivered_bytes: u64,
    hash: blake3::Hasher,
    /// The length of an earlier response that may have been truncated.
    unconfirmed_length: Option<u64>,
    retries: RetryBudget,
}

impl PlainDownload {
    async fn next(&mut self) -> Result<Option<Bytes>, RemoteError> {
        loop {
            match self.read_or_restart().await {
                Ok(Some(chunk)) => {
                    self.hash.update(&chunk);
                    self.delivered_bytes += chunk.len() as u64;
                    self.retries = RetryBudget::new(true);
                    return Ok(Some(chunk));
                }
                Ok(None) => {
                    let body = self.body.take();
                    if body.is_some_and(|body| body.has_framing)
                        || self.unconfirmed_length == Some(self.delivered_bytes)
                    {
                        return Ok(None);
                    }
                    // Without framing, a second response must confirm the length.
                    self.unconfirmed_length = Some(self.delivered_bytes);
                }
                Err(error) => {
                    self.body = None;
                    self.retries.wait(error).await?;
                }
            }
        }
    }

    async fn read_or_restart(&mut self) -> Result<Option<Bytes>, RemoteError> {
        let mut body = match self.body.take() {
            Some(body) => body,
            None => self.restart().await?,
        };
        let next = self.remote.next_chunk(&mut body.chunks, &self.read_bytes).await;
        self.body = Some(body);
        next
    }

    /// Sends the request, and verifies and skips the bytes that were already delivered.
    async fn restart(&mut self) -> Result<ResponseBody, RemoteError> {
        let ResponseBody { mut chunks, has_framing: is_framed } =
            self.remote.open(None, &self.expected).await?;
        let (mut bytes_to_skip, mut hash) = (self.delivered_bytes, blake3::Hasher::new());
        let mut rest = Bytes::new();
        while bytes_to_skip > 0 {
            let changed = || RemoteError::Changed(self.remote.url().to_owned());
            let mut chunk =
                self.remote.next_chunk(&mut chunks, &self.read_bytes).await?.ok_or_else(changed)?;
            rest = chunk.split_off(chunk.len().min(usize::try_from(bytes_to_skip).unwrap_or(usize::MAX)));
            hash.update(&chunk);
            bytes_to_skip -= chunk.len() as u64;
            if bytes_to_skip == 0 && hash.finalize() != self.hash.finalize() {
                return Err(changed());
            }
        }
        let rest = Some(Ok(rest)).filter(|rest| rest.as_ref().is_ok_and(|rest| !rest.is_empty()));
        Ok(ResponseBody {
            chunks: futures_util::stream::iter(rest).chain(chunks).boxed(),
            has_framing: is_framed,
        })
    }
}

#[cfg(test)]
mod tests;
