//! Decides which members keep the copies of one demand. Members with the same count reach the same result.

use std::collections::{BTreeMap, BTreeSet};

use velo_object::{NodeId, ObjectId, plural};
use velo_order::{CollectMap as _, Order as _};

use super::count::{CopyCount, Duty, Presence};
use super::demand::{Demand, Purpose};
use super::members::Member;
use super::messages::Report;
use super::placing::{CopyPlacement, CopyStage, place};

/// The desired copies of one demand.
#[derive(Debug, Clone, Default)]
pub struct Plan {
    /// The members that must keep a copy, each with the state of that copy.
    pub chosen: BTreeMap<NodeId, Option<CopyStage>>,
    /// Number of copies that cannot be placed, by required zone. `None` stands for any zone.
    pub unplaced: BTreeMap<Option<String>, u16>,
}

/// Returns the stage of each copy. A copy on which a fetch has failed has none.
fn stages(count: &CopyCount, absent: &BTreeSet<NodeId>) -> BTreeMap<NodeId, CopyStage> {
    let reported = count.reports.iter().filter_map(|(node, report)| {
        let stage = match report.duty {
            Some(Duty::Failing) => return None,
            Some(Duty::Kept) if report.presence == Presence::Pinned && !report.is_withdrawn => {
                CopyStage::Pinned
            }
            _ if report.is_complete() => CopyStage::Complete,
            Some(_) => CopyStage::Fetching,
            None => return None,
        };
        Some((*node, stage))
    });
    absent.iter().map(|node| (*node, CopyStage::Absent)).chain(reported).collect_map()
}

impl Plan {
    /// Chooses the members. Those in `absent` do not answer, but may have a copy and keep their place.
    pub fn new(id: &ObjectId, demand: &Demand, count: &CopyCount, absent: &BTreeSet<NodeId>) -> Self {
        let members = &count.members;
        let mut stages = stages(count, absent);
        let is_current = demand.purpose == Purpose::Current;
        let preferred = demand.preferred(members);
        if is_current {
            let away = preferred.iter().filter(|node| !members.tenure(node).is_up());
            stages.extend(away.map(|node| (*node, CopyStage::Absent)));
        }
        let size_bytes = count.size_bytes();
        let is_able = |member: &&Member| {
            let node = &member.node;
            match stages.get(node) {
                Some(_) => members.may_count(member),
                None => {
                    members.counts(node)
                        && member.takes_content
                        && member.free_bytes >= size_bytes.max(1)
                        && !count.unanswered.contains(node)
                        && count.reports.get(node).is_none_or(|report| report.duty.is_none())
                }
            }
        };
        let CopyPlacement { chosen, unplaced } = match demand.requirement() {
            None => CopyPlacement { chosen: preferred.clone(), unplaced: BTreeMap::new() },
            // The current version belongs where the next one will go, so existing copies have no advantage.
            Some(requirement) if is_current => {
                let able = demand.placement.eligible(demand.set_ms, members).filter(is_able);
                let candidates = Vec::from_iter(able.map(Member::candidate));
                place(&demand.key(id), requirement, &candidates, &BTreeMap::new(), 0)
            }
            Some(requirement) => {
                let candidates = Vec::from_iter(members.iter().filter(is_able).map(Member::candidate));
                place(&demand.key(id), requirement, &candidates, &stages, 0)
            }
        };
        Self { chosen: chosen.into_iter().map(|node| (node, stages.get(&node).copied())).collect(), unplaced }
    }

    /// Returns the chosen members whose copies are at one of these stages.
    fn at(&self, stages: &'static [Option<CopyStage>]) -> impl Iterator<Item = NodeId> {
        self.chosen.iter().filter(|(_, stage)| stages.contains(stage)).map(|(node, _)| *node)
    }

    /// Returns the members that still have to fetch or pin their copies.
    pub fn pending(&self) -> impl Iterator<Item = NodeId> {
        self.at(&[None, Some(CopyStage::Fetching), Some(CopyStage::Complete)])
    }

