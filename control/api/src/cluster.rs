//! Who may join the cluster, who is shut out, and who decides that.

use serde::{Deserialize, Serialize};

/// To `POST /v1/cluster/token`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenRequest {
    /// How long it is good for.
    #[serde(default = "TokenRequest::default_expires_s")]
    pub expires_s: u64,
    /// How many nodes may join with it.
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

/// A token.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TokenReply {
    /// The text to give to `velo up --join HOST:PORT --token`.
    pub token: String,
    /// The cluster.
    pub cluster: String,
    /// When it ends.
    pub expires_ms: u64,
    /// How many nodes may join with it.
    pub uses: u32,
    /// Where this node can be reached for `--join`.
    pub addresses: Vec<String>,
}

/// To `POST /v1/cluster/revoke`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RevokeRequest {
    /// A node's id, a prefix of it (8 digits or more), or its name where only one has it.
    pub node: String,
}

/// What was revoked.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RevokeReply {
    /// The node.
    pub node: String,
    /// Its name, if known.
    pub name: String,
    /// The serial number of the list that says so.
    pub serial: u64,
    /// Members that have confirmed the list.
    pub told: Vec<String>,
    /// Members that could not be told yet.
    pub silent: Vec<String>,
}

/// To `POST /v1/cluster/authority`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HolderRequest {
    /// A node's id, a prefix of it (8 digits or more), or its name where only one has it.
    pub node: String,
}

/// A node that holds the cluster's authority, or no longer does.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct HolderReply {
    /// The node.
    pub node: String,
    /// Its name.
    pub name: String,
}
