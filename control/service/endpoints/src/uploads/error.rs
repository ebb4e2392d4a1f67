//! The errors of reads and writes of objects.

use axum::http::StatusCode;
use velo_core::names::ChangeError;
use velo_core::velod::VelodError;
use velo_http_server::ApiError;
use velo_object::{Failure, FailureCode};
use velo_peers::refs::RefName;

/// A failed operation on an object.
#[derive(Debug, thiserror::Error)]
pub enum UploadError {
    /// The key or the attributes cannot be stored.
    #[error("{0}")]
    Invalid(String),
    #[error("`{0}` is reserved for Velo")]
    Reserved(RefName),
    #[error("`{0}` refers to a single file: upload to another tag, or to `{0}` itself")]
    SingleFile(RefName),
    #[error("the object does not meet the condition of the request")]
    ConditionFailed,
    #[error("the condition of the request needs an object, but there is none")]
    NoSuchKey,
    #[error("the cluster has reached its limit of uploaded objects: delete some names with `velo ref rm`")]
    Full,
    /// A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
    #[error("{}", .0.message)]
    Other(ApiError),
}

impl From<UploadError> for Failure {
    fn from(error: UploadError) -> Self {
        let code = match &error {
            UploadError::Invalid(_) | UploadError::Reserved(_) | UploadError::SingleFile(_) => {
                FailureCode::Invalid
            }
            UploadError::ConditionFailed => FailureCode::Conflict,
            UploadError::NoSuchKey => FailureCode::NotFound,
            UploadError::Full => FailureCode::Full,
            UploadError::Unavailable(_) => FailureCode::Unavailable,
            UploadError::Other(_) => FailureCode::Other,
        };
        Self::new(code, error)
    }
}

impl From<ApiError> for UploadError {
    fn from(error: ApiError) -> Self {
        match error.status {
            // An object exists even while no reachable node has its content.
            StatusCode::NOT_FOUND => Self::Unavailable(error.message),
            _ => Self::Other(error),
        }
    }
}

impl From<VelodError> for UploadError {
    fn from(error: VelodError) -> Self {
        ApiError::from(error).into()
    }
}

impl From<ChangeError> for UploadError {
    fn from(error: ChangeError) -> Self {
        Self::Other(error.into())
    }
}

impl From<UploadError> for ApiError {
    fn from(error: UploadError) -> Self {
        match error {
            UploadError::Other(error) => error,
            UploadError::Unavailable(_) => Self::new(StatusCode::BAD_GATEWAY, "unreachable", error),
            _ => Self::invalid(error),
        }
    }
}

/// Runs an operation to its end, even if the client disconnects.
pub(super) async fn uninterrupted<T: Send + 'static>(
    operation: impl Future<Output = Result<T, UploadError>> + Send + 'static,
) -> Result<T, UploadError> {
    velo_runtime::spawn(operation).await.map_err(|error| UploadError::Unavailable(error.to_string()))?
}
