//! Remembers this node's role for each name, because finding it ranks all members.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use velo_object::NodeId;
use velo_peers::refs::{MAX_REFS, RefName};
use velo_peers::replication::{Demand, Members};

use super::policies::{Policies, Policy};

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

/// The kinds of policies that select this node for a name.
#[derive(Debug, Clone, Copy, Default)]
struct Selection {
    by_number: bool,
    by_list: bool,
}

#[derive(Default)]
struct State {
    policy_changes: u64,
    members: Arc<Members>,
    generation: u64,
    roles: HashMap<RefName, Selection>,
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

    /// Returns `None` if the name has no policy.
    fn selection(&self, name: &RefName) -> Option<Selection> {
        let mut state = self.state.lock();
        if let Some(selection) = state.roles.get(name) {
            return Some(*selection);
        }
        let mut policies = Some(self.policies.in_force(name)).filter(|policies| !policies.is_empty())?;
        policies.retain(|policy| policy.preferred(name, &state.members).contains(&self.node));
        let selection = Selection {
            by_number: policies.iter().any(Policy::has_number),
            by_list: !policies.iter().all(Policy::has_number),
        };
        state.roles.insert(name.clone(), selection);
        Some(selection)
    }

    /// Returns the role for a name, which need not exist yet.
    pub fn of(&self, name: &RefName) -> Role {
        match self.selection(name) {
            None => Role::Unfollowed,
            Some(Selection { by_number: true, .. }) => Role::Copy,
            Some(Selection { by_list: true, .. }) => Role::Follower,
            Some(_) => Role::Bystander,
        }
    }

    /// Returns whether any policy of a name prefers this node.
    pub(crate) fn is_preferred(&self, name: &RefName) -> bool {
        matches!(self.of(name), Role::Follower | Role::Copy)
    }

    /// Returns whether the demand of a name prefers this node.
    pub(crate) fn is_preferred_by(&self, demand: &Demand) -> bool {
        let selection = demand.name.as_ref().and_then(|name| self.selection(name)).unwrap_or_default();
        if demand.requirement().is_some() { selection.by_number } else { selection.by_list }
    }
}
