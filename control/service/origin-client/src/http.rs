//! Files over HTTP, including S3 objects: sends one request and interprets its response.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::{StreamExt as _, TryStreamExt as _};
use reqwest::header::{CONTENT_LENGTH, CONTENT_RANGE, HeaderMap, HeaderValue, RANGE, TRANSFER_ENCODING};
use reqwest::{Method, Response, StatusCode, Version};
use velo_runtime::boxed;

use super::client::failed;
use super::direct::SharedBody;
use super::metered::{MeteredFile, Metering};
use super::redirect::{Redirect, WebLink};
use super::response::ErrorResponse;
use super::service::Service;
use super::{Chunks, Digest, RemoteError, Validator, VersionCheck, redact_url};

/// The storage classes of S3 and Azure whose objects must be restored before a read.
const ARCHIVE_CLASSES: [&str; 5] =
    ["GLACIER", "DEEP_ARCHIVE", "ARCHIVE_ACCESS", "DEEP_ARCHIVE_ACCESS", "Archive"];

/// The body of a response.
pub(super) struct ResponseBody {
    pub(super) chunks: Chunks,
    /// Whether a truncated body can be detected.
    pub(super) has_framing: bool,
    /// The same bytes as `chunks`, for a range that can be received without a copy.
    pub(super) direct: Option<SharedBody>,
}

/// A file on an HTTP server.
#[derive(Clone)]
pub struct HttpFile {
    /// The URL for messages, such as `s3://BUCKET/KEY`.
    url: String,
    /// The HTTP URL for requests.
    pub(super) address: String,
    access: Access,
    /// Set if requests count against the hub's rate limit.
    metered: Option<Arc<MeteredFile>>,
    redirect: Arc<Redirect>,
}

/// Sends authenticated requests to a bucket or registry.
#[async_trait]
pub(super) trait RequestSigner: Send + Sync {
    /// Whether the ETag of an object with one part counts as its MD5.
    fn checks_etag(&self) -> bool {
        false
    }

    /// Signs and sends a request that has no body.
    async fn send_signed(
        &self,
        method: Method,
        file: &HttpFile,
        headers: HeaderMap,
    ) -> Result<Response, RemoteError>;
}

/// The authentication of requests.
#[derive(Clone)]
enum Access {
    Anonymous,
    Token(String),
    Signed(Arc<dyn RequestSigner>),
}

impl std::fmt::Debug for HttpFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "HttpFile({})", redact_url(&self.url))
    }
}

impl HttpFile {
    /// Creates a file that is read with an optional bearer token.
    pub fn new(url: String, token: Option<String>) -> Self {
        let access = token.map_or(Access::Anonymous, Access::Token);
        Self { address: url.clone(), url, access, metered: None, redirect: Arc::default() }
    }

    /// Subjects the file's requests to the hub's rate limit.
    pub fn metered(self, metering: &Metering) -> Self {
        let metered = metering.file(&self.address, self.token());
        Self { metered: Some(Arc::new(metered)), ..self }
    }

    /// Whether every range request counts against a rate limit.
    pub(super) fn is_rate_limited(&self) -> bool {
        self.metered.as_deref().is_some_and(MeteredFile::is_rate_limited)
    }

    /// Whether a request may first have to wait for the hub's rate limit.
    pub(super) fn is_metered(&self) -> bool {
        self.metered.is_some()
    }

    fn is_s3_object(&self) -> bool {
        self.url.starts_with("s3://")
    }

    pub(super) fn token(&self) -> Option<&str> {
        if let Access::Token(token) = &self.access { Some(token) } else { None }
    }

    /// Creates a file whose requests `signer` sends. `address` is its HTTP URL.
    pub(super) fn signed(url: String, address: String, signer: Arc<dyn RequestSigner>) -> Self {
        Self { url, address, access: Access::Signed(signer), metered: None, redirect: Arc::default() }
    }

    /// Returns the file's URL.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Downloads the file as text. Fails if it exceeds the limit.
    pub(super) async fn read_text(&self, max_bytes: usize) -> Result<String, RemoteError> {
        let response = self.send_checked(Method::GET, HeaderMap::new()).await?;
        let text = read_body(&self.url, response, max_bytes).await?;
        let utf8_error = |error: std::string::FromUtf8Error| RemoteError::Failed {
            url: self.url.clone(),
            reason: format!("the response is not text: {error}"),
        };
        String::from_utf8(text).map_err(utf8_error)
    }

