//! Translation for earlier releases: their version numbers, and their errors, which have no codes.
//!
//! **Architecture invariant:** no other module decides by the text of Velo's messages, and this one reads
//! only failures without a code. The phrases are those of release 0.15.0. That release searches for them in
//! the messages of this one, so they must stay there while both can share a cluster.

use std::fmt;

use crate::{ErrorCode, Failure, FailureCode};

/// The first two numbers of a version. Releases that differ only in the third are compatible in every way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release(pub u32, pub u32);

impl Release {
    /// The first release with voters, gateways, echoes, mirrors, rollouts and upload journals.
    pub const V0_15: Self = Self(0, 15);
    /// The first release with drafts.
    pub const V0_16: Self = Self(0, 16);

    /// Returns the release of this program.
    pub fn current() -> Self {
        Self::parse(env!("CARGO_PKG_VERSION")).expect("Cargo validates the package version")
    }

    /// Parses a version such as `0.15.0`.
    pub fn parse(version: &str) -> Option<Self> {
        let mut numbers = version.split('.').map(|number| number.parse().ok());
        Some(Self(numbers.next()??, numbers.next()??))
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

/// The phrases of failed downloads. The first match applies.
const DOWNLOAD_PHRASES: [(&str, FailureCode); 10] = [
    ("may not be read", FailureCode::Denied),
    ("the connection failed", FailureCode::NoRoute),
    ("is damaged where it comes from", FailureCode::Mismatch),
    ("was changed while it was read", FailureCode::Changed),
    (" cannot be read now: ", FailureCode::Unavailable),
    (": no data arrived for ", FailureCode::Unavailable),
    (" is archived: ", FailureCode::Archived),
    (" sent different bytes to node ", FailureCode::Conflict),
    ("` cannot be used: ", FailureCode::Unconfigured),
    ("there is nothing at ", FailureCode::NotFound),
];

/// Supplies the missing code of a refused call.
pub fn refused_call(Failure { code, message }: Failure) -> Failure {
    let code = match code {
        FailureCode::Uncoded if message.ends_with("try again") => FailureCode::Busy,
        FailureCode::Uncoded if message.starts_with("a message that cannot be read") => {
            FailureCode::Unsupported
        }
        code => code,
    };
    Failure { code, message }
}

/// Supplies the missing code of a failed download or listing. `fallback` applies if no phrase matches.
pub fn failed_download(failure: Failure, fallback: FailureCode) -> Failure {
    if failure.code != FailureCode::Uncoded {
        return failure;
    }
    let message = failure.message.replace("no connection comes about", "the connection failed");
    let found = DOWNLOAD_PHRASES.iter().find(|(phrase, _)| message.contains(phrase));
    Failure { code: found.map_or(fallback, |(_, code)| *code), message }
}

/// Returns whether an error of the local socket means that an earlier velod does not know the request.
pub fn is_unknown_local_request(code: ErrorCode, message: &str) -> bool {
    code == ErrorCode::Invalid && message.starts_with("a message cannot be read")
}

#[cfg(test)]
mod tests {
    use super::*;
    use FailureCode::*;

    #[test]
    fn releases_are_compared_as_numbers() {
        let is_recent = |version| Release::parse(version) >= Some(Release::V0_15);
        assert_eq!(["", "1", "x.15", "0.1.0", "0.2.0", "0.14.0"].map(is_recent), [false; 6]);
        assert_eq!(["0.15.0", "0.16.0-rc.1", "0.100.1", "1.0.0"].map(is_recent), [true; 4]);
    }

    #[test]
    fn refusals_of_0_15_get_codes() {
        for (text, code) in [
            ("busy: try again", Busy),
            ("velo-control is busy on that node: try again", Busy),
            ("64 calls from this node are already being served: try again", Busy),
            ("a message that cannot be read or is too long", Unsupported),
            ("velo-control does not run there: try again later", Uncoded),
            ("`images/busybox` is reserved for Velo", Uncoded),
        ] {
            assert_eq!(refused_call(Failure::decode(text)), Failure::new(code, text));
        }
    }

    #[test]
    fn release_0_15_recognises_an_overload() {
        let wire = Failure::busy("no slot is free").encode();
        assert!(wire.contains("busy") && wire.ends_with("try again"), "{wire}");
    }

    #[test]
    fn download_failures_of_0_15_get_codes() {
        for (text, code) in [
            ("s3://b/k may not be read: access is denied", Denied),
            ("s3://b/k cannot be read: no connection comes about (refused)", NoRoute),
            ("s3://b/k is damaged where it comes from: the data does not match", Mismatch),
            ("s3://b/k was changed while it was read: try again when no program is writing to it", Changed),
            ("s3://b/k cannot be read: the response is 400 Bad Request", Upstream),
        ] {
            assert_eq!(failed_download(Failure::decode(text), Upstream).code, code, "{text}");
        }
    }

    #[test]
    fn the_text_of_a_coded_failure_is_ignored() {
        let failure = Failure::other("s3://b/may not be read: try again");
        assert_eq!(refused_call(failure.clone()), failure);
        assert_eq!(failed_download(failure.clone(), Upstream), failure);
    }
}
