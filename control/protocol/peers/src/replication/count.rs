//! The definition of a copy that counts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use velo_object::NodeId;

use super::members::Members;
use crate::membership::Tenure;

/// The way in which a member has some content. That of a tree or a chain is the least of its files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Presence {
    /// Some of it is missing.
    #[default]
    Partial,
    /// It depends on a user's file.
    InPlace,
    /// It is in the store, and can be evicted.
    Cached,
    /// It is in the store, and has an owner.
    Pinned,
}

/// The state of a copy that a member keeps for policies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Duty {
    /// The member is fetching it, or is about to.
    Fetching,
    /// The last fetch has failed, so another member must make the copy.
    Failing,
    /// It has the pin of policies.
    Kept,
}

/// A member's report of its copy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyReport {
    /// The state of its files.
    pub presence: Presence,
    /// Its state as the copy of a policy, if it is one.
    pub duty: Option<Duty>,
    /// Whether the member is about to give it up, or is leaving. Others may not have heard of that yet.
    pub is_withdrawn: bool,
    /// Whether the member is drained.
    pub is_drained: bool,
    /// Bytes stored.
    pub done_bytes: u64,
    /// Total size, as far as it is known.
    pub total_bytes: u64,
    /// The duration of the running fetch so far.
    pub fetch_ms: u64,
}

impl CopyReport {
    /// Returns whether the copy counts: it is complete and pinned in the store of a member that stays.
    pub fn counts(&self, node: &NodeId, members: &Members) -> bool {
        self.presence == Presence::Pinned && !self.is_withdrawn && members.counts(node)
    }

    /// Returns whether the member can supply all of the content.
    pub fn is_complete(&self) -> bool {
        self.presence > Presence::Partial
    }
}

/// The copies of one id, as far as they were searched.
#[derive(Debug, Clone, Default)]
pub struct CopyCount {
    /// The members at the time of the count.
    pub members: Arc<Members>,
    /// The reports of those that have, or should have, a part of it.
    pub reports: BTreeMap<NodeId, CopyReport>,
    /// The members that were asked, and did not answer.
    pub unanswered: BTreeSet<NodeId>,
    /// Whether the origin has confirmed each of its blobs.
    pub in_origin: bool,
    /// Its size in the origin, or 0 if that is not known.
    pub origin_bytes: u64,
    /// Whether several members together were found to have all of it.
    pub is_spread: bool,
}

impl CopyCount {
    fn nodes(&self, filter: impl Fn(&NodeId, &CopyReport) -> bool) -> impl Iterator<Item = NodeId> {
        self.reports.iter().filter(move |(node, report)| filter(node, report)).map(|(node, _)| *node)
    }

    /// Returns the members whose copies count.
    pub fn counted(&self) -> impl Iterator<Item = NodeId> {
        self.nodes(|node, report| report.counts(node, &self.members))
    }

    /// Returns the members whose copies count, and that no user can unpin.
    pub fn kept(&self) -> impl Iterator<Item = NodeId> {
        self.nodes(|node, report| report.counts(node, &self.members) && report.duty == Some(Duty::Kept))
    }

    /// Returns the members that keep or are fetching a copy that will count.
    pub fn assigned(&self) -> impl Iterator<Item = NodeId> {
        self.nodes(|node, report| {
            matches!(report.duty, Some(Duty::Fetching | Duty::Kept))
                && !report.is_withdrawn
                && self.members.counts(node)
        })
    }

    /// Returns the members that can supply all of it.
    pub fn complete(&self) -> impl Iterator<Item = NodeId> {
        self.nodes(|_, report| report.is_complete())
    }

    /// Returns whether a member could fetch all of it.
    pub fn has_source(&self) -> bool {
        self.in_origin || self.is_spread || self.complete().next().is_some()
    }

    /// Returns its size, or 0 if neither a member nor the origin has told it.
    pub fn size_bytes(&self) -> u64 {
        self.reports.values().map(|report| report.total_bytes).fold(self.origin_bytes, u64::max)
    }

    /// Returns whether a node may delete its cached copy: another one counts, or is at least as safe.
    pub fn can_spare(&self, own: &NodeId) -> bool {
        let is_short_lived = |node| self.members.tenure(node) == Tenure::ShortLived;
        // A drained member is about to stop, and serves nothing.
        let mut others = self.reports.iter().filter(|(node, report)| *node != own && !report.is_drained);
        self.in_origin
            || others.any(|(node, report)| {
                report.presence >= Presence::Cached
                    && !report.is_withdrawn
                    && (self.members.counts(node) || is_short_lived(node) && is_short_lived(own))
            })
    }
}
