//! The form that all policies take: a need for copies of one id.

use std::collections::BTreeMap;
use std::sync::Arc;

use velo_object::{BlobId, NodeId, ObjectId};

use super::count::{CopyCount, Duty};
use super::keeper::Urgency;
use super::members::{Member, Members};
use super::placing::place;
use super::policy::CopyRequirement;
use super::rollout::{Placement, Targets};
use crate::refs::RefName;

/// The reason for a demand.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The id has a policy.
    Policy,
    /// The id has a policy that ends with a version.
    Bound,
    /// It is the current version of a followed name.
    Current,
    /// It is an earlier version that the rule of a followed name keeps. The oldest give way to other content.
    Kept {
        /// The time at which it was written.
        written_ms: u64,
        /// Whether it has left the record of its name, so that only the members with its content know it.
        is_archived: bool,
    },
    /// It is the last version that this node has of a followed name. It stays until its successor has its copies.
    Previous {
        /// The current version.
        successor: ObjectId,
    },
}

/// A need for copies of one id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Demand {
    /// The followed name. It ranks the members in place of the id, so that a member has the base of the next delta.
    pub name: Option<RefName>,
    /// The reason.
    pub purpose: Purpose,
    /// The members that the policy asks for.
    pub placement: Arc<Placement>,
    /// The time at which the policy of the name was set.
    pub set_ms: u64,
}

impl Placement {
    /// Returns the members among which a policy that was set at `set_ms` chooses for a new version.
    pub fn eligible<'a>(&'a self, set_ms: u64, members: &'a Members) -> impl Iterator<Item = &'a Member> {
        members.iter().filter(|member| member.takes_content).filter(move |member| match &self.targets {
            Targets::All => true,
            Targets::Listed { zones, nodes } => zones.contains(&member.zone) || nodes.contains(&member.node),
            // A member that had left before the policy has no copies to return with.
            Targets::Copies(_) => members.may_count(member) && member.left_ms.is_none_or(|ms| ms > set_ms),
        })
    }

    /// Returns the members that fetch each version of a name without an order. Free space is ignored, or they would
    /// change with each version. All releases must choose the same ones.
    pub fn preferred(&self, name: &RefName, set_ms: u64, members: &Members) -> Vec<NodeId> {
        let eligible = self.eligible(set_ms, members);
        let Targets::Copies(requirement) = &self.targets else {
            return eligible.map(|member| member.node).collect();
        };
        let candidates = Vec::from_iter(eligible.map(Member::candidate));
        place(&name_key(name), requirement, &candidates, &BTreeMap::new(), 0).chosen
    }
}

fn name_key(name: &RefName) -> BlobId {
    BlobId::of(name.as_str().as_bytes())
}

impl Demand {
    /// Returns the demand of the policy of an id.
    pub fn of_id(requirement: CopyRequirement, purpose: Purpose) -> Self {
        let placement = Arc::new(Placement { targets: Targets::Copies(requirement), ack: 0 });
        Self { name: None, purpose, placement, set_ms: 0 }
    }

    pub(super) fn key(&self, id: &ObjectId) -> BlobId {
        self.name.as_ref().map_or(id.blob, name_key)
    }

    /// Returns its number of copies, unless it lists members.
    pub fn requirement(&self) -> Option<&CopyRequirement> {
        match &self.placement.targets {
            Targets::Copies(requirement) => Some(requirement),
            Targets::All | Targets::Listed { .. } => None,
        }
    }

    /// Returns the number of copies that must count.
    pub fn required(&self) -> u16 {
        self.requirement().map_or(self.placement.ack.max(1), |requirement| requirement.copies)
    }

    /// Returns how many of the required copies these members provide.
    pub fn provided_by<'a>(&self, members: impl Iterator<Item = &'a Member>) -> u16 {
        let members = Vec::from_iter(members);
        let zones = self.requirement().into_iter().flat_map(|requirement| &requirement.zones);
        let lacking = zones.map(|(zone, copies)| {
            usize::from(*copies).saturating_sub(members.iter().filter(|member| member.zone == *zone).count())
        });
        members.len().min(usize::from(self.required()) - lacking.sum::<usize>()) as u16
    }

    /// Returns the number of the required copies that exist.
    pub fn met_by(&self, count: &CopyCount) -> u16 {
        self.provided_by(count.kept().filter_map(|node| count.members.get(&node)))
    }

    /// Returns the most copies that could count if all members had space.
    pub fn attainable(&self, members: &Members) -> u16 {
        self.provided_by(
            self.placement.eligible(self.set_ms, members).filter(|member| members.may_count(member)),
        )
    }

    /// Returns the members that its name prefers. Short-lived followers get only the current version.
    pub fn preferred(&self, members: &Members) -> Vec<NodeId> {
        let Some(name) = &self.name else { return Vec::new() };
        let mut nodes = self.placement.preferred(name, self.set_ms, members);
        if self.urgency() == Urgency::Spare {
            nodes.retain(|node| members.get(node).is_some_and(|member| members.may_count(member)));
        }
        nodes
    }

    /// Returns the priority of its fetches.
    pub fn urgency(&self) -> Urgency {
        match self.purpose {
            Purpose::Current | Purpose::Previous { .. } => Urgency::Rollout,
            Purpose::Policy | Purpose::Bound => Urgency::Background,
            Purpose::Kept { .. } => Urgency::Spare,
        }
    }

    /// Returns whether a member must count the copies. `is_responsible` holds for the auditor of an id, and for the
    /// members that a name prefers. Each of those fills its own place, so a healthy rollout needs no messages.
    pub fn needs_review(&self, duty: Option<Duty>, is_responsible: bool) -> bool {
        let is_numbered = self.requirement().is_some();
        match self.purpose {
            Purpose::Current if is_responsible => is_numbered && duty == Some(Duty::Failing),
            Purpose::Previous { .. } if is_responsible && !is_numbered => false,
            Purpose::Current | Purpose::Previous { .. } => duty.is_some(),
            Purpose::Kept { .. } if !is_numbered => duty.is_some() != is_responsible,
            Purpose::Kept { is_archived: true, .. } => true,
            Purpose::Policy | Purpose::Bound | Purpose::Kept { .. } => duty.is_some() || is_responsible,
        }
    }

    /// Returns whether the version with this count has the copies that let its predecessor go.
    pub fn is_established(&self, successor: &CopyCount) -> bool {
        match self.attainable(&successor.members) {
            0 => successor.counted().next().is_some(),
            copies => self.met_by(successor) >= copies,
        }
    }
}
