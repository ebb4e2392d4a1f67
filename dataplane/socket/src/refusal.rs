//! The error that velod returns for a request.

use serde::{Deserialize, Serialize};

/// The kinds of error, for programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ErrorCode {
    /// No such id, job, put or entry.
    NotFound,
    /// More than one id begins so.
    Ambiguous,
    /// The request makes no sense.
    Invalid,
    /// The content is not what its id says.
    Mismatch,
    /// No space on the disk, or the capacity is reached by pinned content.
    Full,
    /// Something else stands there than the caller expected.
    Conflict,
    /// It is in use or pinned.
    InUse,
    /// It took too long.
    TimedOut,
    /// The node cannot be reached.
    Unreachable,
    /// The caller may not do this.
    Denied,
    /// A limit of the configuration is reached.
    Limit,
    /// The disk, or something else below, failed.
    Io,
    /// It was cancelled, or velod is stopping.
    Cancelled,
}

/// Why something could not be done.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// For programs.
    pub code: ErrorCode,
    /// For people: names the culprit and says what to do.
    pub message: String,
}