    /// Sends one request. Returns error responses too.
    #[boxed]
    pub async fn send(&self, method: Method, headers: HeaderMap) -> Result<Response, RemoteError> {
        if let Some(metered) = self.metered.as_ref().filter(|_| method == Method::GET) {
            return metered.send(headers).await;
        }
        match &self.access {
            Access::Signed(bucket) => bucket.send_signed(method, self, headers).await,
            _ if method == Method::GET && headers.contains_key(RANGE) => {
                self.redirect.get(self.link(), &headers).await
            }
            Access::Anonymous | Access::Token(_) => self.link().follow(method, &headers).await,
        }
    }

    fn link(&self) -> WebLink<'_> {
        WebLink { url: &self.url, token: self.token() }
    }

    /// Sends one request, and converts an error response into an error.
    pub(crate) async fn send_checked(
        &self,
        method: Method,
        headers: HeaderMap,
    ) -> Result<Response, RemoteError> {
        let response = self.send(method, headers).await?;
        if response.status().is_success() { Ok(response) } else { Err(self.response_error(response).await) }
    }

    /// Classifies an error response.
    #[boxed]
    pub async fn response_error(&self, response: Response) -> RemoteError {
        ErrorResponse::from_response(response).await.classify(&self.url)
    }

    /// Returns the size, if the server reports it. Falls back to a GET of the first byte if HEAD is rejected.
    #[boxed]
    pub async fn size(&self) -> Result<Option<u64>, RemoteError> {
        Ok(Validator::from_headers(self.describe().await?.headers()).size_bytes)
    }

    /// Like [`Self::size`], but fails for an archived object, even while it is restored.
    pub(super) async fn readable_size(&self) -> Result<Option<u64>, RemoteError> {
        let response = self.describe().await?;
        let classes = ["x-amz-storage-class", "x-amz-archive-status", "x-ms-access-tier"];
        let mut classes = classes.iter().filter_map(|name| response.headers().get(*name)?.to_str().ok());
        match classes.find(|class| ARCHIVE_CLASSES.contains(class)) {
            Some(class) => {
                Err(RemoteError::Archived { url: self.url.clone(), reason: format!("storage class {class}") })
            }
            None => Ok(Validator::from_headers(response.headers()).size_bytes),
        }
    }

    async fn describe(&self) -> Result<Response, RemoteError> {
        match self.send_checked(Method::HEAD, HeaderMap::new()).await {
            Err(RemoteError::Failed { .. } | RemoteError::Denied { .. }) => {
                let first_byte =
                    HeaderMap::from_iter([(RANGE, "bytes=0-0".parse().expect("a valid header value"))]);
                self.send_checked(Method::GET, first_byte).await
            }
            response => response,
        }
    }

    /// Starts downloading the file or a range. Fails for an unexpected version. The server may send less than
    /// the range. The body of a whole object ends with an error unless it matches its checksum.
    pub(super) async fn open(
        &self,
        range: Option<&Range<u64>>,
        expected: &VersionCheck,
    ) -> Result<ResponseBody, RemoteError> {
        let changed = || RemoteError::Changed(self.url.clone());
        let validator =
            if let VersionCheck::Validator(validator) = expected { Some(validator) } else { None };
        let mut headers = HeaderMap::new();
        if let Some(range) = range {
            let bytes = format!("bytes={}-{}", range.start, range.end - 1);
            headers.insert(RANGE, bytes.parse().expect("a valid header value"));
        }
        // Checksums cover no ranges. A caller that knows the hash needs none.
        let wants_checksum = range.is_none() && *expected != VersionCheck::Hash;
        if wants_checksum && self.is_s3_object() {
            request_checksum(&mut headers);
        }
        headers.extend(validator.and_then(Validator::precondition));
        let response = match self.send_checked(Method::GET, headers).await {
            // The range existed in the expected version, so the file has shrunk.
            Err(RemoteError::NoRange(_)) if validator.is_some() => return Err(changed()),
            response => response?,
        };
        // Some servers ignore preconditions.
        if validator.is_some_and(|validator| !validator.matches(&Validator::from_headers(response.headers())))
        {
            return Err(changed());
        }
        if let Some(range) = range
            && (response.status() != StatusCode::PARTIAL_CONTENT
                || !range_starts_at(response.headers(), range.start))
        {
            return Err(RemoteError::NoRange(self.url.clone()));
        }
        let url = self.url.clone();
        let is_framed = has_framing(&response);
        let digest = if wants_checksum { self.or_etag(Digest::of_body, &response) } else { Digest::none() };
        let direct = response.extensions().get().cloned();
        let chunks = response.bytes_stream().map_err(move |error| failed(&url, &error)).boxed();
        Ok(ResponseBody { chunks: digest.verify(chunks, &self.url), has_framing: is_framed, direct })
    }

    /// Returns the checksum of a response, or else its ETag if that counts as one.
    fn or_etag(&self, parse: fn(&HeaderMap) -> Digest, response: &Response) -> Digest {
        match (parse(response.headers()), &self.access) {
            (digest, Access::Signed(signer)) if digest.is_none() && signer.checks_etag() => {
                Digest::of_etag(response.headers())
            }
            (digest, _) => digest,
        }
    }

    /// Whether [`Self::checksum`] needs a request.
    pub(super) fn may_have_checksum(&self, expected: &VersionCheck) -> bool {
        let host = super::server(&self.url);
        let is_link =
            [".blob.core.windows.net", "storage.googleapis.com"].iter().any(|end| host.ends_with(end));
        (is_link || Service::of(&self.url).is_some()) && matches!(expected, VersionCheck::Validator(_))
    }

    /// Returns the checksum that the service has for this version of the object.
    pub(super) async fn checksum(&self, expected: &VersionCheck) -> Result<Digest, RemoteError> {
        let mut headers = HeaderMap::new();
        let response = if self.is_s3_object() {
            request_checksum(&mut headers);
            self.send_checked(Method::HEAD, headers).await?
        } else {
            self.describe().await?
        };
        // The requests for the content report another version.
        let is_expected = matches!(expected, VersionCheck::Validator(validator)
            if validator.matches(&Validator::from_headers(response.headers())));
        Ok(if is_expected { self.or_etag(Digest::of_object, &response) } else { Digest::none() })
    }
}

