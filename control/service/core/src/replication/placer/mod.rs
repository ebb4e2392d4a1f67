//! Decides which copies this node fetches, orders from others and releases, for all kinds of policies.
//!
//! This file turns policies into demands. `copies.rs` fetches and releases the copies on this node, `reviews.rs` counts
//! and orders those on others, and `requests.rs` serves orders and the writes that wait for copies. `saved.rs` learns
//! earlier versions from the backup.
//!
//! **Invariant:** a complete copy is released only after this node has caught up with the cluster, unless a caller has
//! removed its policy, or it gives way for lack of space.

mod copies;
mod requests;
mod reviews;
mod saved;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::sync::Notify;
use velo_object::ObjectId;
use velo_peers::refs::{RefName, Value};
use velo_peers::replication::rollout::{NameVersion, Placement};
use velo_peers::replication::{Demand, Duty, Members, Purpose, Reviews, Urgency};
use velo_peers::retention::NamePattern;
use velo_runtime::task::joined;

pub use self::reviews::{LastCopy, Unmet};
use self::saved::SavedVersions;
use super::counter::Counter;
use super::demands::Followed;
use super::rollout::Rollouts;
use super::service::{Replication, now};
use crate::names::ReplacedVersions;
use crate::table::AnyTable;
use crate::velod::VelodError;

/// The table of the metadata database: the newest pinned version of each followed name.
const TABLE: &str = "followed";
/// Interval at which the members are compared.
const TICK: Duration = Duration::from_secs(1);
/// Interval at which all demands are derived again, because versions age.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// The pause after periodic work is this multiple of its duration.
const PAUSE_FACTOR: u32 = 10;

/// The placer's view of retention.
#[async_trait]
pub(crate) trait Versions: Send + Sync {
    /// Returns the versions of a name that this node knows, the newest first.
    fn known(&self, name: &RefName) -> Vec<Value>;

    /// Returns the content of the earlier versions that were purged.
    fn purged(&self, name: &RefName) -> HashSet<ObjectId>;

    /// Returns the content that the rule of a name keeps. It is empty if the name has no rule, or was removed.
    fn retained(&self, name: &RefName) -> HashSet<ObjectId>;

    /// Like [`Self::retained`], but trusts the times of the writers. Only these versions get new copies, because a new
    /// holder measures their age from its start.
    fn unexpired(&self, name: &RefName) -> HashSet<ObjectId>;

    /// Returns whether the versions of a name are backed up.
    fn has_backup(&self, name: &RefName) -> bool;

    /// Returns whether the backup may have versions that the rule of a name keeps, and that this node does not know.
    fn may_lack_saved(&self, name: &RefName) -> bool;

    /// Returns the versions in the backup, or `None` if it does not respond.
    async fn saved(&self, name: &RefName) -> Option<Vec<Value>>;

    /// Returns those of them that this node does not know, and that the rule keeps, the newest first.
    fn kept_among_saved(&self, name: &RefName, saved: &[Value]) -> Vec<Value>;

    /// Returns whether a rule has ended a version of a removed name.
    fn has_ended_by_removal(&self, name: &RefName, id: ObjectId) -> bool;

    /// Returns the removed names that give way to a write, the earliest first, with their bytes on this node.
    async fn removed_names(&self) -> Result<Vec<(RefName, u64)>, VelodError>;

    /// Ends their versions at once. Returns whether a policy has ended with them.
    async fn end_removed(&self, names: Vec<RefName>) -> bool;

    /// Returns a number that changes with the rules and purges, and is 0 if there has never been one.
    fn rule_changes(&self) -> u64;

    /// Records a version that this node has fetched, and that has left the record of its name.
    async fn remember(&self, name: RefName, value: Value) -> Result<(), VelodError>;

    /// Fetches the names, the rules and these tables from other members. Returns whether enough have answered.
    async fn catch_up(&self, tables: &[&dyn AnyTable]) -> bool;

    /// Returns whether several members together have all of some content.
    async fn is_spread(&self, id: ObjectId) -> bool;
}

