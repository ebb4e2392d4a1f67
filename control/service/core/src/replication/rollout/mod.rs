//! The policies that follow a name ([`velo_peers::replication::rollout`]), and their status.
//!
//! `policies.rs` has the policies, and `roles.rs` what they ask of this node. `quorum.rs` chooses the copies that a
//! write waits for. `servers.rs` has the reports of the programs that serve the versions.

mod policies;
mod quorum;
mod roles;
mod servers;

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use velo_object::{Failure, NodeId, ObjectId};
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_peers::refs::{RefName, Refs};
use velo_peers::replication::rollout::{MemberState, NameVersion, RolloutRequest, RolloutResponse, Targets};
use velo_peers::replication::{Demand, Duty, Member, Members, Presence, Purpose, Urgency};
use velo_runtime::{boxed, now_ms};

pub use policies::{Policies, Policy};
pub use quorum::Quorum;
pub use roles::Role;

use self::roles::Roles;
use self::servers::Servers;
use super::service::Replication;
use crate::peers::CALL_TIMEOUT;
use crate::velod::VelodError;

/// Maximum number of members that one operation calls at a time.
const CONCURRENT_REQUESTS: usize = 32;

/// One member's part in a rollout.
pub struct MemberStatus {
    /// The member.
    pub member: Member,
    /// Whether the policy selects the member.
    pub is_target: bool,
    /// `None` if the member cannot be queried.
    pub state: Option<MemberState>,
}

/// The current content of a name that this node must keep.
pub struct Goal {
    pub name: RefName,
    pub id: ObjectId,
    pub is_reached: bool,
    /// The cause of the last failure.
    pub error: Option<String>,
}

/// The rollout service.
pub struct Rollouts {
    replication: Arc<Replication>,
    pub(super) refs: Arc<Mutex<Refs>>,
    /// The policies.
    pub policies: Policies,
    /// The part of this node in each.
    pub roles: Roles,
    /// The reports of local inference servers.
    pub servers: Servers,
}

impl Rollouts {
    pub(crate) async fn open(
        replication: Arc<Replication>,
        refs: Arc<Mutex<Refs>>,
    ) -> Result<Self, VelodError> {
        let policies = Policies::open(&replication.cluster).await?;
        let roles = Roles::new(replication.node, policies.clone(), &replication.members());
        Ok(Self { replication, refs, policies, roles, servers: Servers::default() })
    }

    /// Handles the request of another member.
    #[boxed]
    pub async fn handle(&self, request: RolloutRequest) -> Result<RolloutResponse, Failure> {
        Ok(match request {
            RolloutRequest::Push(signed) => {
                self.policies.rollouts.merge(vec![signed]).await.remove(0)?;
                RolloutResponse::Done
            }
            RolloutRequest::Pull(digests) => {
                RolloutResponse::Policies(self.policies.rollouts.lock().page(&digests, now_ms()))
            }
            RolloutRequest::PushPlacement(signed) => {
                self.policies.placements.merge(vec![signed]).await.remove(0)?;
                RolloutResponse::Done
            }
            RolloutRequest::PullPlacements(digests) => {
                RolloutResponse::Policies(self.policies.placements.lock().page(&digests, now_ms()))
            }
            RolloutRequest::State(name) => RolloutResponse::State(self.local_state(&name).await?),
        })
    }

    /// Returns the demands of the policies that promise copies of each write of a name, even before it is a version.
    pub fn promised_copies(&self, name: &RefName) -> Vec<Demand> {
        let mut policies = self.policies.in_force(name);
        policies.retain(|policy| policy.has_number() || policy.placement.ack > 0);
        let demand = |Policy { placement, set_ms, .. }| Demand {
            name: Some(name.clone()),
            purpose: Purpose::Current,
            placement: Arc::new(placement),
            set_ms,
        };
        policies.into_iter().map(demand).collect()
    }

    /// Returns the recent versions of a name, the newest first. A removed name has none.
    pub(super) fn history(&self, name: &RefName) -> Vec<NameVersion> {
        let refs = self.refs.lock();
        let values = refs.live(name).into_iter().flat_map(|state| &state.current.record.values);
        values.filter_map(|value| Some(NameVersion { id: value.id?, version: value.version })).collect()
    }

    /// Checks which version is in the store. The name needs no policy.
    async fn local_state(&self, name: &RefName) -> Result<MemberState, VelodError> {
        let history = self.history(name);
        let followed = self.replication.demands.lock().names.get(name).cloned().unwrap_or_default();
        let mut state = MemberState { servers: self.servers.list(name), ..MemberState::default() };
        {
            let keeper = self.replication.keeper.lock();
            let is_fetching =
                |id: &&ObjectId| keeper.running(id).is_some_and(|(urgency, _)| urgency <= Urgency::Rollout);
            state.fetching = followed.ids.iter().find(is_fetching).map(|&id| {
                history.iter().copied().find(|known| known.id == id).unwrap_or(NameVersion { id, version: 0 })
            });
            state.error =
                history.first().and_then(|current| keeper.failure(&current.id)).map(Failure::to_string);
        }
        for (index, version) in history.into_iter().chain(followed.pinned).enumerate() {
            let local = self.replication.inspect(version.id).await?.unwrap_or_default();
            if index == 0 {
                state.done_bytes = local.done_bytes;
                state.total_bytes = local.total_bytes;
            }
            if local.is_complete() {
                state.complete = Some(version);
                state.is_pinned = local.presence == Presence::Pinned
                    && !self.replication.is_withdrawn(&version.id)
                    && self.replication.keeper.lock().duty(&version.id) == Some(Duty::Kept);
                break;
            }
        }
        Ok(state)
    }

