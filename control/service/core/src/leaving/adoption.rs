//! Takes over the roots of nodes that leave.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;
use velo_object::{Failure, NodeId, ObjectId};
use velo_runtime::boxed;
use velo_runtime::keyed_lock::KeyedLock;
use velo_runtime::polled::PolledTasks;
use velo_socket::{Owner, Priority};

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
        let owners: Vec<Owner> = postcard::from_bytes(&encoded).map_err(Failure::invalid)?;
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

    async fn release(&self, id: ObjectId, owners: Vec<Owner>) -> Result<(), VelodError> {
        for owner in owners {
            self.velod.release_owner(id, owner).await?;
        }
        Ok(())
    }
}
