//! The events of `GET /v1/live`, which the live page and `velo top` show.
//!
//! A stream begins with one event `history` (`[`[`Sample`]`]`, the last hour). The event `members` (`[`[`MemberNow`]`]`) follows whenever the
//! state of a member changes, and `now` ([`Moment`]) every two seconds.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Bytes per second of content over all peers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    /// When it was taken.
    pub at_ms: u64,
    /// Received, by fabric; those that carry nothing are left out.
    pub received: BTreeMap<String, u64>,
    /// Sent, likewise.
    pub sent: BTreeMap<String, u64>,
    /// Read from the cache of the datacentre.
    #[serde(default)]
    pub cache: u64,
    /// Read from the origin.
    pub origin: u64,
}

/// What came of asking one tier in the last 15 minutes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TierNow {
    /// `l1` (this host), `l2` (the cache), `l3` (the members) or `l4` (the origin).
    pub tier: String,
    /// Lookups that found something.
    pub hits: u64,
    /// Those that found nothing.
    pub misses: u64,
}

/// Everything that changes while one looks.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Moment {
    /// Whether velod answered now and the time before. Otherwise nothing is known of what moves: no rate and no transfer says nothing.
    pub measured: bool,
    /// How fast it goes.
    pub rates: Sample,
    /// The same since velod began, in bytes, as `/metrics` has them.
    pub received_bytes: u64,
    /// Likewise.
    pub sent_bytes: u64,
    /// Who tells this.
    pub node: String,
    /// Its name.
    pub name: String,
    /// Its zone.
    pub zone: String,
    /// Its version of Velo.
    pub version: String,
    /// How often each tier had what it was asked for, the nearest first.
    #[serde(default)]
    pub tiers: Vec<TierNow>,
    /// Members that answer, and all that have not left.
    pub members_up: u64,
    /// Likewise.
    pub members: u64,
    /// What the store takes on its disk.
    pub store_used_bytes: u64,
    /// What it can still take.
    pub store_free_bytes: u64,
    /// Transfers that go on, and the last ones that ended.
    pub transfers: Vec<Transfer>,
    /// Peers with a session.
    pub links: Vec<Link>,
    /// What the operator should know, the worst first.
    pub problems: Vec<Problem>,
}

/// A transfer to this node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Transfer {
    /// Its job.
    pub job: u64,
    /// What it brings: its name, else the URL that it was imported from, else its id.
    pub what: String,
    /// `running`, `waiting`, `complete`, `cancelled` or `failed`.
    pub state: String,
    /// Why it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Bytes in all, as far as is known.
    pub total_bytes: u64,
    /// Bytes that are here and verified.
    pub done_bytes: u64,
    /// How fast it goes now.
    pub bytes_per_s: u64,
    /// How long the rest takes at this pace, if it goes on.
    pub left_s: Option<u64>,
    /// Since it began.
    pub elapsed_ms: u64,
    /// Nodes that something came from.
    pub sources: u64,
    /// Bytes that came over the network.
    #[serde(default)]
    pub received_bytes: u64,
    /// The names of the nodes that sent most, at most 8, the first of them first.
    #[serde(default)]
    pub from: Vec<String>,
}

/// What flows between this node and a peer.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Link {
    /// The peer.
    pub node: String,
    /// What carries what is read from it.
    pub fabric: String,
    /// Bytes per second from it.
    pub received: u64,
    /// Bytes per second to it.
    pub sent: u64,
    /// The round trip in microseconds, where packets carry it.
    pub rtt_us: Option<u64>,
    /// How many of a million segments are lost.
    pub loss_ppm: Option<u64>,
}

/// A member, in short.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberNow {
    /// Its key.
    pub node: String,
    /// Its name.
    pub name: String,
    /// Its zone.
    pub zone: String,
    /// `alive`, `left`, `down` or `unknown`.
    pub state: String,
    /// Whether it is this node.
    pub this: bool,
}

/// To `POST /v1/drain`, and its answer.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Drain {
    /// Whether the node is to begin no transfers and is named to nobody as a source.
    pub drained: bool,
}

/// Something that is not as it should be.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Problem {
    /// How bad it is.
    pub severity: Severity,
    /// What it is and what to do.
    pub text: String,
}

/// How bad something is; the worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Something does not work.
    Error,
    /// It works, but worse than it could, or not for long.
    Warning,
    /// Worth knowing.
    Note,
}

/// To `POST /v1/trial`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SpeedTestRequest {
    /// The member that is to make content: its id, the beginning of it, or its name.
    pub node: String,
    /// How many contents, 1000 at most.
    pub count: u32,
    /// The size of each; 4 GiB at most for all of them.
    pub size_bytes: u64,
}

/// Content that only one member has, for two minutes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SpeedTestReply {
    /// The member.
    pub node: String,
    /// The contents.
    pub blobs: Vec<String>,
}

/// To `GET /v1/clocks`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ClocksView {
    /// Those of the members that answered.
    pub clocks: Vec<ClockView>,
}

/// A member's clock.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ClockView {
    /// The member.
    pub node: String,
    /// Its name.
    pub name: String,
    /// How far it is ahead of this node's.
    pub ahead_ms: i64,
}