/// Keeps a copy for a name until this node knows its demand.
struct Lease {
    until: Instant,
    /// The earlier version that it is, or `None` if it is about to become the next one.
    version: Option<Value>,
}

/// The inputs from which the demands were last derived.
struct Inputs {
    members: Arc<Members>,
    /// The earliest time at which a change of the members is applied.
    members_due: Instant,
    sweep_due: Instant,
    /// The generations of the roles and of the rules.
    generations: Option<[u64; 2]>,
    id_policy_changes: u64,
    id_policies: BTreeMap<ObjectId, u64>,
}

/// A reason to look at an id again. A greater one includes the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Change {
    /// This node's part in it may have changed.
    Part,
    /// Its local copy has changed.
    Copy,
    /// Its demands have changed.
    Demands,
    /// A caller has set or removed its policy.
    Policy,
}

/// The placement engine.
pub struct Placer {
    replication: Arc<Replication>,
    rollouts: Arc<Rollouts>,
    counter: Counter,
    versions: Arc<dyn Versions>,
    saved: SavedVersions,
    names: Arc<ReplacedVersions>,
    /// The setting `replication.kept_versions`.
    copies_kept_versions: bool,
    inputs: Mutex<Inputs>,
    reviews: Mutex<Reviews>,
    /// It is locked before the keeper.
    leases: Mutex<BTreeMap<ObjectId, BTreeMap<RefName, Lease>>>,
    /// The ids whose local copies have changed.
    dirty: Mutex<BTreeSet<ObjectId>>,
    /// The copies without a demand, each with whether it may go even if no majority answers.
    ended: Mutex<BTreeMap<ObjectId, bool>>,
    /// The changes of [`TABLE`] that are not stored yet.
    unsaved: Mutex<BTreeMap<RefName, Option<NameVersion>>>,
    /// Locked from the withdrawal of copies until their release.
    withdrawing: tokio::sync::Mutex<()>,
    /// Locked while a pin is removed, which must not overtake a new one.
    unpinning: tokio::sync::Mutex<()>,
    review_wanted: Notify,
    release_wanted: Notify,
    space_wanted: Notify,
    /// Wakes the writes that wait for a fetch or a name.
    progress: Notify,
}

impl Placer {
    pub(crate) async fn open(
        counter: Counter,
        rollouts: Arc<Rollouts>,
        versions: impl Versions + 'static,
        names: Arc<ReplacedVersions>,
        repair_after: Duration,
        copies_kept_versions: bool,
    ) -> Result<Self, VelodError> {
        let replication = Arc::clone(&counter.replication);
        for (_, value) in replication.velod.metadata_scan(TABLE).await? {
            if let Ok((name, version)) = postcard::from_bytes::<(RefName, NameVersion)>(&value) {
                let followed =
                    Followed { ids: [version.id].into(), pinned: Some(version), established: None };
                replication.demands.lock().names.insert(name, followed);
            }
        }
        let inputs = Inputs {
            members: Arc::default(),
            members_due: now(),
            sweep_due: now(),
            generations: None,
            id_policy_changes: 0,
            id_policies: BTreeMap::new(),
        };
        let versions: Arc<dyn Versions> = Arc::new(versions);
        Ok(Self {
            reviews: Mutex::new(Reviews::new(replication.node, repair_after)),
            replication,
            rollouts,
            counter,
            saved: SavedVersions::new(Arc::clone(&versions)),
            versions,
            names,
            copies_kept_versions,
            inputs: Mutex::new(inputs),
            leases: Mutex::default(),
            dirty: Mutex::default(),
            ended: Mutex::default(),
            unsaved: Mutex::default(),
            withdrawing: tokio::sync::Mutex::default(),
            unpinning: tokio::sync::Mutex::default(),
            review_wanted: Notify::new(),
            release_wanted: Notify::new(),
            space_wanted: Notify::new(),
            progress: Notify::new(),
        })
    }

