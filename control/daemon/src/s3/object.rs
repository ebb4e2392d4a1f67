//! Objects of buckets, read from the store, the cluster or the bucket.
//!
//! The metadata of an object is cached for `s3.revalidate_s`. A response never mixes versions: if the object
//! is replaced before the old version has been imported completely, the response ends with an error.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::TryStreamExt as _;
use parking_lot::Mutex;
use velo_proto::questions::SourceFile;

use super::conditions::{Outcome, outcome};
use super::error::{Code, S3Error};
use super::node::S3Node;
use super::{Asked, Endpoint, passed_on};
use crate::endpoint::ApiError;
use crate::endpoint::content::{as_blob, chunks};
use crate::endpoint::range::{Wanted, wanted};
use crate::endpoint::reader::Opened;
use crate::endpoint::sendfile::Ranges;
use crate::imports::{ImportError, Part, s3_object};
use crate::keyed_lock::KeyedLock;
use crate::remote::{Bucket, RemoteError};

/// Maximum wait for the first bytes of an object that is being imported. Clients time out after 60 s, and
/// retry after an error.
const ROUND: Duration = Duration::from_secs(45);
/// Maximum number of objects whose metadata is cached.
const MOST_HEADS: usize = 100_000;
/// Maximum number of retries for an object that was replaced or lost during the request.
const TRIES: usize = 3;
const CHECKSUM_MODE: HeaderName = HeaderName::from_static("x-amz-checksum-mode");
const PARTS_COUNT: HeaderName = HeaderName::from_static("x-amz-mp-parts-count");
/// Headers that describe one response and not the object.
const OF_ONE_ANSWER: [&str; 10] = [
    "accept-ranges",
    "connection",
    "content-length",
    "content-range",
    "date",
    "keep-alive",
    "server",
    "transfer-encoding",
    "x-amz-id-2",
    "x-amz-request-id",
];

/// A cache of HEAD responses by `BUCKET/KEY`, with the time of each request.
#[derive(Debug, Default)]
pub(super) struct Heads {
    known: Mutex<BTreeMap<String, (Instant, Arc<HeaderMap>)>>,
    /// Number of invalidations. A response that was in flight during one may be stale.
    forgotten: AtomicU64,
    asking: KeyedLock,
}

impl Heads {
    fn get(&self, place: &str, is_current: impl Fn(Instant) -> bool) -> Option<Arc<HeaderMap>> {
        let heads = self.known.lock();
        heads.get(place).filter(|(asked, _)| is_current(*asked)).map(|(_, head)| Arc::clone(head))
    }

    /// Returns the cached metadata, or requests it. Concurrent callers share one request.
    async fn current<R, E>(
        &self,
        place: String,
        is_current: impl Fn(Instant) -> bool,
        ask: impl AsyncFnOnce() -> Result<Result<HeaderMap, R>, E>,
    ) -> Result<Result<Arc<HeaderMap>, R>, E> {
        if let Some(known) = self.get(&place, &is_current) {
            return Ok(Ok(known));
        }
        let _turn = self.asking.lock(&place).await;
        if let Some(known) = self.get(&place, &is_current) {
            return Ok(Ok(known));
        }
        let (asked, forgotten) = (Instant::now(), self.forgotten.load(Ordering::Acquire));
        Ok(ask().await?.map(|said| {
            let said = Arc::new(said);
            let mut known = self.known.lock();
            if self.forgotten.load(Ordering::Acquire) == forgotten {
                if known.len() >= MOST_HEADS {
                    known.pop_first();
                }
                known.insert(place, (asked, Arc::clone(&said)));
            }
            said
        }))
    }

    /// Invalidates the metadata of one object.
    pub(super) fn forget(&self, place: &str) {
        let mut known = self.known.lock();
        self.forgotten.fetch_add(1, Ordering::AcqRel);
        known.remove(place);
    }

    /// Invalidates the metadata of all objects under a prefix.
    pub(super) fn forget_all(&self, beginning: &str) {
        let mut known = self.known.lock();
        self.forgotten.fetch_add(1, Ordering::AcqRel);
        known.retain(|place, _| !place.starts_with(beginning));
    }
}