    /// Returns the number of chosen members that have confirmed their copies.
    pub fn present(&self) -> u16 {
        self.at(&[Some(CopyStage::Pinned)]).count() as u16
    }

    /// Returns whether the demand is met without a node.
    pub(super) fn can_spare(&self, own: &NodeId, demand: &Demand, count: &CopyCount) -> bool {
        self.unplaced.is_empty()
            && usize::from(self.present()) == self.chosen.len()
            && !self.chosen.contains_key(own)
            && !(demand.purpose == Purpose::Current && demand.preferred(&count.members).contains(own))
            && count.kept().filter(|node| node != own).count() >= usize::from(demand.required())
    }

    /// Describes the state of a demand for a number of copies.
    pub(super) fn report(
        id: &ObjectId,
        demand: &Demand,
        count: &CopyCount,
        absent: &BTreeSet<NodeId>,
    ) -> Report {
        let running = Self::new(id, demand, count, &BTreeSet::new());
        let mut deficit = running.explain_unplaced(count);
        let mut moving = Vec::from_iter(running.pending());
        if !count.has_source() {
            moving.clear();
            deficit.push("no running member has a complete copy".to_owned());
        } else if !moving.is_empty() && !absent.is_empty() {
            let ordered = Self::new(id, demand, count, absent).pending().count();
            let missing = moving.len();
            let is_started = |node: &NodeId| count.reports.get(node).is_some_and(|copy| copy.duty.is_some());
            moving.order_by_key(|node| !is_started(node));
            moving.truncate(ordered.max(moving.iter().filter(|node| is_started(node)).count()));
            if moving.len() < missing {
                let reason = "a member that does not answer may have a copy";
                deficit.push(format!("{} missing for the moment: {reason}", missing - moving.len()));
            }
        }
        let size_bytes = count.size_bytes();
        let progress = || moving.iter().map(|node| count.reports.get(node).copied().unwrap_or_default());
        let left_ms = progress().filter(|copy| copy.fetch_ms > 0).filter_map(|copy| {
            size_bytes
                .saturating_sub(copy.done_bytes)
                .saturating_mul(copy.fetch_ms)
                .checked_div(copy.done_bytes)
        });
        Report {
            present: running.present(),
            moving: moving.len() as u16,
            deficit,
            left_bytes: progress().map(|copy| size_bytes.saturating_sub(copy.done_bytes)).sum(),
            left_ms: left_ms.max(),
        }
    }

    fn explain_unplaced(&self, count: &CopyCount) -> Vec<String> {
        let explain = |(zone, copies): (&Option<String>, &u16)| {
            let is_up_there = |member: &&Member| {
                member.tenure.is_up() && zone.as_ref().is_none_or(|zone| member.zone == *zone)
            };
            let up = Vec::from_iter(count.members.iter().filter(is_up_there));
            let others = || up.iter().filter(|member| !self.chosen.contains_key(&member.node));
            let of_zone = zone.as_ref().map(|zone| format!(" of zone {zone}")).unwrap_or_default();
            let reason = if up.is_empty() {
                format!("no member{of_zone} is up")
            } else if others().next().is_none() {
                let members = plural::count(up.len() as u64, "member");
                let are = plural::agree(up.len() as u64, "is", "are");
                let in_zone = zone.as_ref().map(|zone| format!(" in zone {zone}")).unwrap_or_default();
                format!("only {members} {are} up{in_zone}, and each keeps one copy")
            } else if others().all(|member| !count.members.counts(&member.node)) {
                format!("the other running members{of_zone} are short-lived or leaving")
            } else {
                format!("no other member{of_zone} responds, takes copies and has room")
            };
            format!("{} missing: {reason}", plural::count(u64::from(*copies), "copy"))
        };
        let mut reasons = Vec::from_iter(self.unplaced.iter().map(explain));
        let failing = count.reports.values().filter(|report| report.duty == Some(Duty::Failing)).count();
        if failing > 0 && !reasons.is_empty() {
            reasons.push(format!("{failing} could not store it or is drained: see the log there"));
        }
        reasons
    }
}
