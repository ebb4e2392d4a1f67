//! The status that velod reports.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use velo_object::NodeId;

/// Counters and state of velod.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Monotonic counters by Prometheus name without the `velo_` prefix, labels as in the exposition format
    /// (`fabric_received_bytes_total{fabric="tcp"}`).
    pub counters: Vec<(String, u64)>,
    /// Gauges, named like the counters.
    pub gauges: Vec<(String, u64)>,
    /// The open sessions.
    pub sessions: Vec<SessionStatus>,
    /// One line for each worker: core (if pinned), NUMA node, poll mode.
    pub workers: Vec<String>,
    /// Notices for the operator, such as a fabric fallback or a full disk.
    pub notes: Vec<String>,
    /// Peers that are temporarily excluded as sources.
    pub quarantined: Vec<Quarantined>,
}

/// A peer that is temporarily excluded as a source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quarantined {
    /// The node.
    pub node: NodeId,
    /// The reason, for display.
    pub reason: String,
    /// The remaining time.
    pub left_ms: u64,
    /// Number of recent quarantines, including this one. Each lasts longer than the last.
    pub times: u32,
}

/// A session with a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionStatus {
    /// The peer.
    pub node: NodeId,
    /// Its address.
    pub address: SocketAddr,
    /// Age of the session.
    pub up_ms: u64,
    /// The fabric that carries reads from this peer.
    pub fabric: String,
    /// Round-trip time, on a packet fabric.
    pub rtt_us: Option<u64>,
    /// Lost segments per million, on a packet fabric.
    pub loss_ppm: Option<u64>,
    /// Content bytes received from it.
    pub received_bytes: u64,
    /// Content bytes sent to it.
    pub sent_bytes: u64,
    /// Received pieces that failed verification.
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
