//! The error that velod returns for a request.

use serde::{Deserialize, Serialize};

pub use velo_object::ErrorCode;

/// Why something could not be done.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// For programs.
    pub code: ErrorCode,
    /// For people: names the culprit and says what to do.
    pub message: String,
}
