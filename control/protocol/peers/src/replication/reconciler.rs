//! Enforces policies, without I/O or clock. For each policy, rendezvous hashing chooses one live member that
//! does this.
//!
//! It works in rounds. In each round it finds the holders (through the directory), asks them how complete
//! their copies are, and decides who keeps a copy. A surplus copy is released only if all remaining copies
//! were confirmed in the same round. The copies of a member that has just failed are not replaced at once,
//! because the member may be restarting. Rounds keep no state, so any member can take over at any time, and
//! two members that both consider themselves responsible reach the same result.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::{Duration, Instant};

use velo_object::plural;
use velo_object::rendezvous::{node_key, weight};
use velo_object::{NodeId, ObjectId};

use super::grace_period::GracePeriod;
use super::placing::{Candidate, CopyStage, place};
use crate::replication::{CopyRequirement, Policies};

/// Interval between rounds if no work is pending.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// Interval between rounds while copies are being fetched or are postponed.
const BUSY_INTERVAL: Duration = Duration::from_secs(5);
/// Time for which changes of members and policies are batched.
const DEBOUNCE: Duration = Duration::from_secs(1);
/// Maximum number of grace periods by which membership churn can postpone a repair.
const MAX_GRACE_PERIODS: u32 = 3;

/// The state of one member's copy.
#[derive(Debug, Clone, std::marker::Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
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

/// An action for the caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Find possible holders, then call [`Reconciler::handle_found`].
    Find(Vec<ObjectId>),
    /// Query a member's copies, then call [`Reconciler::handle_copy_states`].
    Query(NodeId, Vec<ObjectId>),
    /// Order a member to keep or release copies.
    Order {
        /// The member.
        node: NodeId,
        /// The copies to fetch and pin.
        keep: Vec<ObjectId>,
        /// The copies to release.
        release: Vec<ObjectId>,
    },
}

/// The status of a policy in its last round.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Report {
    /// Number of complete copies on chosen members.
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

#[derive(Debug)]
struct Task {
    requirement: CopyRequirement,
    set_ms: u64,
    /// The time since which new copies have been needed.
    postponed_since: Option<Instant>,
    report: Option<Report>,
    last_progress: Option<(Instant, u64)>,
    /// Members ordered to make a copy in the last round. The directory may not list them yet.
    ordered: Vec<NodeId>,
}

#[derive(Debug, Default)]
struct Round {
    ids: Vec<ObjectId>,
    /// Members that have not answered yet.
    pending: BTreeMap<NodeId, Vec<ObjectId>>,
    states: HashMap<ObjectId, BTreeMap<NodeId, CopyState>>,
    /// Ids with a listed holder that did not respond.
    unconfirmed: HashSet<ObjectId>,
    /// Members that did not respond. They get no new copies.
    unresponsive: BTreeSet<NodeId>,
    /// The holders that the directory lists.
    listed_holders: BTreeMap<ObjectId, Vec<NodeId>>,
}

/// Enforces the policies for which this node is responsible.
#[derive(Debug)]
pub struct Reconciler {
    node: NodeId,
    /// The grace period for a dead member.
    repair_delay: Duration,
    candidates: Vec<Candidate>,
    /// The value of [`Policies::change_count`] from which `tasks` was computed.
    policies_seen: Option<u64>,
    grace: GracePeriod,
    /// The wall time of the last call of [`Reconciler::handle_members`].
    last_seen_ms: u64,
    /// The earliest wall time at which the last membership change may have happened.
    last_change_ms: u64,
    tasks: BTreeMap<ObjectId, Task>,
    /// The sizes of the copies that the last round could not place.
    unplaced_bytes: BTreeSet<u64>,
    next_round: Instant,
    round: Option<Round>,
    steps: VecDeque<Step>,
}

/// The live members with their rendezvous keys.
#[derive(Debug, Clone)]
pub struct Members(Vec<(NodeId, u64)>);

impl FromIterator<NodeId> for Members {
    fn from_iter<I: IntoIterator<Item = NodeId>>(nodes: I) -> Self {
        Self(nodes.into_iter().map(|node| (node, node_key(&node))).collect())
    }
}