    /// Enforces all policies for as long as the node runs.
    pub(crate) async fn run(self: Arc<Self>) {
        let releases = async {
            // A pin of the previous run may belong to an interrupted fetch, which must not displace its predecessor.
            while let Err(error) = self.verify_restored().await {
                tracing::debug!(%error, "cannot check the copies that policies keep on this node yet");
                velo_runtime::tick(TICK).await;
            }
            self.refresh().await;
            let listings = self.saved.listing_loop(|name| self.derive_again(name));
            tokio::join!(self.review_loop(), self.release_loop(), self.space_loop(), listings);
        };
        tokio::join!(self.fetch_loop(), releases);
    }

    /// Has the demands of a name derived at the next pass.
    fn derive_again(&self, name: RefName) {
        self.names.written_names.lock().insert(name);
        self.replication.changed.notify_one();
    }

    async fn fetch_loop(self: &Arc<Self>) {
        loop {
            if let Err(error) = self.repair_damaged().await {
                tracing::debug!(%error, "cannot check the pins of damaged copies yet");
            }
            self.refresh().await;
            self.start_fetches();
            self.progress.notify_waiters();
            tokio::select! {
                () = velo_runtime::tick(TICK) => {}
                () = self.replication.changed.notified() => {}
                () = self.names.written.notified() => {}
                () = self.replication.policies.changed() => {}
                () = self.replication.id_policies.shares.changed() => {}
                () = self.rollouts.policies.rollouts.changed() => {}
                () = self.rollouts.policies.placements.changed() => {}
            }
        }
    }

    async fn catch_up(&self) -> bool {
        let by_id = &self.replication.id_policies;
        let by_name = &self.rollouts.policies;
        self.versions.catch_up(&[&by_id.totals, &by_id.shares, &by_name.rollouts, &by_name.placements]).await
    }

    /// Notes that the local copy of an id has changed.
    fn mark_dirty(&self, id: ObjectId) {
        self.dirty.lock().insert(id);
        self.replication.changed.notify_one();
    }

    /// Applies all changes of names, policies, rules and members to the demands.
    async fn refresh(self: &Arc<Self>) {
        let this = Arc::clone(self);
        // Ranking all members for all names can take long.
        joined(velo_runtime::spawn_blocking(move || this.apply_changes(&mut this.inputs.lock()))).await;
    }

    fn apply_changes(&self, inputs: &mut Inputs) {
        let started = now();
        let is_sweep = started >= inputs.sweep_due;
        let has_new_members = started >= inputs.members_due && self.update_members(inputs);
        let dirty = std::mem::take(&mut *self.dirty.lock());
        let names = self.changed_names(inputs, &dirty, is_sweep);
        let mut changes =
            Vec::from_iter(dirty.into_iter().chain(self.expire_leases()).map(|id| (id, Change::Copy)));
        let mut placements = BTreeMap::new();
        changes.extend(names.iter().flat_map(|name| self.derive(name, &mut placements)));
        changes.extend(self.changed_id_policies(inputs).into_iter().map(|id| (id, Change::Policy)));
        if has_new_members {
            changes.extend(inputs.id_policies.keys().map(|id| (*id, Change::Part)));
        }
        // The greatest change of an id is inserted last.
        changes.sort_unstable();
        if !changes.is_empty() || !names.is_empty() || has_new_members || is_sweep {
            BTreeMap::from_iter(changes)
                .into_iter()
                .for_each(|(id, change)| self.assign(id, change, &inputs.members));
            [&self.review_wanted, &self.release_wanted, &self.space_wanted]
                .into_iter()
                .for_each(Notify::notify_one);
        }
        let pause = (now() - started) * PAUSE_FACTOR;
        if has_new_members {
            inputs.members_due = now() + pause.min(SWEEP_INTERVAL);
        }
        if is_sweep {
            inputs.sweep_due = now() + pause.max(SWEEP_INTERVAL);
        }
    }

    /// Returns whether more than the free space has changed.
    fn update_members(&self, inputs: &mut Inputs) -> bool {
        let before = std::mem::replace(&mut inputs.members, self.replication.members());
        self.reviews.lock().handle_members(now(), &before, &inputs.members);
        !inputs.members.changed_since(&before).is_empty()
    }

