//! Schedules the counts of the ids in which this member has a part, and turns each count into orders.
//!
//! A review remembers the holders, so that only the absence of one of them delays a repair. Before the first count,
//! any absent member may be one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use velo_object::{NodeId, ObjectId};

use super::count::CopyCount;
use super::demand::{Demand, Purpose};
use super::keeper::Urgency;
use super::members::{Member, Members};
use super::messages::Report;
use super::plan::Plan;
use crate::membership::Tenure;

/// Interval between counts if no work is pending.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// The longest interval between searches for an earlier version without a source. The origin may only have been away.
const LOST_INTERVAL: Duration = Duration::from_mins(10);
/// Time within which the members of a zone are seen again after its outage.
const RETURN_TIME: Duration = Duration::from_secs(15);
/// The first and the longest interval while copies are being made.
const MIN_BUSY_INTERVAL: Duration = Duration::from_millis(100);
const MAX_BUSY_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct Review {
    due: Instant,
    busy_interval: Duration,
    /// The members that had a copy at the last count, or may have had one.
    holders: Option<Vec<NodeId>>,
    /// The members that the next count must ask. The directory may not list them.
    contacts: Vec<NodeId>,
    /// The time since which a holder has not answered, although it is up.
    silent_since: Option<Instant>,
    /// Whether a caller waits for the copies, so that absent members do not keep their places.
    is_urgent: bool,
    /// Whether any change of the members may help.
    is_short: bool,
    /// The size of a copy that could not be placed.
    unplaced_bytes: Option<u64>,
    /// The required copies and the state of an unmet policy, if this member is its auditor.
    unmet: Option<Box<(u16, Report)>>,
}

/// The result of a review.
#[derive(Debug, Default)]
pub struct Decision {
    /// The members that must be told to keep a copy.
    pub orders: BTreeSet<NodeId>,
    /// Whether all demands are met without this member's copy.
    pub is_surplus: bool,
}

/// The reviews of one member.
#[derive(Debug)]
pub struct Reviews {
    node: NodeId,
    /// The time for which a holder that is up may be silent.
    repair_after: Duration,
    reviews: BTreeMap<ObjectId, Review>,
    queue: BTreeSet<(Instant, ObjectId)>,
    /// The members that have just arrived, each with the time until which others of its zone may follow.
    arrivals: BTreeMap<NodeId, Instant>,
}

impl Reviews {
    /// Creates an empty schedule.
    pub fn new(node: NodeId, repair_after: Duration) -> Self {
        Self {
            node,
            repair_after,
            reviews: BTreeMap::new(),
            queue: BTreeSet::new(),
            arrivals: BTreeMap::new(),
        }
    }

    fn advance(&mut self, due: Instant, id: ObjectId) -> &mut Review {
        let review = self.reviews.entry(id).or_insert_with(|| Review {
            due,
            busy_interval: MIN_BUSY_INTERVAL,
            holders: None,
            contacts: Vec::new(),
            silent_since: None,
            is_urgent: false,
            is_short: true,
            unplaced_bytes: None,
            unmet: None,
        });
        self.queue.remove(&(review.due, id));
        review.due = review.due.min(due);
        self.queue.insert((review.due, id));
        review
    }

    /// Reviews an id at this time or earlier, and periodically from then on.
    pub fn schedule(&mut self, due: Instant, id: ObjectId) {
        self.advance(due, id).busy_interval = MIN_BUSY_INTERVAL;
    }

    /// Reviews an id for a caller, until the running members have all copies that they can take.
    pub fn hurry(&mut self, now: Instant, id: ObjectId) {
        self.schedule(now, id);
        self.advance(now, id).is_urgent = true;
    }

    /// Adds members that the next count of a scheduled id must ask.
    pub fn add_contacts(&mut self, id: &ObjectId, nodes: &[NodeId]) {
        let Some(review) = self.reviews.get_mut(id) else { return };
        review.contacts.extend(nodes);
        review.contacts.sort_unstable();
        review.contacts.dedup();
    }

    /// Ends the reviews of an id.
    pub fn remove(&mut self, id: &ObjectId) {
        if let Some(review) = self.reviews.remove(id) {
            self.queue.remove(&(review.due, *id));
        }
    }

    /// Returns whether an id is scheduled.
    pub fn contains(&self, id: &ObjectId) -> bool {
        self.reviews.contains_key(id)
    }

    /// Returns whether a caller waits for the copies of an id.
    pub fn is_urgent(&self, id: &ObjectId) -> bool {
        self.reviews.get(id).is_some_and(|review| review.is_urgent)
    }