/// Returns the member that reconciles the policy of an id.
pub fn reconciler_of(id: &ObjectId, members: &Members) -> Option<NodeId> {
    let [a, b, c, d, e, f, g, h, ..] = *id.blob.as_bytes();
    // Inverted, so that the ranking differs from the one for placing copies.
    let seed = !u64::from_le_bytes([a, b, c, d, e, f, g, h]);
    members.0.iter().max_by_key(|(_, key)| weight(seed, *key)).map(|(node, _)| *node)
}

impl Reconciler {
    /// Creates a reconciler that replaces the copies of a dead member after `repair_delay`.
    pub fn new(now: Instant, wall_ms: u64, node: NodeId, repair_delay: Duration) -> Self {
        Self {
            node,
            repair_delay,
            candidates: Vec::new(),
            policies_seen: None,
            grace: GracePeriod::new(now, repair_delay),
            last_seen_ms: wall_ms,
            last_change_ms: wall_ms,
            tasks: BTreeMap::new(),
            unplaced_bytes: BTreeSet::new(),
            next_round: now + DEBOUNCE,
            round: None,
            steps: VecDeque::new(),
        }
    }

    /// Sets the live members, including this node, and the policies. Call it whenever either changes.
    pub fn handle_members(
        &mut self,
        now: Instant,
        wall_ms: u64,
        candidates: Vec<Candidate>,
        policies: &Policies,
    ) {
        let previous_ms = std::mem::replace(&mut self.last_seen_ms, wall_ms);
        let live: BTreeSet<NodeId> = candidates.iter().map(|candidate| candidate.node).collect();
        let retained_count =
            self.candidates.iter().filter(|candidate| live.contains(&candidate.node)).count();
        if retained_count < candidates.len().max(self.candidates.len()) {
            self.grace.handle_change(
                now,
                &self.candidates.iter().map(|candidate| candidate.node).collect(),
                &live,
            );
            // The caller polls, so a policy that is newer than its previous call may be newer than the change.
            self.last_change_ms = previous_ms;
        }
        let changed = self.candidates.len() != candidates.len()
            || self.candidates.iter().zip(&candidates).any(|(a, b)| a.node != b.node || a.zone != b.zone);
        if !changed && self.candidates.iter().zip(&candidates).any(|(old, new)| self.gained_space(old, new)) {
            // The round is delayed because the gain may only come from discarding the last round's
            // reservations.
            self.next_round = self.next_round.min(now + BUSY_INTERVAL);
        }
        self.candidates = candidates;
        if self.policies_seen.replace(policies.change_count()) == Some(policies.change_count()) && !changed {
            return;
        }
        let members: Members = live.iter().copied().collect();
        let mut old = std::mem::take(&mut self.tasks);
        let mut needs_round = changed;
        for (&id, requirement, set_ms) in policies.iter() {
            let is_responsible = reconciler_of(&id, &members) == Some(self.node);
            let existing_task = old.remove(&id).filter(|task| task.requirement == *requirement);
            needs_round |= existing_task.is_none() && is_responsible;
            if is_responsible {
                let new = || Task {
                    requirement: requirement.clone(),
                    // The clock of its writer may have been ahead, so its age is unknown.
                    set_ms: if set_ms > wall_ms { previous_ms } else { set_ms },
                    postponed_since: None,
                    report: None,
                    last_progress: None,
                    ordered: Vec::new(),
                };
                self.tasks.insert(id, existing_task.unwrap_or_else(new));
            }
        }
        if needs_round {
            self.next_round = self.next_round.min(now + DEBOUNCE);
        }
    }

    /// Sets the shortest time for which an absent member may have been gone, or `None` if all are live. Call
    /// it with [`Reconciler::handle_members`], which misses departures before this node's start.
    pub fn handle_absent(&mut self, now: Instant, downtime: Option<Duration>) {
        self.grace.handle_absent(now, downtime);
    }

    /// Returns whether a member has gained enough space for an unplaced copy.
    fn gained_space(&self, old: &Candidate, new: &Candidate) -> bool {
        let smallest = self.unplaced_bytes.range((Excluded(old.free_bytes), Unbounded)).next();
        smallest.is_some_and(|bytes| *bytes <= new.free_bytes)
    }

