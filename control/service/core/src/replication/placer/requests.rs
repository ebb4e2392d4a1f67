//! Serves the orders of other members, and makes the copies that a write waits for.
//!
//! Such a write has two steps. Before the name changes, the members pin its content under a lease. Afterwards they
//! confirm that they still have it and know the version, whose demand then keeps the pin.

use std::pin::pin;
use std::time::Duration;

use velo_object::{Failure, FailureCode, NodeId, ObjectId};
use velo_peers::membership::Tenure;
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_peers::refs::{RefName, Value};
use velo_peers::replication::{
    CopyCount, CopyRequest, CopyResponse, Demand, Duty, Member, Order, Presence, Report, Urgency,
};
use velo_runtime::{boxed, now_ms};

use super::{Lease, Placer, TICK};
use crate::peers::{CALL_TIMEOUT, PeerError};
use crate::replication::rollout::Quorum;
use crate::replication::service::now;
use crate::velod::VelodError;

/// Time after the last request for which a copy without a demand stays pinned.
const LEASE_TIME: Duration = Duration::from_secs(120);
/// Maximum wait of a request for the end of a fetch. A waiting request takes one of few slots.
const RESPONSE_TIME: Duration = Duration::from_millis(500);
/// Maximum wait for a member that has the content to learn of its version.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(20);
/// The key of the lease for a policy of an id, which need not have a name.
const STAND_IN_LEASE: &str = "stand-in";
/// The pause before a member that was busy or not ready is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(25);

impl Placer {
    pub(crate) async fn handle(&self, request: CopyRequest) -> Result<PeerResponse, Failure> {
        let shares = &self.replication.id_policies.shares;
        Ok(PeerResponse::Copy(match request {
            CopyRequest::Count { ids, is_routine } => {
                CopyResponse::Reports(self.replication.reports(&ids, is_routine).await?)
            }
            CopyRequest::Secure { id, name, version } => {
                CopyResponse::Secured(self.secure_here(id, &name, version).await?)
            }
            CopyRequest::PullShares(digests) => CopyResponse::Shares(shares.lock().page(&digests, now_ms())),
            CopyRequest::PushShares(records) => {
                shares.merge(records).await.into_iter().try_for_each(|merged| merged.map(drop))?;
                return Ok(PeerResponse::Done);
            }
            CopyRequest::Keep(orders) => {
                self.handle_orders(orders);
                return Ok(PeerResponse::Done);
            }
        }))
    }

    /// Handles [`PeerRequest::Keep`]. A release is only a hint, because this node decides on its own copies.
    pub fn handle_earlier_order(&self, keep: &[ObjectId], release: &[ObjectId]) {
        let order = |&id| Order { id, size_bytes: 0, version: None, holders: Vec::new() };
        self.handle_orders(keep.iter().map(order).collect());
        release.iter().for_each(|id| self.mark_dirty(*id));
    }

    pub(super) fn handle_orders(&self, orders: Vec<Order>) {
        for Order { id, size_bytes, version, holders } in orders {
            // A node that takes no earlier versions reports a failure, so that another one is chosen.
            if let Some((name, value)) = version
                && (!self.copies_kept_versions || self.is_forgotten(&name, &value))
            {
                self.lease(id, name, Some(value));
            }
            let Some(urgency) = self.urgency(&id, &self.replication.demands_of(id)) else { continue };
            let is_new = self.replication.keeper.lock().duty(&id).is_none();
            self.replication.keeper.lock().keep(now(), id, urgency, size_bytes);
            let mut reviews = self.reviews.lock();
            if is_new {
                reviews.schedule(now() + TICK, id);
                self.replication.changed.notify_one();
            }
            reviews.add_contacts(&id, &holders);
        }
    }

    /// Returns whether a version has left the record of its name, and is not in this node's archive.
    fn is_forgotten(&self, name: &RefName, value: &Value) -> bool {
        let known = self.versions.known(name);
        known.first().is_some_and(|current| current.version > value.version)
            && known.iter().all(|other| other.version != value.version)
    }