/// Whether an object is within `place`, which is `BUCKET` or `BUCKET/PREFIX`.
fn is_within(bucket: &str, key: &str, place: &str) -> bool {
    let (name, beginning) = place.split_once('/').unwrap_or((place, ""));
    name == bucket && key.starts_with(beginning)
}

/// Whether the import failed because the object was replaced.
fn is_changed(error: &ImportError) -> bool {
    matches!(error, ImportError::Remote(RemoteError::Changed(_)))
        || error.to_string().contains("was changed while it was read")
}

/// The range of one part of a multipart object, and the number of parts.
struct OfPart {
    range: String,
    count: Option<HeaderValue>,
}

/// An open blob that holds a range of an object.
struct Piece {
    opened: Opened,
    part: Part,
}

/// Opens the blob that holds the byte `at` of an object.
async fn piece(node: &Arc<dyn S3Node>, source: &SourceFile, at: u64) -> Result<Piece, PieceError> {
    if let Some(content) = node.imported(source).await
        && let Some(opened) = node.content().open_here(content.blob).await
    {
        return Ok(Piece { opened, part: Part { blob: content.blob, bytes: 0..content.size_bytes } });
    }
    let mut left = TRIES;
    loop {
        let part = node.import_part(source, at).await?;
        let size = part.bytes.end - part.bytes.start;
        match node.content().open(as_blob(part.blob), Some(size)).await {
            Ok(opened) => return Ok(Piece { opened, part }),
            // Its holder has left, or has deleted the segment after assembling the object.
            Err(error) if error.status == StatusCode::NOT_FOUND && left > 0 => left -= 1,
            Err(error) => return Err(error.into()),
        }
    }
}

/// An error when opening a range of an object.
enum PieceError {
    Changed,
    Other(ApiError),
}

impl From<ImportError> for PieceError {
    fn from(error: ImportError) -> Self {
        if is_changed(&error) { Self::Changed } else { Self::Other(error.into()) }
    }
}

impl From<ApiError> for PieceError {
    fn from(error: ApiError) -> Self {
        Self::Other(error)
    }
}

impl Endpoint {
    /// Returns the metadata of an object, which may be cached, or else the bucket's error response.
    async fn head(
        &self,
        bucket: &Arc<Bucket>,
        key: &str,
    ) -> Result<Result<Arc<HeaderMap>, Response>, S3Error> {
        let place = format!("{}/{key}", bucket.name());
        let is_immutable = self.settings.immutable.iter().any(|stays| is_within(bucket.name(), key, stays));
        let fresh = Duration::from_secs(self.settings.revalidate_s);
        let is_current = |asked: Instant| is_immutable || asked.elapsed() < fresh;
        let ask = async || {
            let with_checksums = HeaderMap::from_iter([(CHECKSUM_MODE, HeaderValue::from_static("ENABLED"))]);
            let answer = bucket.ask(&Method::HEAD, key, &[], &with_checksums).await?;
            if answer.status().is_success() {
                return Ok(Ok(answer.headers().clone()));
            }
            // A response to HEAD has no body, so a GET is needed for the error code.
            let first = HeaderMap::from_iter([(header::RANGE, HeaderValue::from_static("bytes=0-0"))]);
            Ok(Err(passed_on(bucket.ask(&Method::GET, key, &[], &first).await?)))
        };
        self.heads.current(place, is_current, ask).await
    }

    /// Handles GET and HEAD for an object of a bucket.
    pub(super) async fn object(&self, bucket: &Arc<Bucket>, asked: &Asked) -> Result<Response, S3Error> {
        let key = asked.key.as_str();
        let mut left = TRIES;
        loop {
            let head = match self.head(bucket, key).await? {
                Ok(head) => head,
                Err(refused) => return Ok(refused),
            };
            let url = format!("s3://{}/{key}", bucket.name());
            let Some(source) = s3_object(url, &head) else {
                // Without an ETag and a size, a cached copy cannot be validated.
                return Ok(passed_on(
                    bucket.ask(&asked.method, key, &asked.parameters, &asked.headers).await?,
                ));
            };
            let part = match asked.parameter("partNumber") {
                Some(_) => match self.part(bucket, asked, &head).await? {
                    Ok(part) => Some(part),
                    Err(answer) => return Ok(answer),
                },
                None => None,
            };
            match self.version(bucket, asked, &head, source, part).await {
                Err(None) if left > 0 => {
                    self.heads.forget(&format!("{}/{key}", bucket.name()));
                    left -= 1;
                }
                Err(None) => {
                    return Err(S3Error::new(Code::SlowDown, "the object keeps changing"));
                }
                Err(Some(error)) => return Err(error),
                Ok(response) => return Ok(response),
            }
        }
    }