    /// Returns when to call [`Reconciler::handle_timeout`], or `None` during a round.
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.round.is_none().then_some(self.next_round)
    }

    /// Begins a round if it is time.
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.round.is_some() || self.next_round > now {
            return;
        }
        self.next_round = now + IDLE_INTERVAL;
        if !self.tasks.is_empty() {
            let ids: Vec<ObjectId> = self.tasks.keys().copied().collect();
            self.steps.push_back(Step::Find(ids.clone()));
            self.round = Some(Round { ids, ..Round::default() });
        }
    }

    /// Returns the next action.
    pub fn poll_step(&mut self) -> Option<Step> {
        self.steps.pop_front()
    }

    /// Handles the result of [`Step::Find`].
    pub fn handle_found(&mut self, now: Instant, holders: &BTreeMap<ObjectId, Vec<NodeId>>) {
        let Some(round) = &mut self.round else { return };
        let live: BTreeSet<NodeId> = self.candidates.iter().map(|candidate| candidate.node).collect();
        for id in &round.ids {
            let ordered = self.tasks.get(id).into_iter().flat_map(|task| &task.ordered);
            let nodes: BTreeSet<NodeId> =
                holders.get(id).into_iter().flatten().chain(ordered).copied().collect();
            for node in nodes.intersection(&live) {
                round.pending.entry(*node).or_default().push(*id);
            }
        }
        round.listed_holders = holders.clone();
        self.steps.extend(round.pending.iter().map(|(node, ids)| Step::Query(*node, ids.clone())));
        self.decide_if_all_answered(now);
    }

    /// Handles the result of [`Step::Query`], in request order. `None` means no response.
    pub fn handle_copy_states(&mut self, now: Instant, node: NodeId, state: Option<&[Option<CopyState>]>) {
        let Some(round) = &mut self.round else { return };
        let Some(ids) = round.pending.remove(&node) else { return };
        match state {
            Some(state) if state.len() == ids.len() => {
                for (id, state) in ids.into_iter().zip(state) {
                    round.states.entry(id).or_default().extend(state.map(|state| (node, state)));
                }
            }
            _ => {
                let is_listed =
                    |id: &ObjectId| round.listed_holders.get(id).is_some_and(|nodes| nodes.contains(&node));
                round.unconfirmed.extend(ids.into_iter().filter(is_listed));
                round.unresponsive.insert(node);
            }
        }
        self.decide_if_all_answered(now);
    }

    fn decide_if_all_answered(&mut self, now: Instant) {
        let Some(mut round) = self.round.take_if(|round| round.pending.is_empty()) else { return };
        let mut orders: BTreeMap<NodeId, (Vec<ObjectId>, Vec<ObjectId>)> = BTreeMap::new();
        let mut retry_soon = false;
        self.unplaced_bytes.clear();
        for id in std::mem::take(&mut round.ids) {
            let state = round.states.remove(&id).unwrap_or_default();
            retry_soon |= self.decide(now, id, &state, &round, &mut orders);
        }
        if retry_soon {
            self.next_round = self.next_round.min(now + BUSY_INTERVAL);
        }
        let orders = orders.into_iter().map(|(node, (keep, release))| Step::Order { node, keep, release });
        self.steps.extend(orders);
    }

    /// Decides the orders for one id. Returns whether the next round should come soon.
    fn decide(
        &mut self,
        now: Instant,
        id: ObjectId,
        state: &BTreeMap<NodeId, CopyState>,
        round: &Round,
        orders: &mut BTreeMap<NodeId, (Vec<ObjectId>, Vec<ObjectId>)>,
    ) -> bool {
        let Some(task) = self.tasks.get_mut(&id) else { return false };
        let copies: BTreeMap<NodeId, CopyStage> = state
            .iter()
            .filter_map(|(node, state)| match state {
                CopyState { complete: true, kept: true, .. } => Some((*node, CopyStage::Pinned)),
                CopyState { complete: true, .. } => Some((*node, CopyStage::Complete)),
                CopyState { moving: true, .. } => Some((*node, CopyStage::Fetching)),
                _ => None,
            })
            .collect();
        let size_bytes = state.values().map(|state| state.total_bytes).max().unwrap_or_default();
        let failed: BTreeSet<NodeId> = state
            .iter()
            .filter(|(_, state)| state.failed && !state.complete)
            .map(|(node, _)| *node)
            .collect();
        let is_eligible = |candidate: &&Candidate| {
            !failed.contains(&candidate.node) && !round.unresponsive.contains(&candidate.node)
        };
        let placement = if failed.is_empty() && round.unresponsive.is_empty() {
            place(&id.blob, &task.requirement, &self.candidates, &copies, size_bytes)
        } else {
            let candidates: Vec<Candidate> = self.candidates.iter().filter(is_eligible).cloned().collect();
            place(&id.blob, &task.requirement, &candidates, &copies, size_bytes)
        };
        let (existing, new): (Vec<NodeId>, Vec<NodeId>) =
            placement.chosen.iter().partition(|node| copies.contains_key(node));

        let holder_unresponsive = round.unconfirmed.contains(&id);
        let postponed_since = *task.postponed_since.get_or_insert(now);
        // A policy that was set after the last membership change needs no grace period.
        let in_grace_period = !self.grace.has_elapsed(now) && task.set_ms <= self.last_change_ms;
        let postpone = (holder_unresponsive || in_grace_period)
            && now.saturating_duration_since(postponed_since) < self.repair_delay * MAX_GRACE_PERIODS;
        if new.is_empty() {
            task.postponed_since = None;
        }
        let has_source = copies.values().any(|copy| *copy >= CopyStage::Complete);
        let create_copies = !postpone && has_source;
        for node in &existing {
            if copies[node] == CopyStage::Complete {
                orders.entry(*node).or_default().0.push(id);
            }
        }
        for node in new.iter().filter(|_| create_copies) {
            orders.entry(*node).or_default().0.push(id);
            // Reserve the space, so that later policies in this round do not count on it.
            if let Some(candidate) = self.candidates.iter_mut().find(|candidate| candidate.node == *node) {
                candidate.free_bytes = candidate.free_bytes.saturating_sub(size_bytes);
            }
        }
        task.ordered = if create_copies { new.clone() } else { Vec::new() };
        let pinned_count = existing.iter().filter(|node| copies[node] == CopyStage::Pinned).count();
        if pinned_count == placement.chosen.len() && placement.unplaced.is_empty() {
            let surplus = copies
                .iter()
                .filter(|(node, copy)| **copy != CopyStage::Complete && !placement.chosen.contains(node));
            let surplus = surplus.map(|(node, _)| node).chain(&failed);
            surplus.for_each(|node| orders.entry(*node).or_default().1.push(id));
        }

        let complete_count = existing.iter().filter(|node| copies[node] >= CopyStage::Complete).count();
        let mut deficit = Vec::new();
        for (zone, count) in &placement.unplaced {
            let copies = plural::count(*count as u64, "copy");
            let reason = match zone {
                Some(zone) if !self.candidates.iter().any(|candidate| candidate.zone == *zone) => {
                    format!("no member of zone {zone} is up")
                }
                Some(zone) => format!("no other member of zone {zone} takes copies and has room"),
                None => "no other member takes copies and has room".to_owned(),
            };
            let matches_zone =
                |candidate: &&Candidate| zone.as_ref().is_none_or(|zone| candidate.zone == *zone);
            let live: Vec<&Candidate> = self.candidates.iter().filter(matches_zone).collect();
            // Each member keeps one copy at most.
            let reason = if !live.is_empty()
                && live.iter().all(|candidate| placement.chosen.contains(&candidate.node))
            {
                let live = live.len() as u64;
                let members =
                    format!("{} {}", plural::count(live, "member"), plural::agree(live, "is", "are"));
                let zone_suffix = zone.as_ref().map_or_else(String::new, |zone| format!(" in zone {zone}"));
                format!("only {members} up{zone_suffix}, and each keeps one copy")
            } else {
                reason
            };
            deficit.push(format!("{copies} missing: {reason}"));
        }
        if !failed.is_empty() && !placement.unplaced.is_empty() {
            deficit.push(format!("{} could not store it or is drained: see the log there", failed.len()));
        }
        if !has_source {
            deficit.push("no running member has a complete copy".to_owned());
        } else if postpone && !new.is_empty() {
            let reason = if holder_unresponsive {
                "a member that has it does not answer"
            } else {
                "members have just joined or left, and may have a copy"
            };
            deficit.push(format!("{} missing for the moment: {reason}", new.len()));
        }
        let fetching = existing.iter().filter(|node| copies[node] == CopyStage::Fetching);
        let fetching_count = fetching.clone().count() + if create_copies { new.len() } else { 0 };
        let fetched_bytes: u64 =
            fetching.filter_map(|node| state.get(node)).map(|state| state.done_bytes).sum();
        let left_bytes = (size_bytes * fetching_count as u64).saturating_sub(fetched_bytes);
        let rate = task.last_progress.filter(|(_, before)| fetched_bytes > *before).map(|(at, before)| {
            (fetched_bytes - before) as f64 / now.saturating_duration_since(at).as_secs_f64().max(0.001)
        });
        task.last_progress = (fetching_count > 0).then_some((now, fetched_bytes));
        task.report = Some(Report {
            present: u16::try_from(complete_count).unwrap_or(u16::MAX),
            moving: u16::try_from(fetching_count).unwrap_or(u16::MAX),
            deficit,
            left_bytes,
            left_ms: rate.map(|rate| (left_bytes as f64 / rate * 1000.0) as u64),
        });
        if placement.unplaced.is_empty() {
            return pinned_count < placement.chosen.len();
        }
        self.unplaced_bytes.insert(size_bytes);
        // No event signals that an unresponsive member has recovered, so keep polling.
        let is_suitable = |candidate: &Candidate| {
            round.unresponsive.contains(&candidate.node)
                && candidate.free_bytes >= size_bytes
                && placement
                    .unplaced
                    .keys()
                    .any(|zone| zone.as_ref().is_none_or(|zone| candidate.zone == *zone))
        };
        pinned_count < placement.chosen.len() || self.candidates.iter().any(is_suitable)
    }

    /// Returns the status of a policy, if this node has reconciled it.
    pub fn report(&self, id: &ObjectId) -> Option<&Report> {
        self.tasks.get(id)?.report.as_ref()
    }

    /// Returns this node's policies whose copies are missing or in progress, with their required copies.
    pub fn unmet(&self) -> impl Iterator<Item = (ObjectId, u16, &Report)> {
        self.tasks.iter().filter_map(|(id, task)| {
            let (copies, report) = (task.requirement.copies, task.report.as_ref()?);
            (report.present < copies || !report.deficit.is_empty()).then_some((*id, copies, report))
        })
    }

    /// Returns the number of this node's policies that lacked copies in their last round.
    pub fn under_replicated(&self) -> usize {
        let reports = self.tasks.values().filter_map(|task| task.report.as_ref());
        reports.filter(|report| !report.deficit.is_empty()).count()
    }
}

