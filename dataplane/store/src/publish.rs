//! Durable, then visible: how arrived files become blobs.
//!
//! Order, so that a crash at any instruction leaves either what was staged or a complete blob:
//!
//! 1. The bytes are flushed, and the outboard.
//! 2. The file gets its name under `blobs/` or `packs/`.
//! 3. The directory is flushed.
//! 4. The index is told.
//! 5. A pin, where there is one, is written into the book.
//!
//! Eviction waits meanwhile. The outboard beside the file is checked whenever it is read, and made anew from the bytes
//! where it is damaged: that takes long, so it is flushed though nothing would be lost with it.

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use velo_object::pack::{PACK_TRAILER_BYTES, PackError};
use velo_object::{BlobId, ObjectId, PIECE_BYTES, PackEntry, PackIndex};

use crate::StoreError;
use crate::dir::{FileKind, Part, remove_file};
use crate::error::At;
use crate::index::{FileRecord, Indexed};
use crate::leftovers::Leftover;
use crate::store::{Inner, Store, lock};
use crate::volume::Volume;
use velo_files::cores::on_all_cores;
use velo_files::stamp::Stamp;

/// Number of files deleted per flush. Each needs a descriptor until the flush.
pub(crate) const DELETED_AT_ONCE: usize = 128;

/// A complete, verified file in `staging/`.
#[derive(Debug)]
pub(crate) struct Arrival {
    pub id: BlobId,
    pub kind: FileKind,
    pub volume: Arc<Volume>,
    pub path: PathBuf,
    /// Opened before the data was written, so that its flush reports every lost write. If `None`, the file is
    /// opened for the flush.
    pub file: Option<Arc<File>>,
    pub size_bytes: u64,
    /// The encoded outboard. `None` for a blob of one piece.
    pub outboard: Option<Vec<u8>>,
    /// The verified entries of a pack.
    pub contents: Vec<PackEntry>,
    /// An earlier process wrote a part of it, which may have changed since.
    pub resumed: bool,
}

/// A root to pin together with a commit.
#[derive(Debug)]
pub(crate) struct Pinned<'a> {
    pub root: ObjectId,
    /// Blobs of the root that must already be stored.
    pub known: &'a [BlobId],
}

impl Inner {
    /// Makes all files durable, then visible, and pins the root if there is one.
    ///
    /// After [`StoreError::Lost`] the caller must discard the files.
    pub fn publish(&self, arrivals: &[Arrival], pinned: Option<Pinned<'_>>) -> Result<(), StoreError> {
        self.writable()?;
        arrivals.iter().try_for_each(|arrival| self.prepare(arrival))?;
        match self.flush(arrivals).into_iter().next() {
            Some((_, error)) => Err(error),
            None => self.show(arrivals, pinned),
        }
    }

    /// Writes the outboard and makes the file read-only.
    pub fn prepare(&self, arrival: &Arrival) -> Result<(), StoreError> {
        let failed =
            |error, path: &Path, bytes| self.shared.volumes.io(Some(&arrival.volume), error, path, bytes);
        if let Some(bytes) = &arrival.outboard {
            let path = arrival.volume.dir.outboard(&arrival.id, arrival.kind);
            fs::write(&path, bytes).map_err(|error| failed(error, &path, bytes.len() as u64))?;
        }
        let read_only = fs::Permissions::from_mode(0o444);
        fs::set_permissions(&arrival.path, read_only).map_err(|error| match failed(error, &arrival.path, 0) {
            // Every later attempt would fail in the same way.
            StoreError::Io { path, error } if error.kind() == std::io::ErrorKind::NotFound => {
                StoreError::Lost { path, error }
            }
            other => other,
        })
    }

