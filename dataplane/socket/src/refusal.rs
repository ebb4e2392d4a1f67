//! The error that velod returns for a request.

use serde::{Deserialize, Serialize};
use velo_object::Failure;

pub use velo_object::ErrorCode;

/// The error of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// The kind of error.
    pub code: ErrorCode,
    /// The cause and a suggested fix, for display.
    pub message: String,
}

impl Error {
    /// Wraps the refusal of a called node as the error of a [`Request::Call`](crate::Request::Call).
    pub fn from_refusal(refusal: &Failure) -> Self {
        Self { code: ErrorCode::Denied, message: refusal.encode() }
    }

    /// Unwraps the error of a [`Request::Call`](crate::Request::Call). Returns `None` if the error is velod's
    /// own, and not a refusal of the called node.
    pub fn refusal(&self) -> Option<Failure> {
        (self.code == ErrorCode::Denied).then(|| Failure::decode(&self.message))
    }
}
