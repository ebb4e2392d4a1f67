//! The status of the local node.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::LeavingState;

/// Contents of `run/control.json`, which velo-control writes when it is ready.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ControlJson {
    /// Process id.
    pub pid: u32,
    /// Address of the HTTP API.
    pub http: std::net::SocketAddr,
    /// Gossip address.
    pub gossip: std::net::SocketAddr,
    /// Address of the Hugging Face hub endpoint, if enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hub: Option<std::net::SocketAddr>,
    /// Address of the mirror for container registries, if enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oci: Option<std::net::SocketAddr>,
    /// Address of the S3 endpoint, if enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub s3: Option<std::net::SocketAddr>,
    /// Address of the Git endpoint, if enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub git: Option<std::net::SocketAddr>,
    /// Address of the package mirror, if enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub packages: Option<std::net::SocketAddr>,
    /// Address of the build cache, if enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub builds: Option<std::net::SocketAddr>,
}

/// Response of `GET /v1/status`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct StatusView {
    /// Whether the node is drained and starts no transfers (`velo drain`).
    #[serde(default)]
    pub drained: bool,
    /// The phase of `velo drain --move`.
    #[serde(default)]
    pub leaving: LeavingState,
    /// Node id.
    pub node: String,
    /// Node name.
    pub name: String,
    /// Zone of the node.
    pub zone: String,
    /// Cluster id.
    pub cluster: String,
    /// Whether the cluster's authority is on this node.
    pub authority: bool,
    /// Version of Velo.
    pub version: String,
    /// Uptime of velo-control.
    pub up_ms: u64,
    /// Expiry time of the node's certificate.
    pub certificate_expires_ms: u64,
    /// Members that are up, this one included.
    pub members: u64,
    /// Number of names.
    pub refs: u64,
    /// Address of the HTTP API.
    pub http: String,
    /// Gossip address.
    pub gossip: String,
    /// Whether an origin is configured here.
    #[serde(default)]
    pub origin: bool,
    /// Whether velod responds.
    pub velod_connected: bool,
    /// velod's counters.
    pub counters: Vec<(String, u64)>,
    /// velod's gauges.
    pub gauges: Vec<(String, u64)>,
    /// velod's sessions.
    pub sessions: Vec<SessionView>,
    /// velod's workers, one line each.
    pub workers: Vec<String>,
    /// Messages for the operator.
    pub notes: Vec<String>,
    /// The same messages with their severity, most severe first.
    #[serde(default)]
    pub problems: Vec<Problem>,
}

/// A session of velod with a peer.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SessionView {
    /// Node id of the peer.
    pub node: String,
    /// Address of the peer.
    pub address: String,
    /// Age of the session.
    pub up_ms: u64,
    /// Fabric used to read from the peer, such as `tcp` or `udp`.
    pub fabric: String,
    /// Round-trip time, on packet fabrics only.
    pub rtt_us: Option<u64>,
    /// Lost segments per million.
    pub loss_ppm: Option<u64>,
    /// Content bytes received.
    pub received_bytes: u64,
    /// Content bytes sent.
    pub sent_bytes: u64,
    /// Received pieces that failed verification.
    pub bad_pieces: u64,
}

/// A problem that the operator should know about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Problem {
    /// Severity.
    pub severity: Severity,
    /// Description and remedy.
    pub text: String,
}

/// Severity of a problem. The most severe sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// A function of the node has failed.
    Error,
    /// The node is degraded or will fail soon.
    Warning,
    /// Information only.
    Note,
}

/// Request and response of `POST /v1/drain`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Drain {
    /// A drained node starts no transfers and is not offered as a source.
    pub drained: bool,
}

/// The folder in `run/` in which other programs of the node report declared content that they cannot fetch. Each file has
/// one message, and counts for a minute after its last change.
pub const FAILED_CONTENT_DIR: &str = "failed-content";