    /// Returns the members that a count must ask, or `None` if any member may have a copy.
    pub fn contacts(&self, id: &ObjectId) -> Option<&[NodeId]> {
        let review = self.reviews.get(id)?;
        let is_known = review.is_urgent || review.holders.is_some() || !review.contacts.is_empty();
        is_known.then_some(&review.contacts)
    }

    /// Brings forward the reviews that a change of the members concerns.
    pub fn handle_members(&mut self, now: Instant, before: &Members, members: &Members) {
        let changed = BTreeSet::from_iter(members.changed_since(before));
        self.arrivals.retain(|_, until| now < *until);
        let arrived = changed.iter().filter(|node| before.get(node).is_none());
        self.arrivals.extend(arrived.map(|node| (*node, now + RETURN_TIME.min(self.repair_after))));
        let spaces = members
            .iter()
            .filter_map(|member| Some((before.get(&member.node)?.free_bytes, member.free_bytes)));
        let gains = Vec::from_iter(spaces.filter(|(before, after)| before < after));
        if changed.is_empty() && gains.is_empty() {
            return;
        }
        let fits_now = |bytes| gains.iter().any(|(before, after)| *before < bytes && bytes <= *after);
        // Copies are spread over the zones, so the first target in a zone concerns every id.
        let is_target = |member: &&Member| member.takes_content && !member.is_short_lived;
        let has_new_zone = changed
            .iter()
            .filter_map(|node| members.get(node))
            .filter(is_target)
            .any(|new| !before.iter().filter(is_target).any(|member| member.zone == new.zone));
        let concerned = self.reviews.iter().filter(|(_, review)| {
            has_new_zone
                || review.is_short && !changed.is_empty()
                || review.contacts.iter().any(|node| changed.contains(node))
                || review.unplaced_bytes.is_some_and(fits_now)
        });
        for id in Vec::from_iter(concerned.map(|(id, _)| *id)) {
            self.schedule(now, id);
        }
    }

