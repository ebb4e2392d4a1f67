//! The messages that give another member the cluster's certificate authority, and shares of its join tokens.

use serde::{Deserialize, Serialize};
use velo_object::NodeId;

use crate::signed::Statement;

/// The longest key and the longest certificate, in bytes.
const MAX_PEM_BYTES: usize = 16 << 10;

/// The key and certificate of the authority. They prove their own authenticity, so the sender does not
/// matter.
#[derive(Clone, Serialize, Deserialize)]
pub struct AuthorityCopy {
    /// The key, in PEM.
    pub key: String,
    /// The certificate, in PEM.
    pub certificate: String,
}

impl AuthorityCopy {
    pub(crate) fn within_limits(&self) -> bool {
        self.key.len().max(self.certificate.len()) <= MAX_PEM_BYTES
    }
}

impl std::fmt::Debug for AuthorityCopy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AuthorityCopy")
    }
}

/// Some of the uses of a join token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenShare {
    /// The hash of the token's secret.
    pub hash: String,
    /// The number of nodes that the recipient may admit.
    pub uses: u32,
    /// The token's expiry, in ms since the Unix epoch.
    pub expires_ms: u64,
}

/// The authority's statement that a holder has these shares.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TokenShares {
    /// The recipient.
    pub holder: NodeId,
    /// Its shares.
    pub shares: Vec<TokenShare>,
}

impl Statement for TokenShares {
    const DOMAIN: &'static str = "velo/token-shares/1";
}
