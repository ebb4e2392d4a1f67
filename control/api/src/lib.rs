//! Types and client of the HTTP API. Callers use this crate so that they need not depend on the server.
//!
//! Ids are encoded as text (`blob:<64 hex>`, `tree:<64 hex>`), node ids as 64 hexadecimal digits, and times
//! as milliseconds since the Unix epoch. All requests except health checks need
//! `Authorization: Bearer <run/token>`.
//!
//! | method and path | body → answer |
//! |---|---|
//! | `GET /v1/status` | → [`StatusView`] |
//! | `GET /v1/peers` | → `[`[`PeerView`]`]` |
//! | `GET /v1/refs[?prefix=BEGINNING][&history=true]` | → `[`[`RefView`]`]`, without history unless asked for |
//! | `GET /v1/refs/NAME` | → [`RefView`], with history |
//! | `PUT /v1/refs/NAME` | [`RefPut`] → [`RefView`] |
//! | `DELETE /v1/refs/NAME[?expect=VERSION]` | → [`RefView`] (as it was) |
//! | `GET /v1/resolve?what=ID\|PREFIX\|REF` | → [`Resolved`] |
//! | `GET /v1/where?id=ID[&id=ID…]` | → `[`[`Holders`]`]` |
//! | `GET /v1/tiers?what=ID\|PREFIX\|REF` | → [`TiersView`] |
//! | `POST /v1/pull` | [`PullRequest`] → [`PullReply`] |
//! | `POST /v1/lookup` | [`PullRequest`] → [`LookupReply`]: asks the tiers for a job that the caller will begin on velod |
//! | `POST /v1/sources` | [`SourcesRequest`] → [`SourcesReply`]: control goes on feeding a job that the caller began on velod |
//! | `GET /v1/jobs`, `GET /v1/jobs/ID` | → `[`[`JobView`]`]`, [`JobView`] |
//! | `DELETE /v1/jobs/ID` | → [`JobView`] |
//! | `GET /v1/jobs/ID/events[?every_ms=N]` | server-sent events `progress`, each a [`JobView`]; the last one's state has ended |
//! | `POST /v1/imports` | [`ImportRequest`] → [`ImportView`]: brings what a URL names here |
//! | `GET /v1/imports/N`, `DELETE /v1/imports/N` | → [`ImportView`] |
//! | `GET /v1/imports/N/snapshot` | → [`SnapshotView`], of what came from the hub of Hugging Face |
//! | `POST /v1/warm` | [`WarmRequest`] → [`WarmView`]: brings something to nodes ahead of time |
//! | `GET /v1/warm/N`, `DELETE /v1/warm/N` | → [`WarmView`] |
//! | `GET /v1/live` | server-sent events; see [`live`](self::Moment) |
//! | `GET /v1/clocks` | → [`ClocksView`] |
//! | `POST /v1/trial` | [`SpeedTestRequest`] → [`SpeedTestReply`] |
//! | `POST /v1/drain` | [`Drain`] → [`Drain`] |
//! | `POST /v1/origin/put` | [`OriginPut`] → [`OriginPutReply`] |
//! | `GET /v1/replication[?id=ID]` | → `[`[`ReplicationView`]`]` |
//! | `PUT /v1/replication/ID` | [`ReplicationPut`] → [`ReplicationView`] |
//! | `DELETE /v1/replication/ID` | → [`ReplicationView`] (as it was) |
//! | `GET /v1/repositories`, `GET /v1/repositories/NAME` | → `[`[`RepositoryView`]`]`, [`RepositoryView`] |
//! | `PUT /v1/repositories/NAME` | [`RepositoryPut`] → [`RepositoryView`] |
//! | `DELETE /v1/repositories/NAME` | → [`RepositoryView`] (as it was) |
//! | `POST /v1/repositories/NAME` | [`RepositoryAction`] → [`RepositoryDone`] |
//! | `POST /v1/cluster/token` | [`TokenRequest`] → [`TokenReply`] (on a node that holds the authority) |
//! | `POST /v1/cluster/revoke` | [`RevokeRequest`] → [`RevokeReply`] (on a node that holds the authority) |
//! | `POST /v1/cluster/authority` | [`HolderRequest`] → [`HolderReply`]: another member holds the authority, too |
//! | `DELETE /v1/cluster/authority` | → [`HolderReply`]: this node no longer holds the authority |
//! | `GET /v1/blobs/ID`, `GET /v1/trees/ID`, `GET /v1/trees/ID/PATH` | bytes, with `Range`; a tree alone gives its [`TreeView`] |
//!
//! A response whose status is not 2xx carries an [`ErrorBody`].

