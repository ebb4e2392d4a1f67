//! The messages about tokens and authors.

use serde::{Deserialize, Serialize};

use super::{Token, TokenId};
use crate::refs::RefName;
use crate::signed::Signed;
use crate::table::{Digest, Schema};

/// Maximum number of authors that a node keeps for one name, and of the names in one message.
pub const MAX_AUTHORS: usize = 100;

/// The caller that has made a version of a name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Author {
    /// The time of the version. For an S3 upload, whose version is published later, the time of the upload.
    pub at_ms: u64,
    /// The number of the version.
    pub version: u64,
    /// Whether the caller has uploaded objects by S3.
    pub is_upload: bool,
    /// The token, key or local user, for display.
    pub who: String,
}

/// A request about access. The pushes get [`PeerResponse::Done`](crate::messages::PeerResponse::Done).
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum AccessRequest {
    /// Delivers tokens.
    Push(Vec<Signed>),
    /// Anti-entropy for tokens. [`AccessResponse::Records`].
    Pull(Vec<Digest>),
    /// Queries whether the callee knows of a revocation. [`AccessResponse::Revoked`].
    IsRevoked(TokenId),
    /// Delivers authors to a voter.
    PushAuthors(Vec<(RefName, Author)>),
    /// Queries the authors of a name. [`AccessResponse::Authors`].
    Authors(RefName),
}

impl AccessRequest {
    pub(crate) fn within_limits(&self) -> bool {
        match self {
            Self::Push(records) => records.len() <= Token::PAGE_RECORDS,
            Self::Pull(digests) => digests.len() <= Token::MAX_RECORDS,
            Self::PushAuthors(authors) => authors.len() <= MAX_AUTHORS,
            Self::IsRevoked(_) | Self::Authors(_) => true,
        }
    }
}

/// The response to an [`AccessRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum AccessResponse {
    /// Records that the caller lacks.
    Records(Vec<Signed>),
    /// Whether the token is revoked.
    Revoked(bool),
    /// The authors that the callee knows.
    Authors(Vec<Author>),
}
