//! Shares: the parts that different callers have in the policy of one id. The largest applies, so that no caller can
//! lower or remove what another has asked for.

use std::fmt;

use serde::{Deserialize, Serialize};
use velo_object::ObjectId;

use super::policy::CopyRequirement;
use crate::access::TokenId;
use crate::refs::RefName;
use crate::table::{Record, Schema};

/// The owner of a share.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Requester {
    /// Any caller that may write all names. It sorts first.
    Operator,
    /// A token for some names.
    Token(TokenId),
    /// A version, with which the share ends once the rule of its name no longer keeps it.
    Version {
        /// The name.
        name: RefName,
        /// Its version at the time of the request. The same content may have been an expired version before.
        after: u64,
    },
}

/// The key of a share.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ShareKey {
    /// The content.
    pub id: ObjectId,
    /// The owner.
    pub requester: Requester,
}

impl fmt::Display for ShareKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.requester {
            Requester::Operator => write!(f, "{}", self.id),
            Requester::Token(token) => write!(f, "{} {token}", self.id),
            Requester::Version { name, after } => write!(f, "{} {name}@{after}", self.id),
        }
    }
}

/// The copies that one requester asks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share(pub CopyRequirement);

impl Schema for Share {
    type Key = ShareKey;
    type Partition = usize;

    const NAME: &'static str = "shares";
    const DOMAIN: &'static str = "velo/policy-share/1";
    const MAX_RECORDS: usize = CopyRequirement::MAX_RECORDS;
    const MAX_RECORD_BYTES: usize = CopyRequirement::MAX_RECORD_BYTES;
    const PAGE_RECORDS: usize = CopyRequirement::PAGE_RECORDS;

    fn rank(record: &Record<Self>) -> impl Ord {
        record.version
    }

    fn validate(&self) -> Result<(), String> {
        self.0.validate()
    }

    fn partition(key: &ShareKey) -> usize {
        CopyRequirement::partition(&key.id)
    }
}
