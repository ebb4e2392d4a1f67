//! Errors of the hub. Its clients distinguish gated and missing repositories, revisions and files by `X-Error-Code`, so it is passed on unchanged.

use reqwest::header::{HeaderMap, HeaderName, HeaderValue};
use reqwest::{Response, StatusCode};

use crate::remote::{HttpFile, RemoteError};

/// The headers of an error response that clients read.
pub(crate) const SAID: [&str; 3] = ["x-error-code", "x-error-message", "retry-after"];
/// The code for a revision that does not exist.
pub(crate) const NO_REVISION: &str = "RevisionNotFound";
/// The code for a file or folder that does not exist.
pub(crate) const NO_ENTRY: &str = "EntryNotFound";

/// An error response of the hub.
#[derive(Debug, Clone)]
pub(crate) struct Refusal {
    pub(crate) status: StatusCode,
    /// Only the headers in [`SAID`].
    pub(crate) headers: HeaderMap,
}

impl Refusal {
    fn read(answer: &Response) -> Self {
        let header = |name| Some((HeaderName::from_static(name), answer.headers().get(name)?.clone()));
        let headers = SAID.into_iter().filter_map(header).collect();
        Self { status: answer.status(), headers }
    }

    /// Returns `X-Error-Code`.
    pub(crate) fn code(&self) -> Option<&HeaderValue> {
        self.headers.get(SAID[0])
    }
}

/// A failed request to the hub.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{error}")]
pub(crate) struct HubError {
    /// The response, if one was received.
    pub(crate) refusal: Option<Box<Refusal>>,
    pub(crate) error: RemoteError,
}

impl HubError {
    /// Converts an error response.
    pub(super) async fn read(file: &HttpFile, answer: Response) -> Self {
        let refusal = Box::new(Refusal::read(&answer));
        Self { refusal: Some(refusal), error: file.refusal(answer).await }
    }

    /// Whether the hub made no decision: it is unreachable, has a server error, or limits the rate.
    pub(crate) fn is_silence(&self) -> bool {
        use RemoteError::{Broken, Busy, Silent, Stalled};
        match &self.refusal {
            Some(refusal) => refusal.status.is_server_error() || self.is_put_off(),
            None => matches!(self.error, Broken { .. } | Busy { .. } | Silent(_) | Stalled(_)),
        }
    }

    /// Whether the status is 429.
    pub(crate) fn is_put_off(&self) -> bool {
        matches!(self.error, RemoteError::Busy { status: 429, .. })
    }

    /// Whether the caller may not see the repository. A missing one looks the same.
    pub(super) fn is_denial(&self) -> bool {
        let Some(refusal) = &self.refusal else { return false };
        let of_repository =
            |code: &HeaderValue| ["RepoNotFound", "GatedRepo"].iter().any(|named| code == named);
        matches!(refusal.status.as_u16(), 401 | 403) || refusal.code().is_some_and(of_repository)
    }

    /// Whether the caller has not accepted the terms of the repository.
    pub(super) fn is_gate(&self) -> bool {
        self.refusal.as_ref().and_then(|refusal| refusal.code()).is_some_and(|code| code == "GatedRepo")
    }

    /// Whether only the file or folder is missing.
    pub(super) fn is_of_entry(&self) -> bool {
        let Some(refusal) = &self.refusal else { return false };
        refusal.status == StatusCode::NOT_FOUND && refusal.code().is_none_or(|code| code == NO_ENTRY)
    }

    /// Whether only the revision may be missing, and not the repository.
    pub(super) fn is_of_revision(&self) -> bool {
        let Some(refusal) = &self.refusal else { return false };
        matches!(refusal.status, StatusCode::NOT_FOUND | StatusCode::BAD_REQUEST)
            && refusal.code().is_none_or(|code| code == NO_REVISION)
    }
}

impl From<RemoteError> for HubError {
    fn from(error: RemoteError) -> Self {
        Self { refusal: None, error }
    }
}

impl From<HubError> for RemoteError {
    fn from(error: HubError) -> Self {
        error.error
    }
}
