//! The steps that all protocols share: read an index as the caller, find a file in it, and serve either.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use reqwest::Url;
use velo_config::Ecosystem;
use velo_http_server::ApiError;
use velo_object::{BlobId, ErrorCode};
use velo_origin_client::health::Health;
use velo_upstream::mirror::{
    Checksum, Document, DocumentMethod, DocumentRequest, Mirror, MirrorError, MirroredFile,
};

use super::listing::{Artifact, Listings, Parser};

/// The state of the port.
pub(super) struct Endpoint {
    pub(super) mirror: Arc<Mirror>,
    pub(super) upstreams: Vec<Upstream>,
    pub(super) listings: Listings,
    pub(super) revalidate_s: u32,
}

/// A configured registry.
pub(super) struct Upstream {
    pub(super) ecosystem: Ecosystem,
    pub(super) name: String,
    /// Ends with a slash.
    pub(super) url: Url,
    /// Whether it never gets credentials.
    pub(super) is_public: bool,
    /// The npm scopes that the operator has assigned to it.
    pub(super) scopes: Vec<String>,
}

/// Decodes a path. Clients and indexes differ in which characters they encode, such as the `+` of versions.
pub(super) fn decode(path: &str) -> String {
    percent_encoding::percent_decode_str(path).decode_utf8_lossy().into_owned()
}

/// Returns whether a name is safe as one segment of an upstream URL. Old npm names have unusual characters.
pub(super) fn is_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.~!*'()".contains(&byte);
    !matches!(text, "" | "." | "..") && text.len() <= 255 && text.bytes().all(is_allowed)
}

/// Returns the headers that change with the content of a file, if its server sends any.
fn validator(head: &Document) -> Option<String> {
    Some(format!("{} {:?}", head.header("etag").or(head.header("last-modified"))?, head.file_bytes()))
}

/// The URL, digest and [`validator`] of a file that an index has listed.
type KnownFile = (String, Checksum, String);

/// One request of a client, as it applies to one upstream.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    pub(super) endpoint: &'a Endpoint,
    pub(super) upstream: &'a Upstream,
    /// The credentials for that upstream.
    pub(super) authorization: Option<&'a str>,
    revalidate_s: u32,
    method: &'a Method,
    uri: &'a Uri,
    pub(super) headers: &'a HeaderMap,
}

impl<'a> Request<'a> {
    pub(super) fn new(
        endpoint: &'a Endpoint,
        upstream: &'a Upstream,
        method: &'a Method,
        uri: &'a Uri,
        headers: &'a HeaderMap,
    ) -> Self {
        let authorization = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        Self {
            endpoint,
            upstream,
            authorization: authorization.filter(|_| !upstream.is_public),
            revalidate_s: endpoint.revalidate_s,
            method,
            uri,
            headers,
        }
    }

    /// Returns the same request without the use of cached responses.
    pub(super) fn uncached(self) -> Self {
        Self { revalidate_s: 0, ..self }
    }

    /// Returns the same request without its credentials.
    pub(super) fn anonymous(self) -> Self {
        Self { authorization: None, ..self }
    }

    pub(super) fn header(&self, name: HeaderName) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    pub(super) fn not_found(&self, subject: &str) -> MirrorError {
        ApiError::not_found(format!("the upstream `{}` does not list `{subject}`", self.upstream.name)).into()
    }

    /// Credentials are checked by upstream at each request, so that a revocation takes effect at once.
    fn document_request(&self, path: &str, accept: &str) -> DocumentRequest {
        let authorization = self.authorization.map(str::to_owned);
        DocumentRequest {
            url: format!("{}{path}", self.upstream.url),
            accept: accept.to_owned(),
            max_age_s: if authorization.is_some() { 0 } else { self.revalidate_s },
            authorization,
            ..DocumentRequest::default()
        }
    }

    /// Reads an index document. `path` is relative to the upstream's URL.
    pub(super) async fn index(&self, path: &str, accept: &str) -> Result<Document, MirrorError> {
        self.endpoint.mirror.document(&self.document_request(path, accept)).await
    }

    /// Looks up a file in an index document.
    pub(super) async fn find(
        &self,
        path: &str,
        accept: &str,
        parser: Parser,
        key: &str,
    ) -> Result<Option<Artifact>, MirrorError> {
        let mut request = self.document_request(path, accept);
        loop {
            let document = self.endpoint.mirror.document(&request).await?;
            let artifact = self.endpoint.listings.get(&document, parser).await?.get(key).cloned();
            if artifact.is_some() || request.max_age_s == 0 || document.is_stale {
                return Ok(artifact);
            }
            // A lock file can name a version that is newer than the cached index.
            request.max_age_s = 0;
        }
    }

    /// Checks that upstream gives a file to the caller. An index can be more public than its files.
    async fn check_access(&self, url: &str) -> Result<Document, MirrorError> {
        let request = DocumentRequest { url: url.to_owned(), ..self.document_request("", "") };
        self.endpoint.mirror.head(&request, DocumentMethod::FirstByte).await
    }

    fn known_file_subject(&self) -> (&str, &str, &str) {
        ("file", self.upstream.url.as_str(), self.uri.path())
    }

    /// Serves a file that an index has listed to any caller, if upstream gives the same version to this one. So a
    /// new token costs one request for each file, as it does without the mirror. Returns `None` if the index is
    /// needed.
    pub(super) async fn serve_known_file(&self) -> Option<Result<Response, MirrorError>> {
        let authorization = Some(self.authorization?.to_owned());
        let (url, checksum, known): KnownFile =
            self.endpoint.mirror.noted(&self.known_file_subject()).await?;
        if validator(&self.check_access(&url).await.ok()?)? != known {
            return None;
        }
        let scope = format!("{} {url}", self.upstream.url);
        Some(self.send_file(&MirroredFile { url, checksum, size_bytes: None, authorization, scope }).await)
    }

