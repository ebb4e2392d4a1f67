//! Passes a request on to upstream, with the caller's own credentials, and stores nothing.

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use velo_http_server::ApiError;
use velo_origin_client::{Chunks, Digest, RemoteError, no_redirect_client, request_failed};
use velo_peers::mirror::Checksum;
use velo_runtime::boxed;

use super::Mirror;
use super::error::MirrorError;
use super::upstream::RESPONSE_TIMEOUT;

/// The headers that pass in either direction, besides those of npm.
const HEADERS: [&str; 14] = [
    "accept",
    "accept-encoding",
    "accept-ranges",
    "content-encoding",
    "content-length",
    "content-range",
    "content-type",
    "link",
    "location",
    "range",
    "retry-after",
    "user-agent",
    "vary",
    "www-authenticate",
];

fn select(headers: &HeaderMap) -> HeaderMap {
    let passes = |name: &str| HEADERS.contains(&name) || name.starts_with("npm-");
    let selected = headers.iter().filter(|(name, _)| passes(name.as_str()));
    selected.map(|(name, value)| (name.clone(), value.clone())).collect()
}

fn unreachable(error: RemoteError) -> MirrorError {
    ApiError { status: StatusCode::BAD_GATEWAY, ..error.into() }.into()
}

/// Sends each chunk only after the next one, or the end, has arrived without an error.
fn hold_back_last(chunks: Chunks) -> impl Stream<Item = Result<Bytes, RemoteError>> {
    futures_util::stream::try_unfold(Some((chunks, Bytes::new())), |state| async {
        let Some((mut chunks, held)) = state else { return Ok(None) };
        let next = chunks.try_next().await?;
        Ok(Some((held, next.map(|next| (chunks, next)))))
    })
}

fn relay(url: &str, response: reqwest::Response, checksum: Option<&Checksum>) -> Response {
    let status = response.status();
    let mut headers = select(response.headers());
    let owned_url = url.to_owned();
    if let Some(location) = headers.remove(header::LOCATION) {
        let target = location.to_str().ok().and_then(|target| response.url().join(target).ok());
        headers.extend(target.and_then(|target| Some((header::LOCATION, target.as_str().parse().ok()?))));
    }
    // A page of upstream must not run scripts as this node.
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    let chunks = response.bytes_stream().map_err(move |error| request_failed(&owned_url, &error));
    let chunks = chunks.try_filter(|chunk| std::future::ready(!chunk.is_empty())).boxed();
    let body = match checksum.filter(|_| status == StatusCode::OK) {
        Some(checksum) => {
            let verified = hold_back_last(Digest::checksum(checksum).verify(chunks, url));
            Body::from_stream(
                verified.inspect_err(|error| tracing::warn!(%error, "a mirror ends a response early")),
            )
        }
        None => Body::from_stream(chunks),
    };
    (status, headers, body).into_response()
}

impl Mirror {
    /// Passes on a GET or HEAD, and follows redirects. A whole file must match `checksum`.
    #[boxed]
    pub async fn pass_read(
        &self,
        (url, authorization): (&str, Option<&str>),
        (method, headers): (&Method, &HeaderMap),
        checksum: Option<&Checksum>,
    ) -> Result<Response, MirrorError> {
        self.peers.metrics.mirror_passed_requests.inc();
        let mut selected = select(headers);
        if checksum.is_some() {
            selected.remove(header::ACCEPT_ENCODING);
        }
        // The client's validator may be one of the mirror, which upstream cannot check.
        if headers.contains_key(header::IF_RANGE) {
            selected.remove(header::RANGE);
        }
        let file = self.imports.sources.logins.file(url, authorization.map(str::to_owned));
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, file.send(method.clone(), selected)).await;
        let reason = format!("no data arrived for {} s", RESPONSE_TIMEOUT.as_secs());
        let response =
            response.unwrap_or_else(|_| Err(RemoteError::Connection { url: url.to_owned(), reason }));
        Ok(relay(url, response.map_err(unreachable)?, checksum.filter(|_| method == Method::GET)))
    }

    /// Passes on a request with a body. The client gets any redirect.
    #[boxed]
    pub async fn pass_write(
        &self,
        (url, authorization): (&str, Option<&str>),
        (method, headers): (&Method, &HeaderMap),
        body: Body,
    ) -> Result<Response, MirrorError> {
        self.peers.metrics.mirror_passed_requests.inc();
        let mut request = no_redirect_client().request(method.clone(), url).headers(select(headers));
        if let Some(authorization) = authorization {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        let response = request.body(reqwest::Body::wrap_stream(body.into_data_stream())).send().await;
        Ok(relay(url, response.map_err(|error| unreachable(request_failed(url, &error)))?, None))
    }
}
