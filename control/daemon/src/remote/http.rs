//! Files over HTTP, including S3 objects: sends one request and interprets its response.

use std::ops::Range;
use std::sync::Arc;
use std::time::SystemTime;

use async_trait::async_trait;
use futures_util::{StreamExt as _, TryStreamExt as _};
use reqwest::header::{
    ACCEPT_ENCODING, AUTHORIZATION, CONTENT_LENGTH, CONTENT_RANGE, HeaderMap, RANGE, RETRY_AFTER,
    TRANSFER_ENCODING,
};
use reqwest::{Method, Response, StatusCode, Version};

use super::client::{client, failed};
use super::metered::{Counted, Counting};
use super::retry::retry_after;
use super::xml::Reason;
use super::{Chunks, Edition, Expected, FIRST_BYTE, RemoteError, STALLED, redact_url};

/// Maximum size of an error body that is parsed.
const MOST_REASON_BYTES: usize = 64 << 10;

/// The body of a response.
pub(super) struct Answer {
    pub(super) chunks: Chunks,
    /// Whether a truncated body can be detected.
    pub(super) ends_for_certain: bool,
}

/// A file on an HTTP server.
#[derive(Clone)]
pub(crate) struct HttpFile {
    /// The URL for messages, such as `s3://BUCKET/KEY`.
    url: String,
    /// The HTTP URL for requests.
    pub(super) address: String,
    access: Access,
    /// Set if requests count against the hub's rate limit.
    counted: Option<Arc<Counted>>,
}

/// Authenticates requests to a bucket.
#[async_trait]
pub(super) trait RequestSigner: Send + Sync {
    /// Adds the signature to the headers of a request that has no body.
    async fn sign(
        &self,
        method: &Method,
        file: &HttpFile,
        headers: HeaderMap,
    ) -> Result<HeaderMap, RemoteError>;
}

/// The authentication of requests.
#[derive(Clone)]
enum Access {
    Open,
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
    pub(crate) fn new(url: String, token: Option<String>) -> Self {
        let access = token.map_or(Access::Open, Access::Token);
        Self { address: url.clone(), url, access, counted: None }
    }

    /// Subjects the file's requests to the hub's rate limit.
    pub(crate) fn counted(self, counting: &Counting) -> Self {
        let counted = counting.of(&self.address, self.token());
        Self { counted: Some(Arc::new(counted)), ..self }
    }

    /// Whether every range request counts against a rate limit.
    pub(super) fn is_rationed(&self) -> bool {
        self.counted.as_deref().is_some_and(Counted::is_rationed)
    }

    pub(super) fn token(&self) -> Option<&str> {
        if let Access::Token(token) = &self.access { Some(token) } else { None }
    }

    /// Creates a file in an S3 bucket. `address` is its HTTP URL.
    pub(super) fn in_bucket(url: String, address: String, bucket: Arc<dyn RequestSigner>) -> Self {
        Self { url, address, access: Access::Signed(bucket), counted: None }
    }

    pub(crate) fn url(&self) -> &str {
        &self.url
    }

    /// Downloads the file as text. Fails if it exceeds the limit.
    pub(super) async fn text(&self, most_bytes: usize) -> Result<String, RemoteError> {
        let mut answer = self.ask(Method::GET, HeaderMap::new()).await?;
        let mut text = Vec::new();
        while let Some(chunk) = answer.chunk().await.map_err(|error| failed(&self.url, &error))? {
            text.extend_from_slice(&chunk);
            if text.len() > most_bytes {
                let reason = format!("the answer has more than {most_bytes} bytes");
                return Err(RemoteError::Failed { url: self.url.clone(), why: reason });
            }
        }
        let wrong = |error: std::string::FromUtf8Error| RemoteError::Failed {
            url: self.url.clone(),
            why: format!("the answer is not text: {error}"),
        };
        String::from_utf8(text).map_err(wrong)
    }

