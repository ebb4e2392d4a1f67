//! Enforces policies, without I/O or clock. For each policy, rendezvous hashing chooses one living member that does this.
//!
//! It works in rounds. In each round it finds the holders (through the directory), asks them how complete their copies are, and decides who keeps
//! a copy. A surplus copy is released only if all remaining copies were confirmed in the same round. The copies of a member that has just failed
//! are not replaced at once, because the member may be restarting. Rounds keep no state, so any member can take over at any time, and two members
//! that both consider themselves responsible reach the same result.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::{Duration, Instant};

use velo_object::rendezvous::{node_key, weight};
use velo_object::{NodeId, ObjectId};

use super::calm::Calm;
use super::placing::{Candidate, Copy, place};
use crate::replication::{Policies, Wanted};

/// The time between two rounds where all is as it should be.
const SELDOM: Duration = Duration::from_secs(60);
/// The time between two where something moves or is to be moved.
const OFTEN: Duration = Duration::from_secs(5);
/// How long changes of members and policies are gathered.
const SETTLE: Duration = Duration::from_secs(1);
/// How often what was postponed for members that come and go may be postponed again because others do.
const POSTPONED: u32 = 3;

/// How far a member's copy is.
#[derive(Debug, Clone, std::marker::Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Seen {
    /// Whether all of it is there.
    pub complete: bool,
    /// Whether it is pinned for its policy.
    pub kept: bool,
    /// Whether it has been ordered and is still to come.
    pub moving: bool,
    /// Whether it has been ordered and did not come: others are to make the copy.
    pub failed: bool,
    /// Bytes that are there.
    pub done_bytes: u64,
    /// All its bytes, as far as is known.
    pub total_bytes: u64,
}

/// What is to be done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Find out who may have these: [`Reconciler::handle_found`].
    Find(Vec<ObjectId>),
    /// Ask a member how far these are: [`Reconciler::handle_seen`].
    Look(NodeId, Vec<ObjectId>),
    /// Tell a member what to keep and what not any more.
    Order {
        /// Whom.
        node: NodeId,
        /// To be fetched, if need be, and pinned.
        keep: Vec<ObjectId>,
        /// To be kept no longer.
        release: Vec<ObjectId>,
    },
}

/// How a policy stands, as its reconciler saw it last.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Report {
    /// Copies that are complete, where they are to stay.
    pub present: u16,
    /// Copies on their way.
    pub moving: u16,
    /// What is missing and why, in words; empty where nothing is.
    pub deficit: Vec<String>,
    /// Bytes still to be moved.
    pub left_bytes: u64,
    /// How long that will take at the present rate, if something moves.
    pub left_ms: Option<u64>,
}

#[derive(Debug)]
struct Task {
    wanted: Wanted,
    set_ms: u64,
    /// Since when copies are missing that only a dead member can bring back.
    postponed: Option<Instant>,
    report: Option<Report>,
    moved: Option<(Instant, u64)>,
    /// Members that were told to make a copy in the last round: nobody may know of it yet.
    ordered: Vec<NodeId>,
}

#[derive(Debug, Default)]
struct Round {
    ids: Vec<ObjectId>,
    /// Members that have not answered yet.
    asked: BTreeMap<NodeId, Vec<ObjectId>>,
    seen: HashMap<ObjectId, BTreeMap<NodeId, Seen>>,
    /// Ids of which somebody who is said to have them did not answer.
    unsure: HashSet<ObjectId>,
    /// Members that did not answer: nothing new is put there.
    silent: BTreeSet<NodeId>,
    /// Who is said to have what.
    found: BTreeMap<ObjectId, Vec<NodeId>>,
}

/// The part that one node has in meeting policies.
#[derive(Debug)]
pub struct Reconciler {
    node: NodeId,
    /// How long a dead member is waited for.
    patience: Duration,
    places: Vec<Candidate>,
    /// The change of the policies by which `tasks` is.
    policies_seen: Option<u64>,
    calm: Calm,
    last_change_ms: u64,
    tasks: BTreeMap<ObjectId, Task>,
    /// The sizes of the copies for which the last round found no place.
    unplaced_bytes: BTreeSet<u64>,
    next_round: Instant,
    round: Option<Round>,
    steps: VecDeque<Step>,
}

/// The living members, ready to be weighed.
#[derive(Debug, Clone)]
pub struct Members(Vec<(NodeId, u64)>);

impl FromIterator<NodeId> for Members {
    fn from_iter<I: IntoIterator<Item = NodeId>>(nodes: I) -> Self {
        Self(nodes.into_iter().map(|node| (node, node_key(&node))).collect())
    }
}