    /// Requests the range of a `partNumber` from the bucket. If it reports none, the client's request is
    /// forwarded.
    async fn part(
        &self,
        bucket: &Arc<Bucket>,
        asked: &Asked,
        head: &HeaderMap,
    ) -> Result<Result<OfPart, Response>, S3Error> {
        if asked.headers.contains_key(header::RANGE) {
            return Err(S3Error::new(
                Code::InvalidRequest,
                "a request has a Range or a partNumber, not both",
            ));
        }
        let version = head.get(header::ETAG).map(|etag| (header::IF_MATCH, etag.clone()));
        let version: HeaderMap = version.into_iter().collect();
        let answer = bucket.ask(&Method::HEAD, &asked.key, &asked.parameters, &version).await?;
        let range = answer.headers().get(header::CONTENT_RANGE).and_then(|range| range.to_str().ok());
        let range = range.and_then(|range| range.strip_prefix("bytes ")?.split('/').next());
        let Some(range) = range.filter(|_| answer.status().is_success()) else {
            let answer = bucket.ask(&asked.method, &asked.key, &asked.parameters, &asked.headers).await?;
            return Ok(Err(passed_on(answer)));
        };
        Ok(Ok(OfPart { range: format!("bytes={range}"), count: answer.headers().get(PARTS_COUNT).cloned() }))
    }

    /// Builds the response for one version of an object. `Err(None)` means that the object has been replaced.
    async fn version(
        &self,
        bucket: &Arc<Bucket>,
        asked: &Asked,
        head: &HeaderMap,
        source: SourceFile,
        part: Option<OfPart>,
    ) -> Result<Response, Option<S3Error>> {
        let size = source.size_bytes.unwrap_or(0);
        let range = match outcome(&asked.headers, head) {
            Outcome::Failed => {
                let reason = "the object is not the version that the request asks for";
                return Err(Some(S3Error::new(Code::PreconditionFailed, reason)));
            }
            Outcome::NotModified => {
                let mut response = StatusCode::NOT_MODIFIED.into_response();
                describe(response.headers_mut(), head, asked, false);
                return Ok(response);
            }
            Outcome::Send { with_range } => asked.header(header::RANGE).filter(|_| with_range),
        };
        let range = part.as_ref().map_or(range, |part| Some(part.range.as_str()));
        let (status, bytes) = match wanted(range, size) {
            Wanted::Whole => (StatusCode::OK, 0..size),
            Wanted::Part(bytes) => (StatusCode::PARTIAL_CONTENT, bytes),
            Wanted::Unsatisfiable => {
                return Err(Some(S3Error::new(Code::InvalidRange, format!("the object has {size} bytes"))));
            }
        };
        let body = if asked.method == Method::HEAD || bytes.is_empty() {
            Body::empty()
        } else {
            let first = tokio::time::timeout(ROUND, piece(&self.node, &source, bytes.start)).await;
            let first = first.map_err(|_| {
                let reason = "the object is still being read from its bucket: ask again";
                Some(S3Error::new(Code::SlowDown, reason))
            })?;
            let first = first.map_err(|error| match error {
                PieceError::Changed => None,
                PieceError::Other(error) => Some(error.into()),
            })?;
            self.body(bucket, source, first, bytes.clone())
        };
        let mut response = (status, body).into_response();
        let headers = response.headers_mut();
        describe(headers, head, asked, status == StatusCode::OK);
        headers.insert(header::ACCEPT_RANGES, HeaderValue::from_static("bytes"));
        headers.insert(header::CONTENT_LENGTH, (bytes.end - bytes.start).into());
        if status == StatusCode::PARTIAL_CONTENT
            && let Ok(range) = format!("bytes {}-{}/{size}", bytes.start, bytes.end - 1).parse()
        {
            headers.insert(header::CONTENT_RANGE, range);
        }
        if let Some(count) = part.and_then(|part| part.count) {
            headers.insert(PARTS_COUNT, count);
        }
        Ok(response)
    }