    /// Renames and indexes files that were flushed.
    pub fn show(&self, arrivals: &[Arrival], pinned: Option<Pinned<'_>>) -> Result<(), StoreError> {
        if arrivals.is_empty() && pinned.is_none() {
            return Ok(());
        }
        let changing = self.change()?;
        arrivals.iter().try_for_each(|arrival| arrival.volume.usable())?;
        if let Some(Pinned { root, known }) = &pinned {
            self.still_here(*root, known)?;
        }
        let mut added = Vec::with_capacity(arrivals.len());
        let named = self.name(arrivals, &mut added).and_then(|stamps| self.index.add(&added, &stamps));
        let new: HashSet<BlobId> = added.iter().map(|indexed| indexed.id).collect();
        if let Err(error) = named {
            // Roll back, so that the commit can be retried.
            for arrival in arrivals.iter().filter(|arrival| new.contains(&arrival.id)) {
                let path = arrival.volume.dir.file(&arrival.id, arrival.kind);
                if fs::rename(&path, &arrival.path).is_err() {
                    // `prepare` reports this file as lost in the next attempt.
                    self.differs();
                    arrival.volume.delete_later(Leftover::Unindexed(arrival.id, arrival.kind));
                }
            }
            // Report a failed disk as the cause, if there is one.
            arrivals
                .chunk_by(|a, b| a.volume.number == b.volume.number)
                .try_for_each(|some| some[0].volume.check())?;
            return Err(self.no_room(error));
        }
        for Indexed { record, .. } in &added {
            self.volume(record).space.used_bytes.fetch_add(record.stored_bytes, Relaxed);
        }
        self.pinned_arrived(&added);
        if let Some(Err(error)) = pinned.map(|pinned| self.pin_for_caller(pinned.root)) {
            self.unpublish(&added)?;
            return Err(self.no_room(error));
        }
        self.shared.counts.committed.fetch_add(added.len() as u64, Relaxed);
        drop(changing);
        for arrival in arrivals {
            if !new.contains(&arrival.id) {
                // The store already had this blob.
                if remove_file(&arrival.path).is_err() {
                    let is_staged = arrival.path == arrival.volume.dir.staged(&arrival.id, Part::Data);
                    let leftover = if is_staged {
                        Leftover::Staged(arrival.id)
                    } else {
                        Leftover::Put(arrival.path.clone())
                    };
                    arrival.volume.delete_later(leftover);
                }
                let kept = self.index.file(&arrival.id).ok().flatten();
                if kept.is_some_and(|record| record.volume != arrival.volume.number) {
                    let _ = remove_file(&arrival.volume.dir.outboard(&arrival.id, arrival.kind));
                }
            }
            if arrival.path != arrival.volume.dir.staged(&arrival.id, Part::Data)
                && let Err(error) = self.supersede(&arrival.id)
            {
                tracing::warn!(blob = %arrival.id, %error, "the blob is stored; leftover transfer files remain until the next start");
            }
        }
        self.shared.arrivals.announce();
        Ok(())
    }

    /// Checks that blobs are still stored. A hold prevents eviction and removal, but not quarantine.
    fn still_here(&self, root: ObjectId, known: &[BlobId]) -> Result<(), StoreError> {
        let mut missing = Vec::new();
        for id in known {
            if self.locate(id)?.is_none() {
                missing.push(*id);
            }
        }
        match missing.first() {
            Some(first) => Err(StoreError::Missing { root, first: *first, count: missing.len() as u64 }),
            None => Ok(()),
        }
    }

    /// Durably renames files to their final paths, and appends each to `added`. Returns the stamps of the
    /// files that only this process could write.
    fn name(
        &self,
        arrivals: &[Arrival],
        added: &mut Vec<Indexed>,
    ) -> Result<Vec<(BlobId, Stamp)>, StoreError> {
        let mut stamps = Vec::new();
        let mut folders: BTreeMap<u8, Vec<PathBuf>> = BTreeMap::new();
        for arrival in arrivals {
            if let Some(record) = self.index.file(&arrival.id)? {
                if (record.kind, arrival.kind) == (FileKind::Loose, FileKind::Pack) {
                    self.become_pack(arrival.id, record, arrival.contents.clone())?;
                }
                continue;
            }
            let path = arrival.volume.dir.file(&arrival.id, arrival.kind);
            let stored_bytes = fs::metadata(&arrival.path).at(&arrival.path)?.blocks() * 512;
            fs::rename(&arrival.path, &path).at(&path)?;
            let private = fs::metadata(&path).ok().filter(|found| found.nlink() == 1 && !arrival.resumed);
            stamps.extend(private.map(|found| (arrival.id, Stamp::of(&found))));
            folders.entry(arrival.volume.number).or_default().extend(path.parent().map(Path::to_owned));
            let record = FileRecord {
                kind: arrival.kind,
                volume: arrival.volume.number,
                size_bytes: arrival.size_bytes,
                stored_bytes,
                used: self.files.tick(),
            };
            added.push(Indexed { id: arrival.id, record, contents: arrival.contents.clone() });
        }
        folders
            .into_iter()
            .try_for_each(|(volume, folders)| self.flush_folders(self.shared.volumes.get(volume), folders))?;
        Ok(stamps)
    }

