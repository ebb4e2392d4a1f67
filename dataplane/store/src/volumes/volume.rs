//! A volume: one directory with complete files and transfers, on one disk.
//!
//! The store's own directory is the *home* volume. It also has the databases, so the store does not survive
//! its failure. Each other volume can fail by itself. It then stays out of use until the store is opened
//! again.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use rustix::io::Errno;
use velo_object::BlobId;

use crate::dir::{Dir, FileKind, LastRun, Lock, Part};
use crate::flush::Disk;
use crate::volumes::space::Space;
use crate::{Durability, StoreError};

/// The number of the home volume.
pub(crate) const HOME: u8 = 0;
/// The number of the memory volume: the highest that the index can record.
pub(crate) const MEMORY: u8 = 127;
/// Time for which new content avoids a volume after a write error.
const WRITE_ERROR_BACKOFF: Duration = Duration::from_mins(10);
/// Delay before a failed health check is repeated.
const PROBE_RETRY_DELAY: Duration = Duration::from_millis(250);
/// Maximum number of leftovers per volume. The next start deletes any others.
const MAX_LEFTOVERS: usize = 10_000;

/// A temporary file whose deletion failed. Each later change of the store retries it.
#[derive(Debug)]
pub(crate) enum Leftover {
    /// A file of a put. Its name is never used again.
    Put(PathBuf),
    /// The files of a transfer. A new transfer of this blob uses the same names.
    Staged(BlobId),
    /// A complete file that has its final name and did not enter the index. A later commit of this blob uses
    /// the same name.
    Unindexed(BlobId, FileKind),
}

/// The open descriptors of a volume. They are closed on failure, so that the disk can be unmounted.
#[derive(Debug)]
pub(crate) struct VolumeHandles {
    pub disk: Disk,
    pub lock: Lock,
}

#[derive(Debug)]
pub(crate) struct Volume {
    /// Identifies the volume in the index. Valid while the shutdown markers match (see [`crate::volumes`]).
    pub number: u8,
    /// Identifies the volume in the metadata database (see [`super::registry`]). Empty for the home volume.
    pub id: String,
    pub dir: Dir,
    pub space: Space,
    leftovers: Mutex<Vec<Leftover>>,
    /// Device and inode of its lock file.
    pub identity: (u64, u64),
    handles: Mutex<Option<Arc<VolumeHandles>>>,
    /// Notified when the volume fails or is closed.
    changed: Condvar,
    failure: OnceLock<String>,
    /// The last write that failed, and when.
    recent_write_error: Mutex<Option<(String, Instant)>>,
}

impl Volume {
    /// Locks the directory and creates its layout.
    pub fn open(number: u8, root: &Path, durability: Durability) -> Result<(Self, LastRun), StoreError> {
        let (lock, last_run) = Lock::acquire(root, durability)?;
        let disk = Disk::open(root)?;
        let volume = Self::new(number, root, lock.identity()?, Some(VolumeHandles { disk, lock }));
        volume.dir.create_layout()?;
        Ok((volume, last_run))
    }

    /// A volume that could not be opened.
    pub fn failed(number: u8, root: &Path, reason: String) -> Self {
        let volume = Self::new(number, root, (0, 0), None);
        volume.fail(reason);
        volume
    }

    fn new(number: u8, root: &Path, identity: (u64, u64), handles: Option<VolumeHandles>) -> Self {
        Self {
            number,
            id: String::new(),
            dir: Dir::new(root),
            space: Space::new(root),
            leftovers: Mutex::default(),
            identity,
            handles: Mutex::new(handles.map(Arc::new)),
            changed: Condvar::new(),
            failure: OnceLock::new(),
            recent_write_error: Mutex::default(),
        }
    }

    pub fn is_memory(&self) -> bool {
        self.number == MEMORY
    }

    /// Its descriptors, unless it has failed or was closed.
    pub fn handles(&self) -> Result<Arc<VolumeHandles>, StoreError> {
        self.ensure_usable()?;
        self.handles.lock().clone().ok_or(StoreError::Closed)
    }

    /// Closes its descriptors, which releases its lock.
    pub fn close(&self) {
        self.handles.lock().take();
        self.changed.notify_all();
    }

    /// Returns the reason if the volume is out of use.
    pub fn failure(&self) -> Option<&str> {
        self.failure.get().map(String::as_str)
    }

    /// Returns an error if the volume is marked as failed.
    pub fn ensure_usable(&self) -> Result<(), StoreError> {
        match self.failure() {
            Some(reason) => {
                Err(StoreError::DiskFailed { dir: self.dir.root().to_owned(), reason: reason.to_owned() })
            }
            None => Ok(()),
        }
    }

