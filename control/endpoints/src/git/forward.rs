//! Passes requests on to the forge, with the caller's credentials and never with those of the mirror.

use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use prometheus::IntCounter;
use reqwest::Client;
use velo_core::metrics::Metrics;
use velo_remote::request_failed;
use velo_repositories::mirror::Upstream;
use velo_serving::ApiError;

use super::request::GitRequest;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The headers that pass in either direction.
const HEADERS: [&str; 13] = [
    "accept",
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

fn select(headers: &HeaderMap) -> HeaderMap {
    let selected = headers.iter().filter(|(name, _)| HEADERS.contains(&name.as_str()));
    selected.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// A reverse proxy for forges.
#[derive(Clone)]
pub(super) struct Forwarder {
    /// It has no read timeout, because the response to a large push starts late.
    client: Result<Client, String>,
    requests: IntCounter,
}

impl Forwarder {
    pub(super) fn new(metrics: &Metrics) -> Self {
        let client = velo_remote::client_builder()
            .connect_timeout(CONNECT_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none());
        Self {
            client: client.build().map_err(|error| error.to_string()),
            requests: metrics.git_passed_requests.clone(),
        }
    }

    pub(super) async fn send(
        &self,
        upstream: &Upstream,
        request: &GitRequest,
        body: Body,
    ) -> Result<Response, ApiError> {
        self.requests.inc();
        let failed = |reason: String| ApiError::new(StatusCode::BAD_GATEWAY, "unreachable", reason);
        let query = request.parts.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        let url = upstream.resource_url(&request.resource) + &query;
        let mut forwarded = self.client.clone().map_err(failed)?.request(request.parts.method.clone(), url);
        if request.parts.method != Method::GET {
            forwarded = forwarded.body(reqwest::Body::wrap_stream(body.into_data_stream()));
        }
        let response = forwarded.headers(select(&request.parts.headers)).send().await;
        let response = response.map_err(|error| failed(request_failed(&upstream.url, &error).to_string()))?;
        let mut headers = select(response.headers());
        let location = response.headers().get(header::LOCATION);
        if let Some(target) =
            location.and_then(|target| response.url().join(target.to_str().ok()?).ok()?.as_str().parse().ok())
        {
            headers.insert(header::LOCATION, target);
        }
        Ok((response.status(), headers, Body::from_stream(response.bytes_stream())).into_response())
    }
}