    /// Turns a loose blob into a pack and indexes its entries. The caller holds the change lock. The file has
    /// both paths meanwhile, so that concurrent readers find it and an index error loses nothing.
    fn become_pack(
        &self,
        id: BlobId,
        record: FileRecord,
        contents: Vec<PackEntry>,
    ) -> Result<(), StoreError> {
        let kinds = [FileKind::Loose, FileKind::Pack];
        let volume = self.volume(&record);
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
        let added = [Indexed { id, record: FileRecord { kind: FileKind::Pack, ..record }, contents }];
        if let Err(error) = self.flush_folders(volume, folders).and_then(|()| self.index.add(&added, &[])) {
            for [_, to] in [&outboard, &file] {
                let _ = remove_file(to);
            }
            return Err(self.no_room(error));
        }
        self.roots_arrived(&added);
        // If the old path remains, the index rebuild at the next start removes it.
        if [&file[0], &outboard[0]].into_iter().any(|path| remove_file(path).is_err()) {
            self.differs();
        }
        Ok(())
    }

    /// Converts a database's out-of-space error into [`StoreError::Full`].
    fn no_room(&self, error: StoreError) -> StoreError {
        match error {
            StoreError::Database { error: heed::Error::Io(io), .. }
                if io.kind() == std::io::ErrorKind::StorageFull =>
            {
                self.shared.volumes.full(0)
            }
            other => other,
        }
    }

    /// Removes files from the index and deletes them. The caller holds the change lock.
    pub fn unpublish(&self, gone: &[Indexed]) -> Result<u64, StoreError> {
        self.index.remove(gone)?;
        self.delete_files(gone)
    }

    /// Deletes files that have left the index, continuing after errors, and returns the bytes freed. The
    /// caller holds the change lock.
    pub fn delete_files(&self, gone: &[Indexed]) -> Result<u64, StoreError> {
        let (mut freed, mut failed) = (0, None);
        for volume in self.shared.volumes.all() {
            let here: Vec<&Indexed> =
                gone.iter().filter(|indexed| indexed.record.volume == volume.number).collect();
            for some in here.chunks(DELETED_AT_ONCE) {
                let (bytes, error) = self.delete_from(volume, some);
                freed += bytes;
                // Errors of a failed disk do not matter: all its files leave the store.
                failed = error.filter(|_| volume.check().is_ok()).or(failed);
            }
        }
        if let Some(error) = failed {
            self.differs();
            return Err(error);
        }
        Ok(freed)
    }

    /// Deletes files of one volume durably. Returns the bytes freed and the last error.
    fn delete_from(&self, volume: &Volume, gone: &[&Indexed]) -> (u64, Option<StoreError>) {
        let space = &volume.space;
        let free_before = space.disk_bytes().map_or(0, |(free, _)| free);
        let (mut freed, mut failed, mut folder) = (0, None, None);
        // ext4 with `data=writeback` reuses the blocks of a deleted file before the deletion is durable. After a power loss the file would be
        // back with other bytes. An open file keeps its blocks, and the flush of any folder commits the journal.
        let mut open = Vec::new();
        for Indexed { id, record, .. } in gone {
            space.used_bytes.fetch_sub(record.stored_bytes, Relaxed);
            if lock(&self.pins).protects(id) {
                space.pinned_bytes.fetch_sub(record.stored_bytes, Relaxed);
            }
            let path = self.path(id, record);
            open.push(File::open(&path));
            let removed = remove_file(&path);
            // Close after the unlink, or a reader could put the file back into the cache.
            self.files.close(id);
            match removed.and_then(|()| remove_file(&self.outboard_path(id, record))) {
                Ok(()) => freed += record.stored_bytes,
                Err(error) => failed = Some(error),
            }
            folder = path.parent().map(Path::to_owned);
        }
        failed = self.flush_folders(volume, folder.into_iter().collect()).err().or(failed);
        drop(open);
        space.deleted(freed, free_before);
        (freed, failed)
    }

    /// An entry of the index with the contents of the pack, if it is one.
    pub fn indexed(&self, id: BlobId, record: FileRecord) -> Result<Indexed, StoreError> {
        let contents = match record.kind {
            FileKind::Loose => Vec::new(),
            FileKind::Pack => {
                let file = File::open(self.path(&id, &record)).ok();
                match file.and_then(|file| pack_index(&id, &file, record.size_bytes).ok()) {
                    Some(contents) => contents,
                    None => self.index.contents(&id)?,
                }
            }
        };
        Ok(Indexed { id, record, contents })
    }
}