    fn changed_names(
        &self,
        inputs: &mut Inputs,
        dirty: &BTreeSet<ObjectId>,
        is_sweep: bool,
    ) -> BTreeSet<RefName> {
        let mut names = std::mem::take(&mut *self.names.written_names.lock());
        self.rollouts.roles.refresh(&inputs.members);
        let generations @ [_, rule_changes] =
            [self.rollouts.roles.generation(), self.versions.rule_changes()];
        if inputs.generations.replace(generations) != Some(generations) || is_sweep && rule_changes > 0 {
            names.extend(self.rollouts.policies.followed_names(&self.rollouts.refs));
            names.extend(self.replication.demands.lock().names.keys().cloned());
        }
        let demands = self.replication.demands.lock();
        names.extend(dirty.iter().flat_map(|id| demands.of(*id)).filter_map(|demand| demand.name.clone()));
        names
    }

    fn changed_id_policies(&self, inputs: &mut Inputs) -> Vec<ObjectId> {
        let count = self.replication.id_policies.change_count();
        if std::mem::replace(&mut inputs.id_policy_changes, count) == count {
            return Vec::new();
        }
        let before = std::mem::replace(&mut inputs.id_policies, self.replication.id_policies.fingerprints());
        let ids = before.keys().chain(inputs.id_policies.keys());
        ids.filter(|id| before.get(id) != inputs.id_policies.get(id)).copied().collect()
    }

    /// Derives the demands of a name. Returns the ids that it concerns.
    fn derive(
        &self,
        name: &RefName,
        placements: &mut BTreeMap<NamePattern, Arc<Placement>>,
    ) -> Vec<(ObjectId, Change)> {
        let followed = self.replication.demands.lock().names.get(name).cloned().unwrap_or_default();
        let mut demands = BTreeMap::<ObjectId, Vec<Demand>>::new();
        let mut pinned = None;
        let policies = self.rollouts.policies.in_force(name);
        let change = if policies.is_empty() { Change::Policy } else { Change::Demands };
        let mut is_preferred = false;
        for policy in policies {
            let history @ [current, ..] = &self.rollouts.history(name)[..] else { break };
            let placement = placements.entry(policy.names).or_insert_with(|| Arc::new(policy.placement));
            let demand = Demand {
                name: Some(name.clone()),
                purpose: Purpose::Current,
                placement: Arc::clone(placement),
                set_ms: policy.set_ms,
            };
            let mut add =
                |id, purpose| demands.entry(id).or_default().push(Demand { purpose, ..demand.clone() });
            add(current.id, Purpose::Current);
            for (id, written_ms) in self.kept_versions(name, current.id) {
                let is_archived = history.iter().all(|version| version.id != id);
                add(id, Purpose::Kept { written_ms, is_archived });
            }
            if demand.requirement().is_some() && self.rollouts.roles.is_preferred_by(&demand) {
                is_preferred = true;
                for Value { id, written_ms, .. } in self.saved.next(name) {
                    id.into_iter().for_each(|id| add(id, Purpose::Kept { written_ms, is_archived: true }));
                }
            }
            let purged =
                if self.versions.rule_changes() > 0 { self.versions.purged(name) } else { HashSet::new() };
            let keeper = self.replication.keeper.lock();
            let is_kept = |id: &ObjectId| keeper.duty(id) == Some(Duty::Kept);
            let versions = || history.iter().copied().chain(followed.pinned);
            pinned = versions().find(|version| is_kept(&version.id));
            // A listed member answers only for its own copy.
            let is_replaced = demand.requirement().is_none() && is_kept(&current.id);
            if !is_replaced && followed.established != Some(current.id) {
                let earlier = versions().map(|version| version.id).chain(followed.ids.iter().copied());
                let earlier = earlier.filter(|id| *id != current.id && !purged.contains(id));
                // A fetch is finished, or a node that is slower than the writer would never complete a version.
                let is_running = |id: &ObjectId| matches!(keeper.running(id), Some((Urgency::Rollout, _)));
                for id in earlier.clone().find(is_running).into_iter().chain(earlier.clone().find(is_kept)) {
                    add(id, Purpose::Previous { successor: current.id });
                }
            }
        }
        self.saved.follow(name, is_preferred && self.copies_kept_versions);
        if pinned != followed.pinned {
            self.unsaved.lock().insert(name.clone(), pinned);
        }
        let touched = self.replication.demands.lock().replace(name, demands, pinned);
        touched
            .into_iter()
            .map(|(id, has_changed)| (id, if has_changed { change } else { Change::Part }))
            .collect()
    }