    /// Takes the volume out of use. This takes no store-wide lock, so any thread may call it.
    /// [`crate::change_lock`] removes the volume's files from the index later.
    pub fn fail(&self, reason: String) {
        if self.failure.set(reason).is_ok() {
            let dir = self.dir.root().display();
            let reason = self.failure();
            let kind = if self.is_memory() { "the memory tier" } else { "this disk" };
            tracing::error!(%dir, reason, "{kind} is out of use until the node restarts");
            self.close();
        }
    }

    /// Records a write error. A disk can pass its health check and still lack inodes, quota or thinly
    /// provisioned blocks.
    pub fn record_write_error(&self, reason: &dyn std::fmt::Display) {
        *self.recent_write_error.lock() = Some((reason.to_string(), Instant::now()));
    }

    /// Returns the last write error, if it is recent.
    pub fn recent_write_error(&self) -> Option<String> {
        self.recent_write_error
            .lock()
            .as_ref()
            .filter(|(_, at)| at.elapsed() < WRITE_ERROR_BACKOFF)
            .map(|(reason, _)| reason.clone())
    }

    /// Probes the disk, and takes it out of use after two failures. The error of a single operation is not
    /// enough, because it may concern only one file.
    pub fn check_health(&self) -> Result<(), StoreError> {
        self.ensure_usable()?;
        if self.number != HOME
            && let Err(error) = self.probe().or_else(|_| {
                std::thread::sleep(PROBE_RETRY_DELAY);
                self.probe()
            })
        {
            self.fail(error.to_string());
        }
        self.ensure_usable()
    }

    /// Waits up to `period` for the volume to close. Returns whether it is still open.
    pub fn sleep_while_open(&self, period: Duration) -> bool {
        let mut handles = self.handles.lock();
        self.changed.wait_while_for(&mut handles, |handles| handles.is_some(), period);
        handles.is_some()
    }

    /// Checks that the directory is still the one that was opened, and that a write reaches the disk.
    fn probe(&self) -> io::Result<()> {
        let probed = || -> io::Result<()> {
            let metadata = fs::metadata(self.dir.folder("LOCK"))?;
            if (metadata.dev(), metadata.ino()) != self.identity {
                return Err(io::Error::other("the directory was replaced"));
            }
            let path = self.dir.folder("probe");
            let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?;
            file.write_all_at(&[0; 512], 0)?;
            file.sync_data()
        };
        match probed() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(io::Error::other("the directory was unmounted or deleted"))
            }
            Err(error) if is_resource_exhaustion(&error) => Ok(()),
            probed => probed,
        }
    }

    pub fn take_leftovers(&self) -> Vec<Leftover> {
        std::mem::take(&mut self.leftovers.lock())
    }

    /// Deletes a file of a put, now or later.
    pub fn discard(&self, path: &Path) {
        if self.space.remove(path).is_err() {
            self.delete_later(Leftover::Put(path.to_owned()));
        }
    }

    /// Deletes the files of a transfer, and schedules a retry on failure. The have-map is deleted first, so
    /// that the next start cleans up any remaining files.
    pub fn discard_staged(&self, id: &BlobId) -> Result<(), StoreError> {
        self.delete_staged(id).inspect_err(|_| self.delete_later(Leftover::Staged(*id)))
    }

    pub fn delete_later(&self, leftover: Leftover) {
        let mut leftovers = self.leftovers.lock();
        if leftovers.len() < MAX_LEFTOVERS {
            leftovers.push(leftover);
        }
    }

    pub fn delete_staged(&self, id: &BlobId) -> Result<(), StoreError> {
        let parts = [Part::Map, Part::Data, Part::Outboard];
        parts.into_iter().try_for_each(|part| self.space.remove(&self.dir.staged_path(id, part)))
    }
}

/// Deletes the files of a transfer. On a failed disk they stay.
pub(crate) fn remove_staged(volume: &Volume, id: &BlobId) -> Result<(), StoreError> {
    match volume.discard_staged(id) {
        Err(_) if volume.check_health().is_err() => Ok(()),
        removed => removed,
    }
}

/// Whether space, memory or descriptors ran out, which is no disk failure.
fn is_resource_exhaustion(error: &io::Error) -> bool {
    let shortages = [Errno::NOSPC, Errno::DQUOT, Errno::MFILE, Errno::NFILE, Errno::NOMEM];
    Errno::from_io_error(error).is_some_and(|errno| shortages.contains(&errno))
}
