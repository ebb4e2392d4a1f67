//! The commit protocol, which turns staged files into blobs: first durable, then visible.
//!
//! A crash between any two steps leaves either the staged file or a complete blob:
//!
//! 1. Flush the file and its outboard.
//! 2. Rename the file into `blobs/` or `packs/`.
//! 3. Flush the directory.
//! 4. Add the file to the index.
//! 5. Write the pin, if there is one.
//!
//! Steps 2 to 5 hold the change lock, so eviction cannot intervene. A damaged outboard could be rebuilt from
//! the blob, but that is slow, so it is flushed too.

use std::collections::{BTreeMap, HashSet};
use std::convert::Infallible;
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use velo_files::cores::parallel_map;
use velo_files::stamp::Stamp;
use velo_object::{BlobId, ObjectId, PackEntry};

use crate::catalog::Catalog;
use crate::catalog::index::{FileRecord, IndexEntry};
use crate::catalog::memory::MemoryFile;
use crate::change_lock::ChangeLock;
use crate::dir::{FileKind, Part, remove_file};
use crate::error::At as _;
use crate::flush::SYNCFS_THRESHOLD;
use crate::hashing::Hasher;
use crate::pins::Pins;
use crate::remove::Remover;
use crate::repack::Repacker;
use crate::shared::Shared;
use crate::slots::TransferSlots;
use crate::staged_file::{InMemory, StagedFile};
use crate::volumes::volume::{Leftover, MEMORY};
use crate::{Durability, StoreError};

/// A root to pin together with a commit.
#[derive(Debug)]
pub(crate) struct RootPin<'a> {
    pub root: ObjectId,
    pub owner: velo_socket::Owner,
    /// Blobs of the root that must already be stored.
    pub existing: &'a [BlobId],
}

/// Commits the files of puts and transfers.
#[derive(Debug)]
pub(crate) struct Publisher {
    shared: Arc<Shared>,
    hasher: Arc<Hasher>,
    catalog: Arc<Catalog>,
    pins: Arc<Pins>,
    slots: Arc<TransferSlots>,
    change_lock: Arc<ChangeLock>,
    repacker: Arc<Repacker>,
    remover: Arc<Remover>,
}

impl Publisher {
    #[expect(clippy::too_many_arguments, reason = "one for each dependency")]
    pub fn new(
        shared: &Arc<Shared>,
        hasher: &Arc<Hasher>,
        catalog: &Arc<Catalog>,
        pins: &Arc<Pins>,
        slots: &Arc<TransferSlots>,
        change_lock: &Arc<ChangeLock>,
        repacker: &Arc<Repacker>,
        remover: &Arc<Remover>,
    ) -> Arc<Self> {
        Arc::new(Self {
            shared: shared.clone(),
            hasher: hasher.clone(),
            catalog: catalog.clone(),
            pins: pins.clone(),
            slots: slots.clone(),
            change_lock: change_lock.clone(),
            repacker: repacker.clone(),
            remover: remover.clone(),
        })
    }

    /// Makes all files durable, then visible, and pins the root if there is one.
    ///
    /// After [`StoreError::LostWrite`] the caller must discard the files.
    pub fn publish(
        &self,
        staged_files: &[StagedFile],
        pinned: Option<RootPin<'_>>,
    ) -> Result<(), StoreError> {
        self.change_lock.ensure_open()?;
        staged_files.iter().try_for_each(|staged| self.prepare(staged))?;
        match self.flush(staged_files).into_iter().next() {
            Some((_, error)) => Err(error),
            None => self.make_visible(staged_files, pinned),
        }
    }

    /// Writes the outboard and makes the file read-only.
    pub fn prepare(&self, staged: &StagedFile) -> Result<(), StoreError> {
        let write_error = |error, path: &Path, bytes| {
            self.shared.volumes.write_error(Some(&staged.volume), error, path, bytes)
        };
        let dir = &staged.volume.dir;
        // An operator may have deleted the folders to free space. The writes below report a disk that is gone.
        if !dir.file(&staged.id, staged.kind).parent().is_some_and(Path::is_dir) && staged.path.exists() {
            dir.create_layout()?;
        }
        if let Some(bytes) = &staged.outboard {
            let path = dir.outboard(&staged.id, staged.kind);
            fs::write(&path, bytes).map_err(|error| write_error(error, &path, bytes.len() as u64))?;
        }
        let read_only = fs::Permissions::from_mode(0o444);
        fs::set_permissions(&staged.path, read_only).map_err(|error| {
            match write_error(error, &staged.path, 0) {
                // The staged file is gone, so a retry cannot succeed.
                StoreError::Io { path, error } if error.kind() == std::io::ErrorKind::NotFound => {
                    StoreError::LostWrite { path, error }
                }
                other => other,
            }
        })
    }

