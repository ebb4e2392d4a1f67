//! Gives each root of this node to a permanent member, which keeps it for the same owners.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use velo_object::compat::Release;
use velo_object::{Failure, NodeId, ObjectId};
use velo_order::Order as _;
use velo_peers::leaving::LeavingRequest;
use velo_peers::membership::RosterEntry;
use velo_peers::messages::PeerRequest;
use velo_peers::refs::RefName;
use velo_runtime::boxed;
use velo_socket::{OwnedRoot, Owner};

use super::outcome::Outcome;
use super::successors::Successors;
use crate::cluster::Cluster;
use crate::replication::Replication;
use crate::retention::Retention;
use crate::services::Core;
use crate::velod::{Velod, VelodError};

const CONCURRENT_ROOTS: usize = 8;

/// Content, with the owners for which a successor must keep it.
pub type Roots = BTreeMap<ObjectId, Vec<Owner>>;

/// Returns the owners that move with a root.
fn movable_owners(root: &OwnedRoot) -> Vec<Owner> {
    let on_successor = |owner: &Owner| match owner {
        Owner::Unknown | Owner::Version(_) | Owner::Put(_) | Owner::Pin => Some(owner.clone()),
        // No watch runs there that could release it.
        Owner::Watch(_) => Some(owner.name().map_or(Owner::Unknown, |name| Owner::Version(name.to_owned()))),
        // A job ends with the node, and the others have steps of their own.
        Owner::Job | Owner::Policy | Owner::Upload | Owner::Repository(_) => None,
    };
    root.owners().filter_map(on_successor).collect()
}

fn name_of(owners: &[Owner]) -> Option<String> {
    owners.iter().find_map(Owner::name).map(str::to_owned)
}

fn describe(id: ObjectId, owners: &[Owner]) -> String {
    name_of(owners).map_or_else(|| id.to_string(), |name| format!("{name} ({:.17})", id.to_string()))
}

/// The leaving node's side of the handover of roots.
pub struct RootHandover {
    cluster: Arc<Cluster>,
    velod: Velod,
    replication: Arc<Replication>,
    retention: Arc<Retention>,
    /// The member that has confirmed each root, and the owners that it was given.
    confirmed: Mutex<HashMap<ObjectId, (NodeId, Vec<Owner>)>>,
    /// The roots that have moved while this node might stay, with their successors.
    returnable: Mutex<HashSet<(NodeId, ObjectId)>>,
}

impl RootHandover {
    /// Creates the service.
    pub fn new(core: &Core) -> Self {
        Self {
            cluster: Arc::clone(&core.cluster),
            velod: core.velod.clone(),
            replication: Arc::clone(&core.replication),
            retention: Arc::clone(&core.retention),
            confirmed: Mutex::default(),
            returnable: Mutex::default(),
        }
    }

    /// Returns the number of roots that have moved.
    pub fn moved(&self) -> u64 {
        self.confirmed.lock().len() as u64
    }

    /// Forgets what has moved.
    pub fn reset(&self) {
        *self.confirmed.lock() = HashMap::new();
    }

    pub(super) fn successor_of(&self, id: ObjectId) -> Option<NodeId> {
        self.confirmed.lock().get(&id).map(|(node, _)| *node)
    }

    /// Returns the roots of this node whose owners move.
    #[boxed]
    pub async fn owned(&self) -> Result<Roots, VelodError> {
        let roots = self.velod.owned_roots().await?;
        Ok(roots
            .iter()
            .map(|root| (root.id, movable_owners(root)))
            .filter(|(_, owners)| !owners.is_empty())
            .collect())
    }

    /// Returns the current versions of which this node has the last copy, pinned or not. `bases` are the directories
    /// to which uploads were added.
    #[boxed]
    pub async fn last_copies(&self, bases: &HashSet<ObjectId>) -> Result<Roots, VelodError> {
        let items = self.retention.collector.last_copies(None, bases).await?;
        let roots = items.into_iter().filter_map(|item| {
            Some((item.id.parse().ok()?, vec![item.name.map_or(Owner::Unknown, Owner::Version)]))
        });
        Ok(roots.collect())
    }