/// Who reconciles the policy of this id.
pub fn named(id: &ObjectId, members: &Members) -> Option<NodeId> {
    let [a, b, c, d, e, f, g, h, ..] = *id.blob.as_bytes();
    // Not the order in which copies are placed.
    let what = !u64::from_le_bytes([a, b, c, d, e, f, g, h]);
    members.0.iter().max_by_key(|(_, key)| weight(what, *key)).map(|(node, _)| *node)
}

impl Reconciler {
    /// One that knows nothing yet. A member that dies is waited for as long as `timeout` says before its copies are made elsewhere.
    pub fn new(now: Instant, wall_ms: u64, node: NodeId, timeout: Duration) -> Self {
        Self {
            node,
            patience: timeout,
            places: Vec::new(),
            policies_seen: None,
            calm: Calm::new(now, timeout),
            last_change_ms: wall_ms,
            tasks: BTreeMap::new(),
            unplaced_bytes: BTreeSet::new(),
            next_round: now + SETTLE,
            round: None,
            steps: VecDeque::new(),
        }
    }

    /// The members that live, this one among them, and all policies. To be called whenever one of them changes.
    pub fn handle_members(
        &mut self,
        now: Instant,
        wall_ms: u64,
        places: Vec<Candidate>,
        policies: &Policies,
    ) {
        let lives: BTreeSet<NodeId> = places.iter().map(|place| place.node).collect();
        let stayed = self.places.iter().filter(|place| lives.contains(&place.node)).count();
        if stayed < places.len().max(self.places.len()) {
            self.calm.handle_change(now, &self.places.iter().map(|place| place.node).collect(), &lives);
            self.last_change_ms = wall_ms;
        }
        let changed = self.places.len() != places.len()
            || self.places.iter().zip(&places).any(|(a, b)| a.node != b.node || a.zone != b.zone);
        if !changed && self.places.iter().zip(&places).any(|(old, new)| self.gained_room(old, new)) {
            // Not sooner: the end of the deductions that a round makes for its orders looks like new room too.
            self.next_round = self.next_round.min(now + OFTEN);
        }
        self.places = places;
        if self.policies_seen.replace(policies.changes()) == Some(policies.changes()) && !changed {
            return;
        }
        let members: Members = lives.iter().copied().collect();
        let mut old = std::mem::take(&mut self.tasks);
        let mut news = changed;
        for (id, wanted, set_ms) in policies.iter() {
            let mine = named(&id, &members) == Some(self.node);
            let known = old.remove(&id).filter(|task| task.wanted == *wanted);
            news |= known.is_none() && mine;
            if mine {
                let new = || Task {
                    wanted: wanted.clone(),
                    // The clock of its writer may have been ahead.
                    set_ms: set_ms.min(wall_ms),
                    postponed: None,
                    report: None,
                    moved: None,
                    ordered: Vec::new(),
                };
                self.tasks.insert(id, known.unwrap_or_else(new));
            }
        }
        if news {
            self.next_round = self.next_round.min(now + SETTLE);
        }
    }

    /// The shortest time for which one of the known members that do not live may have been gone; none: all live. To be called with
    /// [`Reconciler::handle_members`], which cannot tell of members that went before this node started.
    pub fn handle_absent(&mut self, now: Instant, gone_for: Option<Duration>) {
        self.calm.handle_absent(now, gone_for);
    }

    /// Whether a member now has room for a copy that found no place.
    fn gained_room(&self, old: &Candidate, new: &Candidate) -> bool {
        let smallest = self.unplaced_bytes.range((Excluded(old.free_bytes), Unbounded)).next();
        smallest.is_some_and(|bytes| *bytes <= new.free_bytes)
    }

