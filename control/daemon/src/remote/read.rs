//! Reads the bytes of a remote file in order and in one version, while many ranges are requested at once.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::{GetOptions, GetRange};
use velo_proto::readers::{RANGE_BYTES, RANGES};

use super::http::Answer;
use super::retry::Patience;
use super::{Chunks, Edition, Expected, FIRST_BYTE, Location, Remote, RemoteError, STALLED, explained};

impl Remote {
    /// Downloads the file, and returns once the first chunk has arrived. Transient failures are retried, and
    /// an unexpected version is an error. `read` counts all received bytes, including repeated ones.
    pub(crate) async fn read(
        &self,
        size_bytes: Option<u64>,
        expected: Expected,
        read: Arc<AtomicU64>,
    ) -> Result<Chunks, RemoteError> {
        let in_parts = size_bytes.filter(|size| *size > RANGE_BYTES && expected != Expected::Nothing);
        let Some(size) = in_parts else { return self.in_one(expected, read).await };
        // The first range shows whether the server supports ranges.
        let (first, rest) = (0..RANGE_BYTES, RANGE_BYTES..size);
        let first = match self.range(first, &expected, &read).await {
            // Some servers reject `Range`. Any other cause fails the plain request too.
            Err(RemoteError::NoRange(_) | RemoteError::Failed { .. }) => {
                return self.in_one(expected, read).await;
            }
            first => first?,
        };
        let first = futures_util::stream::iter([Ok(first)]);
        Ok(first.chain(self.read_part(rest, expected, read)).boxed())
    }

    /// Like [`Self::read`], for a range of the file.
    pub(crate) fn read_part(&self, part: Range<u64>, expected: Expected, read: Arc<AtomicU64>) -> Chunks {
        let (size, remote) = (part.end, self.clone());
        // Under a rate limit, use fewer and larger ranges. Both modes buffer the same amount.
        let is_rationed = matches!(&self.place, Location::Http(file) if file.is_rationed());
        let (range_bytes, at_once) =
            if is_rationed { (RANGES as u64 * RANGE_BYTES, 1) } else { (RANGE_BYTES, RANGES) };
        let starts = part.step_by(range_bytes as usize);
        let ranges = futures_util::stream::iter(starts).map(move |start| {
            let (remote, expected, read) = (remote.clone(), expected.clone(), Arc::clone(&read));
            async move { remote.range(start..size.min(start + range_bytes), &expected, &read).await }
        });
        ranges.buffered(at_once).boxed()
    }

    async fn in_one(&self, expected: Expected, read: Arc<AtomicU64>) -> Result<Chunks, RemoteError> {
        let timeout = Patience::new(false);
        let (remote, hash) = (self.clone(), blake3::Hasher::new());
        let single = Single {
            remote,
            expected,
            read,
            answer: None,
            given: 0,
            hash,
            ended_at: None,
            patience: timeout,
        };
        let chunks = futures_util::stream::try_unfold(single, |mut single| async move {
            Ok(single.next().await?.map(|chunk| (chunk, single)))
        });
        begun(chunks.boxed()).await
    }

    /// Downloads one range, and resumes it after interruptions.
    async fn range(
        &self,
        range: Range<u64>,
        expected: &Expected,
        read: &AtomicU64,
    ) -> Result<Bytes, RemoteError> {
        let length = usize::try_from(range.end - range.start).unwrap_or(usize::MAX);
        let mut bytes = BytesMut::with_capacity(length);
        let mut timeout = Patience::new(read.load(Ordering::Relaxed) > 0);
        while bytes.len() < length {
            let before = bytes.len();
            let rest = range.start + before as u64..range.end;
            if let Err(error) = self.some(rest, expected, &mut bytes, read).await {
                if bytes.len() > before {
                    timeout = Patience::new(true);
                }
                timeout.wait(error).await?;
            }
        }
        bytes.truncate(length);
        Ok(bytes.freeze())
    }

    async fn some(
        &self,
        range: Range<u64>,
        expected: &Expected,
        bytes: &mut BytesMut,
        read: &AtomicU64,
    ) -> Result<(), RemoteError> {
        let end = bytes.len() as u64 + (range.end - range.start);
        let mut chunks = self.open(Some(&range), expected).await?.chunks;
        while let Some(chunk) = self.next(&mut chunks, read).await? {
            bytes.extend_from_slice(&chunk);
            // A server may send more than the range, even endlessly.
            if bytes.len() as u64 > end {
                break;
            }
        }
        if (bytes.len() as u64) < end {
            let reason = "it ended early".to_owned();
            return Err(RemoteError::Broken { url: self.url().to_owned(), why: reason });
        }
        Ok(())
    }

