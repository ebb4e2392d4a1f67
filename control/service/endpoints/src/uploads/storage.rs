//! Keeps the journals in the metadata database. A record is durable before it is visible.
//!
//! The database key is the record's hash. Concurrent writes therefore need no order and share their flushes.
//! Superseded records are deleted later, and lose again if a restart finds them.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use velo_core::velod::{Velod, VelodError};
use velo_peers::refs::RefName;
use velo_peers::uploads::{Hashed, Journal, Journals, Record};
use velo_runtime::now_ms;

use super::replaced::Replaced;

const TABLE: &str = "uploads";

/// The durable journals of this node.
pub(super) struct Storage {
    velod: Velod,
    journals: Mutex<Journals>,
    /// The hashes of records that may be in the database, but are not in `journals`.
    garbage: Mutex<Vec<u128>>,
    pub(super) replaced: Replaced,
}

impl Storage {
    pub(super) async fn load(velod: Velod) -> Result<Self, VelodError> {
        let replaced = Replaced::new(velod.clone());
        let storage = Self { velod, journals: Mutex::default(), garbage: Mutex::default(), replaced };
        for (key, value) in storage.velod.metadata_scan(TABLE).await? {
            match postcard::from_bytes(&value).map(Hashed::new) {
                Ok(record) if key == record.hash.to_be_bytes() => storage.insert(record),
                _ => tracing::warn!(key = hex::encode(key), "skipped a damaged record of an upload"),
            }
        }
        Ok(storage)
    }

    /// Makes a stored record visible.
    fn insert(&self, record: Arc<Hashed>) {
        let mut journals = self.journals();
        self.replaced.add(&record.name, journals.objects_lost_to(&record));
        self.garbage.lock().extend(journals.merge(record));
    }

    /// Locks the journals for reading. Lock the names afterwards, if both are needed.
    pub(super) fn journals(&self) -> MutexGuard<'_, Journals> {
        self.journals.lock()
    }

    /// Reads the journal of a name, or an empty one.
    pub(super) fn read<T>(&self, name: &RefName, read: impl FnOnce(&Journal) -> T) -> T {
        read(self.journals().get(name).unwrap_or(&Journal::default()))
    }

    /// Stores and merges the records that are valid and new.
    pub(super) async fn merge(&self, records: Vec<Record>) -> Result<(), VelodError> {
        let now_ms = now_ms();
        let mut records: Vec<Arc<Hashed>> =
            records.into_iter().filter(|record| record.is_valid(now_ms)).map(Hashed::new).collect();
        records.retain(|record| self.journals().accepts(record, now_ms));
        let entries = records.iter().map(|record| (record.hash.to_be_bytes().into(), Some(record.encode())));
        let results = self.velod.metadata_put_all(TABLE, entries.collect()).await;
        for (record, result) in records.into_iter().zip(&results) {
            match result {
                Ok(()) => self.insert(record),
                // A failed write may have reached the disk.
                Err(_) => self.garbage.lock().push(record.hash),
            }
        }
        results.into_iter().collect()
    }

    pub(super) fn expire(&self) {
        let expired = self.journals().expire(now_ms());
        self.garbage.lock().extend(expired);
    }

    /// Deletes superseded, expired and failed records from the database.
    pub(super) async fn collect_garbage(&self) -> Result<(), VelodError> {
        let mut garbage = std::mem::take(&mut *self.garbage.lock());
        // A full disk must not prevent the cleanup. The next call tries again.
        let _ = self.replaced.flush().await;
        garbage.retain(|hash| !self.journals().contains(*hash));
        let entries = garbage.iter().map(|hash| (hash.to_be_bytes().into(), None)).collect();
        let result: Result<(), _> = self.velod.metadata_put_all(TABLE, entries).await.into_iter().collect();
        result.inspect_err(|_| self.garbage.lock().extend(garbage))
    }
}