    /// Flushes files and their outboards. Returns the index and the error of each failure.
    pub fn flush(&self, staged_files: &[StagedFile]) -> Vec<(usize, StoreError)> {
        if self.shared.volumes.durability == Durability::Process {
            return Vec::new();
        }
        for volume in self.shared.volumes.working() {
            let count = staged_files.iter().filter(|staged| staged.volume.number == volume.number).count();
            if count >= SYNCFS_THRESHOLD {
                // This only speeds up the flushes below. Its error does not identify the affected file.
                let _ = volume.handles().map(|opened| opened.disk.flush());
            }
        }
        let flush = |_: &mut [u8], index: u64| -> Result<_, Infallible> {
            let staged = &staged_files[index as usize];
            Ok(staged
                .flush()
                .inspect_err(|error| {
                    staged.volume.record_write_error(error);
                    _ = staged.volume.check_health();
                })
                .err())
        };
        let Ok(flushed) = parallel_map(staged_files.len() as u64, 8, &self.hasher.buffers, &flush);
        flushed.into_iter().filter_map(|(index, error)| Some((index as usize, error?))).collect()
    }

    /// Renames and indexes files that were flushed.
    pub fn make_visible(
        &self,
        staged_files: &[StagedFile],
        pinned: Option<RootPin<'_>>,
    ) -> Result<(), StoreError> {
        if staged_files.is_empty() && pinned.is_none() {
            return Ok(());
        }
        let guard = self.change_lock.acquire()?;
        staged_files.iter().try_for_each(|staged| staged.volume.ensure_usable())?;
        if let Some(RootPin { root, existing: known, .. }) = &pinned {
            self.check_stored(*root, known)?;
        }
        let mut added = Vec::with_capacity(staged_files.len());
        let mut moved = Vec::new();
        let result = self
            .rename_all(staged_files, &mut added, &mut moved)
            .and_then(|stamps| self.catalog.index.add(&added, &stamps));
        let added_ids: HashSet<BlobId> = added.iter().map(|indexed| indexed.id).collect();
        if let Err(error) = result {
            // Roll back, so that the commit can be retried.
            for staged in staged_files.iter().filter(|staged| added_ids.contains(&staged.id)) {
                let path = staged.volume.dir.file(&staged.id, staged.kind);
                if fs::rename(&path, &staged.path).is_err() {
                    // `prepare` reports this file as lost in the next attempt.
                    self.catalog.mark_stale();
                    staged.volume.delete_later(Leftover::Unindexed(staged.id, staged.kind));
                }
            }
            // Report a failed disk as the cause, if there is one.
            staged_files
                .chunk_by(|a, b| a.volume.number == b.volume.number)
                .try_for_each(|group| group[0].volume.check_health())?;
            return Err(self.map_storage_full(error));
        }
        for IndexEntry { record, .. } in &added {
            self.catalog.volume(record).space.used_bytes.fetch_add(record.stored_bytes, Relaxed);
        }
        moved.iter().for_each(|(id, record)| self.turn_into_copy(id, record));
        for staged in staged_files.iter().filter(|staged| added_ids.contains(&staged.id)) {
            self.add_to_memory(staged);
        }
        self.pins.temporary.record(&(&added_ids - &moved.iter().map(|(id, _)| *id).collect()));
        self.pins.handle_added(&added);
        if let Some(Err(error)) = pinned.map(|pinned| self.pins.pin(pinned.root, pinned.owner)) {
            self.remover.unpublish(&added)?;
            return Err(self.map_storage_full(error));
        }
        self.shared.counts.committed.fetch_add((added.len() - moved.len()) as u64, Relaxed);
        drop(guard);
        for staged in staged_files {
            if !added_ids.contains(&staged.id) {
                // The store already had this blob.
                if remove_file(&staged.path).is_err() {
                    let is_staged = staged.path == staged.volume.dir.staged_path(&staged.id, Part::Data);
                    let leftover = if is_staged {
                        Leftover::Staged(staged.id)
                    } else {
                        Leftover::Put(staged.path.clone())
                    };
                    staged.volume.delete_later(leftover);
                }
                let existing = self.catalog.index.file(&staged.id).ok().flatten();
                if existing.is_none_or(|record| record.volume != staged.volume.number) {
                    let _ = remove_file(&staged.volume.dir.outboard(&staged.id, staged.kind));
                }
            }
            let own_path = match &staged.memory {
                InMemory::No => &staged.path,
                InMemory::Received(path, _) => path,
                InMemory::Stored => continue,
            };
            if own_path.file_name() != staged.volume.dir.staged_path(&staged.id, Part::Data).file_name()
                && let Err(error) = self.slots.supersede(&staged.id)
            {
                tracing::warn!(blob = %staged.id, %error, "the blob is stored; leftover transfer files remain until the next start");
            }
        }
        self.shared.notifier.notify();
        added.iter().for_each(|new| self.repacker.share(new));
        Ok(())
    }