    /// Returns the earlier versions that get copies, each with the time at which it was last written.
    fn kept_versions(&self, name: &RefName, current: ObjectId) -> Vec<(ObjectId, u64)> {
        let mut ids = if self.copies_kept_versions { self.versions.retained(name) } else { HashSet::new() };
        ids.remove(&current);
        if ids.is_empty() {
            return Vec::new();
        }
        let unexpired = self.versions.unexpired(name);
        ids.retain(|id| {
            unexpired.contains(id) || self.replication.keeper.lock().duty(id) == Some(Duty::Kept)
        });
        let known = self.versions.known(name).into_iter();
        let mut kept =
            Vec::from_iter(known.filter_map(|value| Some((ids.take(&value.id?)?, value.written_ms))));
        kept.extend(ids.into_iter().map(|id| (id, 0)));
        kept
    }

    /// Returns the priority of a copy, or `None` if nothing needs it.
    fn urgency(&self, id: &ObjectId, demands: &[Demand]) -> Option<Urgency> {
        let leases = self.leases.lock();
        let leases = leases.get(id).into_iter().flat_map(BTreeMap::values);
        let leased =
            leases.map(|lease| if lease.version.is_some() { Urgency::Spare } else { Urgency::Write });
        demands.iter().map(Demand::urgency).chain(leased).min()
    }

    /// Decides whether this node fetches, reviews or releases an id.
    fn assign(&self, id: ObjectId, change: Change, members: &Members) {
        let Replication { node, keeper, .. } = &*self.replication;
        let demands = self.replication.demands_of(id);
        let Some(urgency) = self.urgency(&id, &demands) else {
            let duty = keeper.lock().duty(&id);
            if let Some(duty) = duty {
                keeper.lock().set_urgency(&id, Urgency::Spare);
                *self.ended.lock().entry(id).or_default() |= change == Change::Policy || duty != Duty::Kept;
            }
            return self.reviews.lock().remove(&id);
        };
        let is_responsible = |demand: &Demand| match &demand.name {
            Some(_) if demand.urgency() == Urgency::Spare && !members.counts(node) => false,
            Some(_) => self.rollouts.roles.is_preferred_by(demand),
            None => members.auditor(&id) == Some(*node),
        };
        let follows = |demand: &Demand| {
            demand.purpose == Purpose::Current
                && is_responsible(demand)
                && !self.is_fetching_earlier(demand, id)
        };
        if demands.iter().any(follows) {
            keeper.lock().keep(now(), id, urgency, 0);
        }
        let duty = {
            let mut keeper = keeper.lock();
            keeper.set_urgency(&id, urgency);
            if change >= Change::Demands && keeper.duty(&id) == Some(Duty::Failing) {
                keeper.refetch(now(), &id);
            }
            keeper.duty(&id)
        };
        let needs_review = demands.iter().any(|demand| demand.needs_review(duty, is_responsible(demand)));
        let mut reviews = self.reviews.lock();
        if !needs_review && !reviews.is_urgent(&id) {
            reviews.remove(&id);
        } else if change > Change::Part || !reviews.contains(&id) {
            // The member that has set a policy acts first.
            reviews.schedule(if duty.is_some() { now() } else { now() + TICK }, id);
        }
    }

    /// Returns whether this node still fetches another version of a name, which is the base of the next delta.
    fn is_fetching_earlier(&self, demand: &Demand, current: ObjectId) -> bool {
        let demands = self.replication.demands.lock();
        let keeper = self.replication.keeper.lock();
        let followed = demand.name.as_ref().and_then(|name| demands.names.get(name));
        let mut earlier =
            followed.into_iter().flat_map(|followed| &followed.ids).filter(|id| **id != current);
        earlier.any(|id| {
            matches!(keeper.running(id), Some((Urgency::Rollout, _)))
                && demands.current_names(*id).next().is_none()
        })
    }
}
