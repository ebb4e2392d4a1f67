//! The volumes of a store: one directory per disk, with one index and one metadata database for all.
//!
//! A file is received on the volume where it stays, so a commit is a rename. Files are never split across
//! disks, because a reader gets one descriptor per blob.
//!
//! The index records the volume number of each file. It is valid only if the same volumes return in the same
//! order, and no other process has used one in between. A store with several volumes therefore writes a
//! *shutdown marker* into each lock file when it closes: a token of this run, the volume's number and the
//! volume count. Releases that support only one volume treat such a lock file as an unclean shutdown, and
//! rebuild the index.
//!
//! The memory volume takes no part in that, because each reboot empties it. Each start indexes its files again.

pub(crate) mod registry;
pub(crate) mod reservation;
pub(crate) mod space;
pub(crate) mod volume;

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use crate::dir::LastRun;
use crate::flush::{SYNCFS_THRESHOLD, flush_dir, remaining_flushes};
use crate::metadata::MetadataDb;
use crate::volumes::registry::{open_extra_volume, open_memory_volume, token};
use crate::volumes::space::Space;
use crate::volumes::volume::{HOME, MEMORY, Volume};
use crate::{DiskUsage, Durability, StoreError, StoreOptions};

#[derive(Debug)]
pub(crate) struct Volumes {
    /// The disks by volume number, and then the memory volume.
    all: Vec<Arc<Volume>>,
    /// The volumes for new content, in the order of [`StoreOptions::content_dirs`].
    content_volumes: Vec<Arc<Volume>>,
    pub capacity_bytes: Option<u64>,
    pub memory_bytes: u64,
    pub durability: Durability,
    /// Number of operations that failed for lack of space.
    pub refused: AtomicU64,
}

/// The recovery that the volumes need after the previous run.
#[derive(Debug)]
pub(crate) struct RecoveryPlan {
    /// Whether the index describes these volumes.
    pub index_is_valid: bool,
    /// The volumes whose files must be hashed.
    pub suspect: Vec<u8>,
}

fn shutdown_marker(token: &str, number: u8, count: usize) -> Option<String> {
    (count > 1).then(|| format!("{token} {number} {count}"))
}

impl Volumes {
    /// Opens the additional volumes. A volume that cannot be opened is marked as failed. It is an error if
    /// another process has locked one.
    pub fn open(
        (home, last_run): (Volume, LastRun),
        options: &StoreOptions,
        metadata_db: &MetadataDb,
    ) -> Result<(Self, RecoveryPlan), StoreError> {
        let home = Arc::new(home);
        let mut all = vec![home.clone()];
        let mut listed = Vec::new();
        let mut last_runs = vec![(HOME, last_run)];
        for root in &options.content_dirs {
            if root == home.dir.root() {
                listed.push(home.clone());
                continue;
            }
            let number = all.len() as u8;
            let volume = match open_extra_volume(metadata_db, number, root, options.durability) {
                Ok((volume, last_run)) => {
                    last_runs.push((number, last_run));
                    volume
                }
                Err(error @ (StoreError::Locked { .. } | StoreError::Database { .. })) => return Err(error),
                Err(error) => Volume::failed(number, root, error.to_string()),
            };
            all.push(Arc::new(volume));
            listed.extend(all.last().cloned());
        }
        if listed.is_empty() {
            listed.push(home);
        }
        if let Some(memory) = &options.memory {
            let opened = open_memory_volume(metadata_db, memory)
                .unwrap_or_else(|error| Some(Volume::failed(MEMORY, &memory.dir, error.to_string())));
            all.extend(opened.map(Arc::new));
        }
        let memory_bytes = options.memory.as_ref().map_or(0, |memory| memory.capacity_bytes);
        let token = last_runs[0]
            .1
            .shutdown_marker
            .as_deref()
            .and_then(|marker| marker.split(' ').next())
            .unwrap_or_default();
        let was_closed_cleanly = |(number, last_run): &(u8, LastRun)| {
            last_run.clean
                && !last_run.suspect
                && last_run.shutdown_marker == shutdown_marker(token, *number, last_runs.len())
        };
        let plan = RecoveryPlan {
            index_is_valid: last_runs.iter().all(was_closed_cleanly),
            suspect: last_runs
                .iter()
                .filter(|(_, last_run)| last_run.suspect)
                .map(|(number, _)| *number)
                .collect(),
        };
        let StoreOptions { capacity_bytes, durability, .. } = *options;
        Ok((
            Self {
                all,
                content_volumes: listed,
                capacity_bytes,
                memory_bytes,
                durability,
                refused: AtomicU64::new(0),
            },
            plan,
        ))
    }