    /// Hands over the roots that no present successor has confirmed. With `verifies`, those of earlier calls must
    /// still have a copy that counts. `report` gets the number of roots that are left, and one of them.
    #[boxed]
    pub async fn hand_over(
        &self,
        mut roots: Roots,
        verifies: bool,
        report: &(dyn Fn(usize, String) + Sync),
    ) -> Outcome {
        let successors = &Successors::of(&self.cluster);
        let is_confirmed = |id: &ObjectId, owners: &Vec<Owner>| {
            self.confirmed
                .lock()
                .get(id)
                .is_some_and(|(node, given)| given == owners && successors.contains(node))
        };
        roots.retain(|id, owners| verifies || !is_confirmed(id, owners));
        let counts = &self.retention.copies.count(&Vec::from_iter(roots.keys().copied()), 1).await;
        roots.retain(|id, owners| !is_confirmed(id, owners) || counts[id].counted().next().is_none());
        let give = |(id, owners): (ObjectId, Vec<Owner>)| async move {
            (id, self.move_intact(successors, id, owners, counts[&id].complete().collect()).await)
        };
        let mut results = stream::iter(roots.clone()).map(give).buffer_unordered(CONCURRENT_ROOTS);
        let mut outcome = Outcome::default();
        while let Some((first, owners)) = roots.first_key_value() {
            report(roots.len(), describe(*first, owners));
            let Some((id, result)) = results.next().await else { break };
            let what = describe(id, &roots.remove(&id).unwrap_or_default());
            match result {
                Ok(None) => {
                    outcome.warnings.push(format!("{what} is not moved: no reachable node has all of it"))
                }
                Err(_) if counts[&id].in_origin => {
                    outcome.warnings.push(format!("{what} stays only in the origin"))
                }
                result => outcome.record(what, 0, result),
            }
        }
        outcome
    }

    /// Has another member fetch and pin some content. Returns that member.
    #[boxed]
    pub async fn pin_elsewhere(&self, id: ObjectId) -> Result<NodeId, Failure> {
        self.give(&Successors::of(&self.cluster), id, vec![Owner::Pin], Vec::new()).await
    }

    /// Hands over content that is about to become a version of a name, if it is here.
    #[boxed]
    pub async fn hand_over_version(&self, id: ObjectId, name: &RefName) -> Result<(), Failure> {
        if !self.replication.can_supply(id).await? {
            return Ok(());
        }
        let mut owners = Vec::from_iter(self.velod.owners_of(&[id]).await?.iter().flat_map(movable_owners));
        let version = Owner::Version(name.to_string());
        if !owners.contains(&version) {
            owners.push(version);
        }
        self.move_root(&Successors::of(&self.cluster), id, owners, Vec::new()).await.map(drop)
    }

    /// Has the successors release the roots that this node still has, now that it stays. Returns false if one of them
    /// must be asked again.
    #[boxed]
    pub async fn take_back(&self) -> bool {
        let successors = Successors::of(&self.cluster);
        let moved = self.returnable.lock().clone();
        let mut silent = HashSet::new();
        for (node, id) in moved {
            if self.cluster.is_leaving()
                || silent.contains(&node)
                || !self.replication.can_supply(id).await.unwrap_or(false)
            {
                continue;
            }
            let is_member = self.cluster.roster().get(&node).is_some();
            if is_member
                && let Err(error) =
                    successors.ask(node, PeerRequest::Leaving(LeavingRequest::Return(id))).await
            {
                tracing::debug!(%error, %id, "a copy that this node has handed over is still pinned");
                silent.insert(node);
            } else {
                self.returnable.lock().remove(&(node, id));
            }
        }
        silent.is_empty()
    }

    /// Moves a root, unless no part of its content is left. Such a pin must not hold the node for ever.
    async fn move_intact(
        &self,
        successors: &Successors,
        id: ObjectId,
        owners: Vec<Owner>,
        holders: Vec<NodeId>,
    ) -> Result<Option<NodeId>, Failure> {
        if !self.retention.copies.is_available(id).await? {
            if !self.retention.locator.has_local_files(id).await? {
                return Ok(None);
            }
            return Err(Failure::unavailable(format!(
                "no reachable node has all of its files, and the intact ones would go with this node: put it again, or \
                 save them with `velo get --include` and run `velo rm {id}`"
            )));
        }
        // The successor would regard its pin as newer than the purge.
        if self.retention.purges.is_undecided(id).await? {
            return Err(Failure::unavailable("it is being purged: see `velo purge --status`"));
        }
        self.move_root(successors, id, owners, holders).await.map(Some)
    }

    async fn move_root(
        &self,
        successors: &Successors,
        id: ObjectId,
        owners: Vec<Owner>,
        holders: Vec<NodeId>,
    ) -> Result<NodeId, Failure> {
        let node = self.give(successors, id, owners, holders).await?;
        let can_return = |entry: &RosterEntry| entry.member.record.runs_at_least(Release::SHARED_RULES);
        if self.cluster.may_stay.load(Ordering::SeqCst)
            && self.cluster.roster().get(&node).is_some_and(can_return)
        {
            self.returnable.lock().insert((node, id));
        }
        Ok(node)
    }

    async fn give(
        &self,
        successors: &Successors,
        id: ObjectId,
        owners: Vec<Owner>,
        holders: Vec<NodeId>,
    ) -> Result<NodeId, Failure> {
        let mut nodes = successors.ranked(&name_of(&owners).unwrap_or_else(|| id.to_string()), &holders);
        let earlier = self.successor_of(id);
        nodes.order_by_key(|node| Some(*node) != earlier);
        let ask = |node| {
            let owners = postcard::to_vec(&owners).expect("plain data");
            successors.ask(node, PeerRequest::Leaving(LeavingRequest::Root { id, owners }))
        };
        let node = Successors::first(nodes, ask).await?;
        self.confirmed.lock().insert(id, (node, owners));
        Ok(node)
    }
}
