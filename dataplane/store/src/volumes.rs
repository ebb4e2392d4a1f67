//! All volumes of a store: opening them, their sums, and the seal.
//!
//! The index says on which volume a file is. It is valid only if the same volumes return in the same order, and nobody has used one in between.
//! So a store with several volumes writes a *seal* into each lock file when it closes: a token of this run, the volume's number, and how many there
//! are. Releases that know only one volume take a sealed lock file for an unclean end, and rebuild the index from the files that they know.
//!
//! The book has an entry for each volume but the home volume: one byte (1: it failed while it was in use), then the path of its mount point.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::SystemTime;

use velo_object::BlobId;

use crate::book::Book;
use crate::dir::LastRun;
use crate::error::At;
use crate::space::Space;
use crate::volume::{HOME, Volume};
use crate::{DiskUsage, Durability, StoreError, StoreOptions};

const TABLE: &str = "store.disks";

/// The most directories for content.
pub const MAX_DIRS: usize = 64;

#[derive(Debug)]
pub(crate) struct Volumes {
    /// By their numbers.
    all: Vec<Arc<Volume>>,
    /// Those that take new content, in the order of [`StoreOptions::content_dirs`].
    listed: Vec<Arc<Volume>>,
    pub capacity_bytes: Option<u64>,
    /// Operations that were refused for lack of room.
    pub refused: AtomicU64,
}

/// What the last process left on all volumes.
#[derive(Debug)]
pub(crate) struct Left {
    /// Whether the index describes these volumes.
    pub index_is_valid: bool,
    /// The volumes whose files must be hashed.
    pub suspect: Vec<u8>,
}

/// What the book knows of a volume.
#[derive(Debug, PartialEq, Eq)]
struct Known {
    failed: bool,
    mount_point: PathBuf,
}

impl Known {
    fn key(root: &Path) -> [u8; 32] {
        *BlobId::of(root.as_os_str().as_bytes()).as_bytes()
    }

    fn read(book: &Book, root: &Path) -> Result<Option<Self>, StoreError> {
        let value = book.get(TABLE, &Self::key(root))?.unwrap_or_default();
        Ok(value
            .split_first()
            .map(|(failed, path)| Self { failed: *failed == 1, mount_point: OsStr::from_bytes(path).into() }))
    }

    fn write(&self, book: &Book, root: &Path) -> Result<(), StoreError> {
        let value = [&[u8::from(self.failed)], self.mount_point.as_os_str().as_bytes()].concat();
        book.put_if(TABLE, &Self::key(root), Some(&value), None)
    }
}

/// Notes whether a volume has failed since its files were last checked.
pub(crate) fn note_failed(book: &Book, volume: &Volume, failed: bool) -> Result<(), StoreError> {
    match Known::read(book, volume.dir.root())? {
        Some(known) if known.failed != failed => Known { failed, ..known }.write(book, volume.dir.root()),
        _ => Ok(()),
    }
}

/// Whether this store has ever had more than its home volume.
pub(crate) fn has_had_others(book: &Book) -> Result<bool, StoreError> {
    Ok(!book.scan(TABLE, None, 1)?.is_empty())
}

/// Opens a volume other than the home volume. Only its own directory is created: where the one above is missing, the disk probably is, too.
fn open_other(
    number: u8,
    root: &Path,
    durability: Durability,
    known: Option<&Known>,
) -> Result<(Volume, LastRun, PathBuf), StoreError> {
    let above = root.parent().unwrap_or(root);
    let mount_point = Volume::mount_point(above)?;
    if let Some(known) = known
        && known.mount_point != mount_point
        && !root.try_exists().at(root)?
    {
        return Err(StoreError::NotMounted { mount_point: known.mount_point.clone(), dir: root.to_owned() });
    }
    let (volume, last) = Volume::open(number, root, durability)?;
    Ok((volume, last, mount_point))
}

fn seal(token: &str, number: u8, count: usize) -> Option<String> {
    (count > 1).then(|| format!("{token} {number} {count}"))
}

impl Volumes {
    /// Opens the other volumes. One that cannot be opened counts as failed, unless another process has it.
    pub fn open(
        (home, last): (Volume, LastRun),
        options: &StoreOptions,
        book: &Book,
    ) -> Result<(Self, Left), StoreError> {
        let home = Arc::new(home);
        let (mut all, mut listed, mut lasts) = (vec![home.clone()], Vec::new(), vec![(HOME, last)]);
        for root in &options.content_dirs {
            if root == home.dir.root() {
                listed.push(home.clone());
                continue;
            }
            let (number, known) = (all.len() as u8, Known::read(book, root)?);
            let volume = match open_other(number, root, options.durability, known.as_ref()) {
                Ok((volume, mut last, mount_point)) => {
                    let now = Known { failed: known.as_ref().is_some_and(|known| known.failed), mount_point };
                    if known.as_ref() != Some(&now) {
                        now.write(book, root)?;
                    }
                    last.suspect |= now.failed;
                    lasts.push((number, last));
                    volume
                }
                Err(error @ StoreError::Locked { .. }) => return Err(error),
                Err(error) => Volume::failed(number, root, error.to_string()),
            };
            all.push(Arc::new(volume));
            listed.extend(all.last().cloned());
        }
        if listed.is_empty() {
            listed.push(home);
        }
        let token = lasts[0].1.seal.as_deref().and_then(|seal| seal.split(' ').next()).unwrap_or_default();
        let is_sealed = |(number, last): &(u8, LastRun)| {
            last.clean && !last.suspect && last.seal == seal(token, *number, lasts.len())
        };
        let left = Left {
            index_is_valid: lasts.iter().all(is_sealed),
            suspect: lasts.iter().filter(|(_, last)| last.suspect).map(|(number, _)| *number).collect(),
        };
        Ok((Self { all, listed, capacity_bytes: options.capacity_bytes, refused: AtomicU64::new(0) }, left))
    }

