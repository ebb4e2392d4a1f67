//! Proxies requests that are not cached, such as searches or lists of commits. They carry the caller's
//! token, never the node's.

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use velo_http_server::ApiError;
use velo_origin_client::no_redirect_client;

use super::error_response;
use crate::hub::xet;

/// Request headers that are forwarded.
const REQUEST_HEADERS: [HeaderName; 2] = [header::ACCEPT, header::AUTHORIZATION];
/// Response headers that are forwarded.
const RESPONSE_HEADERS: [&str; 8] = [
    "content-type",
    "link",
    "location",
    "retry-after",
    "ratelimit",
    "x-error-code",
    "x-error-message",
    "x-total-count",
];

/// Forwards a request to the hub. URLs of the hub in response headers are rewritten to this node.
pub(super) async fn forward(hub: &str, method: &Method, uri: &Uri, headers: &HeaderMap) -> Response {
    let target = uri.path_and_query().map_or("/", |target| target.as_str());
    let mut request = no_redirect_client().request(method.clone(), format!("{hub}{target}"));
    for name in REQUEST_HEADERS {
        if let Some(value) = headers.get(&name) {
            request = request.header(name, value);
        }
    }
    let upstream_response = match request.send().await {
        Ok(upstream_response) => upstream_response,
        Err(_) => {
            let reason = "the hub does not answer, and this request cannot be cached: try again later";
            return error_response(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "unreachable", reason), "");
        }
    };
    let base_url = xet::base_url(headers);
    let mut response = StatusCode::OK.into_response();
    *response.status_mut() = upstream_response.status();
    response.headers_mut().clear();
    for name in RESPONSE_HEADERS {
        let Some(value) = upstream_response.headers().get(name) else { continue };
        let rewritten = value.to_str().ok().map(|value| value.replace(hub, &base_url));
        if let Some(Ok(value)) = rewritten.map(|value| HeaderValue::from_str(&value)) {
            response.headers_mut().insert(HeaderName::from_static(name), value);
        }
    }
    *response.body_mut() = Body::from_stream(upstream_response.bytes_stream());
    response
}
