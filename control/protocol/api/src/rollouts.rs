//! Policies that follow a name, and the versions on each node.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::RolloutState;

/// Request of `PUT /v1/rollouts/NAME`: either `nodes`, or `copies` and `zones`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RolloutTargets {
    /// `all`, zones, and names or ids of nodes.
    pub nodes: Vec<String>,
    /// Total number of copies. The sum of `zones` applies if it is larger.
    pub copies: u16,
    /// Minimum number of copies by zone.
    pub zones: BTreeMap<String, u16>,
    /// The number of nodes that must have new content before its write is acknowledged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ack: Option<u16>,
}

/// A followed name or prefix.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RolloutPolicyView {
    /// The name, or a prefix followed by `*`.
    pub name: String,
    /// The nodes that keep its current version.
    pub targets: RolloutTargets,
}

/// The versions of a name in the cluster.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RolloutView {
    /// The name.
    pub name: String,
    /// Its current content, unless it does not exist.
    pub id: Option<String>,
    /// Its current version.
    pub version: Option<u64>,
    /// Its policy, if it is followed.
    pub targets: Option<RolloutTargets>,
    /// The prefix of that policy, unless it is the name's own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// The members that are up, or were recently.
    pub nodes: Vec<RolloutNode>,
}

/// The version of a name on one node.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RolloutNode {
    /// Node id.
    pub node: String,
    /// Display name.
    pub name: String,
    /// Its zone.
    pub zone: String,
    /// Whether the policy selects it.
    pub target: bool,
    /// `current`, `fetching`, `failed`, `behind`, `absent`, `unreachable` or `unsupported`.
    pub state: RolloutState,
    /// The content that it is fetching for the policy.
    pub fetching: Option<String>,
    /// The content of its newest complete version.
    pub id: Option<String>,
    /// The number of that version.
    pub version: Option<u64>,
    /// Its bytes of the current version.
    pub done_bytes: u64,
    /// The size of the current version, as far as the node knows it.
    pub total_bytes: u64,
    /// The cause of its last failure.
    pub error: Option<String>,
    /// The servers on its host.
    pub servers: Vec<ServerView>,
}

/// A program that serves a name. It sends this with `POST /v1/rollouts/NAME` at least every 30 seconds.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ServerView {
    /// A label that is unique on its node.
    pub server: String,
    /// The content that it runs.
    pub id: Option<String>,
    /// The number of that version.
    pub version: Option<u64>,
    /// The length of the pause for its last update.
    pub pause_ms: Option<u64>,
    /// The reason for which its last update failed.
    pub error: Option<String>,
}
