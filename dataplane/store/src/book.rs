//! The book: small tables that files cannot give back (refs, pins, policies, jobs). Every change is flushed.
//!
//! One LMDB database; a key is the length of the table's name (1 byte), the name, and the caller's key.

use std::ops::Bound;
use std::path::Path;
use std::sync::{Arc, Mutex};

use heed::Database;
use heed::types::Bytes;
use rustix::io::Errno;

use crate::StoreError;
use crate::flush::{flush_folder, same};
use crate::lmdb::{Env, Environment, Flush};
use crate::store::lock;

const MAP_BYTES: usize = 4 << 30;
/// What LMDB takes as a key.
const MOST_KEY_BYTES: usize = 511;
const MOST_TABLE_BYTES: usize = 64;
/// The names of the tables that the store itself uses begin so.
const OWN_TABLES: &str = "store.";

/// Entries of a table of the book: keys and values.
pub type Entries = Vec<(Vec<u8>, Vec<u8>)>;

type Table = Database<Bytes, Bytes>;

/// Tables of keys and values that files cannot give back; every change is flushed before it is acknowledged.
#[derive(Debug)]
pub struct MetadataDb {
    environment: Environment<Table>,
    /// What the next transaction writes.
    waiting: Mutex<Vec<Arc<Change>>>,
    writing: Mutex<()>,
}

/// A change that waits for the next transaction.
#[derive(Debug)]
struct Change {
    table: String,
    key: Vec<u8>,
    value: Option<Vec<u8>>,
    expect: Option<Option<Vec<u8>>>,
    done: Mutex<Option<Result<(), StoreError>>>,
}

fn failed(error: heed::Error) -> StoreError {
    StoreError::Database { name: "book", error }
}

/// The same error, for another change that it concerns.
fn again(error: &StoreError) -> StoreError {
    match error {
        StoreError::Database { error: heed::Error::Io(error), .. } => failed(heed::Error::Io(same(error))),
        StoreError::Database { error: heed::Error::Mdb(error), .. } => failed(heed::Error::Mdb(*error)),
        other => failed(heed::Error::Io(std::io::Error::other(other.to_string()))),
    }
}

/// Opens the only table, or makes it. A read first: making it costs a flush.
fn open_entries(env: &Env, path: &Path) -> Result<Table, StoreError> {
    let txn = env.read_txn().map_err(failed)?;
    let present = env.open_database(&txn, Some("entries")).map_err(failed)?;
    txn.commit().map_err(failed)?;
    if let Some(entries) = present {
        return Ok(entries);
    }
    // LMDB flushes its file, not the names that lead to it. Before the table is made: where it is, the next start takes
    // the names for durable.
    flush_folder(path)?;
    path.parent().map_or(Ok(()), flush_folder)?;
    let mut txn = env.write_txn().map_err(failed)?;
    let entries = env.create_database(&mut txn, Some("entries")).map_err(failed)?;
    txn.commit().map_err(failed)?;
    Ok(entries)
}

fn whole_key(table: &str, key: &[u8]) -> Result<Vec<u8>, StoreError> {
    let whole = [&[table.len() as u8], table.as_bytes(), key].concat();
    if table.is_empty() || table.len() > MOST_TABLE_BYTES || whole.len() > MOST_KEY_BYTES {
        return Err(StoreError::Key { most: MOST_KEY_BYTES - 1 });
    }
    Ok(whole)
}

impl MetadataDb {
    pub(crate) fn open(path: &Path) -> Result<Self, StoreError> {
        let environment = Environment::open("book", path, MAP_BYTES, Flush::Always, open_entries)?;
        Ok(Self { environment, waiting: Mutex::default(), writing: Mutex::default() })
    }

    /// The value at `key`.
    ///
    /// # Errors
    /// [`StoreError::Key`], [`StoreError::Database`].
    pub fn get(&self, table: &str, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        let key = whole_key(table, key)?;
        self.environment.run(|env, entries| {
            let txn = env.read_txn()?;
            Ok(entries.get(&txn, &key)?.map(<[u8]>::to_vec))
        })
    }

    /// Writes (or, with no `value`, deletes) an entry durably. `expect`: what must stand there now; outer none:
    /// anything.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] where something else stands there; [`StoreError::Key`], [`StoreError::Database`].
    pub fn put_if(
        &self,
        table: &str,
        key: &[u8],
        value: Option<&[u8]>,
        expect: Option<Option<&[u8]>>,
    ) -> Result<(), StoreError> {
        let change = Arc::new(Change {
            table: table.to_owned(),
            key: whole_key(table, key)?,
            value: value.map(<[u8]>::to_vec),
            expect: expect.map(|expected| expected.map(<[u8]>::to_vec)),
            done: Mutex::default(),
        });
        lock(&self.waiting).push(change.clone());
        // Whoever writes next does so for all that wait by then: they share one flush.
        let _writing = lock(&self.writing);
        if lock(&change.done).is_none() {
            let changes = std::mem::take(&mut *lock(&self.waiting));
            self.write(&changes);
        }
        lock(&change.done).take().unwrap_or(Err(StoreError::Closed))
    }

    /// Writes changes in one transaction and tells each what came of it.
    fn write(&self, changes: &[Arc<Change>]) {
        let mut written = self.try_write(changes).map(Vec::into_iter);
        for change in changes {
            *lock(&change.done) = match &mut written {
                Ok(results) => results.next(),
                Err(error) => Some(Err(again(error))),
            };
        }
    }

    /// Gives for each change whether it is accepted. Those are written, all or none.
    fn try_write(&self, changes: &[Arc<Change>]) -> Result<Vec<Result<(), StoreError>>, StoreError> {
        self.environment.run(|env, entries| {
            let has_reserve = self.environment.renew_reserve(env);
            let mut txn = env.write_txn()?;
            let mut results = Vec::with_capacity(changes.len());
            for change in changes {
                let present = entries.get(&txn, &change.key)?;
                let expected = change.expect.as_ref().is_none_or(|expected| present == expected.as_deref());
                // New entries of clients must not use up the space that the store needs to remove content.
                let needs_reserve = present.is_none() && !change.table.starts_with(OWN_TABLES);
                results.push(match &change.value {
                    _ if !expected => Err(StoreError::Conflict { table: change.table.clone() }),
                    Some(_) if needs_reserve && !has_reserve => {
                        Err(failed(heed::Error::Io(Errno::NOSPC.into())))
                    }
                    Some(value) => Ok(entries.put(&mut txn, &change.key, value)?),
                    None => Ok(entries.delete(&mut txn, &change.key).map(drop)?),
                });
            }
            txn.commit()?;
            Ok(results)
        })
    }

    /// Up to `limit` entries of a table after a key, in order of their keys.
    ///
    /// # Errors
    /// [`StoreError::Key`], [`StoreError::Database`].
    pub fn scan(&self, table: &str, after: Option<&[u8]>, limit: usize) -> Result<Entries, StoreError> {
        let prefix = whole_key(table, &[])?;
        let start = whole_key(table, after.unwrap_or_default())?;
        let lower = if after.is_some() { Bound::Excluded(&start[..]) } else { Bound::Included(&start[..]) };
        self.environment.run(|env, entries| {
            let txn = env.read_txn()?;
            let mut found = Vec::new();
            for entry in entries.range(&txn, &(lower, Bound::Unbounded))?.take(limit) {
                let (key, value) = entry?;
                match key.strip_prefix(&prefix[..]) {
                    Some(key) => found.push((key.to_vec(), value.to_vec())),
                    None => break,
                }
            }
            Ok(found)
        })
    }
}
