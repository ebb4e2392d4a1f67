//! The input and output types of an endpoint: options, new paths, events and counters.

use std::net::SocketAddr;
use std::time::Duration;

use velo_object::NodeId;

use super::seal::PathKeys;
use super::{LoadRequest, RequestId};
use crate::counters::counters;
use crate::packet::limits;
use crate::{Completion, FabricCounters, PathId};

/// Options of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EndpointOptions {
    /// A path with outstanding reads is closed after this time without progress.
    pub stall_timeout: Duration,
    /// The host's receive rate, including network headers. All paths together are paced slightly below it. If
    /// it is `None`, only the window of each path limits its sender.
    pub line_rate_bytes_per_s: Option<u64>,
    /// Number of endpoints that share the line rate equally.
    pub line_shares: u32,
    /// Whether the port is lossless. This disables pacing and congestion control.
    pub lossless: bool,
    /// Whether payloads on trusted paths need no checksum: see
    /// [`PortCaps::checksums`](crate::packet::port::PortCaps::checksums).
    pub checksums: bool,
    /// The largest datagram that the port carries.
    pub datagram_max_bytes: usize,
    /// Maximum congestion window of a path.
    pub window_max_bytes: u64,
    /// The target queueing delay. A higher value fills fast or jittery paths better, and a lower one delays
    /// other traffic less.
    pub queue_target: Duration,
    /// The seed for nonces in simulations. [`Packet`](crate::packet::PacketFabric) uses a random key instead.
    pub seed: u64,
}

impl Default for EndpointOptions {
    fn default() -> Self {
        Self {
            stall_timeout: Duration::from_secs(2),
            line_rate_bytes_per_s: None,
            line_shares: 1,
            lossless: false,
            checksums: false,
            datagram_max_bytes: 1_472,
            window_max_bytes: limits::WINDOW_MAX_BYTES,
            queue_target: Duration::from_millis(2),
            seed: 0,
        }
    }
}

/// A path to be added.
#[derive(Debug)]
pub struct NewPath {
    /// An unused id, which identifies the path in events.
    pub id: PathId,
    /// The remote node.
    pub peer: NodeId,
    /// The last known address of the peer.
    pub remote: SocketAddr,
    /// The keys and the wire numbers of both sides. The local number must be unused.
    pub keys: PathKeys,
    /// The largest datagram that the peer's port carries.
    pub datagram_max_bytes: usize,
}

/// An error while adding a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AddPathError {
    /// The id is in use.
    #[error("path {0} exists already")]
    Exists(PathId),
    /// The number on the wire is in use.
    #[error("path number {0:#x} is already in use")]
    NumberInUse(u32),
    /// The endpoint has too many paths.
    #[error("the limit of {0} paths is reached")]
    TooMany(usize),
    /// The maximum datagram size is below the minimum of the protocol.
    #[error("the maximum datagram size of {0} bytes is below the protocol minimum")]
    DatagramTooSmall(usize),
}

/// An event of an endpoint.
#[derive(Debug)]
pub enum Event {
    /// A read has completed or a path was closed.
    Completion(Completion),
    /// A peer requests a range.
    Request(LoadRequest),
    /// A request is finished, with or without a response. Follows exactly once for every [`Event::Request`].
    Release {
        /// The request.
        id: RequestId,
        /// The requesting node.
        peer: NodeId,
        /// Bytes of content sent for the request.
        sent_bytes: u64,
    },
    /// The path has carried datagrams in both directions. Reported once.
    Proven {
        /// The path.
        path: PathId,
    },
}

/// The state and statistics of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathInfo {
    /// The address of the peer.
    pub remote: SocketAddr,
    /// Whether the path has carried datagrams in both directions.
    pub proven: bool,
    /// The largest datagram size that a probe has confirmed.
    pub datagram_bytes: usize,
    /// The smoothed round trip.
    pub rtt: Duration,
    /// The recent minimum RTT.
    pub rtt_min: Duration,
    /// The congestion window.
    pub window_bytes: u64,
    /// Granted bytes that have not arrived.
    pub inflight_bytes: u64,
    /// The delivery rate of the last round.
    pub rate_bytes_per_s: u64,
    /// Segments that arrived.
    pub segments_arrived: u64,
    /// Segments that were declared lost.
    pub segments_lost: u64,
    /// The reordering threshold of loss detection.
    pub reordering_packets: u64,
}

counters! {
    /// Monotonic counters of an endpoint, in addition to those of every fabric.
    EndpointCounters {
        ..fabric: FabricCounters,
        /// Datagrams that arrived from peers.
        datagrams_in,
        /// Datagrams sent.
        datagrams_out,
        /// Datagrams with an invalid header or an unknown path.
        unknown,
        /// Datagrams that failed authentication or an integrity check.
        rejected,
        /// Datagrams that were duplicates or older than the replay window.
        replayed,
        /// Segments that were declared lost.
        segments_lost,
        /// Segments that arrived twice, or after they were declared lost.
        segments_spurious,
        /// Segments that arrived after their read had ended.
        segments_late,
        /// Expirations of the tail loss timer.
        tail_timeouts,
        /// Reductions of a congestion window.
        window_cuts,
        /// Datagrams with an ECN congestion mark.
        congestion_marks,
        /// Grants that were dropped because the queue was full.
        grants_dropped,
        /// Times that the MTU of a path decreased.
        black_holes,
        /// Times that a peer has moved to another address.
        moves,
    }
}
