//! Objects of buckets, read from the store, the cluster or the bucket.
//!
//! The metadata of an object is cached for `s3.revalidate_s`. A response never mixes versions: if the object
//! is replaced before the old version has been read completely, the response ends with an error.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::TryStreamExt as _;
use velo_http_server::range::{RequestedRange, parse_range};
use velo_origin_client::Bucket;
use velo_peers::payloads::SourceFile;
use velo_upstream::imports::s3_object;

use super::conditions::{Outcome, evaluate};
use super::error::{Code, S3Error};
use super::response::proxy_response;
use super::{Endpoint, Request, forward};

/// Maximum wait for the first bytes of an object that is being imported. Clients time out after 60 s, and
/// retry after an error.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(45);
/// Maximum number of retries for an object that was replaced or lost during the request.
const MAX_RETRIES: usize = 3;
const CHECKSUM_MODE: HeaderName = HeaderName::from_static("x-amz-checksum-mode");
const PARTS_COUNT: HeaderName = HeaderName::from_static("x-amz-mp-parts-count");
/// Headers that describe one response and not the object.
const PER_RESPONSE_HEADERS: [&str; 10] = [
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

/// Whether an object is within `scope`, which is `BUCKET` or `BUCKET/PREFIX`.
fn is_within(bucket: &str, key: &str, scope: &str) -> bool {
    let (name, prefix) = scope.split_once('/').unwrap_or((scope, ""));
    name == bucket && key.starts_with(prefix)
}

/// The range of one part of a multipart object, and the number of parts.
struct PartRange {
    range: String,
    count: Option<HeaderValue>,
}

impl Endpoint {
    /// Returns the metadata of an object, which may be cached, or else the bucket's error response.
    async fn head(
        &self,
        bucket: &Arc<Bucket>,
        key: &str,
    ) -> Result<Result<Arc<HeaderMap>, Response>, S3Error> {
        let path = format!("{}/{key}", bucket.name());
        let is_immutable = self.settings.immutable.iter().any(|scope| is_within(bucket.name(), key, scope));
        let max_age = Duration::from_secs(self.settings.revalidate_s);
        let is_current = |fetched_at: Instant| is_immutable || fetched_at.elapsed() < max_age;
        let fetch = async || {
            let with_checksums = HeaderMap::from_iter([(CHECKSUM_MODE, HeaderValue::from_static("ENABLED"))]);
            let upstream_response = bucket.forward_read(&Method::HEAD, key, &[], &with_checksums).await?;
            if upstream_response.status().is_success() {
                return Ok(Ok(upstream_response.headers().clone()));
            }
            // A response to HEAD has no body, so a GET is needed for the error code.
            let first_byte = HeaderMap::from_iter([(header::RANGE, HeaderValue::from_static("bytes=0-0"))]);
            Ok(Err(proxy_response(bucket.forward_read(&Method::GET, key, &[], &first_byte).await?)))
        };
        self.heads.get_or_fetch(path, is_current, fetch).await
    }

    /// Handles GET and HEAD for an object of a bucket.
    pub(super) async fn serve_object(
        &self,
        bucket: &Arc<Bucket>,
        request: &Request,
    ) -> Result<Response, S3Error> {
        let key = request.key.as_str();
        let path = format!("{}/{key}", bucket.name());
        let mut retries_left = MAX_RETRIES;
        loop {
            let head = match self.head(bucket, key).await? {
                Ok(head) => head,
                Err(error_response) => return Ok(error_response),
            };
            // The client may know a newer ETag from another node.
            if retries_left == MAX_RETRIES && evaluate(&request.headers, &head, None) == Outcome::Failed {
                self.heads.invalidate(&path);
                retries_left -= 1;
                continue;
            }
            let url = format!("s3://{path}");
            let Some(source) = s3_object(url, &head) else {
                // Without an ETag and a size, a cached copy cannot be validated.
                return forward::read(bucket, request).await;
            };
            let part = match request.parameter("partNumber") {
                Some(_) => match self.fetch_part_range(bucket, request, &head).await? {
                    Ok(part) => Some(part),
                    Err(upstream_response) => return Ok(upstream_response),
                },
                None => None,
            };
            match self.serve_version(bucket, request, &head, source, part).await {
                Err(None) if retries_left > 0 => {
                    self.heads.invalidate(&path);
                    retries_left -= 1;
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
    async fn fetch_part_range(
        &self,
        bucket: &Arc<Bucket>,
        request: &Request,
        head: &HeaderMap,
    ) -> Result<Result<PartRange, Response>, S3Error> {
        if request.headers.contains_key(header::RANGE) {
            return Err(S3Error::new(
                Code::InvalidRequest,
                "a request has a Range or a partNumber, not both",
            ));
        }
        let version = head.get(header::ETAG).map(|etag| (header::IF_MATCH, etag.clone()));
        let version: HeaderMap = version.into_iter().collect();
        let upstream_response =
            bucket.forward_read(&Method::HEAD, &request.key, &request.parameters, &version).await?;
        let range =
            upstream_response.headers().get(header::CONTENT_RANGE).and_then(|range| range.to_str().ok());
        let range = range.and_then(|range| range.strip_prefix("bytes ")?.split('/').next());
        let Some(range) = range.filter(|_| upstream_response.status().is_success()) else {
            let response = forward::read(bucket, request).await?;
            if response.headers().get(header::ETAG) != head.get(header::ETAG) {
                self.heads.invalidate(&format!("{}/{}", bucket.name(), request.key));
            }
            return Ok(Err(response));
        };
        Ok(Ok(PartRange {
            range: format!("bytes={range}"),
            count: upstream_response.headers().get(PARTS_COUNT).cloned(),
        }))
    }

    /// Builds the response for one version of an object. `Err(None)` means that the object has been replaced.
    async fn serve_version(
        &self,
        bucket: &Arc<Bucket>,
        request: &Request,
        head: &HeaderMap,
        source: SourceFile,
        part: Option<PartRange>,
    ) -> Result<Response, Option<S3Error>> {
        let size = source.size_bytes.unwrap_or(0);
        let range = match evaluate(&request.headers, head, None) {
            Outcome::Failed => {
                let reason = "the object does not match the requested version";
                return Err(Some(S3Error::new(Code::PreconditionFailed, reason)));
            }
            Outcome::NotModified => {
                let mut response = StatusCode::NOT_MODIFIED.into_response();
                copy_metadata(response.headers_mut(), head, request, false);
                return Ok(response);
            }
            Outcome::Send { with_range } => request.header(header::RANGE).filter(|_| with_range),
        };
        let range = part.as_ref().map_or(range, |part| Some(part.range.as_str()));
        let (status, bytes) = match parse_range(range, size) {
            RequestedRange::Full => (StatusCode::OK, 0..size),
            RequestedRange::Partial(bytes) => (StatusCode::PARTIAL_CONTENT, bytes),
            RequestedRange::Unsatisfiable => {
                return Err(Some(S3Error::new(Code::InvalidRange, format!("the object has {size} bytes"))));
            }
        };
        let body = if request.method == Method::HEAD || bytes.is_empty() {
            Body::empty()
        } else {
            let read =
                tokio::time::timeout(FIRST_BYTE_TIMEOUT, self.node.read(&source, None, bytes.clone())).await;
            let read = read.map_err(|_| {
                let reason = "the object is still being read from its bucket: try again";
                Some(S3Error::new(Code::SlowDown, reason))
            })?;
            let chunks = read.map_err(|failure| (!failure.is_changed).then(|| failure.error.into()))?;
            // The object may have been replaced.
            let heads = Arc::clone(&self.heads);
            let path = format!("{}/{}", bucket.name(), request.key);
            Body::from_stream(chunks.inspect_err(move |_| heads.invalidate(&path)))
        };
        let mut response = (status, body).into_response();
        let headers = response.headers_mut();
        copy_metadata(headers, head, request, status == StatusCode::OK);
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
}

/// Copies the object's metadata into the response headers, and applies the client's overrides.
fn copy_metadata(headers: &mut HeaderMap, head: &HeaderMap, request: &Request, is_full_object: bool) {
    // A client would verify a range against the checksum of the complete object.
    let with_checksums =
        (is_full_object || request.method == Method::HEAD) && request.header(CHECKSUM_MODE).is_some();
    for (name, value) in head {
        let text = name.as_str();
        if !PER_RESPONSE_HEADERS.contains(&text) && (with_checksums || !text.starts_with("x-amz-checksum")) {
            headers.insert(name.clone(), value.clone());
        }
    }
    request.override_headers(headers);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scope_is_a_bucket_or_a_key_prefix() {
        assert!(is_within("models", "a", "models") && is_within("data", "release-1/a", "data/release-1/"));
        assert!(
            !is_within("models-dev", "a", "models") && !is_within("data", "release-2/a", "data/release-1/")
        );
    }
}