    /// Records a clean shutdown on these volumes, the home volume last. The index must describe exactly these
    /// volumes, and must have been flushed.
    pub fn mark_clean(volumes: &[Arc<Volume>], durability: Durability) -> Result<(), StoreError> {
        let token = token();
        let volumes: Vec<_> = volumes.iter().filter(|volume| !volume.is_memory()).collect();
        volumes.iter().rev().try_for_each(|volume| {
            volume
                .handles()?
                .lock
                .mark_clean(durability, shutdown_marker(&token, volume.number, volumes.len()))
        })
    }

    pub fn home(&self) -> &Arc<Volume> {
        &self.all[usize::from(HOME)]
    }

    /// The volume with a number from the index or from a slot.
    pub fn get(&self, number: u8) -> &Arc<Volume> {
        let volume = if number == MEMORY { self.all.last() } else { self.all.get(usize::from(number)) };
        volume.unwrap_or_else(|| self.home())
    }

    /// Returns the memory volume, even if it has failed.
    pub fn memory(&self) -> Option<&Arc<Volume>> {
        self.all.last().filter(|volume| volume.is_memory())
    }

    fn working_disks(&self) -> impl Iterator<Item = &Arc<Volume>> {
        self.working().filter(|volume| !volume.is_memory())
    }

    pub fn all(&self) -> &[Arc<Volume>] {
        &self.all
    }

    /// Returns the volumes that have not failed.
    pub fn working(&self) -> impl Iterator<Item = &Arc<Volume>> {
        self.all.iter().filter(|volume| volume.failure().is_none())
    }

    /// Returns the working disks that accept new content.
    pub fn accepting(&self) -> impl Iterator<Item = &Arc<Volume>> {
        self.content_volumes.iter().filter(|volume| volume.failure().is_none())
    }

    /// Whether a file that this volume has refused should be tried on another one.
    pub fn has_alternative_to(&self, volume: &Volume) -> bool {
        volume.failure().is_some()
            || volume.recent_write_error().is_some()
                && self.accepting().any(|other| other.recent_write_error().is_none())
    }

    /// Sums a counter over the working disks.
    pub fn sum(&self, counter: fn(&Space) -> &AtomicU64) -> u64 {
        self.working_disks().map(|volume| counter(&volume.space).load(Relaxed)).sum()
    }

    /// Returns the bytes of unpinned files.
    pub fn unpinned_bytes(&self) -> u64 {
        self.working_disks().map(|volume| volume.space.unpinned_bytes()).sum()
    }

    /// Returns the bytes by which `extra_bytes` would exceed the capacity.
    pub fn bytes_over_capacity(&self, extra_bytes: u64) -> u64 {
        let committed_bytes =
            || self.sum(|space| &space.used_bytes) + self.sum(|space| &space.reserved_bytes) + extra_bytes;
        self.capacity_bytes.map_or(0, |capacity| committed_bytes().saturating_sub(capacity))
    }

    /// Returns the size of the largest file that a volume could take if it had only its pinned files.
    pub fn room_bytes(&self, volume: &Volume) -> u64 {
        let free_bytes = volume.space.free_and_total_bytes().map_or(0, |(free, _)| free);
        let disk_bytes = free_bytes + volume.space.unpinned_bytes() + volume.space.partial_bytes();
        let unpinned = |capacity: u64| capacity.saturating_sub(self.sum(|space| &space.pinned_bytes));
        self.capacity_bytes.map_or(disk_bytes, |capacity| disk_bytes.min(unpinned(capacity)))
    }

    /// Free bytes and size of each file system that takes new content.
    fn file_systems(&self) -> Vec<(u64, u64)> {
        let mut seen = HashSet::new();
        let distinct = self.accepting().filter(|volume| seen.insert(volume.identity.0));
        distinct.filter_map(|volume| volume.space.free_and_total_bytes().ok()).collect()
    }

    /// Returns the free space of the file systems for new content.
    pub fn free_bytes(&self) -> u64 {
        self.file_systems().iter().map(|(free, _)| free).sum()
    }

