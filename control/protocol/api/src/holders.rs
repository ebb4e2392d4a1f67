//! Lookups of the members and tiers that have an object.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::TierState;

/// The holders of an id.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Holders {
    /// The requested id.
    pub id: String,
    /// The members that have all or part of it.
    pub holders: Vec<Holder>,
    /// The names of members that lack the file, but have the deltas from which it is built.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub as_deltas: Vec<String>,
    /// Members that did not respond in time, or are drained. They may have the content.
    #[serde(rename = "silent")]
    pub unresponsive: Vec<String>,
    /// Whether the origin has the content. Absent if no origin is configured, or if it cannot be checked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<bool>,
}

/// A member that has all or part of an object.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Holder {
    /// Node id.
    pub node: String,
    /// Node name.
    pub name: String,
    /// Zone of the node.
    pub zone: String,
    /// Whether its copy is complete.
    pub complete: bool,
    /// Whether the member is fetching the object.
    pub pulling: bool,
    /// Number of pieces present. For a tree, these are pieces of its file table.
    pub pieces: u64,
    /// Size of the blob or of the tree's file table, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// For a tree: number of its packs and large files that are complete on the member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blobs_complete: Option<u64>,
    /// For a tree: total number of its packs and large files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blobs_total: Option<u64>,
}

/// Lookup results of all tiers for an id, in lookup order.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TiersView {
    /// The id.
    pub id: String,
    /// L1 to L4.
    pub tiers: Vec<TierView>,
    /// The names of the nodes that were found to have a copy that counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counted: Option<Vec<String>>,
    /// Whether copies count on short-lived nodes, because no permanent node takes any.
    #[serde(default)]
    pub only_short_lived: bool,
}

/// Lookup result of one tier.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TierView {
    /// `L1` this host, `L2` the datacentre's cache, `L3` the members, `L4` the origin.
    pub tier: String,
    /// `has`, `part`, `lacks`, `down` (no response) or `none` (not configured).
    pub state: TierState,
    /// Duration of the lookup in microseconds.
    pub micros: u64,
    /// The holders, or an error message.
    pub detail: String,
}