    /// When [`Reconciler::handle_timeout`] is to be called; none while a round goes on.
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.round.is_none().then_some(self.next_round)
    }

    /// Begins a round if it is time.
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.round.is_some() || self.next_round > now {
            return;
        }
        self.next_round = now + SELDOM;
        if !self.tasks.is_empty() {
            let ids: Vec<ObjectId> = self.tasks.keys().copied().collect();
            self.steps.push_back(Step::Find(ids.clone()));
            self.round = Some(Round { ids, ..Round::default() });
        }
    }

    /// The next thing to be done.
    pub fn poll_step(&mut self) -> Option<Step> {
        self.steps.pop_front()
    }

    /// Who may have each of the ids that were to be found.
    pub fn handle_found(&mut self, now: Instant, found: &BTreeMap<ObjectId, Vec<NodeId>>) {
        let Some(round) = &mut self.round else { return };
        let lives: BTreeSet<NodeId> = self.places.iter().map(|place| place.node).collect();
        for id in &round.ids {
            let ordered = self.tasks.get(id).into_iter().flat_map(|task| &task.ordered);
            let nodes: BTreeSet<NodeId> =
                found.get(id).into_iter().flatten().chain(ordered).copied().collect();
            for node in nodes.intersection(&lives) {
                round.asked.entry(*node).or_default().push(*id);
            }
        }
        round.found = found.clone();
        self.steps.extend(round.asked.iter().map(|(node, ids)| Step::Look(*node, ids.clone())));
        self.decide_if_all_answered(now);
    }

    /// How far a member's copies are, in the order asked; none: it did not answer.
    pub fn handle_seen(&mut self, now: Instant, node: NodeId, seen: Option<&[Option<Seen>]>) {
        let Some(round) = &mut self.round else { return };
        let Some(ids) = round.asked.remove(&node) else { return };
        match seen {
            Some(seen) if seen.len() == ids.len() => {
                for (id, seen) in ids.into_iter().zip(seen) {
                    round.seen.entry(id).or_default().extend(seen.map(|seen| (node, seen)));
                }
            }
            _ => {
                let said = |id: &ObjectId| round.found.get(id).is_some_and(|nodes| nodes.contains(&node));
                round.unsure.extend(ids.into_iter().filter(said));
                round.silent.insert(node);
            }
        }
        self.decide_if_all_answered(now);
    }

    fn decide_if_all_answered(&mut self, now: Instant) {
        let Some(mut round) = self.round.take_if(|round| round.asked.is_empty()) else { return };
        let mut orders: BTreeMap<NodeId, (Vec<ObjectId>, Vec<ObjectId>)> = BTreeMap::new();
        let mut restless = false;
        self.unplaced_bytes.clear();
        for id in std::mem::take(&mut round.ids) {
            let seen = round.seen.remove(&id).unwrap_or_default();
            restless |= self.decide(now, id, &seen, &round, &mut orders);
        }
        if restless {
            self.next_round = self.next_round.min(now + OFTEN);
        }
        let orders = orders.into_iter().map(|(node, (keep, release))| Step::Order { node, keep, release });
        self.steps.extend(orders);
    }

    /// What is to become of one id. Whether it is worth looking again soon.
    fn decide(
        &mut self,
        now: Instant,
        id: ObjectId,
        seen: &BTreeMap<NodeId, Seen>,
        round: &Round,
        orders: &mut BTreeMap<NodeId, (Vec<ObjectId>, Vec<ObjectId>)>,
    ) -> bool {
        let Some(task) = self.tasks.get_mut(&id) else { return false };
        let copies: BTreeMap<NodeId, Copy> = seen
            .iter()
            .filter_map(|(node, seen)| match seen {
                Seen { complete: true, kept: true, .. } => Some((*node, Copy::Kept)),
                Seen { complete: true, .. } => Some((*node, Copy::Complete)),
                Seen { moving: true, .. } => Some((*node, Copy::Moving)),
                _ => None,
            })
            .collect();
        let size_bytes = seen.values().map(|seen| seen.total_bytes).max().unwrap_or_default();
        let failed: BTreeSet<NodeId> =
            seen.iter().filter(|(_, seen)| seen.failed && !seen.complete).map(|(node, _)| *node).collect();
        let may = |place: &&Candidate| !failed.contains(&place.node) && !round.silent.contains(&place.node);
        let placing = if failed.is_empty() && round.silent.is_empty() {
            place(&id.blob, &task.wanted, &self.places, &copies, size_bytes)
        } else {
            let places: Vec<Candidate> = self.places.iter().filter(may).cloned().collect();
            place(&id.blob, &task.wanted, &places, &copies, size_bytes)
        };
        let (there, new): (Vec<NodeId>, Vec<NodeId>) =
            placing.chosen.iter().partition(|node| copies.contains_key(node));

        let unsure = round.unsure.contains(&id);
        let first = *task.postponed.get_or_insert(now);
        // What was asked for only since they came or went knows who is there.
        let restless = !self.calm.has_come(now) && task.set_ms <= self.last_change_ms;
        let waits = (unsure || restless) && now.saturating_duration_since(first) < self.patience * POSTPONED;
        if new.is_empty() {
            task.postponed = None;
        }
        let somebody_has_it = copies.values().any(|copy| *copy >= Copy::Complete);
        let make = !waits && somebody_has_it;
        for node in &there {
            if copies[node] == Copy::Complete {
                orders.entry(*node).or_default().0.push(id);
            }
        }
        for node in new.iter().filter(|_| make) {
            orders.entry(*node).or_default().0.push(id);
            // The next one finds less room there.
            if let Some(place) = self.places.iter_mut().find(|place| place.node == *node) {
                place.free_bytes = place.free_bytes.saturating_sub(size_bytes);
            }
        }
        task.ordered = if make { new.clone() } else { Vec::new() };
        let kept = there.iter().filter(|node| copies[node] == Copy::Kept).count();
        if kept == placing.chosen.len() && placing.lacking.is_empty() {
            let spare = copies
                .iter()
                .filter(|(node, copy)| **copy != Copy::Complete && !placing.chosen.contains(node));
            let spare = spare.map(|(node, _)| node).chain(&failed);
            spare.for_each(|node| orders.entry(*node).or_default().1.push(id));
        }

        let present = there.iter().filter(|node| copies[node] >= Copy::Complete).count();
        let mut deficit = Vec::new();
        for (zone, count) in &placing.lacking {
            let copies = if *count == 1 { "1 copy".to_owned() } else { format!("{count} copies") };
            let place = match zone {
                Some(zone) if !self.places.iter().any(|place| place.zone == *zone) => {
                    format!("no member of zone {zone} is up")
                }
                Some(zone) => format!("no other member of zone {zone} has room"),
                None => "no other member has room".to_owned(),
            };
            let may_have = |place: &&Candidate| zone.as_ref().is_none_or(|zone| place.zone == *zone);
            let up: Vec<&Candidate> = self.places.iter().filter(may_have).collect();
            // Each member keeps one copy at most.
            let place = if !up.is_empty() && up.iter().all(|place| placing.chosen.contains(&place.node)) {
                let members =
                    if up.len() == 1 { "1 member is" } else { &format!("{} members are", up.len()) };
                let of = zone.as_ref().map_or_else(String::new, |zone| format!(" in zone {zone}"));
                format!("only {members} up{of}, and each keeps one copy")
            } else {
                place
            };
            deficit.push(format!("{copies} missing: {place}"));
        }
        if !failed.is_empty() && !placing.lacking.is_empty() {
            deficit.push(format!("{} could not store it or is drained: see the log there", failed.len()));
        }
        if !somebody_has_it {
            deficit.push("no running member has a complete copy".to_owned());
        } else if waits && !new.is_empty() {
            let reason = if unsure {
                "a member that has it does not answer"
            } else {
                "members have just joined or left, and may have a copy"
            };
            deficit.push(format!("{} missing for the moment: {reason}", new.len()));
        }
        let on_its_way = there.iter().filter(|node| copies[node] == Copy::Moving);
        let moving = on_its_way.clone().count() + if make { new.len() } else { 0 };
        let done: u64 = on_its_way.filter_map(|node| seen.get(node)).map(|seen| seen.done_bytes).sum();
        let left_bytes = (size_bytes * moving as u64).saturating_sub(done);
        let rate = task.moved.filter(|(_, before)| done > *before).map(|(at, before)| {
            (done - before) as f64 / now.saturating_duration_since(at).as_secs_f64().max(0.001)
        });
        task.moved = (moving > 0).then_some((now, done));
        task.report = Some(Report {
            present: u16::try_from(present).unwrap_or(u16::MAX),
            moving: u16::try_from(moving).unwrap_or(u16::MAX),
            deficit,
            left_bytes,
            left_ms: rate.map(|rate| (left_bytes as f64 / rate * 1000.0) as u64),
        });
        if placing.lacking.is_empty() {
            return kept < placing.chosen.len();
        }
        self.unplaced_bytes.insert(size_bytes);
        // No event tells when a silent member answers again.
        let would_do = |place: &Candidate| {
            round.silent.contains(&place.node)
                && place.free_bytes >= size_bytes
                && placing.lacking.keys().any(|zone| zone.as_ref().is_none_or(|zone| place.zone == *zone))
        };
        kept < placing.chosen.len() || self.places.iter().any(would_do)
    }

    /// How the policy of an id stood in the last round; none: this node does not reconcile it, or has not come to it yet.
    pub fn report(&self, id: &ObjectId) -> Option<&Report> {
        self.tasks.get(id)?.report.as_ref()
    }

    /// How many of the policies that this node reconciles lacked copies in their last round.
    pub fn lacking(&self) -> usize {
        let reports = self.tasks.values().filter_map(|task| task.report.as_ref());
        reports.filter(|report| !report.deficit.is_empty()).count()
    }

    /// How many policies this node reconciles.
    pub fn tasks(&self) -> usize {
        self.tasks.len()
    }
}
