//! Stores a [`velo_peers::table`] in the metadata database, and exchanges it with other members. The header
//! of that module explains how to add a table.
//!
//! A record is durable before it is visible or sent. [`crate::sync`] repairs the pushes that are lost.

mod exchange;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, OwnedMutexGuard};
use velo_object::{Failure, FailureCode};
use velo_peers::signed::Signed;
use velo_peers::table::{CheckedRecord, RecordError, Table};
use velo_peers::table_messages::Messages;
use velo_runtime::now_ms;
use velo_runtime::task::{joined, run_to_completion};

pub use exchange::AnyTable;

use crate::cluster::Cluster;
use crate::metadata;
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

/// This node's copy of a table. Clones share it.
#[derive(Clone)]
pub struct ReplicatedTable<V: Messages> {
    cluster: Arc<Cluster>,
    peers: Peers,
    table: Arc<Mutex<Table<V>>>,
    /// Serialises writes and expiry, so that the stored record is never older than the visible one.
    write_lock: Arc<tokio::sync::Mutex<()>>,
    changed: Arc<Notify>,
}

impl<V: Messages> ReplicatedTable<V> {
    /// Loads the stored records, and skips invalid ones.
    ///
    /// # Errors
    /// [`VelodError`].
    pub async fn open(cluster: Arc<Cluster>) -> Result<Self, VelodError> {
        let peers = cluster.peers();
        let stored = metadata::load_signed(&peers.velod, &cluster.mac_key, V::NAME).await?;
        let mut table = Table::default();
        for record in CheckedRecord::<V>::check_all(stored, &cluster.id) {
            match record {
                Ok(record) => table.insert(record),
                Err(error) => tracing::warn!(table = V::NAME, %error, "skipped a stored record"),
            }
        }
        let table = Arc::new(Mutex::new(table));
        let shared_table = Arc::clone(&table);
        cluster.keep_signers(move |signers| signers.extend(shared_table.lock().writers()));
        Ok(Self { cluster, peers, table, write_lock: Arc::default(), changed: Arc::default() })
    }

    /// Locks the records for reading.
    pub fn lock(&self) -> MutexGuard<'_, Table<V>> {
        self.table.lock()
    }

    /// Waits until a record has been stored since the last call. Only one task may wait.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Sets or removes a value. On return it is durable on this node, and its broadcast has started.
    ///
    /// # Errors
    /// [`TableError`].
    pub async fn set(&self, key: V::Key, value: Option<V>) -> Result<(), TableError> {
        let guard = Arc::clone(&self.write_lock).lock_owned().await;
        let identity = self.cluster.identity.load_full();
        let record = self.lock().sign(self.cluster.id, key.clone(), value, &identity.signer, now_ms())?;
        let signed = record.signed().clone();
        if !self.store(guard, vec![record]).await.remove(0)? {
            return Err(RecordError::Superseded(key.to_string()).into());
        }
        self.broadcast(signed).await;
        Ok(())
    }

    /// Verifies and stores the records of another member. Returns for each whether it was new.
    pub async fn merge(&self, records: Vec<Signed>) -> Vec<Result<bool, TableError>> {
        if records.is_empty() {
            return Vec::new();
        }
        // A repair sends whole partitions, so most records are known.
        let is_known: Vec<bool> = records.iter().map(|signed| self.lock().has(signed)).collect();
        let records = records.into_iter().zip(is_known).collect();
        let cluster = self.cluster.id;
        let checked =
            joined(velo_runtime::spawn_blocking(move || CheckedRecord::check_all(records, &cluster))).await;
        let mut accepted = Vec::new();
        let accept = |record: Result<CheckedRecord<V>, RecordError>| {
            let record = record?;
            if !self.cluster.was_member(&record.writer()) {
                return Err(RecordError::UnknownSigner(record.key.to_string()));
            }
            accepted.push(record);
            Ok(accepted.len() - 1)
        };
        let indexes: Vec<_> = checked.into_iter().map(accept).collect();
        let guard = Arc::clone(&self.write_lock).lock_owned().await;
        let stored = self.store(guard, accepted).await;
        indexes.into_iter().map(|index| Ok(stored[index?].clone()?)).collect()
    }

    /// Stores the new records, then makes them visible. Returns for each whether it was new.
    async fn store(
        &self,
        guard: OwnedMutexGuard<()>,
        records: Vec<CheckedRecord<V>>,
    ) -> Vec<Result<bool, VelodError>> {
        let this = self.clone();
        // The task keeps the lock if the caller is cancelled. Otherwise its write could overtake a later one.
        run_to_completion(async move {
            let _guard = guard;
            let selected = this.lock().select(&records, now_ms());
            let entry = |index: &usize| {
                let value = postcard::to_stdvec(records[*index].signed()).expect("plain data");
                (Self::database_key(&records[*index].key), Some(this.cluster.mac_key.append(V::NAME, value)))
            };
            let entries = selected.iter().map(entry).collect();
            let writes = this.peers.velod.metadata_put_all(V::NAME, entries).await;
            let mut results = vec![Ok(false); records.len()];
            for (index, write) in selected.into_iter().zip(writes) {
                if write.is_ok() {
                    this.lock().insert(records[index].clone());
                    this.changed.notify_one();
                }
                results[index] = write.map(|()| true);
            }
            results
        })
        .await
    }

    fn database_key(key: &V::Key) -> Vec<u8> {
        key.to_string().into_bytes()
    }
}
