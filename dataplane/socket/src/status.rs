//! What velod tells of itself.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use velo_object::NodeId;

/// Counters and state of velod.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Monotonic counters by Prometheus name without the `velo_` prefix, labels as in the exposition format
    /// (`fabric_received_bytes_total{fabric="tcp"}`).
    pub counters: Vec<(String, u64)>,
    /// Values that go up and down, named likewise.
    pub gauges: Vec<(String, u64)>,
    /// Sessions: node, address, since when (ms), fabric in use, bytes received, bytes sent.
    pub sessions: Vec<SessionStatus>,
    /// One line for each worker: core (if pinned), NUMA node, poll mode.
    pub workers: Vec<String>,
    /// What the operator should know, in words (a fall back, a full disk, pinning that is off).
    pub notes: Vec<String>,
    /// Nodes from which nothing is read for a while.
    pub quarantined: Vec<Quarantined>,
}

/// A node from which nothing is read for a while.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quarantined {
    /// Which.
    pub node: NodeId,
    /// Why, for people.
    pub reason: String,
    /// For how long from now.
    pub left_ms: u64,
    /// How often it has been lately, this time included: each time is longer.
    pub times: u32,
}

/// A session with a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionStatus {
    /// The peer.
    pub node: NodeId,
    /// Its address.
    pub address: SocketAddr,
    /// How long it has been up.
    pub up_ms: u64,
    /// What carries what is read from it: `tcp`, `udp`, `xdp` or `dpdk`.
    pub fabric: String,
    /// The round trip on a path to it in microseconds, where packets carry it.
    pub rtt_us: Option<u64>,
    /// How many of a million segments were lost there.
    pub loss_ppm: Option<u64>,
    /// Content bytes received from it.
    pub received_bytes: u64,
    /// Content bytes sent to it.
    pub sent_bytes: u64,
    /// Pieces from it that did not verify.
    pub bad_pieces: u64,
}

/// A file outside the store that holds a blob.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Location {
    /// The path as velod sees it, for display.
    pub path: String,
    /// Whether the file can be read now.
    pub available: bool,
}