    /// Sends one request. Returns error responses too.
    pub(crate) async fn send(&self, method: Method, headers: HeaderMap) -> Result<Response, RemoteError> {
        if let Some(counted) = self.counted.as_ref().filter(|_| method == Method::GET) {
            return counted.send(headers).await;
        }
        // Compression would change the size and the ranges.
        let request = client().request(method.clone(), &self.address).header(ACCEPT_ENCODING, "identity");
        let request = match &self.access {
            Access::Open => request.headers(headers),
            Access::Token(token) => request.headers(headers).header(AUTHORIZATION, format!("Bearer {token}")),
            Access::Signed(bucket) => request.headers(bucket.sign(&method, self, headers).await?),
        };
        // A server should respond to HEAD quickly.
        let timeout = if method == Method::HEAD { STALLED } else { FIRST_BYTE };
        let answer = tokio::time::timeout(timeout, request.send()).await;
        let answer = answer.map_err(|_| RemoteError::Silent(self.url.clone()))?;
        answer.map_err(|error| failed(&self.url, &error))
    }

    /// Sends one request, and converts an error response into an error.
    pub(crate) async fn ask(&self, method: Method, headers: HeaderMap) -> Result<Response, RemoteError> {
        let answer = self.send(method, headers).await?;
        if answer.status().is_success() { Ok(answer) } else { Err(self.refusal(answer).await) }
    }

    /// Classifies an error response.
    pub(crate) async fn refusal(&self, answer: Response) -> RemoteError {
        let (status, url) = (answer.status(), self.url.clone());
        let text = |name: &str| answer.headers().get(name).and_then(|value| value.to_str().ok());
        let after = text(RETRY_AFTER.as_str()).and_then(|text| retry_after(text, SystemTime::now()));
        let said = text("x-error-message").map(str::to_owned);
        let reason = if said.is_none() { reason(answer).await } else { None };
        let code = reason.as_ref().map_or("", |reason| reason.code.as_str()).to_owned();
        let why = match said.or_else(|| reason.map(|reason| reason.to_string())) {
            Some(said) => format!("the answer is {status}: {said}"),
            None => format!("the answer is {status}"),
        };
        match status {
            _ if code == "NoSuchBucket" => RemoteError::Failed {
                url,
                why: "there is no such bucket; check its name, origin.endpoint and origin.region".to_owned(),
            },
            StatusCode::NOT_FOUND | StatusCode::GONE => RemoteError::Absent(url),
            StatusCode::FORBIDDEN if code == "InvalidObjectState" => RemoteError::Archived { url, why },
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                let advice = "check the credentials in the environment of velo-control, or give a token";
                RemoteError::Denied { url, why: format!("{why}; {advice}") }
            }
            StatusCode::PRECONDITION_FAILED => RemoteError::Changed(url),
            StatusCode::RANGE_NOT_SATISFIABLE => RemoteError::NoRange(url),
            StatusCode::NOT_IMPLEMENTED | StatusCode::HTTP_VERSION_NOT_SUPPORTED => {
                RemoteError::Failed { url, why }
            }
            StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS => {
                RemoteError::Busy { url, status: status.as_u16(), why, after }
            }
            _ if status.is_server_error() => RemoteError::Busy { url, status: status.as_u16(), why, after },
            _ => RemoteError::Failed { url, why },
        }
    }

    /// Returns the size, if the server reports it. Falls back to a GET of the first byte if HEAD is rejected.
    pub(crate) async fn size(&self) -> Result<Option<u64>, RemoteError> {
        let answer = match self.ask(Method::HEAD, HeaderMap::new()).await {
            Err(RemoteError::Failed { .. } | RemoteError::Denied { .. }) => {
                let first = HeaderMap::from_iter([(RANGE, "bytes=0-0".parse().expect("plain text"))]);
                self.ask(Method::GET, first).await?
            }
            answer => answer?,
        };
        Ok(Edition::of(answer.headers()).size_bytes)
    }

    /// Starts downloading the file or a range. Fails for an unexpected version. The server may send less than
    /// the range.
    pub(super) async fn open(
        &self,
        range: Option<&Range<u64>>,
        expected: &Expected,
    ) -> Result<Answer, RemoteError> {
        let changed = || RemoteError::Changed(self.url.clone());
        let edition = if let Expected::Edition(edition) = expected { Some(edition) } else { None };
        let mut headers = HeaderMap::new();
        if let Some(range) = range {
            let bytes = format!("bytes={}-{}", range.start, range.end - 1);
            headers.insert(RANGE, bytes.parse().expect("plain text"));
        }
        headers.extend(edition.and_then(Edition::condition));
        let answer = match self.ask(Method::GET, headers).await {
            // The range existed in the expected version, so the file has shrunk.
            Err(RemoteError::NoRange(_)) if edition.is_some() => return Err(changed()),
            answer => answer?,
        };
        // Some servers ignore preconditions.
        if edition.is_some_and(|edition| !edition.is(&Edition::of(answer.headers()))) {
            return Err(changed());
        }
        if let Some(range) = range
            && (answer.status() != StatusCode::PARTIAL_CONTENT || !begins_at(answer.headers(), range.start))
        {
            return Err(RemoteError::NoRange(self.url.clone()));
        }
        let (url, ends_for_certain) = (self.url.clone(), ends_for_certain(&answer));
        let chunks = answer.bytes_stream().map_err(move |error| failed(&url, &error)).boxed();
        Ok(Answer { chunks, ends_for_certain })
    }
}

