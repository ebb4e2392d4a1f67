//! The demands of the followed names, by name and by id.

use std::collections::{BTreeMap, BTreeSet};

use velo_object::ObjectId;
use velo_peers::refs::RefName;
use velo_peers::replication::rollout::NameVersion;
use velo_peers::replication::{Demand, Purpose};

/// The state of a followed name on this node.
#[derive(Debug, Clone, Default)]
pub(super) struct Followed {
    /// The ids for which it has a demand.
    pub ids: BTreeSet<ObjectId>,
    /// The newest version that is complete and pinned here.
    pub pinned: Option<NameVersion>,
    /// The last current version that was found to have its copies.
    pub established: Option<ObjectId>,
}

/// An index that the placer keeps up to date.
#[derive(Debug, Default)]
pub(super) struct Demands {
    pub names: BTreeMap<RefName, Followed>,
    by_id: BTreeMap<(ObjectId, Option<RefName>), Vec<Demand>>,
}

impl Demands {
    /// Returns the demands of all names for an id.
    pub fn of(&self, id: ObjectId) -> impl Iterator<Item = &Demand> {
        let entries = self.by_id.range((id, None)..).take_while(move |((other, _), _)| *other == id);
        entries.flat_map(|(_, demands)| demands)
    }

    /// Returns the names whose current version is this id.
    pub fn current_names(&self, id: ObjectId) -> impl Iterator<Item = &RefName> {
        self.of(id)
            .filter(|demand| demand.purpose == Purpose::Current)
            .filter_map(|demand| demand.name.as_ref())
    }

    /// Replaces the demands of a name. Returns its old and new ids, each with whether its demands have changed.
    pub fn replace(
        &mut self,
        name: &RefName,
        mut demands: BTreeMap<ObjectId, Vec<Demand>>,
        pinned: Option<NameVersion>,
    ) -> Vec<(ObjectId, bool)> {
        let before = self.names.remove(name).unwrap_or_default();
        let ids = BTreeSet::from_iter(demands.keys().copied());
        let mut touched = Vec::new();
        for id in ids.union(&before.ids) {
            let key = (*id, Some(name.clone()));
            let new = demands.remove(id);
            touched.push((*id, self.by_id.remove(&key) != new));
            self.by_id.extend(new.map(|new| (key, new)));
        }
        if !ids.is_empty() {
            let established = before.established.filter(|id| self.is_current(name, *id));
            self.names.insert(name.clone(), Followed { ids, pinned, established });
        }
        touched
    }

    /// Returns the current version of a followed name.
    pub fn current(&self, name: &RefName) -> Option<ObjectId> {
        self.names.get(name)?.ids.iter().copied().find(|id| self.is_current(name, *id))
    }

    fn is_current(&self, name: &RefName, id: ObjectId) -> bool {
        let mut demands = self.by_id.get(&(id, Some(name.clone()))).into_iter().flatten();
        demands.any(|demand| demand.purpose == Purpose::Current)
    }
}