    async fn query(&self, node: NodeId, name: &RefName) -> Option<MemberState> {
        if node == self.replication.node {
            return self.local_state(name).await.ok();
        }
        let request = PeerRequest::Rollout(RolloutRequest::State(name.clone()));
        match self.replication.peers.request(node, &request, CALL_TIMEOUT).await {
            Ok(PeerResponse::Rollout(RolloutResponse::State(state))) => Some(state),
            result => {
                tracing::debug!(error = ?result.err(), node = %node.short(), "cannot query a rollout");
                None
            }
        }
    }

    /// Returns the current versions that this node must keep.
    pub fn goals(&self) -> Vec<Goal> {
        let mut goals = Vec::new();
        {
            let demands = self.replication.demands.lock();
            let keeper = self.replication.keeper.lock();
            let names = keeper.ids().flat_map(|id| demands.of(id)).filter_map(|demand| demand.name.as_ref());
            for name in BTreeSet::from_iter(names) {
                goals.extend(demands.current(name).map(|id| Goal {
                    name: name.clone(),
                    id,
                    is_reached: keeper.duty(&id) == Some(Duty::Kept),
                    error: keeper.failure(&id).map(Failure::to_string),
                }));
            }
        }
        goals.retain(|goal| self.roles.is_preferred(&goal.name));
        goals
    }

    /// Returns the copies that a write of a name waits for, if its policy demands any. `local_bytes` is the size of
    /// the content, if this node has it.
    pub fn quorum(&self, name: &RefName, local_bytes: Option<u64>) -> Option<Quorum> {
        let policy = self.policies.acknowledging(name)?;
        Some(Quorum::new(&self.replication.cluster, &self.replication.members(), name, &policy, local_bytes))
    }

    /// Returns each followed name with its current content and its targets.
    pub fn targets(&self) -> Vec<(RefName, ObjectId, Vec<NodeId>)> {
        let members = self.replication.members();
        let followed = self.policies.followed_names(&self.refs).into_iter().filter_map(|name| {
            let id = self.history(&name).first()?.id;
            let policies = Some(self.policies.in_force(&name)).filter(|policies| !policies.is_empty())?;
            let mut seen = HashSet::new();
            let nodes = policies.iter().flat_map(|policy| policy.preferred(&name, &members));
            let nodes = Vec::from_iter(nodes.filter(|node| seen.insert(*node)));
            Some((name, id, nodes))
        });
        followed.collect()
    }

    /// Returns all members. Those that a policy may select for some name count as targets.
    pub fn eligible(&self, policy: Option<&Policy>) -> Vec<MemberStatus> {
        let members = self.replication.members();
        let eligible =
            policy.into_iter().flat_map(|policy| policy.placement.eligible(policy.set_ms, &members));
        let eligible: HashSet<NodeId> = eligible.map(|member| member.node).collect();
        let status = |member: &Member| MemberStatus {
            is_target: eligible.contains(&member.node),
            state: member.tenure.is_up().then(MemberState::default),
            member: member.clone(),
        };
        members.iter().map(status).collect()
    }

    /// Returns the current version of a name, and the state of each member.
    #[boxed]
    pub async fn status(
        &self,
        name: &RefName,
        policy: Option<&Policy>,
    ) -> (Option<NameVersion>, Vec<MemberStatus>) {
        let members = self.replication.members();
        let chosen: &HashSet<NodeId> =
            &policy.into_iter().flat_map(|policy| policy.preferred(name, &members)).collect();
        let query = |member: Member| async move {
            let state = if member.tenure.is_up() { self.query(member.node, name).await } else { None };
            MemberStatus { is_target: chosen.contains(&member.node), member, state }
        };
        let queries = stream::iter(Vec::from_iter(members.iter().cloned())).map(query);
        let mut statuses: Vec<_> = queries.buffer_unordered(CONCURRENT_REQUESTS).collect().await;
        let current = self.history(name).first().copied();
        if let Some(Targets::Copies(requirement)) = policy.map(|policy| &policy.placement.targets) {
            show_stand_ins(&mut statuses, &members, current, |zone| requirement.zones.contains_key(zone));
        }
        (current, statuses)
    }
}

/// Replaces each target that has failed by a member that keeps or fetches its copy.
fn show_stand_ins(
    statuses: &mut [MemberStatus],
    members: &Members,
    current: Option<NameVersion>,
    is_required_zone: impl Fn(&str) -> bool,
) {
    let has_copy = |state: &MemberState| {
        state.error.is_none() && (state.is_pinned && state.complete == current || state.fetching == current)
    };
    for index in 0..statuses.len() {
        let MemberStatus { member: failed, is_target: true, state: Some(MemberState { error: Some(_), .. }) } =
            &statuses[index]
        else {
            continue;
        };
        let stands_in = |other: &MemberStatus| {
            !other.is_target
                && members.counts(&other.member.node)
                && (other.member.zone == failed.zone || !is_required_zone(&failed.zone))
                && other.state.as_ref().is_some_and(has_copy)
        };
        if let Some(stand_in) = statuses.iter().position(stands_in) {
            statuses[stand_in].is_target = true;
            statuses[index].is_target = false;
        }
    }
}