    /// Streams a range of an object, which may span several segments.
    fn body(&self, bucket: &Arc<Bucket>, source: SourceFile, first: Piece, range: Range<u64>) -> Body {
        let (node, heads) = (self.node.clone(), Arc::clone(&self.heads));
        let place = format!("{}/{}", bucket.name(), source.url.splitn(4, '/').last().unwrap_or_default());
        let (source, ranges) = (Arc::new(source), Ranges::current());
        let pieces = futures_util::stream::try_unfold((range.start, Some(first)), move |(at, opened)| {
            let (node, heads, source) = (node.clone(), Arc::clone(&heads), Arc::clone(&source));
            let (place, ranges) = (place.clone(), ranges.clone());
            async move {
                if at >= range.end {
                    return Ok(None);
                }
                let Piece { opened, part } = match opened {
                    Some(opened) => opened,
                    None => piece(&node, &source, at).await.map_err(|error| match error {
                        PieceError::Changed => {
                            heads.forget(&place);
                            io::Error::other("the object was replaced while it was read")
                        }
                        PieceError::Other(error) => io::Error::other(error.message),
                    })?,
                };
                let end = range.end.min(part.bytes.end);
                let within = at - part.bytes.start..end - part.bytes.start;
                Ok::<_, io::Error>(Some((chunks(opened, within, ranges), (end, None))))
            }
        });
        Body::from_stream(pieces.try_flatten())
    }
}

/// Copies the object's metadata into the response headers, and applies the client's overrides.
fn describe(headers: &mut HeaderMap, head: &HeaderMap, asked: &Asked, is_whole: bool) {
    // A client would verify a range against the checksum of the complete object.
    let with_checksums = (is_whole || asked.method == Method::HEAD) && asked.header(CHECKSUM_MODE).is_some();
    for (name, value) in head {
        let text = name.as_str();
        if !OF_ONE_ANSWER.contains(&text) && (with_checksums || !text.starts_with("x-amz-checksum")) {
            headers.insert(name.clone(), value.clone());
        }
    }
    asked.override_headers(headers);
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::atomic::AtomicUsize;

    use super::*;

    #[tokio::test]
    async fn however_many_want_to_know_the_same_the_bucket_is_asked_once() {
        let (heads, asked) = (Heads::default(), AtomicUsize::new(0));
        let ask = async || {
            asked.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(10)).await;
            Ok::<_, Infallible>(Ok::<_, ()>(HeaderMap::new()))
        };
        let all = (0..8).map(|_| heads.current("models/weights".to_owned(), |_| true, ask));
        for known in futures_util::future::join_all(all).await {
            assert!(known.is_ok_and(|said| said.is_ok()));
        }
        assert_eq!(asked.load(Ordering::Relaxed), 1);
        let again = heads.current("models/weights".to_owned(), |_| false, ask).await;
        assert!(again.is_ok_and(|said| said.is_ok()));
        assert_eq!(asked.load(Ordering::Relaxed), 2, "what is known is not current any more");
    }

    #[tokio::test]
    async fn an_answer_from_before_a_change_is_not_kept() {
        let heads = Heads::default();
        let ask = async || {
            // The object is overwritten while the request is in flight.
            heads.forget("models/weights");
            Ok::<_, Infallible>(Ok::<_, ()>(HeaderMap::new()))
        };
        let said = heads.current("models/weights".to_owned(), |_| true, ask).await;
        assert!(said.is_ok_and(|said| said.is_ok()));
        assert!(heads.get("models/weights", |_| true).is_none());
    }

    #[test]
    fn a_place_is_a_whole_bucket_or_the_beginning_of_keys_in_it() {
        assert!(is_within("models", "a", "models") && is_within("data", "release-1/a", "data/release-1/"));
        assert!(
            !is_within("models-dev", "a", "models") && !is_within("data", "release-2/a", "data/release-1/")
        );
    }
}
