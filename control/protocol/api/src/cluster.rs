//! Cluster administration: join tokens, revocation and copies of the certificate authority.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Request of `POST /v1/cluster/token`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TokenRequest {
    /// Lifetime of the token.
    #[serde(default = "TokenRequest::default_expires_s")]
    pub expires_s: u64,
    /// Number of nodes that may join with the token.
    #[serde(default = "TokenRequest::default_uses")]
    pub uses: u32,
}

impl TokenRequest {
    const fn default_expires_s() -> u64 {
        3600
    }
    const fn default_uses() -> u32 {
        1
    }
}

/// A new join token.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TokenReply {
    /// The text to give to `velo up --join HOST:PORT --token`.
    pub token: String,
    /// Cluster id.
    pub cluster: String,
    /// Expiry time.
    pub expires_ms: u64,
    /// Number of nodes that may join with the token.
    pub uses: u32,
    /// Addresses of this node, for `--join`.
    pub addresses: Vec<String>,
}

/// Request of `POST /v1/cluster/revoke`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RevokeRequest {
    /// Node id, id prefix (at least 8 digits) or unique node name.
    pub node: String,
}

/// Result of a revocation.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RevokeReply {
    /// Id of the revoked node.
    pub node: String,
    /// Node name, if known.
    pub name: String,
    /// Serial number of the new revocation list.
    pub serial: u64,
    /// Members that have confirmed the list.
    #[serde(rename = "told")]
    pub confirmed: Vec<String>,
    /// Members that have not been reached yet.
    #[serde(rename = "silent")]
    pub unreached: Vec<String>,
}

/// Request of `POST /v1/cluster/authority`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AuthorityRequest {
    /// Node id, id prefix (at least 8 digits) or unique node name.
    pub node: String,
}

/// The node that received or gave up a copy of the cluster's authority.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AuthorityReply {
    /// Node id.
    pub node: String,
    /// Node name.
    pub name: String,
}
