//! The error codes of the local socket and of messages between control services.

use serde::{Deserialize, Serialize};

/// A machine-readable kind of error. The order of the variants is part of both wire formats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ErrorCode {
    /// No such id, job, put or entry.
    NotFound,
    /// Several ids have this prefix.
    Ambiguous,
    /// The request is invalid.
    Invalid,
    /// The content does not match its id.
    Mismatch,
    /// The disk is full, or pinned content uses the entire capacity.
    Full,
    /// The current value differs from the expected one.
    Conflict,
    /// The content is in use or pinned.
    InUse,
    /// The operation timed out.
    TimedOut,
    /// The node cannot be reached.
    Unreachable,
    /// The caller lacks permission.
    Denied,
    /// A configured limit is reached.
    Limit,
    /// The disk or the operating system reported an error.
    Io,
    /// The operation was cancelled, or velod is stopping.
    Cancelled,
}

impl ErrorCode {
    /// Returns the name of the code in the HTTP API.
    pub fn name(self) -> &'static str {
        match self {
            Self::NotFound => "not_found",
            Self::Ambiguous => "ambiguous",
            Self::Invalid => "invalid",
            Self::Mismatch => "mismatch",
            Self::Full => "full",
            Self::Conflict => "conflict",
            Self::InUse => "in_use",
            Self::TimedOut => "timed_out",
            Self::Unreachable => "unreachable",
            Self::Denied => "denied",
            Self::Limit => "limit",
            Self::Io => "io",
            Self::Cancelled => "cancelled",
        }
    }
}
