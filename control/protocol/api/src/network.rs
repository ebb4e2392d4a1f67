//! Measurements of the network between members.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The response of `GET /v1/network`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NetworkView {
    /// The paths from one member of each zone to a sample of the members of all zones.
    pub paths: Vec<NetworkPathView>,
}

/// The path from one member to another.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NetworkPathView {
    /// The name of the member that has measured.
    pub from: String,
    /// Its zone.
    pub from_zone: String,
    /// The name of the other member.
    pub to: String,
    /// Its zone.
    pub to_zone: String,
    /// Whether `from` can open a TCP connection to `to`.
    pub tcp: bool,
    /// Whether requests are answered, over a session that either side has opened.
    pub session: bool,
    /// The largest IP packet that reached the gossip port unfragmented, up to 9,000 bytes. `None` if UDP does
    /// not pass.
    pub packet_bytes: Option<u16>,
}
