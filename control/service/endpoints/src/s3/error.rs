//! S3 errors and their XML format.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use quick_xml::escape::escape;
use velo_http_server::ApiError;

/// An S3 error code. The names of the variants are sent to clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Code {
    AccessDenied,
    AuthorizationHeaderMalformed,
    BadDigest,
    BucketAlreadyExists,
    EntityTooLarge,
    IncompleteBody,
    InternalError,
    InvalidAccessKeyId,
    InvalidArgument,
    InvalidBucketName,
    InvalidPart,
    InvalidPartOrder,
    InvalidRange,
    InvalidRequest,
    InvalidURI,
    MalformedXML,
    MetadataTooLarge,
    MissingContentLength,
    NoSuchBucket,
    NoSuchKey,
    NoSuchUpload,
    NotImplemented,
    PreconditionFailed,
    QuotaExceeded,
    RequestHeaderSectionTooLarge,
    RequestTimeTooSkewed,
    SignatureDoesNotMatch,
    SlowDown,
    StorageFull,
    XAmzContentSHA256Mismatch,
}

/// An error response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct S3Error {
    pub(super) code: Code,
    pub(super) message: String,
}

impl S3Error {
    pub(super) fn new(code: Code, message: impl ToString) -> Self {
        Self { code, message: message.to_string() }
    }

    pub(super) fn internal(message: impl ToString) -> Self {
        Self::new(Code::InternalError, message)
    }
}

impl Code {
    fn status(self) -> StatusCode {
        match self {
            Self::AccessDenied
            | Self::InvalidAccessKeyId
            | Self::QuotaExceeded
            | Self::RequestTimeTooSkewed
            | Self::SignatureDoesNotMatch => StatusCode::FORBIDDEN,
            Self::AuthorizationHeaderMalformed
            | Self::BadDigest
            | Self::EntityTooLarge
            | Self::IncompleteBody
            | Self::InvalidArgument
            | Self::InvalidBucketName
            | Self::InvalidPart
            | Self::InvalidPartOrder
            | Self::InvalidRequest
            | Self::InvalidURI
            | Self::MalformedXML
            | Self::MetadataTooLarge
            | Self::RequestHeaderSectionTooLarge
            | Self::XAmzContentSHA256Mismatch => StatusCode::BAD_REQUEST,
            Self::BucketAlreadyExists => StatusCode::CONFLICT,
            Self::InternalError => StatusCode::INTERNAL_SERVER_ERROR,
            Self::InvalidRange => StatusCode::RANGE_NOT_SATISFIABLE,
            Self::MissingContentLength => StatusCode::LENGTH_REQUIRED,
            Self::NoSuchBucket | Self::NoSuchKey | Self::NoSuchUpload => StatusCode::NOT_FOUND,
            Self::NotImplemented => StatusCode::NOT_IMPLEMENTED,
            Self::PreconditionFailed => StatusCode::PRECONDITION_FAILED,
            Self::StorageFull => StatusCode::INSUFFICIENT_STORAGE,
            Self::SlowDown => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

/// The XML declaration.
pub(super) const XML: &str = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n";

impl S3Error {
    /// Returns the `Error` element, without the XML declaration.
    pub(super) fn element(&self) -> String {
        format!("<Error>{}</Error>", self.fields())
    }

    /// Returns the children of the `Error` element.
    pub(super) fn fields(&self) -> String {
        format!("<Code>{:?}</Code><Message>{}</Message>", self.code, escape(&self.message))
    }
}

impl IntoResponse for S3Error {
    fn into_response(self) -> Response {
        let body = format!("{XML}{}", self.element());
        (self.code.status(), [(header::CONTENT_TYPE, "application/xml")], body).into_response()
    }
}

impl From<ApiError> for S3Error {
    fn from(error: ApiError) -> Self {
        let code = match error.status {
            _ if error.code == "quota" => Code::QuotaExceeded,
            _ if error.code == "immutable" => Code::AccessDenied,
            StatusCode::INSUFFICIENT_STORAGE => Code::StorageFull,
            StatusCode::NOT_FOUND => Code::NoSuchKey,
            StatusCode::FORBIDDEN | StatusCode::UNAUTHORIZED => Code::AccessDenied,
            StatusCode::BAD_REQUEST => Code::InvalidArgument,
            StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::TOO_MANY_REQUESTS
            | StatusCode::GATEWAY_TIMEOUT
            | StatusCode::BAD_GATEWAY => Code::SlowDown,
            _ => Code::InternalError,
        };
        Self::new(code, error.message)
    }
}