    /// Marks a clean end on these volumes, the home volume last. The index must describe exactly these, and must have been flushed.
    pub fn mark_clean(volumes: &[Arc<Volume>], durability: Durability) -> Result<(), StoreError> {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let token = format!("{:x}-{:x}", now.as_nanos(), std::process::id());
        volumes.iter().rev().try_for_each(|volume| {
            volume.opened()?.lock.mark_clean(durability, seal(&token, volume.number, volumes.len()))
        })
    }

    pub fn home(&self) -> &Arc<Volume> {
        &self.all[usize::from(HOME)]
    }

    /// The volume with a number from the index or from a slot.
    pub fn get(&self, number: u8) -> &Arc<Volume> {
        self.all.get(usize::from(number)).unwrap_or_else(|| self.home())
    }

    pub fn all(&self) -> &[Arc<Volume>] {
        &self.all
    }

    /// Those that have not failed.
    pub fn working(&self) -> impl Iterator<Item = &Arc<Volume>> {
        self.all.iter().filter(|volume| volume.failure().is_none())
    }

    /// Those that take new content.
    pub fn taking(&self) -> impl Iterator<Item = &Arc<Volume>> {
        self.listed.iter().filter(|volume| volume.failure().is_none())
    }

    /// The sum of a figure over the volumes that work.
    pub fn sum(&self, of: fn(&Space) -> &AtomicU64) -> u64 {
        self.working().map(|volume| of(&volume.space).load(Relaxed)).sum()
    }

    /// The most that eviction can free.
    pub fn unpinned_bytes(&self) -> u64 {
        self.working().map(|volume| volume.space.unpinned_bytes()).sum()
    }

    /// By how much the capacity would be exceeded with `more` bytes.
    pub fn over_capacity(&self, more: u64) -> u64 {
        let promised =
            || self.sum(|space| &space.used_bytes) + self.sum(|space| &space.reserved_bytes) + more;
        self.capacity_bytes.map_or(0, |capacity| promised().saturating_sub(capacity))
    }

    /// Free bytes and size of each file system that takes new content.
    fn file_systems(&self) -> Vec<(u64, u64)> {
        let mut seen = HashSet::new();
        let distinct = self.taking().filter(|volume| seen.insert(volume.identity.0));
        distinct.filter_map(|volume| volume.space.disk_bytes().ok()).collect()
    }

    /// What the file systems that take new content have free.
    pub fn free_bytes(&self) -> u64 {
        self.file_systems().iter().map(|(free, _)| free).sum()
    }

    /// The state of each directory that takes new content, or would if it had not failed.
    pub fn usage(&self) -> Vec<DiskUsage> {
        let usage = |volume: &Arc<Volume>| {
            let (dir, space) = (volume.dir.root().to_owned(), &volume.space);
            match volume.failure() {
                Some(why) => DiskUsage { dir, used_bytes: 0, free_bytes: 0, failure: Some(why.to_owned()) },
                None => DiskUsage {
                    dir,
                    used_bytes: space.used_bytes.load(Relaxed),
                    free_bytes: space.disk_bytes().map_or(0, |(free, _)| free),
                    failure: None,
                },
            }
        };
        self.listed.iter().map(usage).collect()
    }

    /// The error that names the sizes. A file lies on one disk, so it names the most that one disk has free.
    pub fn full(&self, needed_bytes: u64) -> StoreError {
        self.refused.fetch_add(1, Relaxed);
        let systems = self.file_systems();
        StoreError::Full {
            needed_bytes,
            used_bytes: self.sum(|space| &space.used_bytes),
            pinned_bytes: self.sum(|space| &space.pinned_bytes),
            staged_bytes: self.sum(|space| &space.reserved_bytes),
            capacity_bytes: self.capacity_bytes.unwrap_or(systems.iter().map(|(_, all)| all).sum()),
            disk_free_bytes: systems.iter().map(|(free, _)| *free).max().unwrap_or(0),
        }
    }

    /// An error of a write: with the sizes if the disk is full, and [`StoreError::DiskFailed`] if the volume has failed.
    pub fn io(
        &self,
        volume: Option<&Volume>,
        error: io::Error,
        path: &Path,
        needed_bytes: u64,
    ) -> StoreError {
        if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
            return self.full(needed_bytes);
        }
        let failed = volume.and_then(|volume| volume.check().err());
        failed.unwrap_or_else(|| StoreError::Io { path: path.to_owned(), error })
    }
}
