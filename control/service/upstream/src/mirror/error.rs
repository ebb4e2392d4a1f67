//! Errors of the mirrors. Upstream's own error responses reach the client unchanged.

use axum::body::Body;
use axum::http::{HeaderName, StatusCode};
use axum::response::{IntoResponse, Response};
use velo_http_server::ApiError;
use velo_peers::mirror::Refusal;

/// Marks a refusal that is repeated in an outage.
const STALE_HEADER: &str = "velo-stale";

/// The reason why a document or file cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum MirrorError {
    /// Upstream has responded with an error.
    #[error("{} responds with status {}{}", .0.url, .0.status, excerpt(&.0.body))]
    Upstream(Box<Refusal>),
    /// The mirror could not serve the request.
    #[error("{}", .0.message)]
    Failed(ApiError),
}

/// Quotes the start of a body without control characters, which a terminal would interpret.
fn excerpt(body: &[u8]) -> String {
    let text: String = String::from_utf8_lossy(body).chars().filter(|c| !c.is_control()).take(300).collect();
    if text.is_empty() { text } else { format!(": {text}") }
}

impl MirrorError {
    pub(super) fn repeated(mut refusal: Refusal) -> Self {
        refusal.headers.push((STALE_HEADER.to_owned(), "upstream is unreachable".to_owned()));
        Self::Upstream(Box::new(refusal))
    }

    /// Returns whether upstream has failed or limits the rate, and no earlier response is known.
    pub fn is_outage(&self) -> bool {
        matches!(self.status().as_u16(), 408 | 429 | 500..)
    }

    /// Returns whether upstream has refused this very request.
    pub(super) fn is_decision(&self) -> bool {
        let is_new = |refusal: &Refusal| refusal.headers.iter().all(|(name, _)| name != STALE_HEADER);
        matches!(self, Self::Upstream(refusal) if is_new(refusal)) && !self.is_outage()
    }

    /// Returns the status for the client.
    pub fn status(&self) -> StatusCode {
        match self {
            Self::Upstream(refusal) => {
                StatusCode::from_u16(refusal.status).unwrap_or(StatusCode::BAD_GATEWAY)
            }
            Self::Failed(error) => error.status,
        }
    }
}

impl From<ApiError> for MirrorError {
    fn from(error: ApiError) -> Self {
        Self::Failed(error)
    }
}

impl IntoResponse for MirrorError {
    fn into_response(self) -> Response {
        let status = self.status();
        let Self::Upstream(refusal) = self else {
            return (status, format!("velo: {self}\n")).into_response();
        };
        let Refusal { headers, body, .. } = *refusal;
        let mut response = (status, Body::from(body)).into_response();
        for (name, value) in headers {
            if let (Ok(name), Ok(value)) = (name.parse::<HeaderName>(), value.parse()) {
                response.headers_mut().append(name, value);
            }
        }
        response
    }
}
