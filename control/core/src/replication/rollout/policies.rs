//! Stores the policies of followed names, pushes changes to all members, and pulls missed ones.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use parking_lot::{Mutex, MutexGuard};
use velo_proto::refs::RefName;
use velo_proto::replication::rollout::{
    MAX_ROLLOUTS, RolloutPolicy, RolloutRequest, RolloutResponse, RolloutTable, Targets,
};
use velo_proto::signed::Signed;

use super::members::{CONCURRENT_REQUESTS, Members};
use crate::replication::service::PolicyError;
use crate::velod::{Velod, VelodError};
use velo_runtime::now_ms;

/// The table of the metadata database: signed policies by name.
const TABLE: &str = "rollouts";
/// Interval between pulls after the start and after new records. It doubles while nothing changes.
const MIN_SYNC_INTERVAL: Duration = Duration::from_millis(500);
const MAX_SYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum wait for the members to confirm a change.
const PUSH_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct PolicyStore {
    members: Arc<Members>,
    velod: Velod,
    table: Arc<Mutex<RolloutTable>>,
    /// Serialises writes, so that the stored policy is never older than the visible one.
    write_lock: tokio::sync::Mutex<()>,
}

impl PolicyStore {
    pub(super) async fn open(members: Arc<Members>) -> Result<Self, VelodError> {
        let (velod, mut table) = (members.cluster.peers().velod, RolloutTable::default());
        for (_, value) in velod.metadata_scan(TABLE).await? {
            let signed = postcard::from_bytes(&value).map_err(|error| error.to_string());
            match signed.and_then(|signed| RolloutPolicy::check(signed, &members.cluster.id)) {
                Ok(policy) => table.merge(policy),
                Err(error) => tracing::warn!(error, "ignoring the stored policy of a followed name"),
            }
        }
        let table = Arc::new(Mutex::new(table));
        let shared_table = Arc::clone(&table);
        members.cluster.keep_signers(move |signers| signers.extend(shared_table.lock().writers()));
        Ok(Self { members, velod, table, write_lock: tokio::sync::Mutex::default() })
    }

    pub(crate) fn table(&self) -> MutexGuard<'_, RolloutTable> {
        self.table.lock()
    }

    /// Sets or removes a policy. On return it is durable on this node, and its broadcast has started.
    pub(crate) async fn set(&self, name: RefName, targets: Option<Targets>) -> Result<(), PolicyError> {
        let (cluster, guard) = (&self.members.cluster, self.write_lock.lock().await);
        let signed = self.table().sign(cluster.id, name, targets, &cluster.identity.load().signer, now_ms());
        if !self.store(signed.clone()).await? {
            return Err(PolicyError::Refused(format!(
                "the cluster has followed {MAX_ROLLOUTS} names within 90 days, which is the limit: reuse one of them"
            )));
        }
        drop(guard);
        let members = Arc::clone(&self.members);
        let broadcast = stream::iter(members.peers()).for_each_concurrent(CONCURRENT_REQUESTS, move |node| {
            let (members, request) = (Arc::clone(&members), RolloutRequest::Push(signed.clone()));
            async move { drop(members.call(node, request).await) }
        });
        let _ = tokio::time::timeout(PUSH_TIMEOUT, tokio::spawn(broadcast)).await;
        Ok(())
    }

    /// Verifies and stores the policy of another member. Returns whether it was new.
    pub(super) async fn accept(&self, signed: Signed) -> Result<bool, PolicyError> {
        if !self.members.cluster.was_member(&signed.signer) {
            return Err(PolicyError::Refused("the policy is signed by an unknown node".to_owned()));
        }
        let _guard = self.write_lock.lock().await;
        self.store(signed).await
    }

    /// The caller holds the write lock.
    async fn store(&self, signed: Signed) -> Result<bool, PolicyError> {
        let policy = RolloutPolicy::check(signed, &self.members.cluster.id).map_err(PolicyError::Refused)?;
        if !self.table().should_merge(&policy, now_ms()) {
            return Ok(false);
        }
        let value = postcard::to_stdvec(&policy.signed).expect("plain data");
        self.velod.metadata_put(TABLE, policy.name().as_str().as_bytes(), Some(value)).await?;
        self.table().merge(policy);
        Ok(true)
    }

    pub(super) async fn sync_loop(&self) {
        let mut interval = MIN_SYNC_INTERVAL;
        loop {
            tokio::time::sleep(interval).await;
            interval =
                if self.pull().await { MIN_SYNC_INTERVAL } else { (interval * 2).min(MAX_SYNC_INTERVAL) };
            let _guard = self.write_lock.lock().await;
            let expired = self.table().expire_tombstones(now_ms());
            let deletions = expired.into_iter().map(|name| (String::from(name).into_bytes(), None)).collect();
            // After a failed deletion, the tombstone returns with the next start and expires again.
            self.velod.metadata_put_all(TABLE, deletions).await;
        }
    }

    /// Pulls from a random member. Returns whether it had a new policy.
    async fn pull(&self) -> bool {
        let peers = self.members.peers();
        let random = getrandom::u32().unwrap_or_default() as usize;
        let Some(index) = random.checked_rem(peers.len()) else { return false };
        let request = RolloutRequest::Pull(self.table().digests());
        let Some(RolloutResponse::Policies(policies)) = self.members.call(peers[index], request).await else {
            return false;
        };
        let mut has_new = false;
        for signed in policies {
            match self.accept(signed).await {
                Ok(is_new) => has_new |= is_new,
                Err(error) => tracing::debug!(%error, "rejected the policy of a followed name"),
            }
        }
        has_new
    }
}
