//! The policies that follow names, from both of their tables.
//!
//! A policy is in the table of rollouts whenever that table can express it. The policy of a name precedes that of a
//! prefix, and a longer prefix a shorter one. But one that only lists nodes adds to the copies of the wider ones.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use velo_object::NodeId;
use velo_peers::refs::{RefName, Refs, is_internal};
use velo_peers::replication::Members;
use velo_peers::replication::rollout::{Placement, Targets};
use velo_peers::retention::NamePattern;
use velo_runtime::boxed;

use crate::cluster::Cluster;
use crate::table::{ReplicatedTable, TableError};
use crate::velod::VelodError;

/// A policy that follows a name, or all names with a prefix.
#[derive(Debug, Clone)]
pub struct Policy {
    /// Its names.
    pub names: NamePattern,
    /// Its requirements.
    pub placement: Placement,
    pub(crate) set_ms: u64,
}

impl Policy {
    /// Whether it states a number of copies, instead of listing nodes.
    pub(crate) fn has_number(&self) -> bool {
        matches!(self.placement.targets, Targets::Copies(_))
    }

    pub(crate) fn preferred(&self, name: &RefName, members: &Members) -> Vec<NodeId> {
        self.placement.preferred(name, self.set_ms, members)
    }
}

/// This node's copy of the policies. Clones share it.
#[derive(Clone)]
pub struct Policies {
    pub(crate) rollouts: ReplicatedTable<Targets>,
    pub(crate) placements: ReplicatedTable<Placement>,
}

impl Policies {
    pub(super) async fn open(cluster: &Arc<Cluster>) -> Result<Self, VelodError> {
        Ok(Self {
            rollouts: ReplicatedTable::open(Arc::clone(cluster)).await?,
            placements: ReplicatedTable::open(Arc::clone(cluster)).await?,
        })
    }

    /// Returns a counter that increases with every change, and is 0 if there has never been a policy.
    pub fn change_count(&self) -> u64 {
        let count = self.rollouts.lock().change_count();
        count + self.placements.lock().change_count()
    }

    /// Returns the policy that was set for exactly this pattern. If both tables have one, the newer counts.
    pub fn get(&self, names: &NamePattern) -> Option<Policy> {
        let policy = |placement, set_ms| Policy { names: names.clone(), placement, set_ms };
        let rollout = names.name().and_then(|name| {
            let table = self.rollouts.lock();
            Some(policy(Placement { targets: table.get(&name)?.clone(), ack: 0 }, table.version(&name)?))
        });
        let table = self.placements.lock();
        let placement = table.get(names).zip(table.version(names));
        let placement = placement.map(|(placement, set_ms)| policy(placement.clone(), set_ms));
        rollout.into_iter().chain(placement).max_by_key(|policy| policy.set_ms)
    }

    fn matching(&self, name: &RefName) -> impl Iterator<Item = Policy> {
        let patterns = if self.placements.lock().change_count() == 0 { 1 } else { usize::MAX };
        NamePattern::matching(name).take(patterns).filter_map(|names| self.get(&names))
    }

    /// Returns the closest policy of a name.
    pub fn of(&self, name: &RefName) -> Option<Policy> {
        self.matching(name).next()
    }

    /// Returns the closest policy of a name, and then the wider ones that promise copies, up to the first with a number.
    pub(crate) fn in_force(&self, name: &RefName) -> Vec<Policy> {
        let mut policies = Vec::new();
        for policy in self.matching(name) {
            let has_number = policy.has_number();
            if policies.is_empty() || has_number || policy.placement.ack > 0 {
                policies.push(policy);
            }
            if has_number {
                break;
            }
        }
        policies
    }

    /// Returns the policy for whose copies a write of a name waits.
    pub(crate) fn acknowledging(&self, name: &RefName) -> Option<Policy> {
        self.in_force(name).into_iter().find(|policy| policy.placement.ack > 0)
    }

    fn patterns(&self) -> BTreeSet<NamePattern> {
        let mut patterns: BTreeSet<NamePattern> =
            self.rollouts.lock().iter().map(|(name, ..)| NamePattern::exactly(name)).collect();
        patterns.extend(self.placements.lock().iter().map(|(names, ..)| names.clone()));
        patterns
    }

    /// Returns all policies, in the order of their names.
    pub fn list(&self) -> Vec<Policy> {
        self.patterns().iter().filter_map(|names| self.get(names)).collect()
    }

    /// Returns the names with a policy of their own, and the existing ones with that of a prefix.
    pub(crate) fn followed_names(&self, refs: &Mutex<Refs>) -> BTreeSet<RefName> {
        let mut names = BTreeSet::new();
        for pattern in self.patterns() {
            names.extend(pattern.name());
            if let Some(prefix) = pattern.prefix() {
                let refs = refs.lock();
                let states = refs
                    .with_prefix(prefix)
                    .filter(|state| state.is_live() && !is_internal(state.name().as_str()));
                names.extend(states.map(|state| state.name().clone()));
            }
        }
        names
    }

    /// Sets or removes a policy.
    ///
    /// # Errors
    /// [`TableError`].
    #[boxed]
    pub async fn set(&self, names: &NamePattern, placement: Option<Placement>) -> Result<(), TableError> {
        let name = names.name();
        let (rollout, placement) = match placement {
            Some(Placement { targets, ack: 0 }) if name.is_some() => (Some(targets), None),
            placement => (None, placement),
        };
        // The old record is removed last, so that the name is never without a policy.
        let is_placement = placement.is_some();
        if is_placement {
            self.placements.set(names.clone(), placement).await?;
        }
        if let Some(name) = name.filter(|name| rollout.is_some() || self.rollouts.lock().get(name).is_some())
        {
            self.rollouts.set(name, rollout).await?;
        }
        if !is_placement && self.placements.lock().get(names).is_some() {
            self.placements.set(names.clone(), None).await?;
        }
        Ok(())
    }
}