    /// Accounts for a file in memory whose record now names a disk.
    fn turn_into_copy(&self, id: &BlobId, record: &FileRecord) {
        let space = &self.catalog.volume(record).space;
        space.used_bytes.fetch_sub(record.stored_bytes, Relaxed);
        if self.pins.protects(id) {
            space.pinned_bytes.fetch_sub(record.stored_bytes, Relaxed);
        }
        self.catalog.memory.update(id, |file| file.is_copy = true);
        self.catalog.files.close(id);
    }

    /// Enters a new blob into the table of the memory tier. A copy that cannot be kept is no loss.
    fn add_to_memory(&self, staged: &StagedFile) {
        let is_copy = !staged.volume.is_memory();
        match &staged.memory {
            InMemory::Received(path, mapped) => {
                let final_path = self.shared.volumes.get(MEMORY).dir.file(&staged.id, FileKind::Loose);
                let rename = || {
                    fs::set_permissions(path, fs::Permissions::from_mode(0o444))
                        .and_then(|()| fs::rename(path, final_path))
                };
                if !is_copy || rename().is_ok() {
                    self.catalog
                        .memory
                        .insert(staged.id, MemoryFile::new(mapped.clone(), !staged.resumed, is_copy));
                }
            }
            InMemory::No if staged.kind == FileKind::Loose => {
                self.catalog.want_in_memory(&staged.id, staged.size_bytes)
            }
            InMemory::No | InMemory::Stored => {}
        }
    }

    /// Checks that blobs are still stored. A hold prevents eviction and removal, but not quarantine.
    fn check_stored(&self, root: ObjectId, existing: &[BlobId]) -> Result<(), StoreError> {
        let mut missing = Vec::new();
        for id in existing {
            if self.catalog.locate(id)?.is_none() {
                missing.push(*id);
            }
        }
        match missing.first() {
            Some(first) => Err(StoreError::Missing { root, first: *first, count: missing.len() as u64 }),
            None => Ok(()),
        }
    }

    /// Durably renames files to their final paths, and appends each to `added`. `moved` gets the earlier
    /// records of those that were only in memory. Returns the stamps of the files that only this process could write.
    fn rename_all(
        &self,
        staged_files: &[StagedFile],
        added: &mut Vec<IndexEntry>,
        moved: &mut Vec<(BlobId, FileRecord)>,
    ) -> Result<Vec<(BlobId, Stamp)>, StoreError> {
        let mut stamps = Vec::new();
        let mut folders: BTreeMap<u8, Vec<PathBuf>> = BTreeMap::new();
        for staged in staged_files {
            match self.catalog.index.file(&staged.id)? {
                Some(record) if record.volume == MEMORY && !staged.volume.is_memory() => {
                    moved.push((staged.id, record))
                }
                Some(record) if (record.kind, staged.kind) == (FileKind::Loose, FileKind::Pack) => {
                    self.convert_to_pack(staged.id, record, staged.contents.clone())?;
                    continue;
                }
                Some(_) => continue,
                // The blob was removed while it was written.
                None if matches!(staged.memory, InMemory::Stored) => continue,
                None => {}
            }
            let path = staged.volume.dir.file(&staged.id, staged.kind);
            let stored_bytes = fs::metadata(&staged.path).at(&staged.path)?.blocks() * 512;
            fs::rename(&staged.path, &path).at(&path)?;
            let private =
                fs::metadata(&path).ok().filter(|metadata| metadata.nlink() == 1 && !staged.resumed);
            stamps.extend(private.map(|metadata| (staged.id, Stamp::of(&metadata))));
            folders.entry(staged.volume.number).or_default().extend(path.parent().map(Path::to_owned));
            let record = FileRecord {
                kind: staged.kind,
                volume: staged.volume.number,
                size_bytes: staged.size_bytes,
                stored_bytes,
                last_used: self.catalog.files.tick(),
            };
            added.push(IndexEntry { id: staged.id, record, contents: staged.contents.clone() });
        }
        folders.into_iter().try_for_each(|(volume, folders)| {
            self.shared.volumes.flush_dirs(self.shared.volumes.get(volume), folders)
        })?;
        Ok(stamps)
    }

