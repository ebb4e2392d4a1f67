//! The metadata database: small tables that cannot be rebuilt from the files, such as refs, pins, policies
//! and jobs. Its directory is `book/`.
//!
//! All tables share one LMDB database. A key consists of the length of the table name (1 byte), the table
//! name, and the caller's key.

use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use heed::types::Bytes;
use heed::{CommitOrAbort, Database};
use parking_lot::{FairMutex, Mutex};
use rustix::io::Errno;

use crate::StoreError;
use crate::flush::{clone_io_error, flush_dir};
use crate::lmdb::{Env, Environment, Flush};

const MAP_BYTES: usize = 4 << 30;
/// LMDB's key size limit.
const MAX_KEY_BYTES: usize = 511;
const MAX_TABLE_NAME_BYTES: usize = 64;
/// Name prefix of the store's own tables.
const STORE_TABLE_PREFIX: &str = "store.";

/// Key-value pairs of a table.
pub type Entries = Vec<(Vec<u8>, Vec<u8>)>;

/// A table, a key, and the new value or `None` for a deletion.
pub(crate) type Update<'a> = (&'a str, &'a [u8], Option<&'a [u8]>);

type Table = Database<'static, Bytes, Bytes>;

/// Durable key-value tables. Every change is flushed before it is acknowledged.
#[derive(Debug)]
pub struct MetadataDb {
    environment: Environment<Table>,
    /// Changes queued for the next transaction.
    pending: Mutex<Vec<Arc<Change>>>,
    /// Held during a flush. It is fair, so that a long series of writes does not delay the votes on names.
    writing: FairMutex<()>,
}

/// A change that waits for the next transaction.
#[derive(Debug)]
struct Change {
    table: String,
    key: Vec<u8>,
    value: Option<Vec<u8>>,
    expect: Option<Option<Vec<u8>>>,
    result: Mutex<Option<Result<(), StoreError>>>,
}

impl Change {
    fn new((table, key, value): Update<'_>, expect: Option<Option<&[u8]>>) -> Result<Arc<Self>, StoreError> {
        Ok(Arc::new(Self {
            table: table.to_owned(),
            key: encode_key(table, key)?,
            value: value.map(<[u8]>::to_vec),
            expect: expect.map(|expected| expected.map(<[u8]>::to_vec)),
            result: Mutex::default(),
        }))
    }
}

fn database_error(error: heed::Error) -> StoreError {
    StoreError::Database { name: "book", error }
}

/// Clones an error, to report it for each change of a failed transaction.
fn clone_error(error: &StoreError) -> StoreError {
    match error {
        StoreError::Database { error: heed::Error::Io(error), .. } => {
            database_error(heed::Error::Io(clone_io_error(error)))
        }
        StoreError::Database { error: heed::Error::Mdb(error), .. } => {
            database_error(heed::Error::Mdb(*error))
        }
        other => database_error(heed::Error::Io(std::io::Error::other(other.to_string()))),
    }
}

/// Opens or creates the LMDB database. Tries a read transaction first, because a write costs a flush.
fn open_entries(env: &Env, path: &Path) -> Result<Table, StoreError> {
    let txn = env.read_txn().map_err(database_error)?;
    let existing = env.open_databases_and_commit(txn, |opener, txn| {
        opener.open_database(txn, Some("entries")).map(CommitOrAbort::<_, ()>::Commit)
    });
    let existing = existing.map_err(database_error)?.unwrap_commit();
    if let Some(entries) = existing {
        return Ok(entries);
    }
    // LMDB flushes its file but not the directories. Flush them first, because the next start assumes that
    // they are durable if the database exists.
    flush_dir(path)?;
    path.parent().map_or(Ok(()), flush_dir)?;
    let txn = env.write_txn().map_err(database_error)?;
    let created = env.create_databases_and_commit(txn, |opener, txn| {
        opener.create_database(txn, Some("entries")).map(CommitOrAbort::<_, ()>::Commit)
    });
    Ok(created.map_err(database_error)?.unwrap_commit())
}

fn encode_key(table: &str, key: &[u8]) -> Result<Vec<u8>, StoreError> {
    let encoded = [&[table.len() as u8], table.as_bytes(), key].concat();
    if table.is_empty() || table.len() > MAX_TABLE_NAME_BYTES || encoded.len() > MAX_KEY_BYTES {
        return Err(StoreError::InvalidKey { max_bytes: MAX_KEY_BYTES - 1 });
    }
    Ok(encoded)
}

