//! Access tokens: what callers of the HTTP ports may do, if they are not trusted like a member.
//!
//! Every member holds the [`Token`] of each [`Secret`] in a replicated table, so it checks requests alone. A revocation
//! outranks the token's other records, and stays until the token has expired.

mod edition;
mod limits;
mod messages;
mod scope;
mod secret;
mod terms;
mod trust;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use self::edition::{Edited, Edition};
pub use self::limits::{FileKey, Limits, Pinned, PinnedRoot};
pub use self::messages::{AccessRequest, AccessResponse, Author, MAX_AUTHORS, Releasing};
pub use self::scope::{Scope, ScopeError};
pub use self::secret::{Secret, TokenId, Verifier, find_jwt};
pub use self::terms::{Previous, Terms};
pub use self::trust::{CHART_LABEL_PREFIX, Condition, Trust};
use crate::refs::is_internal;
use crate::table::{Record, Schema, Table};

/// Maximum number of grants in a token.
const MAX_GRANTS: usize = 32;
/// Maximum size of a label.
const MAX_LABEL_BYTES: usize = 64;
/// Maximum length of a chain of tokens that have created each other.
const MAX_ANCESTORS: usize = 4;
/// The longest time before its end at which a token is due for rotation.
const MAX_WARNING_MS: u64 = 14 * 24 * 3_600_000;

/// A right on a [`Scope`]. Each includes the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Right {
    /// See names, their versions and holders, and the state of the cluster.
    Observe,
    /// Read content, and fetch it to nodes.
    Read,
    /// Upload content, and change names and their policies.
    Write,
    /// Create and revoke tokens, and remove content. On all names, also everything else.
    Administer,
}

impl std::fmt::Display for Right {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Observe => "observe",
            Self::Read => "read",
            Self::Write => "write",
            Self::Administer => "administer",
        })
    }
}

/// One right of a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Grant {
    /// The right.
    pub right: Right,
    /// The names or URLs that it applies to.
    pub on: Scope,
}

/// The record of an access token.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Token {
    /// The name in listings and in the audit log. It need not be unique.
    pub label: String,
    /// The rights.
    pub grants: Vec<Grant>,
    /// The token or local user that created it, for display.
    pub creator: String,
    /// The token that created it, and the creators of that one. Their revocation ends this token too.
    pub ancestors: Vec<TokenId>,
    /// The time of its creation, or of its last rotation.
    pub created_ms: u64,
    /// The end of its validity.
    pub expires_ms: u64,
    /// Whether it was revoked.
    pub is_revoked: bool,
    /// The values that prove the possession of its secret.
    pub verifier: Verifier,
}

/// The validity of a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Validity {
    /// It works.
    Valid,
    /// Its time is over.
    Expired,
    /// It or one of its ancestors was revoked.
    Revoked,
}

impl Token {
    /// Returns whether the token works at this time.
    pub fn validity(&self, table: &Table<Self>, now_ms: u64) -> Validity {
        let is_revoked = |id| table.get(id).is_none_or(|ancestor| ancestor.is_revoked);
        match self.expires_ms <= now_ms {
            false if self.is_revoked || self.ancestors.iter().any(is_revoked) => Validity::Revoked,
            false => Validity::Valid,
            true => Validity::Expired,
        }
    }

    /// Returns whether the token is in the last fifth of its life, and ends within two weeks.
    pub fn is_expiring(&self, now_ms: u64) -> bool {
        self.expires_ms.saturating_sub(now_ms) < MAX_WARNING_MS.min(self.lifetime_ms() / 5)
    }

    /// Returns the time for which its secret was issued.
    pub fn lifetime_ms(&self) -> u64 {
        self.expires_ms.saturating_sub(self.created_ms)
    }

    /// Returns the scopes on which the token has a right.
    pub fn scopes(&self, right: Right) -> impl Iterator<Item = &Scope> {
        self.grants.iter().filter(move |grant| grant.right >= right).map(|grant| &grant.on)
    }

    /// Returns whether the token has a right on all names.
    pub fn allows_all(&self, right: Right) -> bool {
        self.scopes(right).any(Scope::is_all)
    }

    /// Returns whether the token has a right on a name, a key below a name, or a URL. A subject that ends with `*` stands
    /// for all that begin like it. Only an administrator of all names reads Velo's own names, and no token writes them.
    pub fn allows(&self, right: Right, subject: &str) -> bool {
        if is_internal(subject) {
            return right <= Right::Read && self.allows_all(Right::Administer);
        }
        self.allows_all(Right::Administer) || self.scopes(right).any(|scope| scope.covers(subject))
    }