    /// Implements [`crate::Store::index_pack`].
    pub fn index_pack(&self, id: &BlobId) -> Result<bool, StoreError> {
        let Some(record) = self.catalog.index.file(id)? else { return Ok(false) };
        if record.kind == FileKind::Pack {
            return Ok(true);
        }
        self.change_lock.ensure_open()?;
        let path = self.catalog.path(id, &record);
        let file = match File::open(&path) {
            // Another thread has converted it.
            Err(_) if self.catalog.index.file(id)?.is_some_and(|now| now.kind == FileKind::Pack) => {
                return Ok(true);
            }
            opened => opened.at(&path)?,
        };
        let contents = self.hasher.check_pack(id, &file, record.size_bytes)?;
        let guard = self.change_lock.acquire()?;
        let Some(record) = self.catalog.index.file(id)?.filter(|record| record.volume != MEMORY) else {
            return Ok(false);
        };
        if record.kind == FileKind::Loose {
            self.convert_to_pack(*id, record, contents.clone())?;
            drop(guard);
            self.repacker.share(&IndexEntry {
                id: *id,
                record: FileRecord { kind: FileKind::Pack, ..record },
                contents,
            });
        }
        Ok(true)
    }

    /// Turns a loose blob into a pack and indexes its entries. The caller holds the change lock. The file has
    /// both paths meanwhile, so that concurrent readers find it and an index error loses nothing.
    fn convert_to_pack(
        &self,
        id: BlobId,
        record: FileRecord,
        contents: Vec<PackEntry>,
    ) -> Result<(), StoreError> {
        let kinds = [FileKind::Loose, FileKind::Pack];
        let volume = self.catalog.volume(&record);
        let file = kinds.map(|kind| volume.dir.file(&id, kind));
        let outboard = kinds.map(|kind| volume.dir.outboard(&id, kind));
        for [from, to] in [&outboard, &file] {
            remove_file(to)?;
            match fs::hard_link(from, to) {
                // A missing outboard is rebuilt on demand.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound && from == &outboard[0] => {}
                result => result.at(to)?,
            }
        }
        let folders = file[1].parent().map(Path::to_owned).into_iter().collect();
        let added = [IndexEntry { id, record: FileRecord { kind: FileKind::Pack, ..record }, contents }];
        if let Err(error) =
            self.shared.volumes.flush_dirs(volume, folders).and_then(|()| self.catalog.index.add(&added, &[]))
        {
            for [_, to] in [&outboard, &file] {
                let _ = remove_file(to);
            }
            return Err(self.map_storage_full(error));
        }
        self.pins.resolve_roots(&added);
        // If the old path remains, the index rebuild at the next start removes it.
        if [&file[0], &outboard[0]].into_iter().any(|path| remove_file(path).is_err()) {
            self.catalog.mark_stale();
        }
        Ok(())
    }

    /// Converts a database's out-of-space error into [`StoreError::Full`].
    fn map_storage_full(&self, error: StoreError) -> StoreError {
        match error {
            StoreError::Database { error: heed::Error::Io(io), .. }
                if io.kind() == std::io::ErrorKind::StorageFull =>
            {
                self.shared.volumes.full_error(0)
            }
            other => other,
        }
    }
}
