//! Classifies the error responses of web servers, S3, Google Cloud Storage and Azure.
//!
//! Google's "Retry strategy" lists 408, 429 and 5xx as transient. Azure throttles with 503 and 500. The SDKs of
//! AWS retry 500, 502, 503, 504 and the code `RequestTimeout`.

use std::time::SystemTime;

use bytes::{Bytes, BytesMut};
use futures_util::{Stream, StreamExt as _};
use reqwest::StatusCode;
use reqwest::header::{HeaderMap, RETRY_AFTER};
use velo_object::{Failure, FailureCode};

use super::retry::parse_retry_after;
use super::service::Service;
use super::xml::ErrorDocument;
use super::{RemoteError, STALL_TIMEOUT};

/// Size after which an error body is cut off.
const MAX_BODY_BYTES: usize = 64 << 10;

/// Codes that blame the credentials, and not their rights. Some come with the status 400.
const CREDENTIAL_CODES: [&str; 9] = [
    "ExpiredToken",
    "ExpiredTokenException",
    "InvalidAccessKeyId",
    "InvalidAuthenticationInfo",
    "InvalidSecurity",
    "InvalidToken",
    "InvalidTokenId",
    "SignatureDoesNotMatch",
    "TokenRefreshRequired",
];

/// A response whose status is not a success.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.reason())]
pub(super) struct ErrorResponse {
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    /// The part of the body that arrived within the limits of size and time.
    pub(super) body: Bytes,
    document: Option<ErrorDocument>,
}

impl ErrorResponse {
    pub(super) async fn read<E>(
        status: StatusCode,
        headers: HeaderMap,
        chunks: impl Stream<Item = Result<Bytes, E>>,
    ) -> Self {
        let mut body = BytesMut::new();
        let reading = async {
            let mut chunks = std::pin::pin!(chunks);
            while body.len() < MAX_BODY_BYTES {
                let Some(Ok(chunk)) = chunks.next().await else { break };
                body.extend_from_slice(&chunk);
            }
        };
        // The status is enough to classify a response whose body stalls.
        let _ = tokio::time::timeout(STALL_TIMEOUT, reading).await;
        Self { status, headers, document: ErrorDocument::parse(&body), body: body.freeze() }
    }

    pub(super) async fn from_response(response: reqwest::Response) -> Self {
        Self::read(response.status(), response.headers().clone(), response.bytes_stream()).await
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Returns the service's code for the error. Azure also has it in a header, for responses to HEAD.
    pub(super) fn code(&self) -> Option<&str> {
        let in_body = self.document.as_ref().map(|document| document.code.as_str());
        in_body.or_else(|| self.header("x-ms-error-code"))
    }

    /// Whether the credentials are invalid or have expired.
    pub(super) fn rejects_credentials(&self) -> bool {
        self.status.is_client_error() && self.code().is_some_and(|code| CREDENTIAL_CODES.contains(&code))
    }

    /// Whether the same request may succeed later.
    pub(super) fn is_transient(&self) -> bool {
        match self.status {
            StatusCode::NOT_IMPLEMENTED | StatusCode::HTTP_VERSION_NOT_SUPPORTED => false,
            StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS => true,
            // The others mean that a body was altered on its way.
            StatusCode::BAD_REQUEST => {
                matches!(self.code(), Some("RequestTimeout" | "BadDigest" | "Md5Mismatch"))
            }
            status => status.is_server_error(),
        }
    }

    fn reason(&self) -> String {
        let status = self.status;
        match (self.header("x-error-message"), &self.document, self.code()) {
            (Some(message), _, _) | (None, None, Some(message)) => {
                format!("the response is {status}: {message}")
            }
            (None, Some(document), _) => format!("the response is {status}: {document}"),
            (None, None, None) => format!("the response is {status}"),
        }
    }

    /// Returns the error for a request for `url`.
    pub(super) fn classify(&self, url: &str) -> RemoteError {
        let url = url.to_owned();
        let reason = self.reason();
        if self.is_transient() {
            let retry_after = self
                .header(RETRY_AFTER.as_str())
                .and_then(|value| parse_retry_after(value, SystemTime::now()));
            let is_timeout = self.status == StatusCode::BAD_REQUEST;
            let status = if is_timeout { StatusCode::REQUEST_TIMEOUT } else { self.status };
            return RemoteError::Busy { url, status: status.as_u16(), reason, retry_after };
        }
        let is_denied = matches!(
            self.status,
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::UNAVAILABLE_FOR_LEGAL_REASONS
        );
        match (self.status, self.code()) {
            (_, Some("NoSuchBucket" | "ContainerNotFound")) => {
                let settings =
                    if url.starts_with("s3://") { ", origin.endpoint and origin.region" } else { "" };
                let reason = format!("there is no such bucket; check its name{settings}");
                // `RemoteError::NotFound` would make callers treat the bucket as empty.
                RemoteError::Reported(Failure::new(
                    FailureCode::NotFound,
                    RemoteError::Failed { url, reason },
                ))
            }
            (StatusCode::NOT_FOUND | StatusCode::GONE, _) => RemoteError::NotFound(url),
            (_, Some("InvalidObjectState" | "BlobArchived")) => RemoteError::Archived { url, reason },
            _ if is_denied || self.rejects_credentials() => {
                let reason = format!("{reason}; {}", self.remedy_for_denial(&url));
                RemoteError::Denied { url, reason }
            }
            (StatusCode::PRECONDITION_FAILED, _) => RemoteError::Changed(url),
            (StatusCode::RANGE_NOT_SATISFIABLE, _) => RemoteError::NoRange(url),
            _ => RemoteError::Failed { url, reason },
        }
    }

    fn remedy_for_denial(&self, url: &str) -> &'static str {
        if velo_api::split_keys_mark(url).is_some() {
            return crate::caller_keys::REMEDY;
        }
        if let Some(service) =
            Service::of(url).filter(|service| *service != Service::S3 || self.rejects_credentials())
        {
            return service.credentials_hint();
        }
        match (url.starts_with("s3://"), self.rejects_credentials()) {
            (true, _) => {
                "check the name, and the rights of the credentials in the node's environment or AWS profile"
            }
            (false, true) => "get a new signed URL",
            // S3 has no code of its own for an expired link.
            (false, false) if self.reason().contains("Request has expired") => "get a new signed URL",
            (false, false) => "check the credentials in the environment of velo-control, or give a token",
        }
    }
}
