//! The response of `GET /v1/overview`: the state of the whole cluster, for the live page and `velo top`.
//!
//! Each node describes itself as an [`Overview`], and `merge.rs` combines them. Nodes exchange these types as
//! JSON, so that later releases can add fields. Rates are in bytes per second.

mod merge;

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{OverviewState, Severity};

/// The state of a set of nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Overview {
    /// Time of the collection.
    pub at_ms: u64,
    /// The total receive rates from peers, caches and servers, at intervals of two seconds, newest first.
    pub throughput: Vec<[u64; 3]>,
    /// The members that have not left.
    pub nodes: Vec<NodeOverview>,
    /// The traffic within and between zones.
    pub traffic: Vec<ZoneTraffic>,
    /// Followed names, and content that nodes have fetched in the last hour. Unfinished ones are first.
    pub rollouts: Vec<RolloutProgress>,
    /// Policies that lack copies.
    pub policies: Vec<PolicyLag>,
    /// Repositories with replicas that lack updates, the longest lag first.
    pub repositories: Vec<RepositoryLag>,
    /// Problems, most severe first.
    pub problems: Vec<SharedProblem>,
    /// The lists above from which entries were dropped because of their length.
    pub truncated: BTreeSet<String>,
    /// Between nodes only: the short ids of the nodes that `velo warm` has asked for each content, and that lack it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub requested: BTreeMap<String, BTreeSet<String>>,
}

/// The figures of one member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodeOverview {
    /// Node id.
    pub node: String,
    /// Node name.
    pub name: String,
    /// Zone of the node.
    pub zone: String,
    /// Version of Velo.
    pub version: String,
    /// `alive`, or the reason for missing figures: `down`, `unreachable` or `unsupported`.
    pub state: OverviewState,
    /// Receive rate from all tiers.
    pub received: u64,
    /// Send rate.
    pub sent: u64,
    /// Disk usage of the store.
    pub store_used_bytes: u64,
    /// Space that running transfers and puts have reserved in it.
    pub store_reserved_bytes: u64,
    /// Free space in the store.
    pub store_free_bytes: u64,
}

/// One direction of the traffic between two zones.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ZoneTraffic {
    /// The sending zone.
    pub from: String,
    /// The receiving zone.
    pub to: String,
    /// The rate over the last ten seconds.
    pub bytes_per_s: u64,
    /// The lowest limit that a node has configured for this direction.
    pub limit_bytes_per_s: Option<u64>,
    /// The shortest round-trip time, if one is measured.
    pub rtt_us: Option<u64>,
}

/// The progress of one content on all nodes that fetch it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RolloutProgress {
    /// Id of the content, or its URL.
    pub id: String,
    /// Its name or URL, if it has one.
    pub name: Option<String>,
    /// Whether a policy follows the name.
    pub followed: bool,
    /// Number of nodes that take part.
    pub nodes: u64,
    /// Number of nodes that have finished.
    pub complete: u64,
    /// Number of nodes that have failed or cannot be queried.
    pub failed: u64,
    /// The largest size that a node knows.
    pub size_bytes: u64,
    /// The sum of each node's progress, in thousandths.
    pub done_permille: u64,
    /// Total current rate.
    pub bytes_per_s: u64,
    /// The longest estimate of a node's remaining time.
    pub left_s: Option<u64>,
    /// Time since a transfer was last active, if there was one in the last hour.
    pub idle_s: Option<u64>,
    /// Content bytes that came from other nodes.
    pub received_bytes: u64,
    /// The part of `received_bytes` that the receivers sent to each other, instead of the first holders.
    pub saved_by_peers_bytes: u64,
    /// Bytes built from deltas, less the bytes fetched for them.
    pub saved_by_deltas_bytes: u64,
    /// The estimated part of `received_bytes` that coding kept off the wire.
    pub saved_by_coding_bytes: u64,
    /// The unfinished nodes with the least progress. Failed nodes are first.
    pub slowest: Vec<Straggler>,
    /// A sentence with the error of the failed nodes. Without one, it says what limits the slowest node, and what to change.
    pub summary: Option<String>,
    /// The cause on the slowest node.
    pub cause: Option<crate::Cause>,
    /// The course on each node, the slowest first. Only the first four rollouts have all of them.
    pub timelines: Vec<crate::Timeline>,
    /// Between nodes only: bytes by the short id of the largest sources.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub sources: BTreeMap<String, u64>,
    /// Between nodes only: the short ids of the nodes that received bytes.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub receivers: BTreeSet<String>,
}

/// A node that has not finished a rollout.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Straggler {
    /// Node name.
    pub name: String,
    /// Zone of the node.
    pub zone: String,
    /// Progress in thousandths.
    pub done_permille: u64,
    /// Current rate.
    pub bytes_per_s: u64,
    /// Whether it has failed or cannot be queried.
    pub failed: bool,
    /// Its bottleneck, or the cause of its failure, for display.
    pub reason: String,
}

/// A policy that lacks copies.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PolicyLag {
    /// Id of the content.
    pub id: String,
    /// Its name, if it has one.
    pub name: Option<String>,
    /// Required number of copies.
    pub desired: u16,
    /// Complete copies.
    pub present: u16,
    /// Copies in progress.
    pub moving: u16,
    /// The reasons for missing copies, for display.
    pub deficit: Vec<String>,
}

/// A repository with replicas that lack updates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RepositoryLag {
    /// Name of the repository.
    pub name: String,
    /// The largest number of missing updates.
    pub behind_updates: u64,
    /// The longest lag.
    pub behind_ms: u64,
    /// The replicas that are behind.
    pub nodes: NodeList,
}

/// A problem that one or more nodes report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SharedProblem {
    /// Severity.
    pub severity: Severity,
    /// Description and remedy, with the figures of the first listed node.
    pub text: String,
    /// The reporting nodes.
    pub nodes: NodeList,
}

/// A number of nodes, with the names of the first few.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodeList {
    /// Number of nodes.
    pub count: u64,
    /// Some of their names, sorted.
    pub names: Vec<String>,
}

impl NodeList {
    /// Returns a list of one node.
    pub fn of(name: &str) -> Self {
        Self { count: 1, names: vec![name.to_owned()] }
    }
}