    /// Serves a listed file. The caller's credentials go only to the upstream's own origin, unless the
    /// registry has declared that its downloads need them.
    pub(super) async fn serve_file(
        &self,
        artifact: Artifact,
        needs_credentials: bool,
    ) -> Result<Response, MirrorError> {
        let Artifact { url, checksum, size_bytes } = artifact;
        let parsed = Url::parse(&url).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let mut scope = parsed.ok_or_else(|| {
            ApiError::new(StatusCode::BAD_GATEWAY, "unreachable", "the index has no HTTP URL for this file")
        })?;
        scope.set_query(None);
        let is_own = scope.origin() == self.upstream.url.origin();
        let authorization = self.authorization.filter(|_| is_own || needs_credentials).map(str::to_owned);
        let Some(checksum) = checksum else { return self.serve_without_digest(url, authorization).await };
        // The stored copy may have been downloaded with the credentials of another caller.
        if is_own || needs_credentials {
            let head = self.check_access(&url).await?;
            // A query may be the secret of this caller.
            if let Some(validator) =
                validator(&head).filter(|_| is_own && authorization.is_some() && url == scope.as_str())
            {
                let known: KnownFile = (url.clone(), checksum.clone(), validator);
                self.endpoint.mirror.note(&self.known_file_subject(), &known).await;
            }
        }
        // Upstreams share no files, or a link in one index would bypass that check for another.
        let scope = format!("{} {scope}", self.upstream.url);
        self.send_file(&MirroredFile { url, checksum, size_bytes, authorization, scope }).await
    }

    /// Serves a file as a document. It passes through if it is too large for that, or only a part is needed.
    async fn serve_without_digest(
        &self,
        url: String,
        authorization: Option<String>,
    ) -> Result<Response, MirrorError> {
        let mirror = &self.endpoint.mirror;
        let request = DocumentRequest { url, authorization, ..self.document_request("", "*/*") };
        if let Some(response) = self.pass_part(&request.url, request.authorization.as_deref()).await {
            return Ok(response);
        }
        match mirror.document(&request).await {
            Err(MirrorError::Failed(error)) if error.code != ErrorCode::Unreachable.name() => {
                let target = (request.url.as_str(), request.authorization.as_deref());
                mirror.pass_read(target, (self.method, self.headers), None).await
            }
            result => Ok(self.respond("application/octet-stream", result?.body)),
        }
    }

    /// Passes on a HEAD or a range, with which resolvers read the metadata of wheels that they may never install.
    /// Returns `None` for other requests, and unless upstream serves it.
    async fn pass_part(&self, url: &str, authorization: Option<&str>) -> Option<Response> {
        let is_part = self.method == Method::HEAD || self.headers.contains_key(header::RANGE);
        if !is_part || Health::of(url, authorization).is_down() {
            return None;
        }
        let response = self
            .endpoint
            .mirror
            .pass_read((url, authorization), (self.method, self.headers), None)
            .await
            .ok()?;
        // A whole file would escape its verification.
        let is_served = response.status() == StatusCode::PARTIAL_CONTENT
            || self.method == Method::HEAD && response.status().is_success();
        is_served.then_some(response)
    }

    /// Passes the request on to a path below the upstream's URL. `path` is still encoded.
    pub(super) async fn pass(&self, path: &str, body: Body) -> Result<Response, MirrorError> {
        if decode(path).split(['/', '\\', ';']).any(|segment| matches!(segment, "." | "..")) {
            return Err(self.not_found(&decode(path)));
        }
        let query = self.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        let url = format!("{}{path}{query}", self.upstream.url);
        let mirror = &self.endpoint.mirror;
        let target = (url.as_str(), self.authorization);
        let head = (self.method, self.headers);
        match *self.method {
            Method::GET | Method::HEAD => mirror.pass_read(target, head, None).await,
            _ => mirror.pass_write(target, head, body).await,
        }
    }

    async fn send_file(&self, file: &MirroredFile) -> Result<Response, MirrorError> {
        let mirror = &self.endpoint.mirror;
        if !mirror.knows_file(file).await
            && let Some(response) = self.pass_part(&file.url, file.authorization.as_deref()).await
        {
            return Ok(response);
        }
        let mut response = mirror.serve_file(file, self.method, self.headers).await?;
        if response.status().is_success() {
            // Without this, pip and uv do not reuse their own copies.
            let immutable = header::HeaderValue::from_static("private, max-age=31536000, immutable");
            response.headers_mut().insert(header::CACHE_CONTROL, immutable);
        }
        Ok(response)
    }

    /// Sends a document, unless the client has it already.
    pub(super) fn respond(&self, content_type: &str, body: Bytes) -> Response {
        let etag = format!("\"{}\"", BlobId::of(&body).to_hex());
        let headers = [
            (header::CONTENT_TYPE, content_type),
            (header::ETAG, &etag),
            (header::CACHE_CONTROL, "private, no-cache"),
            (header::VARY, "Accept, User-Agent"),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        ];
        if self.header(header::IF_NONE_MATCH).is_some_and(|etags| etags.contains(&etag)) {
            return (StatusCode::NOT_MODIFIED, headers).into_response();
        }
        (headers, body).into_response()
    }
}
