//! gRPC message framing and error statuses.

use std::fmt;

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use prost::Message;

/// Maximum size of a request. Those of Kubernetes have a few hundred bytes.
pub(crate) const MAX_REQUEST_BYTES: usize = 1 << 20;
/// Size of the message prefix: a compression flag and the length.
const PREFIX_BYTES: usize = 5;
/// Maximum length of an error message. An encoded character takes up to 12 bytes.
const MAX_MESSAGE_CHARS: usize = 1000;
/// Characters that are percent-encoded in an error message.
const ENCODED: &AsciiSet = &CONTROLS.add(b'%');

/// A gRPC status code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Code {
    /// The request is invalid.
    InvalidArgument = 3,
    /// There is no such content.
    NotFound = 5,
    /// Other content is mounted at the target.
    AlreadyExists = 6,
    /// The namespace of the pod may not mount the content.
    PermissionDenied = 7,
    /// Another operation on the target is in progress.
    Aborted = 10,
    /// The driver does not implement the call.
    Unimplemented = 12,
    /// Any other failure.
    Internal = 13,
    /// The node is not running, or cannot reach a holder of the content.
    Unavailable = 14,
}

/// The error status of a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// Status code.
    pub code: Code,
    /// Message that Kubernetes shows in the pod's events.
    pub message: String,
}

impl Status {
    /// Creates an error status.
    pub fn new(code: Code, reason: impl Into<String>) -> Self {
        Self { code, message: reason.into() }
    }

    /// The values of `grpc-status` and `grpc-message`, which fit into one frame.
    pub(crate) fn headers(&self) -> (String, String) {
        let reason: String = self.message.chars().take(MAX_MESSAGE_CHARS).collect();
        ((self.code as u32).to_string(), utf8_percent_encode(&reason, ENCODED).to_string())
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// Decodes the length-prefixed message in a request body.
pub(crate) fn read<M: Message + Default>(body: &[u8]) -> Result<M, Status> {
    let invalid = |reason| Status::new(Code::InvalidArgument, format!("cannot decode the request: {reason}"));
    let (head, message) = body.split_at_checked(PREFIX_BYTES).ok_or_else(|| invalid("truncated prefix"))?;
    if head[0] != 0 {
        return Err(invalid("compression is not supported"));
    }
    if usize::try_from(u32::from_be_bytes([head[1], head[2], head[3], head[4]])) != Ok(message.len()) {
        return Err(invalid("message length does not match the prefix"));
    }
    M::decode(message).map_err(|_| invalid("the message is not valid for this call"))
}

/// Adds the length prefix to a message.
pub(crate) fn add_length_prefix(message: &[u8]) -> Vec<u8> {
    let size = u32::try_from(message.len()).unwrap_or(u32::MAX);
    [&[0], &size.to_be_bytes()[..], message].concat()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::messages::GetPluginInfoResponse;

    proptest! {
        #[test]
        fn messages_round_trip_and_garbage_is_refused(name: String, garbage: Vec<u8>) {
            let message = GetPluginInfoResponse { name, vendor_version: "1".to_owned() };
            prop_assert_eq!(read(&add_length_prefix(&message.encode_to_vec())), Ok(message));
            let _ = read::<GetPluginInfoResponse>(&garbage);
            let _ = read::<GetPluginInfoResponse>(&add_length_prefix(&garbage));
        }
    }

    #[test]
    fn a_status_is_encoded_in_headers() {
        let status = Status::new(Code::NotFound, "there is no `größe`: 100 % sure\n");
        let reason = "there is no `gr%C3%B6%C3%9Fe`: 100 %25 sure%0A";
        assert_eq!(status.headers(), ("5".to_owned(), reason.to_owned()));
        let long = Status::new(Code::NotFound, "🦀".repeat(100_000)).headers().1;
        assert!(long.starts_with("%F0%9F%A6%80") && long.len() < 16_000);
    }
}
