//! The service for policies that follow a name ([`velo_peers::replication::rollout`]).
//!
//! `policies.rs` has the policies, and `roles.rs` what they ask of this node. `members.rs` lists and queries the
//! possible targets. `follower.rs` keeps versions on this node. `quorum.rs` delays writes until they have copies.
//! `servers.rs` has the reports of the programs that serve the versions.

mod follower;
mod members;
mod policies;
mod quorum;
mod roles;
mod servers;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use velo_object::{Failure, NodeId, ObjectId};
use velo_peers::refs::{RefName, Refs};
use velo_peers::replication::rollout::{MemberState, NameVersion, RolloutRequest, RolloutResponse};
use velo_runtime::{boxed, now_ms};

pub(crate) use members::Member;
pub use policies::{Policies, Policy};
pub use quorum::Quorum;
pub use roles::Role;

use self::follower::Follower;
use self::members::{CONCURRENT_REQUESTS, Members};
use self::servers::Servers;
use super::service::Replication;
use crate::velod::VelodError;

/// One member's part in a rollout.
pub struct MemberStatus {
    /// The member.
    pub member: Member,
    /// Whether the policy selects the member.
    pub is_target: bool,
    /// `None` if the member cannot be queried.
    pub state: Option<MemberState>,
}

/// The rollout service.
pub struct Rollouts {
    members: Arc<Members>,
    /// The task that keeps the current versions on this node.
    pub follower: Arc<Follower>,
    /// The policies.
    pub policies: Policies,
    /// The reports of local inference servers.
    pub servers: Servers,
}

impl Rollouts {
    /// Loads the stored state. This must precede the replication loop, which releases unclaimed pins.
    #[boxed]
    pub async fn open(
        replication: Arc<Replication>,
        refs: Arc<Mutex<Refs>>,
        repair_after: Duration,
    ) -> Result<Self, VelodError> {
        let members = Arc::new(Members::new(Arc::clone(&replication.cluster), repair_after));
        let policies = Policies::open(&members.cluster).await?;
        let follower = Follower::open(replication, policies.clone(), Arc::clone(&members), refs).await?;
        Ok(Self { members, follower: Arc::new(follower), policies, servers: Servers::default() })
    }

    /// Runs for as long as the node does.
    pub(crate) async fn rollout_loop(self: Arc<Self>) {
        self.follower.follow_loop().await;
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

    async fn local_state(&self, name: &RefName) -> Result<MemberState, VelodError> {
        let state = self.follower.state(name).await?;
        Ok(MemberState { servers: self.servers.list(name), ..state })
    }

    /// Returns each followed name with its current content and its targets.
    pub fn targets(&self) -> Vec<(RefName, ObjectId, Vec<NodeId>)> {
        let candidates = self.members.candidates();
        let followed = self.policies.followed_names(&self.follower.refs).into_iter().filter_map(|name| {
            let (id, nodes) =
                (self.follower.current(&name)?.id, candidates.choose(&name, &self.policies.of(&name)?));
            Some((name, id, nodes))
        });
        followed.collect()
    }

    /// Returns all members. Those that a policy may select for some name count as targets.
    pub fn eligible(&self, policy: Option<&Policy>) -> Vec<MemberStatus> {
        let eligible = policy.map(|policy| self.members.candidates().eligible(policy)).unwrap_or_default();
        let eligible: HashSet<NodeId> = eligible.into_iter().map(|candidate| candidate.node).collect();
        let status = |member: Member| MemberStatus {
            is_target: eligible.contains(&member.node),
            state: member.is_up.then(MemberState::default),
            member,
        };
        self.members.all().into_iter().map(status).collect()
    }

    /// Returns the current version of a name, and the state of each member.
    #[boxed]
    pub async fn status(
        &self,
        name: &RefName,
        policy: Option<&Policy>,
    ) -> (Option<NameVersion>, Vec<MemberStatus>) {
        let chosen = policy.map(|policy| self.members.candidates().choose(name, policy));
        let chosen: &HashSet<NodeId> = &chosen.into_iter().flatten().collect();
        let query = |member: Member| async move {
            let state = if member.node == self.members.cluster.node {
                self.local_state(name).await.ok()
            } else if member.is_up {
                self.members.query(member.node, name).await
            } else {
                None
            };
            MemberStatus { is_target: chosen.contains(&member.node), member, state }
        };
        let statuses =
            stream::iter(self.members.all()).map(query).buffer_unordered(CONCURRENT_REQUESTS).collect().await;
        (self.follower.current(name), statuses)
    }
}
