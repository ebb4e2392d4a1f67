//! The events of `GET /v1/live`, which the live page and `velo top` show.
//!
//! A stream begins with one event `history` (`[`[`Sample`]`]`, the last hour). The event `members`
//! (`[`[`MemberSummary`]`]`) follows whenever the state of a member changes, and `now` ([`LiveSnapshot`])
//! every two seconds.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{JobPhase, PeerState, Problem};

/// Content throughput with all peers, in bytes per second.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Sample {
    /// Time of the sample.
    pub at_ms: u64,
    /// Receive rate by fabric. Idle fabrics are omitted.
    pub received: BTreeMap<String, u64>,
    /// Send rate by fabric. Idle fabrics are omitted.
    pub sent: BTreeMap<String, u64>,
    /// Read from the cache of the datacentre.
    #[serde(default)]
    pub cache: u64,
    /// Read from the origin.
    pub origin: u64,
}

/// Lookup statistics of one tier for the last 15 minutes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TierStats {
    /// `l1` (this host), `l2` (the cache), `l3` (the members) or `l4` (the origin).
    pub tier: String,
    /// Successful lookups.
    pub hits: u64,
    /// Lookups that found nothing.
    pub misses: u64,
}

/// Snapshot of a node's activity.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct LiveSnapshot {
    /// Whether velod responded to this poll and the previous one. If not, zero rates and an empty transfer
    /// list do not mean that the node is idle.
    pub measured: bool,
    /// Current throughput.
    pub rates: Sample,
    /// Bytes received from peers, the cache and servers since the node started, as in `/metrics`.
    pub received_bytes: u64,
    /// Bytes sent since velod started.
    pub sent_bytes: u64,
    /// Node id.
    pub node: String,
    /// Node name.
    pub name: String,
    /// Zone of the node.
    pub zone: String,
    /// Version of Velo.
    pub version: String,
    /// Lookup statistics, nearest tier first.
    #[serde(default)]
    pub tiers: Vec<TierStats>,
    /// Number of members that are up.
    pub members_up: u64,
    /// Number of members that have not left.
    pub members: u64,
    /// Disk usage of the store.
    pub store_used_bytes: u64,
    /// Space that running transfers and puts have reserved in it.
    #[serde(default)]
    pub store_reserved_bytes: u64,
    /// Free space in the store.
    pub store_free_bytes: u64,
    /// Active and recently finished transfers.
    pub transfers: Vec<Transfer>,
    /// Peers with a session.
    pub links: Vec<Link>,
    /// Current problems, most severe first.
    pub problems: Vec<Problem>,
}

/// The kind of a transfer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum TransferKind {
    /// This node fetches content.
    #[default]
    Job,
    /// This node fetches a URL.
    Import,
    /// An HTTP client reads from this node.
    Download,
    /// An HTTP client writes to this node.
    Upload,
}

/// The record of a transfer.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct Transfer {
    /// The time of its start, which is unique. For a job, it is the id.
    pub job: u64,
    /// The name or URL that the caller gave, else a name of the content, else its id.
    pub what: String,
    /// `running`, `waiting`, `complete`, `cancelled` or `failed`.
    pub state: JobPhase,
    /// Cause of the failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Total size known so far.
    pub total_bytes: u64,
    /// Verified bytes on this node.
    pub done_bytes: u64,
    /// Current rate.
    pub bytes_per_s: u64,
    /// Estimated remaining time, while the transfer makes progress.
    pub left_s: Option<u64>,
    /// Time since the transfer started.
    pub elapsed_ms: u64,
    /// Number of nodes that sent data.
    pub sources: u64,
    /// Bytes received over the network.
    #[serde(default)]
    pub received_bytes: u64,
    /// Names of up to 8 sources, largest contribution first.
    #[serde(default)]
    pub from: Vec<String>,
    /// Its kind.
    #[serde(default)]
    pub kind: TransferKind,
    /// The token or user that has asked for it. A policy has none.
    #[serde(default)]
    pub caller: Option<String>,
    /// The bytes from each source in `from`.
    #[serde(default)]
    pub from_bytes: Vec<u64>,
    /// The number of requests to a server that were repeated, and of damaged pieces.
    #[serde(default)]
    pub retries: u64,
    /// Its present limit, or its main one if it has ended.
    #[serde(default)]
    pub cause: Option<crate::Cause>,
    /// All its limits, the longest first.
    #[serde(default)]
    pub causes: Vec<crate::CauseTime>,
}

/// Traffic between this node and a peer.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Link {
    /// Node id of the peer.
    pub node: String,
    /// Fabric used to read from the peer.
    pub fabric: String,
    /// Bytes received per second.
    pub received: u64,
    /// Bytes sent per second.
    pub sent: u64,
    /// Round-trip time, on packet fabrics only.
    pub rtt_us: Option<u64>,
    /// Lost segments per million.
    pub loss_ppm: Option<u64>,
}

/// Summary of a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MemberSummary {
    /// Node id.
    pub node: String,
    /// Node name.
    pub name: String,
    /// Zone of the node.
    pub zone: String,
    /// `alive`, `left`, `down` or `unknown`.
    pub state: PeerState,
    /// Whether this is the local node.
    pub this: bool,
}