    /// Returns the usage of each configured content directory, including failed ones.
    pub fn usage(&self) -> Vec<DiskUsage> {
        let usage = |volume: &Arc<Volume>| {
            let dir = volume.dir.root().to_owned();
            let space = &volume.space;
            let failure = volume.failure().map(str::to_owned);
            if failure.is_some() {
                return DiskUsage { dir, used_bytes: 0, free_bytes: 0, failure, refusal: None };
            }
            let used_bytes = space.used_bytes.load(Relaxed);
            let free_bytes = space.free_and_total_bytes().map_or(0, |(free, _)| free);
            DiskUsage { dir, used_bytes, free_bytes, failure, refusal: volume.recent_write_error() }
        };
        self.content_volumes.iter().map(usage).collect()
    }

    /// Builds a [`StoreError::Full`]. It reports the largest free space of one disk, because a file cannot
    /// span disks.
    pub fn full_error(&self, needed_bytes: u64) -> StoreError {
        self.refused.fetch_add(1, Relaxed);
        self.uncounted_full_error(needed_bytes)
    }

    /// Like [`Self::full_error`], for a refusal that its caller expects.
    pub fn uncounted_full_error(&self, needed_bytes: u64) -> StoreError {
        let systems = self.file_systems();
        StoreError::Full {
            needed_bytes,
            used_bytes: self.sum(|space| &space.used_bytes),
            pinned_bytes: self.sum(|space| &space.pinned_bytes),
            staged_bytes: self.sum(|space| &space.reserved_bytes),
            capacity_bytes: self.capacity_bytes.unwrap_or(systems.iter().map(|(_, all)| all).sum()),
            disk_free_bytes: systems.iter().map(|(free, _)| *free).max().unwrap_or(0),
            lacks_inodes: self.working().any(|volume| volume.space.lacks_inodes()),
        }
    }

    /// Records a write error and converts it: to [`StoreError::Full`] if the disk is full, or to
    /// [`StoreError::DiskFailed`] if the volume has failed.
    pub fn write_error(
        &self,
        volume: Option<&Volume>,
        error: io::Error,
        path: &Path,
        needed_bytes: u64,
    ) -> StoreError {
        volume.inspect(|volume| volume.record_write_error(&error));
        // Without a volume the file belongs to a caller, so a full disk does not mean that the store is full.
        if volume.is_some()
            && matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        {
            return self.full_error(needed_bytes);
        }
        let failed = volume.and_then(|volume| volume.check_health().err());
        failed.unwrap_or_else(|| StoreError::Io { path: path.to_owned(), error })
    }

    /// Runs a recovery step on each working volume. An error of the home volume or of a database is returned.
    /// Any other error marks its volume as failed.
    pub fn on_each_volume<T>(
        &self,
        mut step: impl FnMut(&Arc<Volume>) -> Result<T, StoreError>,
    ) -> Result<Vec<T>, StoreError> {
        let mut results = Vec::new();
        for volume in self.working() {
            match step(volume) {
                Ok(result) => results.push(result),
                Err(error) if volume.number == HOME || matches!(error, StoreError::Database { .. }) => {
                    return Err(error);
                }
                Err(error) => volume.fail(error.to_string()),
            }
        }
        Ok(results)
    }

    /// Makes the removal of a file durable. Another program may have deleted its whole folder.
    pub fn flush_removal(&self, volume: &Volume, file: &Path) -> Result<(), StoreError> {
        let folder = file.parent().filter(|folder| folder.try_exists().unwrap_or(true));
        self.flush_dirs(volume, folder.map(Path::to_owned).into_iter().collect())
    }

    /// Flushes directories of one volume.
    pub fn flush_dirs(&self, volume: &Volume, mut folders: Vec<PathBuf>) -> Result<(), StoreError> {
        if self.durability == Durability::Process {
            return Ok(());
        }
        folders.sort();
        folders.dedup();
        let disk = &volume.handles()?.disk;
        if folders.len() >= SYNCFS_THRESHOLD && disk.flush().is_ok() {
            folders.truncate(remaining_flushes(folders.len(), disk.reports_errors()));
        }
        folders
            .iter()
            .try_for_each(|folder| flush_dir(folder))
            .inspect_err(|error| volume.record_write_error(error))
    }

    /// Commits the file system's transaction, because btrfs frees deleted space only then. This consumes any
    /// pending write error, so the volume is marked as suspect if it has unflushed commits.
    pub fn commit_fs_transaction(&self, volume: &Volume) {
        if let Ok(handles) = volume.handles()
            && handles.disk.flush().is_err()
            && self.durability == Durability::Process
            && let Err(error) = handles.lock.mark_suspect(self.durability)
        {
            tracing::warn!(%error, "a flush failed, and the failure cannot be recorded for the next start");
        }
    }
}
