//! Opening LMDB: the only `unsafe` of this crate.
//!
//! The index is written without flushing (it is rebuilt from the files after an unclean start), but not
//! through a writable mapping: on a full disk that would kill the process with SIGBUS instead of failing one
//! operation.
#![allow(unsafe_code)]

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use heed::{EnvFlags, EnvOpenOptions, MdbError, WithoutTls};
use parking_lot::RwLock;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use crate::StoreError;
use crate::error::At as _;

/// Minimum disk space preallocated after the last page. Deletions also write pages, and must succeed on a
/// full disk.
const RESERVE_BYTES: u64 = 256 << 10;
/// Free space below which a disk counts as full. File systems reject writes before the last block is used.
const FULL_BELOW_BYTES: u64 = 1 << 20;

/// An environment whose read transactions are not bound to a thread.
pub(crate) type Env = heed::Env<WithoutTls>;

/// Whether commits are flushed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flush {
    Always,
    OnClose,
}

/// Opens or creates the tables of an environment.
type MakeTables<T> = fn(&Env, &Path) -> Result<T, StoreError>;

/// An open environment with its tables.
///
/// After a failed write of its meta page, LMDB rejects all transactions until the environment is reopened.
/// Earlier commits are intact, so it is reopened at once and only one operation fails.
#[derive(Debug)]
pub(crate) struct Environment<T> {
    name: &'static str,
    path: PathBuf,
    map_bytes: usize,
    flush: Flush,
    make_tables: MakeTables<T>,
    /// End offset of the preallocated space.
    allocated_bytes: AtomicU64,
    /// `None` while closed, or if reopening failed.
    open: RwLock<Option<(Env, T)>>,
}

impl<T> Environment<T> {
    /// Opens or creates the environment in `path`. The caller holds the store's lock file.
    pub fn open(
        name: &'static str,
        path: &Path,
        map_bytes: usize,
        flush: Flush,
        make_tables: MakeTables<T>,
    ) -> Result<Self, StoreError> {
        fs::create_dir_all(path).at(path)?;
        let path = path.to_owned();
        let allocated_bytes = AtomicU64::new(0);
        let open = RwLock::new(None);
        let environment = Self { name, path, map_bytes, flush, make_tables, allocated_bytes, open };
        environment.reopen()?;
        Ok(environment)
    }

    /// Runs `job` on the tables, reopening the environment if necessary.
    pub fn run<R>(&self, job: impl FnOnce(&Env, &T) -> heed::Result<R>) -> Result<R, StoreError> {
        let to_store_error =
            |error| StoreError::Database { name: self.name, error: self.map_disk_full(error) };
        let mut open = self.open.read();
        while open.is_none() {
            drop(open);
            self.reopen()?;
            open = self.open.read();
        }
        let (env, tables) = open.as_ref().expect("the environment is open");
        let result = job(env, tables);
        let needs_reopen = result.is_err() && needs_reopen(env);
        drop(open);
        if needs_reopen && let Err(error) = self.reopen() {
            tracing::error!(%error, "cannot reopen the database after a failed write; will retry on the next access");
        }
        result.map_err(to_store_error)
    }

    /// Preallocates the reserve after the last page. Returns false if the disk is too full. File systems
    /// without `fallocate` get no reserve.
    pub fn renew_reserve(&self, env: &Env) -> bool {
        let used_bytes =
            (env.info().last_page_number as u64 + 1) * u64::from(env.unnamed_database_stat().page_size);
        if used_bytes + RESERVE_BYTES <= self.allocated_bytes.load(Relaxed) {
            return true;
        }
        // Leave space for the small files that are written at startup.
        if self.has_less_free_than(FULL_BELOW_BYTES + 2 * RESERVE_BYTES) {
            return false;
        }
        let Ok(file) = env.try_clone_inner_file() else { return true };
        // Allocate twice the reserve, so that most writes need no `fallocate` call.
        let allocated = fallocate(&file, FallocateFlags::KEEP_SIZE, used_bytes, 2 * RESERVE_BYTES);
        if matches!(allocated, Err(Errno::NOSPC | Errno::DQUOT)) {
            return false;
        }
        self.allocated_bytes.store(used_bytes + 2 * RESERVE_BYTES, Relaxed);
        true
    }

    /// LMDB reports a short write as EIO. On a full disk the cause is ENOSPC.
    fn map_disk_full(&self, error: heed::Error) -> heed::Error {
        let is_eio =
            matches!(&error, heed::Error::Io(error) if Errno::from_io_error(error) == Some(Errno::IO));
        if is_eio && self.has_less_free_than(FULL_BELOW_BYTES) {
            heed::Error::Io(Errno::NOSPC.into())
        } else {
            error
        }
    }

    fn has_less_free_than(&self, bytes: u64) -> bool {
        rustix::fs::statvfs(&self.path)
            .is_ok_and(|disk| disk.f_blocks > 0 && disk.f_bavail * disk.f_frsize < bytes)
    }

    /// Frees the copies of all pages that transactions have changed. LMDB keeps them for reuse until it is
    /// closed, so it is closed here. The next access opens it.
    pub fn release_memory(&self) {
        *self.open.write() = None;
    }

    fn reopen(&self) -> Result<(), StoreError> {
        let mut open = self.open.write();
        if open.as_ref().is_some_and(|(env, _)| !needs_reopen(env)) {
            return Ok(());
        }
        // Close first: an environment must not be open twice.
        *open = None;
        let env = self.open_environment()?;
        let tables = (self.make_tables)(&env, &self.path)?;
        *open = Some((env, tables));
        Ok(())
    }

    fn open_environment(&self) -> Result<Env, StoreError> {
        let mut options = EnvOpenOptions::new().read_txn_without_tls();
        options.map_size(self.map_bytes).max_dbs(4).max_readers(1024);
        if self.flush == Flush::OnClose {
            // SAFETY: NO_SYNC and NO_META_SYNC can corrupt the file only if the machine crashes before a
            // flush. The next start then detects the unclean shutdown, and deletes this environment without
            // opening it.
            unsafe {
                options.flags(EnvFlags::NO_SYNC | EnvFlags::NO_META_SYNC);
            }
        }
        // SAFETY: the files are mapped, so nobody else may change them while the environment is open. The
        // store holds an exclusive lock on its directory, opens each environment once, and no other code of
        // it touches these files.
        unsafe { options.open(&self.path) }.map_err(|error| StoreError::Database { name: self.name, error })
    }
}

fn needs_reopen(env: &Env) -> bool {
    matches!(env.read_txn(), Err(heed::Error::Mdb(MdbError::Panic)))
}
