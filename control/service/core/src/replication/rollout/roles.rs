//! Remembers this node's role for each name, because finding it ranks all members.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use velo_object::NodeId;
use velo_peers::refs::{MAX_REFS, RefName};
use velo_peers::replication::Members;
use velo_peers::replication::rollout::Targets;

use super::policies::Policies;

/// The duty of this node under the policy of a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The name has no policy.
    Unfollowed,
    /// The policy selects other nodes.
    Bystander,
    /// The policy selects this node by its name or zone, or as one of all.
    Follower,
    /// This node is one of a number of copies.
    Copy,
}

#[derive(Default)]
struct State {
    policy_changes: u64,
    members: Arc<Members>,
    generation: u64,
    roles: HashMap<RefName, Role>,
}

/// This node's roles. They lag behind the members by about a second.
pub struct Roles {
    node: NodeId,
    policies: Policies,
    state: Mutex<State>,
}

impl Roles {
    pub(super) fn new(node: NodeId, policies: Policies, members: &Arc<Members>) -> Self {
        let roles = Self { node, policies, state: Mutex::default() };
        roles.refresh(members);
        roles
    }

    /// Forgets the roles if the policies or the members have changed.
    pub(crate) fn refresh(&self, members: &Arc<Members>) {
        let policy_changes = self.policies.change_count();
        let mut state = self.state.lock();
        // The names that no longer exist must not accumulate.
        if policy_changes != state.policy_changes
            || policy_changes > 0 && !members.changed_since(&state.members).is_empty()
            || state.roles.len() > 2 * MAX_REFS
        {
            let generation = state.generation + 1;
            *state =
                State { policy_changes, members: Arc::clone(members), generation, roles: HashMap::new() };
        }
    }

    /// Returns a number that changes whenever a role may have.
    pub fn generation(&self) -> u64 {
        self.state.lock().generation
    }

    /// Returns the role for a name, which need not exist yet.
    pub fn of(&self, name: &RefName) -> Role {
        let mut state = self.state.lock();
        if let Some(role) = state.roles.get(name) {
            return *role;
        }
        let role = match self.policies.of(name) {
            None => return Role::Unfollowed,
            Some(policy) if !policy.preferred(name, &state.members).contains(&self.node) => Role::Bystander,
            Some(policy) if matches!(policy.placement.targets, Targets::Copies(_)) => Role::Copy,
            Some(_) => Role::Follower,
        };
        state.roles.insert(name.clone(), role);
        role
    }

    /// Returns the members whose role for a name is [`Role::Copy`].
    pub fn copy_nodes(&self, name: &RefName) -> Vec<NodeId> {
        let policy =
            self.policies.of(name).filter(|policy| matches!(policy.placement.targets, Targets::Copies(_)));
        policy.map(|policy| policy.preferred(name, &self.state.lock().members)).unwrap_or_default()
    }

    /// Returns whether the policy of a name prefers this node.
    pub(crate) fn is_preferred(&self, name: &RefName) -> bool {
        matches!(self.of(name), Role::Follower | Role::Copy)
    }
}
