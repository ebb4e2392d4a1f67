//! Stores a [`velo_peers::table`] in the metadata database, and exchanges it with other members. The header
//! of that module explains how to add a table.
//!
//! A record is durable before it is visible or sent. [`crate::sync`] repairs the pushes that are lost.

mod exchange;
mod records;
mod replica;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};
use velo_object::NodeId;
use velo_peers::signed::Signed;
use velo_peers::table::{CheckedRecord, RecordError, Table};
use velo_peers::table_messages::Messages;
use velo_runtime::now_ms;

use records::TypedBatch;
use replica::Replica;
pub use replica::TableError;

use crate::cluster::Cluster;
use crate::metadata;
use crate::peers::PeerError;
use crate::velod::VelodError;

/// This node's copy of a table. Clones share it.
#[derive(Clone)]
pub struct ReplicatedTable<V: Messages> {
    table: Arc<Mutex<Table<V>>>,
    replica: Arc<Replica>,
}

impl<V: Messages> ReplicatedTable<V> {
    /// Loads the stored records, and skips invalid ones.
    ///
    /// # Errors
    /// [`VelodError`].
    pub async fn open(cluster: Arc<Cluster>) -> Result<Self, VelodError> {
        let stored = metadata::load_signed(&cluster.peers().velod, &cluster.mac_key, V::NAME).await?;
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
        Ok(Self { replica: Replica::new(cluster, table.clone()), table })
    }

    /// Locks the records for reading.
    pub fn lock(&self) -> MutexGuard<'_, Table<V>> {
        self.table.lock()
    }

    /// Waits until a record has been stored since the last call. Only one task may wait.
    pub async fn changed(&self) {
        self.replica.changed.notified().await;
    }

    /// Sets or removes a value. On return it is durable on this node, and its broadcast has started.
    ///
    /// # Errors
    /// [`TableError`].
    pub async fn set(&self, key: V::Key, value: Option<V>) -> Result<(), TableError> {
        let guard = self.replica.lock_writes().await;
        let cluster = &self.replica.cluster;
        let identity = cluster.identity.load_full();
        let record = self.lock().sign(cluster.id, key.clone(), value, &identity.signer, now_ms())?;
        let signed = record.signed().clone();
        let batch = Box::new(TypedBatch { table: Arc::clone(&self.table), records: vec![record] });
        if !self.replica.store(guard, batch).await.remove(0)? {
            return Err(RecordError::Superseded(key.to_string()).into());
        }
        self.replica.broadcast(signed).await;
        Ok(())
    }

    /// Verifies and stores the records of another member. Returns for each whether it was new.
    pub async fn merge(&self, records: Vec<Signed>) -> Vec<Result<bool, TableError>> {
        self.replica.merge(records).await
    }
}

/// The periodic work of a table, whatever its record type.
#[async_trait]
pub trait AnyTable: Send + Sync {
    /// Runs one [`Repair`](velo_peers::table::Repair) with a member, unless its release lacks the table.
    ///
    /// # Errors
    /// [`PeerError`].
    async fn repair(&self, node: NodeId) -> Result<(), PeerError>;

    /// Like [`Self::repair`], and returns whether this node has stored every newer record of the member.
    ///
    /// # Errors
    /// [`PeerError`].
    async fn catch_up(&self, node: NodeId) -> Result<bool, PeerError>;

    /// Returns a hash of all records.
    fn digest(&self) -> [u8; 32];

    /// Removes expired tombstones from memory and from the database.
    async fn expire(&self);
}

#[async_trait]
impl<V: Messages> AnyTable for ReplicatedTable<V> {
    async fn repair(&self, node: NodeId) -> Result<(), PeerError> {
        self.replica.catch_up(node).await.map(drop)
    }

    async fn catch_up(&self, node: NodeId) -> Result<bool, PeerError> {
        self.replica.catch_up(node).await
    }

    fn digest(&self) -> [u8; 32] {
        self.replica.records.digest()
    }

    async fn expire(&self) {
        self.replica.expire().await;
    }
}
