//! Errors of the hub. Its clients distinguish gated and missing repositories, revisions and files by
//! `X-Error-Code`, so it is passed on unchanged.

use reqwest::header::{HeaderMap, HeaderName, HeaderValue};
use reqwest::{Response, StatusCode};
use velo_origin_client::health::Signal;
use velo_origin_client::{HttpFile, RemoteError};

/// The headers of an error response that clients read.
pub const ERROR_HEADERS: [&str; 3] = ["x-error-code", "x-error-message", "retry-after"];
/// The code for a revision that does not exist.
pub const NO_REVISION: &str = "RevisionNotFound";
/// The code for a file or folder that does not exist.
pub const NO_ENTRY: &str = "EntryNotFound";

/// An error response of the hub.
#[derive(Debug, Clone)]
pub struct ErrorResponse {
    pub status: StatusCode,
    /// Only the headers in [`ERROR_HEADERS`].
    pub headers: HeaderMap,
}

impl ErrorResponse {
    fn from_response(response: &Response) -> Self {
        let header = |name| Some((HeaderName::from_static(name), response.headers().get(name)?.clone()));
        let headers = ERROR_HEADERS.into_iter().filter_map(header).collect();
        Self { status: response.status(), headers }
    }

    /// Returns `X-Error-Code`.
    pub(crate) fn code(&self) -> Option<&HeaderValue> {
        self.headers.get(ERROR_HEADERS[0])
    }
}

/// A failed request to the hub.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{error}")]
pub struct HubError {
    /// The response, if one was received.
    pub response: Option<Box<ErrorResponse>>,
    /// The cause.
    pub error: RemoteError,
}

impl HubError {
    /// Converts an error response.
    pub(super) async fn from_response(file: &HttpFile, response: Response) -> Self {
        let summary = Box::new(ErrorResponse::from_response(&response));
        Self { response: Some(summary), error: file.response_error(response).await }
    }

    /// Whether the hub made no decision: it is unreachable, has a server error, or limits the rate.
    pub(crate) fn is_unavailable(&self) -> bool {
        match &self.response {
            Some(response) => response.status.is_server_error() || self.is_rate_limit(),
            None => self.error.is_transient(),
        }
    }

    /// Returns the evidence about the hub's health.
    pub(super) fn signal(&self) -> Signal {
        match &self.response {
            _ if !self.is_unavailable() => Signal::Up,
            Some(response) => Signal::of(response.status, &response.headers),
            None if self.is_rate_limit() => Signal::Limited(None),
            None => Signal::NoResponse,
        }
    }

    /// Whether the status is 429.
    pub(crate) fn is_rate_limit(&self) -> bool {
        matches!(self.error, RemoteError::Busy { status: 429, .. })
    }

    /// Whether the caller may not see the repository. A missing one looks the same.
    pub(super) fn is_denial(&self) -> bool {
        let Some(response) = &self.response else { return false };
        let is_repository_code =
            |code: &HeaderValue| ["RepoNotFound", "GatedRepo"].iter().any(|expected| code == expected);
        matches!(response.status.as_u16(), 401 | 403) || response.code().is_some_and(is_repository_code)
    }

    /// Whether the caller has not accepted the terms of the repository.
    pub(super) fn is_gate(&self) -> bool {
        self.response.as_ref().and_then(|response| response.code()).is_some_and(|code| code == "GatedRepo")
    }

    /// Whether only the file or folder is missing.
    pub(super) fn is_missing_entry(&self) -> bool {
        let Some(response) = &self.response else { return false };
        response.status == StatusCode::NOT_FOUND && response.code().is_none_or(|code| code == NO_ENTRY)
    }

    /// Whether only the revision may be missing, and not the repository.
    pub(super) fn is_missing_revision(&self) -> bool {
        let Some(response) = &self.response else { return false };
        matches!(response.status, StatusCode::NOT_FOUND | StatusCode::BAD_REQUEST)
            && response.code().is_none_or(|code| code == NO_REVISION)
    }
}

impl From<RemoteError> for HubError {
    fn from(error: RemoteError) -> Self {
        Self { response: None, error }
    }
}

impl From<HubError> for RemoteError {
    fn from(error: HubError) -> Self {
        error.error
    }
}
