//! The input and output types of the RDMA fabric: options, new paths and counters.

use std::time::Duration;

use velo_object::NodeId;

use super::limits;
use super::verbs::QueuePair;
use crate::counters::counters;
use crate::pool::BUFFER_BYTES;
use crate::{FabricCounters, PathId};

counters! {
    /// Plain counters of one RDMA fabric, besides those that every fabric has; they only grow.
    RdmaCounters {
        ..fabric: FabricCounters,
        /// Messages that came.
        messages_in,
        /// Loans made to peers.
        leases_granted,
        /// Loans taken back.
        leases_revoked,
        /// Loans that peers kept until they were taken from them.
        leases_expired,
        /// Loans that the device did not take back in time: their paths were closed.
        revocations_late,
        /// Loans to us that ended before the bytes were here.
        leases_ran_out,
    }
}

/// How an [`Rdma`] works.
#[derive(Debug, Clone, Copy)]
pub struct RdmaOptions {
    /// How long nothing may come of outstanding reads, or of loans that the device is to take back.
    pub stall_timeout: Duration,
    /// How long a loan lasts: up to [`limits::LEASE_MAX`].
    pub lease: Duration,
    /// The most that is lent to one peer at once, over all its paths here.
    pub lent_max_bytes: u64,
}

impl Default for RdmaOptions {
    fn default() -> Self {
        Self {
            stall_timeout: Duration::from_secs(5),
            lease: limits::LEASE,
            lent_max_bytes: (limits::READS_PER_PATH * BUFFER_BYTES) as u64,
        }
    }
}

/// A path to be added: its queue pair is connected.
#[derive(Debug, Clone, Copy)]
pub struct NewPath {
    /// Its number.
    pub id: PathId,
    /// Who is at the other end.
    pub peer: NodeId,
    /// Its queue pair, which is the fabric's from now on.
    pub qp: QueuePair,
    /// Whether this side greets first. It is the one that connected last: what comes to a queue pair before is lost.
    pub begins: bool,
}

/// Why a path was not added.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AddPathError {
    /// There is one of this number.
    #[error("path {0} exists")]
    Exists(PathId),
    /// There are too many.
    #[error("a worker has at most {} paths", limits::PATHS)]
    TooMany,
    /// The device is gone.
    #[error("the device has failed and carries no paths any more")]
    DeviceFailed,
}