    /// Returns the time of the next review.
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.queue.first().map(|(due, _)| *due)
    }

    /// Returns up to `limit` ids to count now, the urgent ones first. Pass each result to [`Self::handle_count`].
    pub fn poll_due(&mut self, now: Instant, limit: usize) -> Vec<ObjectId> {
        let mut due = Vec::from_iter(self.queue.iter().copied().take_while(|(due, _)| *due <= now));
        due.sort_by_cached_key(|(_, id)| !self.is_urgent(id));
        due.truncate(limit);
        for entry @ (_, id) in &due {
            self.queue.remove(entry);
            self.queue.insert((now + LOST_INTERVAL, *id));
            self.reviews.entry(*id).and_modify(|review| review.due = now + LOST_INTERVAL);
        }
        due.into_iter().map(|(_, id)| id).collect()
    }

    /// Returns the members that do not answer, but may have a copy and keep their place.
    fn absent(&self, now: Instant, id: &ObjectId, count: &CopyCount) -> BTreeSet<NodeId> {
        let review = self.reviews.get(id);
        let holders = review.and_then(|review| review.holders.as_ref());
        let is_leaving = count.members.tenure(&self.node) == Tenure::Leaving;
        if self.is_urgent(id) || is_leaving && holders.is_none() {
            return BTreeSet::new();
        }
        let silent_since = review.and_then(|review| review.silent_since).unwrap_or(now);
        let silent = count.unanswered.iter().copied().filter(|_| now - silent_since < self.repair_after);
        let away = count.members.iter().filter(|member| member.tenure == Tenure::Away);
        let absent = away.map(|member| member.node).chain(silent);
        absent.filter(|node| holders.is_none_or(|holders| holders.contains(node))).collect()
    }

    /// Returns whether a new copy on a member must wait, because the rest of its zone may be about to return with one.
    fn awaits_zone(&self, now: Instant, node: &NodeId, count: &CopyCount) -> bool {
        let members = &count.members;
        self.arrivals.get(node).is_some_and(|until| now < *until)
            && members.get(node).is_some_and(|member| members.incomplete_zones.contains(&member.zone))
            && !count.reports.get(node).is_some_and(|report| report.is_complete())
    }

    /// Describes the state of a demand, whose id need not be scheduled. If it is met, no caller waits any more.
    pub fn report(&mut self, now: Instant, id: &ObjectId, demand: &Demand, count: &CopyCount) -> Report {
        let report = Plan::report(id, demand, count, &self.absent(now, id, count));
        if let Some(review) = self.reviews.get_mut(id).filter(|review| review.is_urgent)
            && report.present >= demand.required()
        {
            review.is_urgent = false;
            review.remember(now, count, &BTreeSet::new(), &BTreeSet::new());
        }
        report
    }

    /// Decides on an id, and schedules its next review.
    pub fn handle_count(
        &mut self,
        now: Instant,
        id: ObjectId,
        demands: &[Demand],
        count: &CopyCount,
    ) -> Decision {
        let own = self.node;
        let absent = self.absent(now, &id, count);
        let mut decision = Decision { is_surplus: true, ..Decision::default() };
        let mut is_waiting = false;
        let mut is_unplaced = false;
        for demand in demands {
            if matches!(demand.purpose, Purpose::Previous { .. }) {
                decision.is_surplus = false;
                is_waiting = true;
                continue;
            }
            let plan = Plan::new(&id, demand, count, &absent);
            decision.is_surplus &= plan.can_spare(&own, demand, count);
            is_unplaced |= !plan.unplaced.is_empty();
            if demand.requirement().is_some() {
                decision.orders.extend(plan.pending());
            } else if plan.chosen.contains_key(&own) {
                decision.orders.extend(plan.pending().filter(|node| *node == own));
            } else {
                is_waiting |= plan.pending().next().is_some();
            }
        }
        let is_leaving = count.members.tenure(&own) == Tenure::Leaving;
        if !is_leaving && !self.is_urgent(&id) {
            is_waiting |= decision.orders.iter().any(|node| self.awaits_zone(now, node, count));
            decision.orders.retain(|node| !self.awaits_zone(now, node, count));
        }
        // A leaving member keeps its pins, because the operator can still undo that.
        decision.is_surplus &= demands.is_empty() || !is_leaving;
        decision.orders.retain(|_| count.has_source());
        let audited = demands.iter().find(|demand| demand.name.is_none());
        let audited = audited.filter(|_| count.members.auditor(&id) == Some(own));
        let report = audited.map(|demand| (demand.required(), Plan::report(&id, demand, count, &absent)));

        let Some(review) = self.reviews.get_mut(&id) else { return decision };
        review.unmet = report.filter(|(required, report)| report.present < *required).map(Box::new);
        review.is_short = is_unplaced || !count.has_source();
        review.unplaced_bytes = is_unplaced.then(|| count.size_bytes().max(1));
        review.remember(now, count, &absent, &decision.orders);
        // No event signals that a silent member has recovered.
        let awaits_answer = review.silent_since.is_some() || review.is_short && !count.unanswered.is_empty();
        let is_busy = !decision.orders.is_empty() || awaits_answer;
        review.is_urgent &= is_busy;
        let interval = if is_busy || is_waiting {
            review.busy_interval = (review.busy_interval * 2).min(MAX_BUSY_INTERVAL);
            review.busy_interval
        } else if count.has_source() || demands.iter().any(|demand| demand.urgency() != Urgency::Spare) {
            IDLE_INTERVAL
        } else {
            review.busy_interval = (review.busy_interval * 2).clamp(IDLE_INTERVAL, LOST_INTERVAL);
            review.busy_interval
        };
        self.advance(now + interval, id);
        decision
    }

    /// Returns the policies that this member audits and whose copies are missing, with their required copies.
    pub fn unmet(&self) -> impl Iterator<Item = (ObjectId, u16, &Report)> {
        self.reviews
            .iter()
            .filter_map(|(id, review)| review.unmet.as_ref().map(|unmet| (*id, unmet.0, &unmet.1)))
    }
}

impl Review {
    fn remember(
        &mut self,
        now: Instant,
        count: &CopyCount,
        absent: &BTreeSet<NodeId>,
        orders: &BTreeSet<NodeId>,
    ) {
        let is_silent = !absent.is_disjoint(&count.unanswered);
        self.silent_since = is_silent.then(|| self.silent_since.unwrap_or(now));
        self.holders = Some(count.assigned().chain(absent.iter().copied()).collect());
        if orders.iter().any(|node| !self.contacts.contains(node)) {
            self.busy_interval = MIN_BUSY_INTERVAL;
        }
        let on_duty = count.reports.iter().filter(|(_, report)| report.duty.is_some()).map(|(node, _)| node);
        // Otherwise the next plan would choose a silent member again.
        let silent = count.unanswered.iter().filter(|node| self.contacts.contains(node));
        let contacts = BTreeSet::from_iter(on_duty.chain(silent).chain(absent).chain(orders).copied());
        self.contacts = contacts.into_iter().collect();
    }
}