    /// Starts or renews a lease. Returns whether it is new.
    fn lease(&self, id: ObjectId, name: RefName, version: Option<Value>) -> bool {
        let lease = Lease { until: now() + LEASE_TIME, version };
        // One that has ended stays in the map until the next pass.
        self.leases.lock().entry(id).or_default().insert(name, lease).is_none_or(|old| old.until <= now())
    }

    fn end_lease(&self, id: ObjectId, name: &RefName) {
        if let Some(lease) = self.leases.lock().get_mut(&id).and_then(|leases| leases.get_mut(name)) {
            lease.until = now();
        }
        self.derive_again(name.clone());
    }

    /// Removes the leases that have ended, and returns their ids.
    pub(super) fn expire_leases(&self) -> Vec<ObjectId> {
        let mut ids = Vec::new();
        self.leases.lock().retain(|id, leases| {
            let count = leases.len();
            leases.retain(|_, lease| now() < lease.until);
            ids.extend((leases.len() < count).then_some(*id));
            !leases.is_empty()
        });
        ids
    }

    /// Records the versions that a new copy was ordered for. Their rules then keep it.
    pub(super) async fn remember_versions(&self, id: ObjectId) -> Result<(), VelodError> {
        let version = |(name, lease): (&RefName, &Lease)| Some((name.clone(), lease.version.clone()?));
        let versions = Vec::from_iter(self.leases.lock().get(&id).into_iter().flatten().filter_map(version));
        for (name, value) in versions {
            if self.is_forgotten(&name, &value) {
                self.versions.remember(name.clone(), value).await?;
            }
            self.end_lease(id, &name);
        }
        // A fetch for a version of the backup can outlast its lease.
        for name in self.replication.demands_of(id).into_iter().filter_map(|demand| demand.name) {
            if let Some(value) = self.saved.find(&name, id) {
                self.versions.remember(name, value).await?;
            }
        }
        Ok(())
    }

    /// Fetches and pins the content of a write. Returns false if that takes long, and continues meanwhile.
    async fn secure_here(&self, id: ObjectId, name: &RefName, version: Option<u64>) -> Result<bool, Failure> {
        let replication = &self.replication;
        let members = replication.members();
        let stands_in = replication.cluster.stands_in();
        if !members.counts(&replication.node) && !stands_in {
            return Err(Failure::unavailable("it is short-lived or leaving"));
        }
        let is_new = self.lease(id, name.clone(), None);
        {
            let mut keeper = replication.keeper.lock();
            keeper.keep(now(), id, Urgency::Write, 0);
            if is_new && keeper.duty(&id) == Some(Duty::Failing) {
                keeper.refetch(now(), &id);
            }
        }
        replication.changed.notify_one();
        let knows = |version| {
            let known = self.rollouts.refs.lock().get(name).map(|state| state.current.value().version);
            known >= Some(version) && self.rollouts.policies.of(name).is_some()
        };
        let deadline = tokio::time::Instant::now() + RESPONSE_TIME;
        loop {
            let progress = pin!(self.progress.notified());
            let failure = replication.keeper.lock().failure(&id).cloned();
            if let Some(failure) = failure {
                self.end_lease(id, name);
                return Err(failure);
            }
            let is_kept = replication.keeper.lock().duty(&id) == Some(Duty::Kept);
            if is_kept
                && version.is_none_or(knows)
                && let [Some(report)] = replication.reports(&[id], false).await?[..]
                && (report.counts(&replication.node, &members)
                    || stands_in && report.presence == Presence::Pinned)
            {
                if version.is_some() {
                    self.end_lease(id, name);
                }
                return Ok(true);
            }
            if tokio::time::timeout_at(deadline, progress).await.is_err() {
                return Ok(false);
            }
        }
    }

