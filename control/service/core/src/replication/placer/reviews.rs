//! Counts the copies of the ids in which this node has a part, orders the missing ones, and finds its surplus ones.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use tokio::sync::Semaphore;
use velo_object::{FailureCode, NodeId, ObjectId};
use velo_peers::messages::{MAX_POLICY_IDS, PeerRequest};
use velo_peers::refs::{RefName, Value};
use velo_peers::replication::{
    CopyCount, CopyRequest, CopyRequirement, Demand, Duty, MAX_COPIES, Order, Plan, Purpose, Report,
    Requester, Urgency,
};
use velo_runtime::boxed;

use super::{Change, Placer, TICK};
use crate::peers::CALL_TIMEOUT;
use crate::replication::counter::{Mode, Reach, Wanted};
use crate::replication::service::now;
use crate::velod::VelodError;

/// Batches that are reviewed at a time, so that a silent member does not hold up all ids.
const CONCURRENT_BATCHES: usize = 4;
const CONCURRENT_ORDERS: usize = 32;

/// The demands of several ids.
type Batch = BTreeMap<ObjectId, Vec<Demand>>;

/// Returns the members that may take some content over, the best first. It gets those that have begun to.
type RankSuccessors<'a> = &'a (dyn Fn(ObjectId, &[NodeId]) -> Vec<NodeId> + Sync);

/// A copy on this node that a policy still needs.
#[derive(Debug, Clone)]
pub struct Unmet {
    /// The content.
    pub id: ObjectId,
    /// The followed name, unless the policy is that of the id.
    pub name: Option<RefName>,
    /// The copies that the policy asks for.
    pub required: u16,
    /// Those that count on other members.
    pub counted: u16,
    /// The most that the other members can keep.
    pub attainable: u16,
    /// The cause, for display.
    pub reason: String,
    /// The state of the last copy, if no other member keeps one.
    pub last_copy: Option<LastCopy>,
}

/// The future of a policy's last copy, which is on a leaving node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LastCopy {
    /// Another member is to keep it for the policy.
    Ordered,
    /// No member can.
    Stuck,
    /// It is an earlier version, which takes only spare space as the copy of a policy.
    Earlier,
}

