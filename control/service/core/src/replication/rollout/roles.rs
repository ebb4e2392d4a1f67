//! Remembers this node's role for each name, because finding it ranks all members.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use velo_peers::refs::{MAX_REFS, RefName};
use velo_peers::replication::rollout::Targets;

use super::members::{Candidates, Members};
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
    candidates: Candidates,
    generation: u64,
    roles: HashMap<RefName, Role>,
}

/// This node's roles. They lag behind the policies and the members by up to a second.
pub struct Roles {
    policies: Policies,
    members: Arc<Members>,
    state: Mutex<State>,
}

impl Roles {
    pub(super) fn new(policies: Policies, members: Arc<Members>) -> Self {
        let roles = Self { policies, members, state: Mutex::default() };
        roles.refresh();
        roles
    }

    /// Forgets the roles if the policies or the members have changed.
    pub(super) fn refresh(&self) {
        let policy_changes = self.policies.change_count();
        let candidates = if policy_changes == 0 { Candidates::default() } else { self.members.candidates() };
        let mut state = self.state.lock();
        // The names that no longer exist must not accumulate.
        if (policy_changes, &candidates) != (state.policy_changes, &state.candidates)
            || state.roles.len() > 2 * MAX_REFS
        {
            *state =
                State { policy_changes, candidates, generation: state.generation + 1, roles: HashMap::new() };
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
            Some(policy) if !state.candidates.choose(name, &policy).contains(&self.members.cluster.node) => {
                Role::Bystander
            }
            Some(policy) if matches!(policy.placement.targets, Targets::Copies(_)) => Role::Copy,
            Some(_) => Role::Follower,
        };
        state.roles.insert(name.clone(), role);
        role
    }
}
