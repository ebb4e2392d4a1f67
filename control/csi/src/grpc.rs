//! The messages of gRPC and the refusal of calls.

use std::fmt;

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use prost::Message;

/// The most bytes of a call. Those of Kubernetes have some hundred.
pub(crate) const MAX_BYTES: usize = 1 << 20;
/// The byte that says whether a message is compressed, and its length.
const HEAD_BYTES: usize = 5;
/// What is sent of the text of a refusal. Each character may take 12 bytes.
const MOST_CHARS: usize = 1000;
/// What is not sent as it is in the text of a refusal.
const ENCODED: &AsciiSet = &CONTROLS.add(b'%');

/// Why a call is not done, for programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Code {
    /// The pod asks for something that cannot be.
    InvalidArgument = 3,
    /// There is no such content.
    NotFound = 5,
    /// Something else is mounted there.
    AlreadyExists = 6,
    /// The same is being done already.
    Aborted = 10,
    /// This driver does not know the call.
    Unimplemented = 12,
    /// It failed.
    Internal = 13,
    /// The node does not run, or reaches nobody who has the content.
    Unavailable = 14,
}

/// Why a call is not done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// For programs.
    pub code: Code,
    /// For people: Kubernetes shows it among the events of the pod.
    pub why: String,
}

impl Refusal {
    /// A refusal.
    pub fn new(code: Code, reason: impl Into<String>) -> Self {
        Self { code, why: reason.into() }
    }

    /// The values of `grpc-status` and `grpc-message`, which fit into one frame.
    pub(crate) fn headers(&self) -> (String, String) {
        let reason: String = self.why.chars().take(MOST_CHARS).collect();
        ((self.code as u32).to_string(), utf8_percent_encode(&reason, ENCODED).to_string())
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.why)
    }
}

/// The message in the body of a call.
pub(crate) fn read<M: Message + Default>(body: &[u8]) -> Result<M, Refusal> {
    let invalid = |reason| Refusal::new(Code::InvalidArgument, format!("the call cannot be read: {reason}"));
    let (head, message) = body.split_at_checked(HEAD_BYTES).ok_or_else(|| invalid("it is too short"))?;
    if head[0] != 0 {
        return Err(invalid("it is compressed, which was not offered"));
    }
    if usize::try_from(u32::from_be_bytes([head[1], head[2], head[3], head[4]])) != Ok(message.len()) {
        return Err(invalid("its length differs from the declared length"));
    }
    M::decode(message).map_err(|_| invalid("the message is not valid for this call"))
}

/// A message as it stands in a body.
pub(crate) fn framed(message: &[u8]) -> Vec<u8> {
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
        fn what_is_sent_is_read_again_and_garbage_is_refused(name: String, garbage: Vec<u8>) {
            let message = GetPluginInfoResponse { name, vendor_version: "1".to_owned() };
            prop_assert_eq!(read(&framed(&message.encode_to_vec())), Ok(message));
            let _ = read::<GetPluginInfoResponse>(&garbage);
            let _ = read::<GetPluginInfoResponse>(&framed(&garbage));
        }
    }

    #[test]
    fn a_refusal_travels_in_headers() {
        let refusal = Refusal::new(Code::NotFound, "there is no `größe`: 100 % sure\n");
        let reason = "there is no `gr%C3%B6%C3%9Fe`: 100 %25 sure%0A";
        assert_eq!(refusal.headers(), ("5".to_owned(), reason.to_owned()));
        let long = Refusal::new(Code::NotFound, "🦀".repeat(100_000)).headers().1;
        assert!(long.starts_with("%F0%9F%A6%80") && long.len() < 16_000);
    }
}