mod cluster;
mod filter;
mod live;
mod redact;
mod repositories;
mod snapshot;
mod tree;
mod warm;

use serde::{Deserialize, Serialize};
pub use velo_socket::Priority;

pub use cluster::*;
pub use filter::*;
pub use live::*;
pub use redact::*;
pub use repositories::*;
pub use snapshot::*;
pub use tree::*;
pub use warm::*;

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
    /// Address of the S3 endpoint, if enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub s3: Option<std::net::SocketAddr>,
    /// Address of the Git endpoint, if enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub git: Option<std::net::SocketAddr>,
}

/// Body of a response whose status is not 2xx.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ErrorBody {
    /// The error.
    pub error: ErrorView,
}

/// An error with its code and message.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ErrorView {
    /// For programs: `not_found`, `ambiguous`, `invalid`, `conflict`, `denied`, `unreachable`, `timed_out`, `limit`,
    /// `full`, `mismatch`, `in_use`, `unavailable`, `cancelled`, `io`.
    pub code: String,
    /// Human-readable cause and remedy.
    pub message: String,
}

/// Response of `GET /v1/status`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StatusView {
    /// Whether the node is drained and starts no transfers (`velo drain`).
    #[serde(default)]
    pub drained: bool,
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
#[derive(Debug, Clone, Serialize, Deserialize)]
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

/// A member of the cluster as this node sees it.
#[derive(Debug, Clone, Serialize, Deserialize)]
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
    /// `alive`, `suspect`, `down`, `left` or `revoked`.
    pub state: String,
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
    /// Its version of Velo.
    pub version: String,
    /// Time at which its membership record was signed.
    pub updated_ms: u64,
}

/// Temporary exclusion of a member as a source.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Quarantine {
    /// Human-readable reason.
    pub reason: String,
    /// Remaining duration.
    pub left_ms: u64,
    /// Number of recent quarantines, including this one. Each lasts longer than the previous one.
    pub times: u32,
}

/// A name and its target.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RefView {
    /// The name.
    pub name: String,
    /// Current target.
    pub id: String,
    /// Incremented by every change.
    pub version: u64,
    /// Id of the node that applies changes to the name.
    pub writer: String,
    /// That node's name, if known.
    pub writer_name: String,
    /// Time of the last change.
    pub updated_ms: u64,
    /// Up to 10 versions, newest first, including the current one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<RefPast>,
    /// A concurrent creation of the same name that lost the conflict, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_to_this: Option<RefLost>,
}

/// One version in the history of a name.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RefPast {
    /// Target of this version.
    pub id: String,
    /// Version number.
    pub version: u64,
    /// Time of the change.
    pub updated_ms: u64,
}

/// The losing side of two concurrent creations of a name.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RefLost {
    /// Target id.
    pub id: String,
    /// Id of the creating node.
    pub writer: String,
    /// Creation time.
    pub created_ms: u64,
}

/// Request of `PUT /v1/refs/NAME`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RefPut {
    /// New target: a full id with its kind.
    pub id: String,
    /// Required current version, or 0 if the name must not exist. If absent, the update is unconditional.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expect: Option<u64>,
}

/// Response of `GET /v1/resolve`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Resolved {
    /// Full id with its kind.
    pub id: String,
    /// The name, if the query was one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// That name's version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
}

/// The holders of an id.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Holders {
    /// The requested id.
    pub id: String,
    /// The members that have all or part of it.
    pub holders: Vec<Holder>,
    /// Members that did not respond in time.
    pub silent: Vec<String>,
    /// Whether the origin has the content. Absent if no origin is configured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<bool>,
}

/// Lookup results of all tiers for an id, in lookup order.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TiersView {
    /// The id.
    pub id: String,
    /// L1 to L4.
    pub tiers: Vec<TierView>,
}

/// Lookup result of one tier.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TierView {
    /// `L1` this host, `L2` the datacentre's cache, `L3` the members, `L4` the origin.
    pub tier: String,
    /// `has`, `part`, `lacks`, `down` (no response) or `none` (not configured).
    pub state: String,
    /// Duration of the lookup in microseconds.
    pub micros: u64,
    /// The holders, or an error message.
    pub detail: String,
}

/// A member that has all or part of an object.
#[derive(Debug, Clone, Serialize, Deserialize)]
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

/// Request of `POST /v1/pull`. A waiting job is cancelled after an hour without a request for its state,
/// events or sources.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PullRequest {
    /// Ids, prefixes or names.
    pub what: Vec<String>,
    /// Fetches only the file tables of trees.
    #[serde(default)]
    pub tables_only: bool,
    /// `interactive`, `normal` or `background`.
    #[serde(default)]
    pub priority: Priority,
}

