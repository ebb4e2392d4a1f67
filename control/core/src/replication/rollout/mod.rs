//! The service for policies that follow a name ([`velo_proto::replication::rollout`]).
//!
//! The policies are a [`ReplicatedTable`]. `members.rs` lists and queries the possible targets.
//! `follower.rs` keeps versions on this node. `servers.rs` has the reports of the programs that serve them.

mod follower;
mod members;
mod servers;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use velo_object::{Failure, NodeId, ObjectId};
use velo_proto::refs::RefName;
use velo_proto::replication::rollout::{MemberState, NameVersion, RolloutRequest, RolloutResponse, Targets};
use velo_runtime::now_ms;

pub(crate) use members::Member;

use self::follower::Follower;
use self::members::{CONCURRENT_REQUESTS, Members};
use self::servers::Servers;
use super::service::Replication;
use crate::table::ReplicatedTable;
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
    /// The targets of each followed name.
    pub policies: ReplicatedTable<Targets>,
    /// The reports of local inference servers.
    pub servers: Servers,
}

impl Rollouts {
    /// Loads the stored state. This must precede the replication loop, which releases unclaimed pins.
    pub async fn open(replication: Arc<Replication>, repair_after: Duration) -> Result<Self, VelodError> {
        let members = Arc::new(Members::new(Arc::clone(&replication.cluster), repair_after));
        let policies = ReplicatedTable::open(Arc::clone(&members.cluster)).await?;
        let follower = Follower::open(replication, policies.clone(), Arc::clone(&members)).await?;
        Ok(Self { members, follower: Arc::new(follower), policies, servers: Servers::default() })
    }

    /// Runs for as long as the node does.
    pub async fn rollout_loop(self: Arc<Self>) {
        self.follower.follow_loop().await;
    }

    /// Handles the request of another member.
    pub async fn handle(&self, request: RolloutRequest) -> Result<RolloutResponse, Failure> {
        Ok(match request {
            RolloutRequest::Push(signed) => {
                self.policies.merge(vec![signed]).await.remove(0)?;
                RolloutResponse::Done
            }
            RolloutRequest::Pull(digests) => {
                RolloutResponse::Policies(self.policies.lock().page(&digests, now_ms()))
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
        let policies: Vec<_> = self
            .policies
            .lock()
            .iter()
            .map(|(name, targets, set_ms)| (name.clone(), targets.clone(), set_ms))
            .collect();
        let followed = policies.into_iter().filter_map(|(name, targets, set_ms)| {
            let (id, nodes) = (self.follower.current(&name)?.id, candidates.choose(&name, &targets, set_ms));
            Some((name, id, nodes))
        });
        followed.collect()
    }

    /// Returns the current version of a name, and the state of each member.
    pub async fn status(
        &self,
        name: &RefName,
        targets: Option<&Targets>,
    ) -> (Option<NameVersion>, Vec<MemberStatus>) {
        let set_ms = self.policies.lock().version(name).unwrap_or(0);
        let chosen = targets.map(|targets| self.members.candidates().choose(name, targets, set_ms));
        let chosen: &HashSet<NodeId> = &chosen.into_iter().flatten().collect();
        let query = |member: Member| async move {
            let state = if member.node == self.members.cluster.node {
                self.local_state(name).await.ok()
            } else if member.is_up && member.is_supported {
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
