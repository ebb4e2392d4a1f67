//! The other members: their state, their clocks, and speed tests.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::PeerState;

/// A member of the cluster as this node sees it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct PeerView {
    /// Node id.
    pub node: String,
    /// Node name.
    pub name: String,
    /// Zone of the node.
    pub zone: String,
    /// Addresses of its velod.
    pub addresses: Vec<String>,
    /// Gossip address.
    pub gossip: String,
    /// `alive`, `unknown`, `down`, `left` or `revoked`.
    pub state: PeerState,
    /// Whether this is the local node.
    pub this: bool,
    /// Free space in its store.
    pub free_bytes: u64,
    /// Supported fabrics.
    pub fabrics: Vec<String>,
    /// Fabric used to read from the member, if there is a session.
    pub fabric: Option<String>,
    /// Round-trip time, on packet fabrics only.
    pub rtt_us: Option<u64>,
    /// Lost segments per million.
    pub loss_ppm: Option<u64>,
    /// Present while the member is excluded as a source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quarantine: Option<Quarantine>,
    /// Whether it holds a copy of the cluster's authority.
    #[serde(default)]
    pub authority: bool,
    /// Whether it is short-lived.
    #[serde(default)]
    pub ephemeral: bool,
    /// Whether it hands over its content and roles, or has done so.
    #[serde(default)]
    pub leaving: bool,
    /// Its version of Velo.
    pub version: String,
    /// Time at which its membership record was signed.
    pub updated_ms: u64,
}

/// Temporary exclusion of a member as a source.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Quarantine {
    /// Human-readable reason.
    pub reason: String,
    /// Remaining duration.
    pub left_ms: u64,
    /// Number of recent quarantines, including this one. Each lasts longer than the previous one.
    pub times: u32,
}

/// Request of `POST /v1/trial`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SpeedTestRequest {
    /// Id, id prefix or name of the member that generates the test data.
    pub node: String,
    /// Number of blobs, at most 1000.
    pub count: u32,
    /// Size of each blob. The total is limited to 4 GiB.
    pub size_bytes: u64,
}

/// Generated test data, which only one member has and keeps for two minutes.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SpeedTestReply {
    /// Node id.
    pub node: String,
    /// Blob ids.
    pub blobs: Vec<String>,
}

/// Response of `GET /v1/clocks`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ClocksView {
    /// Clocks of the members that responded.
    pub clocks: Vec<ClockView>,
}

/// A member's clock.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ClockView {
    /// Node id.
    pub node: String,
    /// Node name.
    pub name: String,
    /// Offset from the local clock, positive if the member is ahead.
    pub ahead_ms: i64,
}