    /// Returns the next chunk, within the rate limit.
    async fn next(&self, chunks: &mut Chunks, read: &AtomicU64) -> Result<Option<Bytes>, RemoteError> {
        let stalled = |_| RemoteError::Stalled(self.url().to_owned());
        let chunk = tokio::time::timeout(STALLED, chunks.try_next()).await.map_err(stalled)??;
        let came = chunk.as_ref().map_or(0, Bytes::len);
        read.fetch_add(came as u64, Ordering::Relaxed);
        self.limit.came(came, self.url()).await;
        Ok(chunk)
    }

    async fn open(&self, range: Option<&Range<u64>>, expected: &Expected) -> Result<Answer, RemoteError> {
        self.limit.request(self.url()).await;
        let opened = tokio::time::timeout(FIRST_BYTE, self.opened(range, expected)).await;
        opened.unwrap_or_else(|_| Err(RemoteError::Silent(self.url().to_owned())))
    }

    async fn opened(&self, range: Option<&Range<u64>>, expected: &Expected) -> Result<Answer, RemoteError> {
        let (store, path, url) = match &self.place {
            Location::Http(file) => return file.open(range, expected).await,
            Location::Object { store, path, url } => (store, path, url.clone()),
        };
        let edition = if let Expected::Edition(edition) = expected { Some(edition) } else { None };
        let options = GetOptions {
            range: range.cloned().map(GetRange::Bounded),
            if_match: edition.and_then(|edition| edition.strong().map(str::to_owned)),
            ..GetOptions::default()
        };
        let object = store.get_opts(path, options).await.map_err(|error| explained(&url, &error))?;
        let now =
            Edition { etag: object.meta.e_tag.clone(), modified: None, size_bytes: Some(object.meta.size) };
        if edition.is_some_and(|edition| !edition.is(&now)) {
            return Err(RemoteError::Changed(url));
        }
        let chunks = object.into_stream().map_err(move |error| explained(&url, &error)).boxed();
        Ok(Answer { chunks, ends_for_certain: true })
    }
}

/// Waits for the first chunk, so that the consumer is not started while the server is still busy.
pub(crate) async fn begun(mut chunks: Chunks) -> Result<Chunks, RemoteError> {
    let first = chunks.try_next().await?;
    Ok(futures_util::stream::iter(first.map(Ok)).chain(chunks).boxed())
}

/// A download without ranges. After an interruption it restarts, and checks that the bytes already delivered
/// are unchanged.
struct Single {
    remote: Remote,
    expected: Expected,
    read: Arc<AtomicU64>,
    answer: Option<Answer>,
    /// Number of delivered bytes, which `hash` covers.
    given: u64,
    hash: blake3::Hasher,
    /// The length of an earlier response that may have been truncated.
    ended_at: Option<u64>,
    patience: Patience,
}

impl Single {
    async fn next(&mut self) -> Result<Option<Bytes>, RemoteError> {
        loop {
            match self.step().await {
                Ok(Some(chunk)) => {
                    self.hash.update(&chunk);
                    self.given += chunk.len() as u64;
                    self.patience = Patience::new(true);
                    return Ok(Some(chunk));
                }
                Ok(None) => {
                    let answer = self.answer.take();
                    if answer.is_some_and(|answer| answer.ends_for_certain)
                        || self.ended_at == Some(self.given)
                    {
                        return Ok(None);
                    }
                    // Without framing, a second response must confirm the length.
                    self.ended_at = Some(self.given);
                }
                Err(error) => {
                    self.answer = None;
                    self.patience.wait(error).await?;
                }
            }
        }
    }

    async fn step(&mut self) -> Result<Option<Bytes>, RemoteError> {
        let mut answer = match self.answer.take() {
            Some(answer) => answer,
            None => self.again().await?,
        };
        let next = self.remote.next(&mut answer.chunks, &self.read).await;
        self.answer = Some(answer);
        next
    }

    /// Sends the request, and verifies and skips the bytes that were already delivered.
    async fn again(&mut self) -> Result<Answer, RemoteError> {
        let Answer { mut chunks, ends_for_certain } = self.remote.open(None, &self.expected).await?;
        let (mut left, mut hash) = (self.given, blake3::Hasher::new());
        let mut rest = Bytes::new();
        while left > 0 {
            let changed = || RemoteError::Changed(self.remote.url().to_owned());
            let mut chunk = self.remote.next(&mut chunks, &self.read).await?.ok_or_else(changed)?;
            rest = chunk.split_off(chunk.len().min(usize::try_from(left).unwrap_or(usize::MAX)));
            hash.update(&chunk);
            left -= chunk.len() as u64;
            if left == 0 && hash.finalize() != self.hash.finalize() {
                return Err(changed());
            }
        }
        let rest = Some(Ok(rest)).filter(|rest| rest.as_ref().is_ok_and(|rest| !rest.is_empty()));
        Ok(Answer { chunks: futures_util::stream::iter(rest).chain(chunks).boxed(), ends_for_certain })
    }
}

#[cfg(test)]
mod tests;
