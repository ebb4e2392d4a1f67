//! Replication policies.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Request of `PUT /v1/replication/ID`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ReplicationPut {
    /// Total number of copies. The sum of `zones` applies if it is larger.
    #[serde(default)]
    pub copies: u16,
    /// Minimum number of copies by zone.
    #[serde(default)]
    pub zones: std::collections::BTreeMap<String, u16>,
    /// A name whose next version this content is about to be. The copies end when its rule no longer keeps that version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ends_with: Option<String>,
}

/// A replication policy and its status.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ReplicationView {
    /// Id of the replicated content.
    pub id: String,
    /// Required number of copies.
    pub desired: u16,
    /// Minimum number of copies by zone.
    pub zones: std::collections::BTreeMap<String, u16>,
    /// The caller's own share of the policy, if one id was requested. The largest share applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own: Option<ReplicationPut>,
    /// The copies that count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub present: Option<u16>,
    /// Copies in progress.
    pub moving: u16,
    /// Human-readable reasons for missing copies.
    pub deficit: Vec<String>,
    /// Bytes left to transfer.
    pub left_bytes: u64,
    /// Estimated remaining time, while a copy is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_ms: Option<u64>,
}
