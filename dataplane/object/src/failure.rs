//! A refused request or failed download, as nodes and daemons report it to each other.
//!
//! The wire form is one string: the name of the code in square brackets, a space, and the message. For
//! example, `[denied] this node is revoked`. A string that starts with no known code
//! is [`FailureCode::Uncoded`], and is forwarded unchanged.

use serde::{Deserialize, Serialize};

use crate::ErrorCode;

/// The cause of a [`Failure`]. Unlike [`ErrorCode`], it is sent by name, so a release can add codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureCode {
    /// The node has no free slot for the request.
    Busy,
    /// The node cannot decode the request.
    Unsupported,
    /// A daemon, node or server is temporarily out of service.
    Unavailable,
    /// The request is invalid.
    Invalid,
    /// The caller lacks permission.
    Denied,
    /// The item does not exist.
    NotFound,
    /// The request does not fit the current state.
    Conflict,
    /// The content does not match its id or digest.
    Mismatch,
    /// The disk or the store is full.
    Full,
    /// The node cannot connect to the upstream server.
    NoRoute,
    /// The node's settings are not enough to create a client for the upstream server.
    Unconfigured,
    /// The upstream file changed during its download.
    Changed,
    /// The upstream file must be restored from an archive first.
    Archived,
    /// The upstream server gave no usable response.
    Upstream,
    /// A failure without a more specific code.
    Other,
    /// A code that only a later release has.
    Uncoded,
}

const NAMES: [(FailureCode, &str); 15] = [
    (FailureCode::Busy, "busy"),
    (FailureCode::Unsupported, "unsupported"),
    (FailureCode::Unavailable, "unavailable"),
    (FailureCode::Invalid, "invalid"),
    (FailureCode::Denied, "denied"),
    (FailureCode::NotFound, "not_found"),
    (FailureCode::Conflict, "conflict"),
    (FailureCode::Mismatch, "mismatch"),
    (FailureCode::Full, "full"),
    (FailureCode::NoRoute, "no_route"),
    (FailureCode::Unconfigured, "unconfigured"),
    (FailureCode::Changed, "changed"),
    (FailureCode::Archived, "archived"),
    (FailureCode::Upstream, "upstream"),
    (FailureCode::Other, "other"),
];

impl From<FailureCode> for ErrorCode {
    fn from(code: FailureCode) -> Self {
        use FailureCode::*;
        match code {
            Busy | Unavailable | NoRoute | Upstream | Uncoded => Self::Unreachable,
            Unsupported | Invalid | Unconfigured => Self::Invalid,
            Denied | Archived => Self::Denied,
            NotFound => Self::NotFound,
            Conflict | Changed => Self::Conflict,
            Mismatch => Self::Mismatch,
            Full => Self::Full,
            Other => Self::Io,
        }
    }
}

/// A code for decisions, and a message for people.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(from = "Wire", into = "Wire")]
#[error("{message}")]
pub struct Failure {
    /// The cause.
    pub code: FailureCode,
    /// The cause and a suggested fix, for display.
    pub message: String,
}

impl Failure {
    /// Creates a failure.
    pub fn new(code: FailureCode, message: impl ToString) -> Self {
        Self { code, message: message.to_string() }
    }

    /// Creates a failure with [`FailureCode::Busy`], and appends the advice to try again.
    pub fn busy(reason: &str) -> Self {
        Self::new(FailureCode::Busy, format!("{reason}: try again"))
    }

    /// Creates a failure with [`FailureCode::Unavailable`].
    pub fn unavailable(message: impl ToString) -> Self {
        Self::new(FailureCode::Unavailable, message)
    }

    /// Creates a failure with [`FailureCode::Invalid`].
    pub fn invalid(message: impl ToString) -> Self {
        Self::new(FailureCode::Invalid, message)
    }

    /// Creates a failure with [`FailureCode::Denied`].
    pub fn denied(message: impl ToString) -> Self {
        Self::new(FailureCode::Denied, message)
    }

    /// Creates a failure with [`FailureCode::Other`].
    pub fn other(message: impl ToString) -> Self {
        Self::new(FailureCode::Other, message)
    }

    /// Returns the wire form.
    pub fn encode(&self) -> String {
        match NAMES.iter().find(|(code, _)| *code == self.code) {
            Some((_, name)) => format!("[{name}] {}", self.message),
            None => self.message.clone(),
        }
    }

    /// Parses the wire form. Every string is valid.
    pub fn decode(wire: &str) -> Self {
        let coded = NAMES.iter().find_map(|(code, name)| {
            Some(Self::new(*code, wire.strip_prefix('[')?.strip_prefix(name)?.strip_prefix("] ")?))
        });
        coded.unwrap_or_else(|| Self::new(FailureCode::Uncoded, wire))
    }
}

#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct Wire(String);

impl From<Wire> for Failure {
    fn from(wire: Wire) -> Self {
        Self::decode(&wire.0)
    }
}

impl From<Failure> for Wire {
    fn from(failure: Failure) -> Self {
        Self(failure.encode())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn every_code_keeps_its_wire_form() {
        let lines = NAMES.map(|(code, _)| Failure::new(code, format!("{code:?}\n")).encode());
        assert_eq!(lines.concat(), include_str!("../tests/golden/failures.v1"));
    }

    proptest! {
        #[test]
        fn a_message_cannot_change_the_code(index in 0..NAMES.len(), message in r"(\[busy\] )?.*") {
            let failure = Failure::new(NAMES[index].0, message);
            prop_assert_eq!(Failure::decode(&failure.encode()), failure);
        }

        #[test]
        fn any_string_is_forwarded_unchanged(wire in r"(\[(busy|later|)\]? ?)?.*") {
            prop_assert_eq!(Failure::decode(&wire).encode(), wire);
        }
    }
}