    /// Has enough members pin the next content of a name. Returns `None` if its policy delays no write.
    ///
    /// # Errors
    /// Too few members have a copy that counts.
    #[boxed]
    pub async fn prepare_write(&self, name: &RefName, id: ObjectId) -> Result<Option<Quorum>, Failure> {
        if self.rollouts.policies.acknowledging(name).is_none() {
            return Ok(None);
        }
        let local_bytes = self.replication.supplied_bytes(id).await?;
        let Some(mut quorum) = self.rollouts.quorum(name, local_bytes) else { return Ok(None) };
        quorum.reach(|node| self.secure(node, id, name, None)).await?;
        Ok(Some(quorum))
    }

    /// Waits until enough members keep the content as this version of its name. Others replace those that have failed.
    ///
    /// # Errors
    /// Too few members have a copy that counts.
    #[boxed]
    pub async fn confirm_write(&self, mut quorum: Quorum, id: ObjectId, version: u64) -> Result<(), Failure> {
        let name = &quorum.name.clone();
        let confirm = |node| async move {
            self.secure(node, id, name, None).await?;
            let confirmed =
                tokio::time::timeout(CONFIRM_TIMEOUT, self.secure(node, id, name, Some(version))).await;
            let node = self.replication.cluster.describe(&node);
            confirmed.unwrap_or_else(|_| {
                Err(Failure::unavailable(format!("node {node} has not confirmed its copy")))
            })
        };
        let reached = quorum.reach(confirm).await;
        reached.map_err(|failure| Failure::unavailable(format!("`{name}` has its new version; {failure}")))
    }

    /// Asks leaving members for the copies of an id that too few others remain to make, and adds them to the report. Each
    /// refuses unless it may stay.
    pub(super) async fn add_stand_ins(
        &self,
        id: ObjectId,
        demand: &Demand,
        count: &CopyCount,
        report: &mut Report,
    ) {
        let has_zones = demand.requirement().is_none_or(|requirement| !requirement.zones.is_empty());
        let Some(name) = STAND_IN_LEASE.parse().ok().filter(|_| !has_zones) else { return };
        let mut lacking = demand.required().saturating_sub(demand.attainable(&count.members));
        let mut leaving =
            count.members.iter().filter(|member| member.tenure == Tenure::Leaving && !member.is_short_lived);
        while lacking > 0
            && let Some(Member { node, .. }) = leaving.next()
        {
            match tokio::time::timeout(2 * RESPONSE_TIME, self.secure(*node, id, &name, None)).await {
                Ok(Ok(())) => report.present += 1,
                Ok(Err(failure)) => {
                    report
                        .deficit
                        .extend((failure.code != FailureCode::Unavailable).then(|| failure.to_string()));
                    continue;
                }
                Err(_) => {
                    let done_bytes = count.reports.get(node).map_or(0, |copy| copy.done_bytes);
                    report.left_bytes += count.size_bytes().saturating_sub(done_bytes);
                }
            }
            lacking -= 1;
        }
        if report.present >= demand.required() {
            report.deficit.clear();
        }
    }

    async fn secure(
        &self,
        node: NodeId,
        id: ObjectId,
        name: &RefName,
        version: Option<u64>,
    ) -> Result<(), Failure> {
        if node == self.replication.node {
            while !self.secure_here(id, name, version).await? {}
            return Ok(());
        }
        let request = PeerRequest::Copy(CopyRequest::Secure { id, name: name.clone(), version });
        loop {
            match self.replication.peers.request(node, &request, RESPONSE_TIME + CALL_TIMEOUT).await {
                Ok(PeerResponse::Copy(CopyResponse::Secured(true))) => return Ok(()),
                Ok(PeerResponse::Copy(CopyResponse::Secured(false))) => {}
                Ok(_) => return Err(Failure::other(self.replication.peers.unexpected(node))),
                Err(error) if error.is_busy() => tokio::time::sleep(RETRY_PAUSE).await,
                Err(PeerError::Refused(node, failure)) => {
                    return Err(Failure::new(
                        failure.code,
                        format!("node {node} cannot take a copy: {failure}"),
                    ));
                }
                Err(error) => return Err(Failure::unavailable(error)),
            }
        }
    }
}
