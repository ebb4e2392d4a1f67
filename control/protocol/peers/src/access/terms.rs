//! The properties of a token that its record lacks, because members of 0.16.0 must read that.

use serde::{Deserialize, Serialize};

use super::{MAX_GRANTS, Scope, Token, TokenId, Trust, Verifier};
use crate::table::{Record, Schema};

/// The secret that a rotation has replaced.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Previous {
    /// The values that prove its possession.
    pub verifier: Verifier,
    /// The end of the overlap.
    pub expires_ms: u64,
}

/// The further properties of a token. Most tokens have none.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Terms {
    /// The names and URLs on which it may pass on the right to read.
    pub shares: Vec<Scope>,
    /// Its secret before the last rotation.
    pub previous: Option<Previous>,
    /// The jobs that act as this token. Nobody knows the secret of such a token.
    pub trust: Option<Trust>,
}

impl Schema for Terms {
    type Key = TokenId;
    type Partition = u8;

    const NAME: &'static str = "token-terms";
    const DOMAIN: &'static str = "velo/token-terms/1";
    const MAX_RECORDS: usize = Token::MAX_RECORDS;
    const MAX_RECORD_BYTES: usize = Token::MAX_RECORD_BYTES;
    const PAGE_RECORDS: usize = Token::PAGE_RECORDS;

    fn rank(record: &Record<Self>) -> impl Ord {
        record.version
    }

    fn validate(&self) -> Result<(), String> {
        if self.shares.len() > MAX_GRANTS {
            return Err(format!("a token shares at most {MAX_GRANTS} prefixes"));
        }
        self.trust.as_ref().and_then(Trust::fault).map_or(Ok(()), |fault| Err(fault.to_owned()))
    }

    fn partition(id: &TokenId) -> u8 {
        Token::partition(id)
    }
}
