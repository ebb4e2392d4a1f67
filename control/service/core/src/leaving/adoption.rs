//! Takes over the roots of nodes that leave.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;
use velo_object::{Failure, NodeId, ObjectId};
use velo_peers::membership::Tenure;
use velo_runtime::boxed;
use velo_runtime::keyed_lock::KeyedLock;
use velo_runtime::polled::PolledTasks;
use velo_socket::{Claim, OwnedRoot, Owner, Priority};

use super::successors::RESPONSE_TIME;
use crate::cluster::Cluster;
use crate::replication::Replication;
use crate::services::Core;
use crate::velod::{Velod, VelodError};

/// A root, with the node that hands it over.
type Handed = (NodeId, ObjectId);

/// The successor's side of the handover of roots.
pub struct Adoptions {
    cluster: Arc<Cluster>,
    velod: Velod,
    replication: Arc<Replication>,
    running: PolledTasks<(Handed, Vec<u8>), Result<(), Failure>>,
    /// Keeps a failed adoption from releasing an owner that another one relies on.
    locks: KeyedLock,
    /// The unnamed puts that only one leaving node has brought. It may still turn them into versions.
    puts: Mutex<HashMap<ObjectId, (NodeId, Vec<Owner>)>>,
    /// The pins that exist only for one leaving node, which may still stay.
    added: Mutex<HashMap<NodeId, HashMap<ObjectId, Vec<Claim>>>>,
}

impl Adoptions {
    /// Creates the service.
    pub fn new(core: &Core) -> Arc<Self> {
        Arc::new(Self {
            cluster: Arc::clone(&core.cluster),
            velod: core.velod.clone(),
            replication: Arc::clone(&core.replication),
            running: PolledTasks::default(),
            locks: KeyedLock::default(),
            puts: Mutex::default(),
            added: Mutex::default(),
        })
    }

    /// Fetches a root, and keeps it for the encoded owners. Returns false if that takes long, and continues meanwhile.
    #[boxed]
    pub async fn handle(
        self: &Arc<Self>,
        from: NodeId,
        id: ObjectId,
        encoded: Vec<u8>,
    ) -> Result<bool, Failure> {
        if self.cluster.drained.load(Ordering::Relaxed) {
            return Err(Failure::unavailable("it is drained"));
        }
        let owners: Vec<Owner> = postcard::from_bytes(&encoded)
            .map_err(|_| Failure::invalid("the list of owners is malformed"))?;
        let this = Arc::clone(self);
        let adopt = async move { this.adopt(from, id, &owners).await };
        Ok(self.running.poll(((from, id), encoded), RESPONSE_TIME, adopt).await.transpose()?.is_some())
    }

    async fn adopt(&self, from: NodeId, id: ObjectId, owners: &[Owner]) -> Result<(), Failure> {
        let _guard = self.locks.lock(&id.to_string()).await;
        let before = self.velod.owners_of(&[id]).await?;
        let mut added = owners.to_vec();
        added.retain(|owner| !before.iter().any(|root| root.has(owner)));
        let pin = || async {
            for owner in owners {
                self.velod.add_owner(id, owner.clone()).await?;
            }
            Ok(())
        };
        if let Err(failure) = self.replication.fetch_pinned(id, Priority::Normal, &|_| true, pin).await {
            self.release(id, added).await?;
            return Err(failure);
        }
        self.record_added(from, id, &before, &added).await?;
        let earlier = self.puts.lock().remove(&id).filter(|(node, _)| *node == from);
        let puts = earlier
            .into_iter()
            .flat_map(|(_, puts)| puts)
            .chain(added)
            .filter(|owner| matches!(owner, Owner::Put(_)));
        let (unnamed, named): (Vec<_>, Vec<_>) = puts.partition(|put| owners.contains(put));
        if !unnamed.is_empty() {
            self.puts.lock().insert(id, (from, unnamed));
        }
        Ok(self.release(id, named).await?)
    }

    /// `before` is the root before the adoption. A claim that has changed since the last one has another purpose too.
    async fn record_added(
        &self,
        from: NodeId,
        id: ObjectId,
        before: &[OwnedRoot],
        added: &[Owner],
    ) -> Result<(), VelodError> {
        let after = self.velod.owners_of(&[id]).await?;
        let nodes = Vec::from_iter(self.added.lock().keys().copied());
        let departed =
            Vec::from_iter(nodes.into_iter().filter(|node| self.cluster.tenure_of(node) == Tenure::Departed));
        let mut records = self.added.lock();
        records.retain(|node, _| !departed.contains(node));
        let mut earlier = records.entry(from).or_default().remove(&id).unwrap_or_default();
        earlier.retain(|claim| before.iter().any(|root| root.claims.contains(claim)));
        // This node may rely on the pins that another one has brought.
        records.values_mut().for_each(|roots| _ = roots.remove(&id));
        let is_added = |claim: &Claim| {
            added.contains(&claim.owner) || earlier.iter().any(|old| old.owner == claim.owner)
        };
        let claims = after.into_iter().flat_map(|root| root.claims).filter(is_added).collect();
        records.entry(from).or_default().insert(id, claims);
        Ok(())
    }

    /// Releases the pins that only a node's handover has added to a root.
    #[boxed]
    pub async fn release_for(&self, from: NodeId, id: ObjectId) -> Result<(), VelodError> {
        let _guard = self.locks.lock(&id.to_string()).await;
        let claims = self.added.lock().get_mut(&from).and_then(|roots| roots.remove(&id));
        for claim in claims.into_iter().flatten() {
            self.velod.pass_claim(id, claim, Vec::new()).await?;
        }
        Ok(())
    }

    async fn release(&self, id: ObjectId, owners: Vec<Owner>) -> Result<(), VelodError> {
        for owner in owners {
            self.velod.release_owner(id, owner).await?;
        }
        Ok(())
    }
}
