//! The table of the complete files in the memory volume.
//!
//! The index has one record for each blob. While a blob is only in memory, that record names the memory volume. Once
//! a disk has it, the record names the disk, and the file in memory is a *copy* that only this table knows.

use std::collections::{HashMap, VecDeque};
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use velo_files::mapped::MappedFile;
use velo_files::stamp::{Stamp, is_open_elsewhere};
use velo_object::{BlobId, PieceSet, Pieces};

use crate::StoreError;
use crate::catalog::Catalog;
use crate::catalog::index::{FileRecord, IndexEntry};
use crate::dir::{FileKind, list_dir, remove_file};
use crate::error::At as _;
use crate::volumes::volume::MEMORY;

/// Maximum number of blobs that wait to be loaded.
const MAX_WANTED: usize = 1024;

#[derive(Debug, Clone)]
pub(crate) struct MemoryFile {
    pub mapped: Arc<MappedFile>,
    /// Its stamp when it was verified. `None` until then.
    pub stamp: Option<Stamp>,
    pub is_copy: bool,
    /// The time of its arrival, or of the last refusal of the disks.
    pub since: Instant,
    /// Whether the disks have refused it.
    pub is_refused: bool,
    pub outlook: Outlook,
}

/// The expected future of a file, which decides when a disk gets it while it is only cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outlook {
    Lasting,
    /// It has replaced an earlier version, so another one may follow soon.
    Changing,
    Replaced,
}

impl MemoryFile {
    pub fn new(mapped: Arc<MappedFile>, is_verified: bool, is_copy: bool) -> Self {
        let stamp = stamp_of(&mapped).filter(|_| is_verified);
        Self { mapped, stamp, is_copy, since: Instant::now(), is_refused: false, outlook: Outlook::Lasting }
    }

    /// Returns whether it is only in memory, and a disk should get it.
    pub fn awaits_write(&self) -> bool {
        !self.is_copy && self.outlook != Outlook::Replaced
    }
}

pub(crate) fn stamp_of(mapped: &MappedFile) -> Option<Stamp> {
    mapped.file().metadata().ok().as_ref().map(Stamp::of)
}

/// Maps a file that has all its content.
pub(crate) fn map_complete(file: File) -> std::io::Result<Arc<MappedFile>> {
    let pieces = Pieces::new(file.metadata()?.len());
    MappedFile::new(file, &PieceSet::full(pieces.count()))
}

#[derive(Debug, Default)]
pub(crate) struct MemoryFiles {
    files: Mutex<HashMap<BlobId, MemoryFile>>,
    /// Deleted files whose pages a process or a device may still use.
    deleted: Mutex<Vec<Arc<MappedFile>>>,
    /// Blobs on disks that should get a copy.
    wanted: Mutex<VecDeque<BlobId>>,
}

impl MemoryFiles {
    pub fn insert(&self, id: BlobId, file: MemoryFile) {
        self.files.lock().insert(id, file);
    }

    pub fn get(&self, id: &BlobId) -> Option<MemoryFile> {
        self.files.lock().get(id).cloned()
    }

    pub fn update(&self, id: &BlobId, change: impl FnOnce(&mut MemoryFile)) {
        self.files.lock().get_mut(id).map(change);
    }

    /// Implements [`crate::Store::supersede`].
    pub fn supersede(&self, new: &BlobId, old: &[BlobId]) {
        old.iter().for_each(|id| self.update(id, |file| file.outlook = Outlook::Replaced));
        self.update(new, |file| file.outlook = Outlook::Changing);
    }

    /// Returns the ids and sizes of the files for which `matches` holds.
    pub fn select(&self, matches: impl Fn(&MemoryFile) -> bool) -> Vec<(BlobId, u64)> {
        let files = self.files.lock();
        files
            .iter()
            .filter(|(_, file)| matches(file))
            .map(|(id, file)| (*id, file.mapped.size_bytes()))
            .collect()
    }

    /// Returns a file if it has not changed since its verification.
    pub fn verified(&self, id: &BlobId) -> Option<Arc<MappedFile>> {
        let MemoryFile { mapped, stamp, .. } = self.get(id)?;
        if Some(stamp?) == stamp_of(&mapped) {
            return Some(mapped);
        }
        self.update(id, |file| file.stamp = None);
        None
    }

    /// Returns the number of files, and their size. Holes count, because a mapping fills them when they are read.
    pub fn usage(&self) -> (usize, u64) {
        let mut deleted = self.deleted.lock();
        let unused: Vec<_> = deleted
            .extract_if(.., |file| Arc::strong_count(file) == 1 && !is_open_elsewhere(file.file()))
            .collect();
        let deleted_bytes: u64 = deleted.iter().map(|file| file.size_bytes()).sum();
        // Freeing pages takes time.
        drop((deleted, unused));
        let files = self.files.lock();
        (files.len(), deleted_bytes + files.values().map(|file| file.mapped.size_bytes()).sum::<u64>())
    }

    /// Asks for a copy of a blob.
    pub fn want(&self, id: &BlobId) {
        let mut wanted = self.wanted.lock();
        if wanted.len() < MAX_WANTED && !wanted.iter().rev().any(|other| other == id) {
            wanted.push_back(*id);
        }
    }

    pub fn next_wanted(&self) -> Option<BlobId> {
        self.wanted.lock().pop_front()
    }
}

impl Catalog {
    /// Asks for a copy of a file that is on a disk, if the memory tier can take it.
    pub fn want_in_memory(&self, id: &BlobId, size_bytes: u64) {
        if Pieces::new(size_bytes).count() > 1 && size_bytes <= self.shared.volumes.memory_bytes {
            self.memory.want(id);
        }
    }

    /// Deletes the file of a blob in memory, if there is one. Does not update the index.
    pub fn delete_from_memory(&self, id: &BlobId) -> Result<(), StoreError> {
        let Some(volume) = self.shared.volumes.memory() else { return Ok(()) };
        let Some(file) = self.memory.files.lock().remove(id) else { return Ok(()) };
        self.memory.deleted.lock().push(file.mapped);
        remove_file(&volume.dir.file(id, FileKind::Loose))?;
        remove_file(&volume.dir.outboard(id, FileKind::Loose))
    }

    /// Enters the files of the memory volume into the table, and into the index unless a disk has them.
    pub fn load_memory(&self) -> Result<(), StoreError> {
        self.index.remove_volume(MEMORY)?;
        self.memory.files.lock().clear();
        self.shared.volumes.on_each_volume(|volume| {
            let folders = (0..=255u8).filter(|_| volume.is_memory());
            for folder in folders.map(|first| volume.dir.folder("blobs").join(format!("{first:02x}"))) {
                for id in list_dir(&folder)?.iter().filter_map(|name| BlobId::from_hex(name).ok()) {
                    let path = volume.dir.file(&id, FileKind::Loose);
                    let Ok(mapped) = File::open(&path).and_then(map_complete) else {
                        remove_file(&path)?;
                        continue;
                    };
                    let size_bytes = mapped.size_bytes();
                    let is_copy = self.index.file(&id)?.is_some();
                    if !is_copy {
                        let stored_bytes = path.metadata().at(&path)?.blocks() * 512;
                        let record = FileRecord {
                            kind: FileKind::Loose,
                            volume: MEMORY,
                            size_bytes,
                            stored_bytes,
                            last_used: 0,
                        };
                        self.index.add(&[IndexEntry { id, record, contents: Vec::new() }], &[])?;
                    }
                    self.memory.insert(id, MemoryFile::new(mapped, false, is_copy));
                }
            }
            Ok(())
        })?;
        Ok(())
    }
}
