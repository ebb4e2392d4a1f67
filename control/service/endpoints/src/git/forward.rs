//! Passes requests on to the forge, with the caller's credentials and never with those of the mirror.

use std::sync::Arc;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use prometheus::IntCounter;
use velo_core::metrics::Metrics;
use velo_http_server::ApiError;
use velo_repositories::mirror::{ForgeRequest, Mirrors, Reply};

/// The header that says whether the mirror or the forge has produced a response.
pub(super) const SOURCE_HEADER: &str = "velo-source";
/// The header with `repositories.outage_secret`.
pub(super) const SECRET_HEADER: &str = "velo-outage-secret";
/// The headers that pass in either direction.
const HEADERS: [&str; 14] = [
    "accept",
    "accept-encoding",
    "authorization",
    "cache-control",
    "content-encoding",
    "content-length",
    "content-range",
    "content-type",
    "git-protocol",
    "lfs-authenticate",
    "range",
    "retry-after",
    "user-agent",
    "www-authenticate",
];

pub(super) fn select(headers: &HeaderMap) -> HeaderMap {
    let selected = headers.iter().filter(|(name, _)| HEADERS.contains(&name.as_str()));
    selected.map(|(name, value)| (name.clone(), value.clone())).collect()
}

fn response_headers(headers: &HeaderMap) -> HeaderMap {
    let mut headers = select(headers);
    headers.insert(SOURCE_HEADER, HeaderValue::from_static("forge"));
    headers
}

/// Returns a response of the forge to the client.
pub(super) fn relay(reply: Reply) -> Response {
    (reply.status, response_headers(&reply.headers), Body::from(reply.body)).into_response()
}

/// A reverse proxy for forges.
#[derive(Clone)]
pub(super) struct Forwarder {
    mirrors: Arc<Mirrors>,
    requests: IntCounter,
}

impl Forwarder {
    pub(super) fn new(mirrors: Arc<Mirrors>, metrics: &Metrics) -> Self {
        Self { mirrors, requests: metrics.git_passed_requests.clone() }
    }

    /// Sends a request to a resource of the repository with this URL.
    pub(super) async fn send(
        &self,
        repository: &str,
        resource: &str,
        parts: &Parts,
        body: Body,
    ) -> Result<Response, ApiError> {
        self.requests.inc();
        let query = parts.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        let request = ForgeRequest {
            repository,
            resource: &format!("{resource}{query}"),
            method: parts.method.clone(),
            headers: select(&parts.headers),
            body: (parts.method != Method::GET).then(|| reqwest::Body::wrap_stream(body.into_data_stream())),
        };
        let response = self.mirrors.forges.send(request).await;
        let response = response
            .map_err(|failure| ApiError::new(StatusCode::BAD_GATEWAY, "unreachable", failure.message))?;
        let mut headers = response_headers(response.headers());
        let location = response.headers().get(header::LOCATION);
        // Git repeats its extra headers after a redirect.
        if location.is_some() && parts.headers.contains_key(SECRET_HEADER) {
            let reason = "the forge redirects to a server that would see the outage secret: use the repository's new URL";
            return Err(ApiError::new(StatusCode::BAD_GATEWAY, "unreachable", reason));
        }
        if let Some(target) =
            location.and_then(|target| response.url().join(target.to_str().ok()?).ok()?.as_str().parse().ok())
        {
            headers.insert(header::LOCATION, target);
        }
        Ok((response.status(), headers, Body::from_stream(response.bytes_stream())).into_response())
    }
}
