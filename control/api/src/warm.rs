//! Content that is brought to nodes ahead of time.

use serde::{Deserialize, Serialize};

use super::ErrorView;

/// To `POST /v1/warm`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WarmRequest {
    /// An id, a prefix of one, a name, or a URL.
    pub what: String,
    /// `all`, a number of nodes, or a zone.
    pub nodes: String,
    /// The hub behind `hf://`; absent: the one that each node is configured with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hub: Option<String>,
    /// A bearer token for the hub or the server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

/// How far the nodes are. A node stops reading a URL about which nobody asks for a minute.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct WarmView {
    /// Its number.
    pub warm: u64,
    /// What the nodes are to have.
    pub what: String,
    /// The nodes that are to have it.
    pub nodes: Vec<WarmNode>,
    /// Names of members that would have been chosen, but are down.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub down: Vec<String>,
}

/// How far a node is.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct WarmNode {
    /// The node.
    pub node: String,
    /// Its name.
    pub name: String,
    /// Its zone.
    pub zone: String,
    /// `running`, `complete` or `failed`.
    pub state: String,
    /// What it has, once that is complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Why it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<ErrorView>,
    /// Bytes in all, as far as is known.
    pub total_bytes: u64,
    /// Bytes that are there.
    pub done_bytes: u64,
    /// For people: what it waits for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting: Option<String>,
}