impl MetadataDb {
    pub(crate) fn open(path: &Path) -> Result<Self, StoreError> {
        let environment = Environment::open("book", path, MAP_BYTES, Flush::Always, open_entries)?;
        Ok(Self { environment, pending: Mutex::default(), writing: FairMutex::default() })
    }

    /// The value at `key`.
    ///
    /// # Errors
    /// [`StoreError::InvalidKey`], [`StoreError::Database`].
    pub fn get(&self, table: &str, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        let key = encode_key(table, key)?;
        self.environment.run(|env, entries| {
            let txn = env.read_txn()?;
            Ok(entries.get(&txn, &key)?.map(<[u8]>::to_vec))
        })
    }

    /// Writes an entry durably, or deletes it if `value` is `None`. With `expect` this is a compare-and-swap,
    /// where `Some(None)` expects the key to be absent.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if the current value is not the expected one; [`StoreError::InvalidKey`],
    /// [`StoreError::Database`].
    pub fn put_if(
        &self,
        table: &str,
        key: &[u8],
        value: Option<&[u8]>,
        expect: Option<Option<&[u8]>>,
    ) -> Result<(), StoreError> {
        let change = Change::new((table, key, value), expect)?;
        self.pending.lock().push(change.clone());
        // Group commit: the next writer commits all queued changes with one flush.
        let _writing = self.writing.lock();
        if change.result.lock().is_none() {
            let changes = std::mem::take(&mut *self.pending.lock());
            self.write(&changes);
        }
        change.result.lock().take().unwrap_or(Err(StoreError::Closed))
    }

    /// Writes values of one table with one flush.
    ///
    /// # Errors
    /// [`StoreError::InvalidKey`], [`StoreError::Database`].
    pub fn put_many(&self, table: &str, entries: &[(Vec<u8>, Vec<u8>)]) -> Result<(), StoreError> {
        self.put_all(
            &entries.iter().map(|(key, value)| (table, &key[..], Some(&value[..]))).collect::<Vec<_>>(),
        )
    }

    /// Updates the store's own tables durably and atomically.
    pub(crate) fn put_all(&self, updates: &[Update<'_>]) -> Result<(), StoreError> {
        let changes: Vec<_> =
            updates.iter().map(|update| Change::new(*update, None)).collect::<Result<_, _>>()?;
        let _writing = self.writing.lock();
        self.try_write(&changes)?.into_iter().collect()
    }

    /// Writes changes in one transaction and stores the result in each.
    fn write(&self, changes: &[Arc<Change>]) {
        let mut written = self.try_write(changes).map(Vec::into_iter);
        for change in changes {
            *change.result.lock() = match &mut written {
                Ok(results) => results.next(),
                Err(error) => Some(Err(clone_error(error))),
            };
        }
    }

    /// Returns for each change whether it was accepted. The accepted ones are written atomically.
    fn try_write(&self, changes: &[Arc<Change>]) -> Result<Vec<Result<(), StoreError>>, StoreError> {
        self.environment.run(|env, entries| {
            let has_reserve = self.environment.renew_reserve(env);
            let mut txn = env.write_txn()?;
            let mut results = Vec::with_capacity(changes.len());
            for change in changes {
                let existing = entries.get(&txn, &change.key)?;
                let expected = change.expect.as_ref().is_none_or(|expected| existing == expected.as_deref());
                // New entries of clients must not use up the space that the store needs to remove content.
                let needs_reserve = existing.is_none() && !change.table.starts_with(STORE_TABLE_PREFIX);
                results.push(match &change.value {
                    _ if !expected => Err(StoreError::Conflict { table: change.table.clone() }),
                    Some(_) if needs_reserve && !has_reserve => {
                        Err(database_error(heed::Error::Io(Errno::NOSPC.into())))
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
    /// [`StoreError::InvalidKey`], [`StoreError::Database`].
    pub fn scan(&self, table: &str, after: Option<&[u8]>, limit: usize) -> Result<Entries, StoreError> {
        let prefix = encode_key(table, &[])?;
        let start = encode_key(table, after.unwrap_or_default())?;
        let lower = if after.is_some() { Bound::Excluded(&start[..]) } else { Bound::Included(&start[..]) };
        self.environment.run(|env, entries| {
            let txn = env.read_txn()?;
            let mut results = Vec::new();
            for entry in entries.range(&txn, &(lower, Bound::Unbounded))?.take(limit) {
                let (key, value) = entry?;
                match key.strip_prefix(&prefix[..]) {
                    Some(key) => results.push((key.to_vec(), value.to_vec())),
                    None => break,
                }
            }
            Ok(results)
        })
    }
}
