//! The policies of ids.
//!
//! The table `policies` has the total of each id, as release 0.16.0 expects. If several callers may have a part in it,
//! `shares` has these parts. A share that ends with a version is not in the total, because rules spare such content.

use std::collections::BTreeMap;
use std::sync::Arc;

use velo_object::ObjectId;
use velo_order::CollectMap as _;
use velo_peers::replication::{CopyRequirement, Demand, Purpose, Requester, Share, ShareKey};
use velo_runtime::boxed;

use crate::cluster::Cluster;
use crate::table::{ReplicatedTable, TableError};
use crate::velod::VelodError;

/// Failure to set or remove a policy.
#[derive(Debug, thiserror::Error)]
pub enum PolicyError {
    /// The policy to remove does not exist.
    #[error("there is no policy for {0}: `velo replicate status` lists them")]
    Absent(ObjectId),
    /// The policy could not be written.
    #[error(transparent)]
    Table(#[from] TableError),
}

/// This node's copy of the policies of ids.
pub struct IdPolicies {
    pub(super) totals: ReplicatedTable<CopyRequirement>,
    pub(crate) shares: ReplicatedTable<Share>,
}

fn largest(requirements: impl IntoIterator<Item = CopyRequirement>) -> Option<CopyRequirement> {
    requirements.into_iter().reduce(CopyRequirement::union)
}

impl IdPolicies {
    pub(crate) async fn open(cluster: &Arc<Cluster>) -> Result<Self, VelodError> {
        Ok(Self {
            totals: ReplicatedTable::open(Arc::clone(cluster)).await?,
            shares: ReplicatedTable::open(Arc::clone(cluster)).await?,
        })
    }

    fn total(&self, id: ObjectId) -> Option<CopyRequirement> {
        self.totals.lock().get(&id).cloned()
    }

    /// Returns the recorded shares of an id.
    pub fn shares_of(&self, id: ObjectId) -> BTreeMap<Requester, CopyRequirement> {
        let table = self.shares.lock();
        let range = ShareKey { id, requester: Requester::Operator }..;
        let shares = table.range(range).take_while(|(key, _)| key.id == id);
        shares.filter_map(|(key, share)| Some((key.requester.clone(), share?.0.clone()))).collect_map()
    }

    fn lasting_shares(&self, id: ObjectId) -> BTreeMap<Requester, CopyRequirement> {
        let mut shares = self.shares_of(id);
        shares.retain(|requester, _| !matches!(requester, Requester::Version { .. }));
        shares
    }

    /// Returns the total if no share explains it, because an operator or a node of 0.16.0 has set it.
    pub fn unattributed(&self, id: ObjectId) -> Option<CopyRequirement> {
        let shared = largest(self.lasting_shares(id).into_values());
        self.total(id)
            .filter(|total| shared.is_none_or(|shared| total.clone().union(shared.clone()) != shared))
    }

    /// Returns the copies that all callers together ask for.
    pub fn requirement(&self, id: ObjectId) -> Option<CopyRequirement> {
        largest(self.shares_of(id).into_values().chain(self.total(id)))
    }

    pub(super) fn demand(&self, id: ObjectId) -> Option<Demand> {
        let purpose = if self.total(id).is_some() { Purpose::Policy } else { Purpose::Bound };
        Some(Demand::of_id(self.requirement(id)?, purpose))
    }

    /// Returns the version of the newest record of a policy, if there is one.
    pub(crate) fn version(&self, id: ObjectId) -> Option<u64> {
        let total = self.total(id).and_then(|_| self.totals.lock().version(&id));
        let keys = self.shares_of(id).into_keys().map(|requester| ShareKey { id, requester });
        keys.filter_map(|key| self.shares.lock().version(&key)).chain(total).max()
    }

    pub(super) fn change_count(&self) -> u64 {
        let count = self.totals.lock().change_count();
        count + self.shares.lock().change_count()
    }

    /// Returns the ids with a policy, each with a number that changes with it.
    pub(super) fn fingerprints(&self) -> BTreeMap<ObjectId, u64> {
        let mut all = BTreeMap::from_iter(self.totals.lock().iter().map(|(id, _, version)| (*id, version)));
        for (key, _, version) in self.shares.lock().iter() {
            let sum = all.entry(key.id).or_default();
            *sum = sum.wrapping_add(version);
        }
        all
    }

    /// Sets or removes one share. An unattributed total stays as the operator's share, unless it `replaces_total`.
    ///
    /// # Errors
    /// [`TableError`].
    #[boxed]
    pub async fn set_share(
        &self,
        key: ShareKey,
        requirement: Option<CopyRequirement>,
        replaces_total: bool,
    ) -> Result<(), TableError> {
        let id = key.id;
        match key.requester {
            Requester::Version { .. } => return self.shares.set(key, requirement.map(Share)).await,
            Requester::Operator if self.lasting_shares(id).is_empty() => {
                return self.totals.set(id, requirement).await;
            }
            Requester::Operator | Requester::Token(_) => {}
        }
        if let Some(total) = self.unattributed(id).filter(|_| !replaces_total) {
            self.shares.set(ShareKey { id, requester: Requester::Operator }, Some(Share(total))).await?;
        }
        self.shares.set(key, requirement.map(Share)).await?;
        self.totals.set(id, largest(self.lasting_shares(id).into_values())).await
    }

    /// Removes the policy of an id with all its shares.
    pub(super) async fn remove(&self, id: ObjectId) -> Result<(), PolicyError> {
        self.requirement(id).ok_or(PolicyError::Absent(id))?;
        for requester in self.shares_of(id).into_keys() {
            self.shares.set(ShareKey { id, requester }, None).await?;
        }
        if self.total(id).is_some() {
            self.totals.set(id, None).await?;
        }
        Ok(())
    }
}