fn request_checksum(headers: &mut HeaderMap) {
    headers.insert("x-amz-checksum-mode", HeaderValue::from_static("ENABLED"));
}

/// Reads a body into memory. Fails if it exceeds the limit.
pub(super) async fn read_body(
    url: &str,
    mut response: Response,
    max_bytes: usize,
) -> Result<Vec<u8>, RemoteError> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(|error| failed(url, &error))? {
        body.extend_from_slice(&chunk);
        if body.len() > max_bytes {
            let reason = format!("the response has more than {max_bytes} bytes");
            return Err(RemoteError::Failed { url: url.to_owned(), reason });
        }
    }
    Ok(body)
}

/// Whether `Content-Range` starts at `start`.
pub(super) fn range_starts_at(headers: &HeaderMap, start: u64) -> bool {
    let range = headers.get(CONTENT_RANGE).and_then(|value| value.to_str().ok());
    let range = range.and_then(|range| range.trim().strip_prefix("bytes"));
    range.and_then(|range| range.trim().split('-').next()?.parse().ok()) == Some(start)
}

/// Whether the body has framing, so that truncation can be detected. Otherwise it ends with the connection.
pub(super) fn has_framing(response: &Response) -> bool {
    let headers = response.headers();
    let is_framed = headers.contains_key(CONTENT_LENGTH) || headers.contains_key(TRANSFER_ENCODING);
    is_framed || response.version() >= Version::HTTP_2
}

#[cfg(test)]
mod tests {
    use axum::http::header::{self, AUTHORIZATION};
    use axum::response::IntoResponse as _;
    use parking_lot::Mutex;

    use super::super::mock::{file, serve};
    use super::*;

    #[tokio::test]
    async fn redirects_do_not_leak_secrets() {
        let received_headers = Arc::new(Mutex::new(Vec::new()));
        let recorder = Arc::clone(&received_headers);
        let storage = serve(move |request| {
            recorder.lock().push(request.headers.clone());
            file(&request, b"content", &[])
        });
        let target = format!("{}/content", storage.await);
        let origin = serve(move |request| match request.header(AUTHORIZATION) {
            "" => StatusCode::UNAUTHORIZED.into_response(),
            _ => (StatusCode::FOUND, [(header::LOCATION, target.clone())]).into_response(),
        });
        let origin = origin.await;
        let with_password = origin.replace("http://", "http://user:secret@");
        for (url, token) in [(&with_password, None), (&origin, Some("secret".to_owned()))] {
            let source = HttpFile::new(format!("{url}/file?signature=secret"), token);
            assert_eq!(source.read_text(100).await.expect("read succeeds"), "content", "{url}");
        }
        let received_headers = received_headers.lock();
        assert_eq!(received_headers.len(), 2);
        for headers in received_headers.iter() {
            assert!(!headers.contains_key(header::REFERER), "{headers:?}");
            assert!(!headers.contains_key(AUTHORIZATION), "{headers:?}");
            assert!(!format!("{headers:?}").contains("secret"), "{headers:?}");
        }
    }
}
