//! The error that velod returns for a request.

use serde::{Deserialize, Serialize};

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