impl Store {
    /// Whether a blob is stored in its own file, and not only in a pack.
    ///
    /// # Errors
    /// [`StoreError::Database`].
    pub fn has_file(&self, id: &BlobId) -> Result<bool, StoreError> {
        Ok(self.0.index.file(id)?.is_some())
    }

    /// Whether a pack is stored and its entries are indexed.
    ///
    /// # Errors
    /// [`StoreError::Database`].
    pub fn has_pack(&self, id: &BlobId) -> Result<bool, StoreError> {
        Ok(self.0.index.file(id)?.is_some_and(|record| record.kind == FileKind::Pack))
    }

    /// Indexes the entries of a pack that may have been stored as a loose blob. Returns false if it is
    /// absent.
    ///
    /// # Errors
    /// [`StoreError::Pack`] if the blob is not a pack, [`StoreError::Database`], [`StoreError::Io`].
    pub fn index_pack(&self, id: &BlobId) -> Result<bool, StoreError> {
        let inner = &self.0;
        let Some(record) = inner.index.file(id)? else { return Ok(false) };
        if record.kind == FileKind::Pack {
            return Ok(true);
        }
        inner.writable()?;
        let path = inner.path(id, &record);
        let contents = check_pack(inner, id, &File::open(&path).at(&path)?, record.size_bytes)?;
        let _changing = inner.change()?;
        match inner.index.file(id)? {
            Some(record) if record.kind == FileKind::Loose => inner.become_pack(*id, record, contents)?,
            Some(_) => {}
            None => return Ok(false),
        }
        Ok(true)
    }
}

/// The checked index of a pack file.
pub(crate) fn pack_index(id: &BlobId, file: &File, size_bytes: u64) -> Result<Vec<PackEntry>, StoreError> {
    let not_a_pack = |error| StoreError::Pack { pack: *id, error };
    let mut trailer = [0; PACK_TRAILER_BYTES as usize];
    let at =
        size_bytes.checked_sub(PACK_TRAILER_BYTES).ok_or_else(|| not_a_pack(PackError::Size(size_bytes)))?;
    file.read_exact_at(&mut trailer, at).at(id.to_string())?;
    let range = PackIndex::range(size_bytes, &trailer).map_err(not_a_pack)?;
    let mut bytes = vec![0; (range.end - range.start) as usize];
    file.read_exact_at(&mut bytes, range.start).at(id.to_string())?;
    Ok(PackIndex::parse(size_bytes, range, &bytes).map_err(not_a_pack)?.into_entries())
}

/// Verifies every blob in a received pack, and returns the entries.
pub(crate) fn check_pack(
    inner: &Inner,
    id: &BlobId,
    file: &File,
    size_bytes: u64,
) -> Result<Vec<PackEntry>, StoreError> {
    let entries = pack_index(id, file, size_bytes)?;
    // Entries are contiguous, so as many as fit in a buffer are read and hashed together.
    let mut groups = Vec::new();
    let mut rest = &entries[..];
    while let Some(first) = rest.first() {
        let fits = |entry: &&PackEntry| u64::from(entry.end_bytes() - first.offset_bytes) <= PIECE_BYTES;
        let (group, others) = rest.split_at(rest.iter().take_while(fits).count());
        groups.push(group);
        rest = others;
    }
    let check = |buffer: &mut [u8], index: u64| {
        let group = groups[index as usize];
        let start = group[0].offset_bytes;
        let bytes = &mut buffer[..(group[group.len() - 1].end_bytes() - start) as usize];
        file.read_exact_at(bytes, start.into()).at(id.to_string())?;
        let content = |entry: &PackEntry| {
            &bytes[(entry.offset_bytes - start) as usize..(entry.end_bytes() - start) as usize]
        };
        let found = BlobId::of_many(&group.iter().map(content).collect::<Vec<_>>());
        match group.iter().zip(found).find(|(entry, found)| entry.blob != *found) {
            Some((entry, _)) => Err(StoreError::Pack { pack: *id, error: PackError::Mismatch(entry.blob) }),
            None => Ok(()),
        }
    };
    on_all_cores(groups.len() as u64, inner.threads, &inner.buffers, &check)?;
    Ok(entries)
}