#[cfg(test)]
mod tests {
    use velo_object::{BlobId, ObjectKind};

    use super::*;
    use crate::signed::tests::signer;

    /// Returns whether the first round orders a copy. The reconciler polls at 10 s and at 11 s, and sees the
    /// second member and the policy only then.
    fn copies_at_once(set_ms: u64) -> bool {
        let id = ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(b"model") };
        let mut nodes = [1, 2].map(|byte| NodeId::from_bytes([byte; 32]));
        if reconciler_of(&id, &nodes.into_iter().collect()) != Some(nodes[0]) {
            nodes.reverse();
        }
        let candidates = nodes.map(|node| Candidate { node, zone: String::new(), free_bytes: 10 });
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut reconciler = Reconciler::new(start, 0, nodes[0], Duration::from_secs(300));
        let mut policies = Policies::default();
        reconciler.handle_members(at(10), 10_000, candidates[..1].to_vec(), &policies);

        let requirement = CopyRequirement::new(2, BTreeMap::new()).expect("valid");
        let record = policies.sign([0; 32], id, Some(requirement), &signer(), set_ms).expect("valid");
        policies.insert(record);
        reconciler.handle_members(at(11), 11_000, candidates.to_vec(), &policies);

        reconciler.handle_timeout(at(12));
        reconciler.handle_found(at(12), &BTreeMap::from([(id, vec![nodes[0]])]));
        let copy = CopyState {
            complete: true,
            kept: true,
            moving: false,
            failed: false,
            done_bytes: 1,
            total_bytes: 1,
        };
        reconciler.handle_copy_states(at(12), nodes[0], Some(&[Some(copy)]));
        std::iter::from_fn(|| reconciler.poll_step())
            .any(|step| step == Step::Order { node: nodes[1], keep: vec![id], release: Vec::new() })
    }

    #[test]
    fn a_policy_that_is_set_right_after_a_join_has_no_grace_period() {
        assert!(copies_at_once(10_900));
        assert!(!copies_at_once(9000), "the new member may have a copy for an older policy");
        assert!(!copies_at_once(99_000), "the age of a policy from the future is unknown");
    }
}
