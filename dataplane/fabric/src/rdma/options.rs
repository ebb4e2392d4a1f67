//! The input and output types of the RDMA fabric: options, new paths and counters.

use std::time::Duration;

use velo_object::NodeId;

use super::limits;
use super::verbs::QueuePair;
use crate::counters::counters;
use crate::pool::BUFFER_BYTES;
use crate::{FabricCounters, PathId};

counters! {
    /// Monotonic counters of an RDMA fabric, in addition to those of every fabric.
    RdmaCounters {
        ..fabric: FabricCounters,
        /// Messages received.
        messages_in,
        /// Leases granted to peers.
        leases_granted,
        /// Leases revoked.
        leases_revoked,
        /// Leases that expired before the peer ended them.
        leases_expired,
        /// Revocations that the device did not confirm in time, which closed their paths.
        revocations_late,
        /// Leases from peers that expired before the READ completed.
        leases_ran_out,
    }
}

/// Options of an [`Rdma`](super::Rdma) fabric.
#[derive(Debug, Clone, Copy)]
pub struct RdmaOptions {
    /// Timeout for progress of outstanding reads, and for the revocation of a lease.
    pub stall_timeout: Duration,
    /// Duration of a lease, capped at [`limits::LEASE_MAX`].
    pub lease: Duration,
    /// Maximum memory leased to one peer, over all its paths on this fabric.
    pub max_leased_bytes: u64,
}

impl Default for RdmaOptions {
    fn default() -> Self {
        Self {
            stall_timeout: Duration::from_secs(5),
            lease: limits::LEASE,
            max_leased_bytes: (limits::READS_PER_PATH * BUFFER_BYTES) as u64,
        }
    }
}

/// A path to be added: its queue pair is connected.
#[derive(Debug, Clone, Copy)]
pub struct NewPath {
    /// An unused id.
    pub id: PathId,
    /// The remote node.
    pub peer: NodeId,
    /// The queue pair, of which the fabric takes ownership.
    pub qp: QueuePair,
    /// Whether this side sends the first HELLO. It must be the side that connected last, because an
    /// unconnected queue pair drops messages.
    pub is_initiator: bool,
}

/// An error while adding a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AddPathError {
    /// The id is in use.
    #[error("path {0} exists")]
    Exists(PathId),
    /// The fabric has too many paths.
    #[error("a worker has at most {} paths", limits::PATHS)]
    TooMany,
    /// The device has failed.
    #[error("the device has failed and accepts no new paths")]
    DeviceFailed,
}