/// Whether `Content-Range` starts at `start`.
pub(super) fn begins_at(headers: &HeaderMap, start: u64) -> bool {
    let range = headers.get(CONTENT_RANGE).and_then(|value| value.to_str().ok());
    let range = range.and_then(|range| range.trim().strip_prefix("bytes"));
    range.and_then(|range| range.trim().split('-').next()?.parse().ok()) == Some(start)
}

/// Reads the S3 error in a response body, if any.
async fn reason(mut answer: Response) -> Option<Reason> {
    let reading = async {
        let mut body = Vec::new();
        while let Some(chunk) = answer.chunk().await.ok()? {
            body.extend_from_slice(&chunk);
            if body.len() > MOST_REASON_BYTES {
                return None;
            }
        }
        Reason::read(&body)
    };
    tokio::time::timeout(STALLED, reading).await.ok()?
}

/// Whether the body has framing, so that truncation can be detected. Otherwise it ends with the connection.
pub(super) fn ends_for_certain(answer: &Response) -> bool {
    let headers = answer.headers();
    let is_framed = headers.contains_key(CONTENT_LENGTH) || headers.contains_key(TRANSFER_ENCODING);
    is_framed || answer.version() >= Version::HTTP_2
}

#[cfg(test)]
mod tests {
    use axum::http::header;
    use axum::response::IntoResponse as _;
    use parking_lot::Mutex;

    use super::super::mock::{file, serve};
    use super::*;

    #[tokio::test]
    async fn a_redirect_takes_no_secret_to_another_host() {
        let seen = Arc::new(Mutex::new(Vec::new()));
        let note = Arc::clone(&seen);
        let storage = serve(move |asked| {
            note.lock().push(asked.headers.clone());
            file(&asked, b"content", &[])
        });
        let target = format!("{}/content", storage.await);
        let origin = serve(move |asked| match asked.header(AUTHORIZATION) {
            "" => StatusCode::UNAUTHORIZED.into_response(),
            _ => (StatusCode::FOUND, [(header::LOCATION, target.clone())]).into_response(),
        });
        let origin = origin.await;
        let with_password = origin.replace("http://", "http://user:secret@");
        for (url, token) in [(&with_password, None), (&origin, Some("secret".to_owned()))] {
            let from = HttpFile::new(format!("{url}/file?signature=secret"), token);
            assert_eq!(from.text(100).await.expect("it is read"), "content", "{url}");
        }
        let seen = seen.lock();
        assert_eq!(seen.len(), 2);
        for headers in seen.iter() {
            assert!(!headers.contains_key(header::REFERER), "{headers:?}");
            assert!(!headers.contains_key(AUTHORIZATION), "{headers:?}");
            assert!(!format!("{headers:?}").contains("secret"), "{headers:?}");
        }
    }
}
