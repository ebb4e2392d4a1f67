//! The steps that all protocols share: read an index as the caller, find a file in it, and serve either.

use std::sync::Arc;

use axum::http::{HeaderMap, HeaderName, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use reqwest::Url;
use velo_config::Ecosystem;
use velo_object::BlobId;
use velo_serving::ApiError;
use velo_upstream::mirror::{Document, DocumentMethod, DocumentRequest, Mirror, MirrorError, MirroredFile};

use super::listing::{Artifact, Listings, Parser};

/// A configured registry.
pub(super) struct Upstream {
    pub(super) ecosystem: Ecosystem,
    pub(super) name: String,
    /// Ends with a slash.
    pub(super) url: Url,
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

/// One request of a client.
pub(super) struct Request<'a> {
    pub(super) mirror: &'a Arc<Mirror>,
    pub(super) listings: &'a Listings,
    pub(super) upstream: &'a Upstream,
    pub(super) revalidate_s: u32,
    pub(super) method: &'a Method,
    pub(super) headers: &'a HeaderMap,
}

impl Request<'_> {
    pub(super) fn header(&self, name: HeaderName) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    pub(super) fn not_found(&self, subject: &str) -> MirrorError {
        ApiError::not_found(format!("the upstream `{}` does not list `{subject}`", self.upstream.name)).into()
    }

    /// Credentials are checked by upstream at each request, so that a revocation takes effect at once.
    fn document_request(&self, path: &str, accept: &str) -> DocumentRequest {
        let authorization = self.header(header::AUTHORIZATION).map(str::to_owned);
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
        self.mirror.document(&self.document_request(path, accept)).await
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
            let document = self.mirror.document(&request).await?;
            let artifact = self.listings.get(&document, parser).await?.get(key).cloned();
            if artifact.is_some() || request.max_age_s == 0 || document.is_stale {
                return Ok(artifact);
            }
            // A lock file can name a version that is newer than the cached index.
            request.max_age_s = 0;
        }
    }

    /// Checks that upstream gives a file to the caller. An index can be more public than its files.
    async fn check_access(&self, url: &str) -> Result<(), MirrorError> {
        let with = |method| DocumentRequest { url: url.to_owned(), method, ..self.document_request("", "") };
        // The refusal of a HEAD has no body, and a redirect may be signed only for GET.
        if self.mirror.document(&with(DocumentMethod::Head)).await.is_err() {
            self.mirror.document(&with(DocumentMethod::FirstByte)).await?;
        }
        Ok(())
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
        let is_trusted = needs_credentials || scope.origin() == self.upstream.url.origin();
        let authorization = self.header(header::AUTHORIZATION).filter(|_| is_trusted).map(str::to_owned);
        let Some(checksum) = checksum else {
            let request = DocumentRequest { url, authorization, ..self.document_request("", "*/*") };
            return Ok(self.respond("application/octet-stream", self.mirror.document(&request).await?.body));
        };
        // The stored copy may have been downloaded with the credentials of another caller.
        if is_trusted {
            self.check_access(&url).await?;
        }
        // Upstreams share no files, or a link in one index would bypass that check for another.
        let scope = format!("{} {scope}", self.upstream.url);
        let file = MirroredFile { url, checksum, size_bytes, authorization, scope };
        let mut response = self.mirror.serve_file(&file, self.method, self.headers).await?;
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
            (header::VARY, "Accept"),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        ];
        if self.header(header::IF_NONE_MATCH).is_some_and(|etags| etags.contains(&etag)) {
            return (StatusCode::NOT_MODIFIED, headers).into_response();
        }
        (headers, body).into_response()
    }
}
