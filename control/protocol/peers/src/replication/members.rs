//! The members as placement sees them.

use std::collections::BTreeSet;

use velo_object::rendezvous::{node_key, weight};
use velo_object::{NodeId, ObjectId};
use velo_order::Order as _;

use super::placing::{Candidate, seed};
use crate::membership::{MemberRecord, Tenure};

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Its id.
    pub node: NodeId,
    /// Its zone.
    pub zone: String,
    /// Its tenure.
    pub tenure: Tenure,
    /// Whether it is short-lived, whatever its tenure.
    pub is_short_lived: bool,
    /// Whether policies may have it fetch content.
    pub takes_content: bool,
    /// The space that it has announced.
    pub free_bytes: u64,
    /// Whether its record shows a release that this node refuses.
    pub is_outdated: bool,
    /// The time of its clean stop, in ms since the Unix epoch.
    pub left_ms: Option<u64>,
    /// The time of its last start. It may have lost copies in a restart that gossip has not noticed.
    pub started_ms: u64,
}

impl Member {
    /// Describes the member with this record.
    pub fn new(node: NodeId, record: &MemberRecord, tenure: Tenure) -> Self {
        Self {
            node,
            zone: record.zone.clone(),
            tenure,
            is_short_lived: record.is_ephemeral(),
            takes_content: record.takes_content() && tenure != Tenure::Leaving,
            // A short-lived member announces no space, so only a fetch shows whether it has some.
            free_bytes: if record.is_ephemeral() { u64::MAX } else { record.available_bytes },
            is_outdated: record.is_outdated(),
            left_ms: record.left.then_some(record.version),
            started_ms: record.started_ms,
        }
    }

    /// Describes a running, permanent member of this release.
    pub fn permanent(node: NodeId, zone: String, free_bytes: u64) -> Self {
        Self {
            node,
            zone,
            tenure: Tenure::Permanent,
            is_short_lived: false,
            takes_content: true,
            free_bytes,
            is_outdated: false,
            left_ms: None,
            started_ms: 0,
        }
    }

    pub(super) fn candidate(&self) -> Candidate {
        Candidate { node: self.node, zone: self.zone.clone(), free_bytes: self.free_bytes }
    }

    fn standing(&self) -> impl PartialEq {
        (&self.zone, self.tenure, self.takes_content, self.is_outdated, self.left_ms, self.started_ms)
    }
}

/// The members that have not departed.
#[derive(Debug, Clone, Default)]
pub struct Members {
    /// Sorted by id, each with its rendezvous key.
    list: Vec<(Member, u64)>,
    are_all_short_lived: bool,
    /// The zones with a departed member that may still return with its copies.
    pub(super) incomplete_zones: BTreeSet<String>,
}

impl FromIterator<Member> for Members {
    /// Takes all known members, including departed ones.
    fn from_iter<I: IntoIterator<Item = Member>>(members: I) -> Self {
        let mut members = Vec::from_iter(members);
        let is_lasting = |member: &Member| {
            !member.is_short_lived && (member.takes_content || member.tenure == Tenure::Leaving)
        };
        let are_all_short_lived = members.iter().any(|member| member.tenure == Tenure::ShortLived)
            && !members.iter().any(is_lasting);
        let departed =
            members.iter().filter(|member| member.tenure == Tenure::Departed && is_lasting(member));
        let incomplete_zones = departed.map(|member| member.zone.clone()).collect();
        members.retain(|member| member.tenure != Tenure::Departed);
        members.order_by_key(|member| member.node);
        let keys = Vec::from_iter(members.iter().map(|member| node_key(&member.node)));
        Self { list: members.into_iter().zip(keys).collect(), are_all_short_lived, incomplete_zones }
    }
}

impl Members {
    /// Returns the members in the order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = &Member> {
        self.list.iter().map(|(member, _)| member)
    }

    /// Returns a member, unless it is unknown or has departed.
    pub fn get(&self, node: &NodeId) -> Option<&Member> {
        let index = self.list.binary_search_by_key(node, |(member, _)| member.node).ok()?;
        Some(&self.list[index].0)
    }

    /// Returns the tenure of any node.
    pub fn tenure(&self, node: &NodeId) -> Tenure {
        self.get(node).map_or(Tenure::Departed, |member| member.tenure)
    }

    /// Returns whether no permanent member takes copies, running or not. Short-lived ones then stand in.
    pub fn are_all_short_lived(&self) -> bool {
        self.are_all_short_lived
    }

    /// Returns whether a pinned copy on this node would count.
    pub fn counts(&self, node: &NodeId) -> bool {
        match self.tenure(node) {
            Tenure::Permanent => true,
            Tenure::ShortLived => self.are_all_short_lived,
            Tenure::Leaving | Tenure::Away | Tenure::Departed => false,
        }
    }

    /// Returns whether a pinned copy on this member would count now, or after its restart.
    pub fn may_count(&self, member: &Member) -> bool {
        member.tenure == Tenure::Away || self.counts(&member.node)
    }

    /// Returns the member that reviews the policy of an id even without a copy, and reports its deficit.
    pub fn auditor(&self, id: &ObjectId) -> Option<NodeId> {
        // Inverted, so that the ranking differs from the one for placing copies.
        let seed = !seed(&id.blob);
        let able = self.list.iter().filter(|(member, _)| member.tenure.is_up() && !member.is_outdated);
        let best = able.max_by_key(|(member, key)| (member.tenure == Tenure::Permanent, weight(seed, *key)));
        best.map(|(member, _)| member.node)
    }

    /// Returns the nodes that have come, gone, restarted or changed in anything but their free space.
    pub fn changed_since(&self, before: &Self) -> Vec<NodeId> {
        let has_changed = |member: &&Member| {
            self.are_all_short_lived != before.are_all_short_lived
                || before.get(&member.node).is_none_or(|earlier| earlier.standing() != member.standing())
        };
        let gone = before.iter().filter(|member| self.get(&member.node).is_none());
        self.iter().filter(has_changed).chain(gone).map(|member| member.node).collect()
    }
}
