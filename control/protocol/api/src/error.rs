//! Error responses.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Body of a response whose status is not 2xx.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ErrorBody {
    /// The error.
    pub error: ErrorView,
}

/// An error with its code and message.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ErrorView {
    /// For programs: `not_found`, `ambiguous`, `invalid`, `conflict`, `denied`, `unreachable`, `timed_out`,
    /// `limit`, `full`, `mismatch`, `in_use`, `unavailable`, `cancelled`, `io`.
    pub code: String,
    /// Human-readable cause and remedy.
    pub message: String,
}