    /// Returns whether the token may create, list and revoke tokens with these rights.
    pub fn administers(&self, grants: &[Grant]) -> bool {
        let is_included = |grant: &Grant| self.scopes(Right::Administer).any(|own| own.includes(&grant.on));
        self.allows_all(Right::Administer) || grants.iter().all(is_included)
    }
}

impl Schema for Token {
    type Key = TokenId;
    type Partition = u8;

    const NAME: &'static str = "tokens";
    const DOMAIN: &'static str = "velo/token/1";
    const MAX_RECORDS: usize = 50_000;
    const MAX_RECORD_BYTES: usize = 9000;
    const PAGE_RECORDS: usize = 400;

    /// Only expired tokens are removed, so a record that returns after its tombstone has expired grants nothing.
    fn rank(record: &Record<Self>) -> impl Ord {
        (record.value.as_ref().map_or(2, |token| u8::from(token.is_revoked)), record.version)
    }

    fn validate(&self) -> Result<(), String> {
        let is_allowed = |c: char| c.is_alphanumeric() || " ._-@/:+".contains(c);
        if !(1..=MAX_LABEL_BYTES).contains(&self.label.len()) || !self.label.chars().all(is_allowed) {
            return Err(format!(
                "a label has 1 to {MAX_LABEL_BYTES} bytes of letters, digits, spaces and `._-@/:+`"
            ));
        }
        if !(1..=MAX_GRANTS).contains(&self.grants.len()) {
            return Err(format!("a token has 1 to {MAX_GRANTS} rights"));
        }
        if self.ancestors.len() > MAX_ANCESTORS {
            return Err(format!(
                "at most {MAX_ANCESTORS} tokens can create each other in a row: use an earlier one, or a node"
            ));
        }
        Ok(())
    }

    fn partition(id: &TokenId) -> u8 {
        id.as_bytes()[0]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grants(rights: &[(Right, &str)]) -> Vec<Grant> {
        rights.iter().map(|(right, on)| Grant { right: *right, on: on.parse().expect("a scope") }).collect()
    }

    fn token(rights: &[(Right, &str)]) -> Token {
        Token {
            label: "a".into(),
            grants: grants(rights),
            creator: "b".into(),
            ancestors: Vec::new(),
            created_ms: 1,
            expires_ms: 2,
            is_revoked: false,
            verifier: Secret::from_bytes([0; 32]).verifier(),
        }
    }

    #[test]
    fn a_right_includes_the_weaker_ones_but_no_internal_name() {
        let team = token(&[(Right::Write, "a"), (Right::Observe, "*"), (Right::Write, "deltas")]);
        assert!(team.allows(Right::Read, "a/m") && team.allows(Right::Observe, "b"));
        assert!(!team.allows(Right::Administer, "a/m") && !team.allows(Right::Read, "b"));
        assert!(!team.allows(Right::Observe, "deltas/x") && !team.allows(Right::Observe, "s3://b/k"));
        let administrator = token(&[(Right::Administer, "*")]);
        assert!(
            administrator.allows(Right::Read, "deltas/x") && administrator.allows(Right::Write, "s3://b/k")
        );
        assert!(!administrator.allows(Right::Write, "deltas/x"));
    }

    #[test]
    fn a_token_passes_on_only_what_it_administers() {
        let lead = token(&[(Right::Administer, "a/x"), (Right::Write, "*"), (Right::Administer, "s3://x")]);
        assert!(lead.administers(&grants(&[(Right::Administer, "a/x/y"), (Right::Read, "s3://x/y")])));
        for wider in ["*", "a", "a/", "a/xy", "s3://", "s3://xy"] {
            assert!(!lead.administers(&grants(&[(Right::Observe, wider)])), "{wider}");
        }
    }

    #[test]
    fn a_revocation_outranks_a_newer_record() {
        let record = |version, is_revoked| Record {
            cluster: [0; 32],
            key: Secret::from_bytes([0; 32]).id(),
            version,
            value: Some(Token { is_revoked, ..token(&[]) }),
        };
        let revoked = record(1, true);
        let newer = record(2, false);
        assert!(Token::rank(&revoked) > Token::rank(&newer));
    }

    #[test]
    fn the_encoding_is_stable() {
        let bytes = postcard::to_vec(&token(&[(Right::Write, "t/")])).expect("plain data");
        assert_eq!(
            (&bytes[..13], bytes.len()),
            (&b"\x01a\x01\x02\x02t/\x01b\x00\x01\x02\x00"[..], 13 + 32 + 20)
        );
    }
}
