//! The messages about copies.

use serde::{Deserialize, Serialize};
use velo_object::{NodeId, ObjectId};

use super::count::{CopyReport, Duty, Presence};
use super::policy::{MAX_COPIES, PARTITIONS};
use crate::message_limits::{MAX_POLICY_IDS, MAX_RECORDS};
use crate::refs::{RefName, Value};
use crate::signed::Signed;
use crate::table::Digest;

/// An order to fetch and pin a copy. It is repeated until the copy exists.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Order {
    /// The content.
    pub id: ObjectId,
    /// Its size.
    pub size_bytes: u64,
    /// The version that it is. Beyond the last ten, only its holders know that.
    pub version: Option<(RefName, Value)>,
    /// The members that have or get a copy.
    pub holders: Vec<NodeId>,
}

/// A request about copies. Orders and pushes get [`PeerResponse::Done`](crate::messages::PeerResponse::Done).
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum CopyRequest {
    /// Queries the callee's copies. [`CopyResponse::Reports`].
    Count {
        /// The content.
        ids: Vec<ObjectId>,
        /// Whether no deletion or acknowledgement depends on it, so that an earlier check of the files is enough.
        is_routine: bool,
    },
    /// Orders copies. The callee ignores those for which it knows no demand.
    Keep(Vec<Order>),
    /// Has the callee fetch and pin the content of a write. It is repeated until [`CopyResponse::Secured`] is true.
    Secure {
        /// The content.
        id: ObjectId,
        /// Its name.
        name: RefName,
        /// The version that it has got, which the callee must know. Before that, the pin lasts only for a while.
        version: Option<u64>,
    },
    /// Delivers shares of policies.
    PushShares(Vec<Signed>),
    /// Anti-entropy for shares. [`CopyResponse::Shares`].
    PullShares(Vec<Digest>),
}

impl CopyRequest {
    pub(crate) fn within_limits(&self) -> bool {
        match self {
            Self::Count { ids, .. } => ids.len() <= MAX_POLICY_IDS,
            Self::Keep(orders) => {
                orders.len() <= MAX_POLICY_IDS
                    && orders.iter().all(|order| order.holders.len() <= usize::from(MAX_COPIES))
            }
            Self::Secure { .. } => true,
            Self::PushShares(records) => records.len() <= MAX_RECORDS,
            Self::PullShares(digests) => digests.len() <= PARTITIONS,
        }
    }
}

/// The response to a [`CopyRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum CopyResponse {
    /// One entry for each id, or `None` if the callee has nothing of it.
    Reports(Vec<Option<CopyReport>>),
    /// Whether the copy counts.
    Secured(bool),
    /// Records that the caller lacks.
    Shares(Vec<Signed>),
}

/// The state of one member's copy, in the response to [`PeerRequest::Copies`](crate::messages::PeerRequest::Copies).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyState {
    /// Whether the copy is complete.
    pub complete: bool,
    /// Whether it is pinned for its policy.
    pub kept: bool,
    /// Whether it was ordered and is being fetched.
    pub moving: bool,
    /// Whether it was ordered and the fetch has failed, so that another member must make the copy.
    pub failed: bool,
    /// Bytes stored.
    pub done_bytes: u64,
    /// Total size, as far as it is known.
    pub total_bytes: u64,
}

impl From<CopyReport> for CopyState {
    fn from(report: CopyReport) -> Self {
        Self {
            complete: report.is_complete(),
            kept: report.duty == Some(Duty::Kept)
                && report.presence == Presence::Pinned
                && !report.is_withdrawn,
            moving: report.duty == Some(Duty::Fetching) && !report.is_complete(),
            failed: report.duty == Some(Duty::Failing),
            done_bytes: report.done_bytes,
            total_bytes: report.total_bytes,
        }
    }
}

/// The status of a policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Number of copies that count, on chosen members.
    pub present: u16,
    /// Number of copies being fetched.
    pub moving: u16,
    /// Explanations of missing copies.
    pub deficit: Vec<String>,
    /// Bytes still to be moved.
    pub left_bytes: u64,
    /// Estimated remaining time, if there is progress.
    pub left_ms: Option<u64>,
}