impl Placer {
    pub(super) async fn review_loop(self: &Arc<Self>) {
        let permits = Arc::new(Semaphore::new(CONCURRENT_BATCHES));
        while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
            let ids = self.reviews.lock().poll_due(now(), MAX_POLICY_IDS);
            if ids.is_empty() {
                let due = self.reviews.lock().poll_timeout().into_iter().fold(now() + TICK, Ord::min);
                let _ = tokio::time::timeout_at(due.into(), self.review_wanted.notified()).await;
                continue;
            }
            let this = Arc::clone(self);
            velo_runtime::spawn_critical("replication", async move {
                this.review(ids).await;
                this.review_wanted.notify_one();
                drop(permit);
            });
        }
    }

    /// Makes the copies of a policy that a caller has just set, without waiting for members that are away.
    pub fn hurry(&self, id: ObjectId) {
        self.reviews.lock().hurry(now(), id);
        self.review_wanted.notify_one();
    }

    fn batch(&self, ids: impl IntoIterator<Item = ObjectId>) -> Batch {
        ids.into_iter().map(|id| (id, self.replication.demands_of(id))).collect()
    }

    /// Counts the copies of these ids, and of the successors of those that wait for one.
    async fn count(&self, batch: &Batch, mode: Mode) -> HashMap<ObjectId, CopyCount> {
        let members = self.replication.members();
        let mut wanted = BTreeMap::new();
        let mut required = HashMap::<ObjectId, u16>::new();
        for (id, demand) in
            batch.iter().flat_map(|(id, demands)| demands.iter().map(move |demand| (*id, demand)))
        {
            let id = if let Purpose::Previous { successor } = demand.purpose { successor } else { id };
            let search = wanted.entry(id).or_insert_with(|| match self.reviews.lock().contacts(&id) {
                Some(contacts) => Wanted { id, contacts: contacts.to_vec(), reach: Reach::Listed },
                None if demand.urgency() == Urgency::Rollout => {
                    Wanted { id, contacts: Vec::new(), reach: Reach::Listed }
                }
                None => Wanted { id, contacts: Vec::new(), reach: Reach::All },
            });
            let preferred = demand.preferred(&members);
            // Listed members need not know of each other.
            if demand.requirement().is_some() || !preferred.contains(&self.replication.node) {
                search.contacts.extend(preferred);
            }
            let copies = required.entry(id).or_default();
            *copies = demand.required().max(*copies);
        }
        let is_enough = |id: &ObjectId, count: &CopyCount| {
            count.has_source() && count.assigned().count() >= usize::from(required[id])
        };
        let mut counts = self.counter.count(&Vec::from_iter(wanted.into_values()), mode, &is_enough).await;
        self.counter
            .add_origin(&mut counts, &|id, count| count.has_source() || !batch.contains_key(id))
            .await;
        for id in batch.keys() {
            let count = counts.entry(*id).or_default();
            if !count.has_source() && count.size_bytes() > 0 {
                count.is_spread = self.versions.is_spread(*id).await;
            }
        }
        counts
    }

    async fn review(self: &Arc<Self>, ids: Vec<ObjectId>) {
        let batch = self.batch(ids);
        let awaits_successor = |demand: &Demand| matches!(demand.purpose, Purpose::Previous { .. });
        let mode =
            if batch.values().flatten().any(awaits_successor) { Mode::Verified } else { Mode::Routine };
        let counts = self.count(&batch, mode).await;
        let members = self.replication.members();
        let mut orders = BTreeMap::<NodeId, Vec<Order>>::new();
        let mut surplus = Vec::new();
        for (&id, demands) in &batch {
            demands.iter().for_each(|demand| self.note_if_established(id, demand, demands, &counts));
            let count = &counts[&id];
            if !count.has_source() {
                let names = demands.iter().filter_map(|demand| demand.name.as_ref());
                names
                    .filter(|name| self.saved.note_missing(name, id))
                    .for_each(|name| self.derive_again(name.clone()));
            }
            let decision = self.reviews.lock().handle_count(now(), id, demands, count);
            if !decision.orders.is_empty() {
                let holders = count.assigned().chain(decision.orders.iter().copied()).take(MAX_COPIES.into());
                let version = self.version_of(id, demands);
                let order = Order { id, size_bytes: count.size_bytes(), version, holders: holders.collect() };
                decision.orders.iter().for_each(|node| orders.entry(*node).or_default().push(order.clone()));
            }
            let has_copy = self.replication.keeper.lock().duty(&id).is_some();
            surplus.extend(
                (has_copy && decision.is_surplus && !self.leases.lock().contains_key(&id)).then_some(id),
            );
            if !has_copy {
                self.assign(id, Change::Part, &members);
            }
        }
        let send = |(node, orders)| self.send_orders(node, orders);
        stream::iter(orders).for_each_concurrent(CONCURRENT_ORDERS, send).await;
        if !surplus.is_empty() {
            self.release_surplus(surplus).await;
        }
    }

    /// Ends the demand for a previous version if its successor has the copies of all policies of its name.
    fn note_if_established(
        &self,
        id: ObjectId,
        demand: &Demand,
        demands: &[Demand],
        counts: &HashMap<ObjectId, CopyCount>,
    ) {
        let Demand { purpose: Purpose::Previous { successor }, name: Some(ref name), .. } = *demand else {
            return;
        };
        let is_met = |demand: &Demand| {
            // A member that is to get the successor needs its base, and a listed one must always have a version.
            let is_due_here = self.rollouts.roles.is_preferred_by(demand) && {
                let keeper = self.replication.keeper.lock();
                let is_full = keeper.failure(&successor).is_some_and(|cause| cause.code == FailureCode::Full);
                let is_done = is_full || keeper.duty(&successor) == Some(Duty::Kept);
                demand.requirement().is_none() || !is_done
            };
            !is_due_here && demand.is_established(&counts[&successor])
        };
        if demands
            .iter()
            .filter(|other| other.name == demand.name && other.purpose == demand.purpose)
            .all(is_met)
        {
            if let Some(followed) = self.replication.demands.lock().names.get_mut(name) {
                followed.established = Some(successor);
            }
            self.mark_dirty(id);
        }
    }

    /// Returns the version that a new holder must know, or it could not tell when its copy ends.
    fn version_of(&self, id: ObjectId, demands: &[Demand]) -> Option<(RefName, Value)> {
        let kept = demands.iter().filter(|demand| demand.urgency() == Urgency::Spare);
        let bound =
            self.replication.id_policies.shares_of(id).into_keys().filter_map(|requester| match requester {
                Requester::Version { name, .. } => Some(name),
                Requester::Operator | Requester::Token(_) => None,
            });
        kept.filter_map(|demand| demand.name.clone()).chain(bound).find_map(|name| {
            let Some(value) = self.versions.known(&name).into_iter().find(|value| value.id == Some(id))
            else {
                return self.saved.find(&name, id).map(|value| (name, value));
            };
            let unexpired = self.versions.unexpired(&name);
            (unexpired.is_empty() || unexpired.contains(&id)).then_some((name, value))
        })
    }

    async fn send_orders(&self, node: NodeId, orders: Vec<Order>) {
        if node == self.replication.node {
            return self.handle_orders(orders);
        }
        let request = PeerRequest::Copy(CopyRequest::Keep(orders));
        if let Err(error) = self.replication.peers.request(node, &request, CALL_TIMEOUT).await {
            tracing::debug!(%error, node = %node.short(), "cannot order copies; the next review repeats it");
        }
    }

    /// Withdraws copies, confirms the remaining ones, and only then releases them.
    async fn release_surplus(self: &Arc<Self>, ids: Vec<ObjectId>) {
        if !self.catch_up().await {
            return ids.into_iter().for_each(|id| self.reviews.lock().schedule(now() + CALL_TIMEOUT, id));
        }
        let _guard = self.withdrawing.lock().await;
        ids.iter().for_each(|id| self.replication.keeper.lock().set_withdrawn(id, true));
        let batch = self.batch(ids);
        let counts = self.count(&batch, Mode::Verified).await;
        self.refresh().await;
        self.start_fetches();
        for (id, demands) in batch {
            if self.reviews.lock().handle_count(now(), id, &demands, &counts[&id]).is_surplus {
                self.release(id, &demands).await;
            } else {
                self.replication.keeper.lock().set_withdrawn(&id, false);
            }
        }
    }

    /// Counts the copies for the policies of all ids, or of one.
    #[boxed]
    pub async fn status(&self, only: Option<ObjectId>) -> Vec<(ObjectId, CopyRequirement, Report)> {
        match only {
            Some(id) => self.status_of(&[id], true).await,
            None => {
                self.status_of(
                    &Vec::from_iter(self.replication.id_policies.fingerprints().into_keys()),
                    false,
                )
                .await
            }
        }
    }

    /// `is_awaited` tells of a command that waits for the copies.
    async fn status_of(
        &self,
        ids: &[ObjectId],
        is_awaited: bool,
    ) -> Vec<(ObjectId, CopyRequirement, Report)> {
        let demands =
            ids.iter().filter_map(|id| Some((*id, vec![self.replication.id_policies.demand(*id)?])));
        let batch: Batch = demands.collect();
        let counts = self.count(&batch, if is_awaited { Mode::Verified } else { Mode::Routine }).await;
        let mut statuses = Vec::new();
        for (id, demands) in batch {
            let mut report = self.reviews.lock().report(now(), &id, &demands[0], &counts[&id]);
            if is_awaited {
                self.add_stand_ins(id, &demands[0], &counts[&id], &mut report).await;
            }
            statuses.extend(demands[0].requirement().map(|requirement| (id, requirement.clone(), report)));
        }
        statuses
    }

    /// Counts the policies that this node audits, and whose copies cannot be made now.
    pub fn deficit(&self) -> i64 {
        self.reviews.lock().unmet().filter(|(.., report)| !report.deficit.is_empty()).count() as i64
    }

    /// Returns the policies that this node audits and that lack copies, with their required copies.
    pub fn unmet_policies(&self) -> Vec<(ObjectId, u16, Report)> {
        self.reviews.lock().unmet().map(|(id, copies, report)| (id, copies, report.clone())).collect()
    }

    /// Returns whether there are policies, but only short-lived members to keep their copies.
    pub fn relies_on_short_lived_members(&self) -> bool {
        let has_policies = !self.replication.demands.lock().names.is_empty()
            || self.replication.keeper.lock().ids().next().is_some()
            || self.replication.policies.lock().iter().next().is_some();
        has_policies && self.replication.members().are_all_short_lived()
    }

    /// Returns this node's copies whose policies do not hold without it. A member that does not answer has no copy.
    ///
    /// If a policy selects no other member for the last copy, a successor is ordered to keep it. So that copy ends with the
    /// policy, or when a selected member has one again.
    #[boxed]
    pub async fn unmet_without_self(
        self: &Arc<Self>,
        successors: RankSuccessors<'_>,
    ) -> Result<Vec<Unmet>, VelodError> {
        let own = self.replication.node;
        self.refresh().await;
        let batch = self.batch(self.replication.velod.policy_pins().await?);
        let mut counts = self.count(&batch, Mode::Verified).await;
        let mut unmet = Vec::new();
        for (id, demands) in batch {
            let is_previous = |demand: &Demand| matches!(demand.purpose, Purpose::Previous { .. });
            let mut count = counts.remove(&id).unwrap_or_default();
            let has_nothing =
                count.reports.get(&own).is_some_and(|copy| !copy.is_complete() && copy.done_bytes == 0);
            count.reports.entry(own).or_default().is_withdrawn = true;
            for demand in demands.into_iter().filter(|demand| !has_nothing && !is_previous(demand)) {
                let required = demand.required();
                let counted = demand.met_by(&count);
                if counted >= required {
                    continue;
                }
                let mut attainable = demand.attainable(&count.members);
                if demand.urgency() == Urgency::Spare {
                    let with_space = Plan::new(&id, &demand, &count, &BTreeSet::new()).chosen.len().max(1);
                    attainable = attainable.min(u16::try_from(with_space).unwrap_or(u16::MAX));
                }
                let reason =
                    self.reviews.lock().report(now(), &id, &demand, &count).deficit.into_iter().next();
                let reason = reason.unwrap_or_else(|| "other nodes are fetching it".to_owned());
                let last_copy = match demand.urgency() {
                    _ if count.kept().next().is_some() || count.complete().next().is_none() => None,
                    Urgency::Spare => Some(LastCopy::Earlier),
                    _ => Some(self.order_last_copy(id, &demand, &count, successors).await),
                };
                unmet.push(Unmet { id, name: demand.name, required, counted, attainable, reason, last_copy });
            }
        }
        Ok(unmet)
    }

    async fn order_last_copy(
        self: &Arc<Self>,
        id: ObjectId,
        demand: &Demand,
        count: &CopyCount,
        successors: RankSuccessors<'_>,
    ) -> LastCopy {
        let is_able = |node: &NodeId| {
            count.members.counts(node)
                && count.reports.get(node).is_none_or(|copy| copy.duty != Some(Duty::Failing))
        };
        if Plan::new(&id, demand, count, &BTreeSet::new()).pending().any(|node| is_able(&node)) {
            return LastCopy::Ordered;
        }
        let started = Vec::from_iter(count.assigned().chain(count.complete()));
        let Some(node) = successors(id, &started).into_iter().find(is_able) else { return LastCopy::Stuck };
        self.reviews.lock().add_contacts(&id, &[node]);
        let version = self.version_of(id, std::slice::from_ref(demand));
        let order =
            Order { id, size_bytes: count.size_bytes(), version, holders: vec![self.replication.node] };
        self.send_orders(node, vec![order]).await;
        LastCopy::Ordered
    }
}
