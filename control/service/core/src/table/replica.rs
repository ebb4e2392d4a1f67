//! The writes of a table, whatever its record type. A record is durable before it is visible.

use std::sync::Arc;

use tokio::sync::{Notify, OwnedMutexGuard};
use velo_object::{Failure, FailureCode};
use velo_peers::signed::Signed;
use velo_peers::table::RecordError;
use velo_runtime::task::{joined, run_to_completion};

use super::records::{Batch, Records};
use crate::cluster::Cluster;
use crate::peers::Peers;
use crate::velod::VelodError;

/// Failure to write a record.
#[derive(Debug, Clone, thiserror::Error)]
pub enum TableError {
    /// The table rejects the record.
    #[error(transparent)]
    Rejected(#[from] RecordError),
    /// The record could not be stored.
    #[error(transparent)]
    Velod(#[from] VelodError),
}

impl From<TableError> for Failure {
    fn from(error: TableError) -> Self {
        let code = match &error {
            TableError::Rejected(_) => FailureCode::Invalid,
            TableError::Velod(error) => error.failure_code(),
        };
        Self::new(code, error)
    }
}

/// This node's copy of a table, without its record type.
pub(super) struct Replica {
    pub(super) cluster: Arc<Cluster>,
    pub(super) peers: Peers,
    pub(super) records: Arc<dyn Records>,
    pub(super) changed: Notify,
    /// Serialises writes and expiry, so that the stored record is never older than the visible one.
    write_lock: Arc<tokio::sync::Mutex<()>>,
}

impl Replica {
    pub(super) fn new(cluster: Arc<Cluster>, records: Arc<dyn Records>) -> Arc<Self> {
        let peers = cluster.peers();
        Arc::new(Self { cluster, peers, records, changed: Notify::new(), write_lock: Arc::default() })
    }

    /// Waits for the earlier writes.
    pub(super) async fn lock_writes(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.write_lock).lock_owned().await
    }

    /// Verifies and stores the records of another member. Returns for each whether it was new.
    pub(super) async fn merge(self: &Arc<Self>, records: Vec<Signed>) -> Vec<Result<bool, TableError>> {
        if records.is_empty() {
            return Vec::new();
        }
        // A repair sends whole partitions, so most records are known.
        let is_known: Vec<bool> = records.iter().map(|signed| self.records.has(signed)).collect();
        let records = records.into_iter().zip(is_known).collect();
        let this = Arc::clone(self);
        let check = move || Arc::clone(&this.records).check(records, &this.cluster);
        let (accepted, indexes) = joined(velo_runtime::spawn_blocking(check)).await;
        let stored = self.store(self.lock_writes().await, accepted).await;
        indexes.into_iter().map(|index| Ok(stored[index?].clone()?)).collect()
    }

    /// Stores the new records, then makes them visible. Returns for each whether it was new.
    pub(super) async fn store(
        self: &Arc<Self>,
        guard: OwnedMutexGuard<()>,
        batch: Box<dyn Batch>,
    ) -> Vec<Result<bool, VelodError>> {
        let this = Arc::clone(self);
        // The task keeps the lock if the caller is cancelled. Otherwise its write could overtake a later one.
        run_to_completion(async move {
            let _guard = guard;
            let name = this.records.name();
            let selected = batch.select();
            let mut entries = Vec::new();
            for index in &selected {
                let (key, signed) = batch.entry(*index);
                let value = postcard::to_vec(signed).expect("plain data");
                entries.push((key, Some(this.cluster.mac_key.append(name, value))));
            }
            let writes = this.peers.velod.metadata_put_all(name, entries).await;
            let mut results = vec![Ok(false); batch.len()];
            for (index, write) in selected.into_iter().zip(writes) {
                if write.is_ok() {
                    batch.insert(index);
                    this.changed.notify_one();
                }
                results[index] = write.map(|()| true);
            }
            results
        })
        .await
    }

    /// Removes expired tombstones from memory and from the database.
    pub(super) async fn expire(&self) {
        let _guard = self.write_lock.lock().await;
        let deletions = self.records.expire().into_iter().map(|key| (key, None)).collect();
        // After a failed deletion, the tombstone returns with the next start and expires again.
        self.peers.velod.metadata_put_all(self.records.name(), deletions).await;
    }
}