/// Response of `POST /v1/pull`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PullReply {
    /// The job on velod.
    pub job: u64,
    /// Resolved ids, in request order.
    pub ids: Vec<String>,
}

/// Response of `POST /v1/lookup`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct LookupReply {
    /// The first nodes found that have or are fetching part of the content.
    pub sources: Vec<String>,
    /// Smallest size that the sources report for the first item. It is unverified.
    pub size_bytes: Option<u64>,
}

/// Request of `POST /v1/sources`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SourcesRequest {
    /// A job that the caller started on velod.
    pub job: u64,
}

/// The sources added so far. velo-control keeps adding sources until the job ends.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SourcesReply {
    /// Node ids.
    pub sources: Vec<String>,
}

/// Status of a transfer job.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct JobView {
    /// Job id.
    pub job: u64,
    /// Ids of the requested objects.
    pub roots: Vec<String>,
    /// `running`, `waiting`, `complete`, `cancelled` or `failed`.
    pub state: String,
    /// Cause of the failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<ErrorView>,
    /// Total size known so far.
    pub total_bytes: u64,
    /// Verified bytes on this node.
    pub done_bytes: u64,
    /// Bytes that this job received.
    pub received_bytes: u64,
    /// Received pieces that failed verification.
    pub bad_pieces: u64,
    /// Verified pieces that were received twice.
    pub duplicate_pieces: u64,
    /// Time since the job started.
    pub elapsed_ms: u64,
    /// Bytes from each source.
    pub sources: Vec<JobSource>,
    /// Some of the blobs that are not complete.
    pub missing: Vec<String>,
    /// Outcome for each source, if the job is waiting or ended while waiting.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tried: Vec<JobTried>,
}

/// Outcome of trying one source.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct JobTried {
    /// Node id.
    pub node: String,
    /// Node name, if known.
    pub name: String,
    /// Human-readable reason why the source delivers no more data.
    pub outcome: String,
}

/// Contribution of one source to a job.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct JobSource {
    /// Node id.
    pub node: String,
    /// Node name, if known.
    pub name: String,
    /// Content bytes received.
    pub bytes: u64,
}

/// Request of `POST /v1/imports`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImportRequest {
    /// `s3://…`, `https://…` or `hf://…`.
    pub url: String,
    /// Hub for `hf://` URLs. Defaults to the configured hub.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hub: Option<String>,
    /// A bearer token for the hub or the server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// Files to import from a directory. Defaults to all.
    #[serde(default, skip_serializing_if = "PathFilter::is_empty")]
    pub filter: PathFilter,
}

/// Status of an import. An import that is not polled for a minute is cancelled.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ImportView {
    /// Import id.
    pub import: u64,
    /// Source URL.
    pub url: String,
    /// `running`, `complete` or `failed`.
    pub state: String,
    /// Id of the content, once it is complete on this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Cause of the failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<ErrorView>,
    /// Number of files known so far.
    pub files: u64,
    /// Number of complete files.
    pub files_done: u64,
    /// Total size.
    pub total_bytes: u64,
    /// Bytes read from the source or received from peers.
    pub done_bytes: u64,
    /// Human-readable cause of a stall, such as a busy server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting: Option<String>,
    /// Files that are not part of `id` because they could not be read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left_out: Vec<LeftOut>,
    /// Messages for the user about the import.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// A file that an import could not read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeftOut {
    /// File name at the origin.
    pub name: String,
    /// Error message of the origin.
    pub why: String,
}

/// Request of `POST /v1/origin/put`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OriginPut {
    /// An id (or a name) that is complete on this node.
    pub id: String,
}

/// Result of an upload to the origin.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct OriginPutReply {
    /// Id of the uploaded content.
    pub id: String,
    /// Blobs written.
    pub written: u64,
    /// Bytes written.
    pub bytes: u64,
    /// Blobs that the origin had already.
    pub present: u64,
}

/// Request of `PUT /v1/replication/ID`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicationPut {
    /// Total number of copies. The sum of `zones` applies if it is larger.
    #[serde(default)]
    pub copies: u16,
    /// Minimum number of copies by zone.
    #[serde(default)]
    pub zones: std::collections::BTreeMap<String, u16>,
}

/// A replication policy and its status.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ReplicationView {
    /// Id of the replicated content.
    pub id: String,
    /// Required number of copies.
    pub desired: u16,
    /// Minimum number of copies by zone.
    pub zones: std::collections::BTreeMap<String, u16>,
    /// Complete copies on their assigned nodes. Absent if the node responsible for the policy has not checked
    /// yet or does not respond.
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
