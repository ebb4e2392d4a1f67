//! The catalog of complete files: finds, opens and reads stored blobs and packs.
//!
//! Methods that change the index or move files require the [change lock](crate::change_lock), except while
//! the store is being opened.

pub(crate) mod dependencies;
pub(crate) mod index;
pub(crate) mod memory;
mod rebuild;
pub(crate) mod thin;

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use velo_files::cores::parallel_map;
use velo_object::tree::MAX_TABLE_BYTES;
use velo_object::{BlobId, Outboard, OutboardBuilder, PieceSet, Pieces, Tree, TreeError, chaining_value};

use crate::StoreError;
use crate::catalog::index::{FileRecord, Index, IndexEntry};
use crate::catalog::memory::MemoryFiles;
use crate::dir::{FileKind, exists, remove_file};
use crate::error::At as _;
use crate::flush::lost_write;
use crate::hashing::{Hasher, holes, read_pack_index};
use crate::open_files::{OpenFile, OpenFiles};
use crate::shared::Shared;
use crate::volumes::volume::{MEMORY, Volume};

/// The location of a complete blob in the store.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BlobLocation {
    /// The file: the blob itself, or its pack.
    pub file: BlobId,
    pub record: FileRecord,
    pub offset_bytes: u64,
    pub size_bytes: u64,
}

impl BlobLocation {
    /// The location of a loose blob or of a whole pack.
    pub fn of_file(file: BlobId, record: FileRecord) -> Self {
        Self { file, record, offset_bytes: 0, size_bytes: record.size_bytes }
    }
}

/// The index and the open files. The store's directories stay locked until it is dropped.
#[derive(Debug)]
pub(crate) struct Catalog {
    pub index: Index,
    pub files: OpenFiles,
    pub memory: MemoryFiles,
    /// Set if an operation failed midway, so that the index may not match the files.
    stale: AtomicBool,
    shared: Arc<Shared>,
    hasher: Arc<Hasher>,
}

impl Catalog {
    pub fn new(index: Index, shared: &Arc<Shared>, hasher: &Arc<Hasher>) -> Arc<Self> {
        Arc::new(Self {
            index,
            files: OpenFiles::default(),
            memory: MemoryFiles::default(),
            stale: AtomicBool::new(false),
            shared: shared.clone(),
            hasher: hasher.clone(),
        })
    }

    /// Returns the volume that stores a file.
    pub fn volume(&self, record: &FileRecord) -> &Arc<Volume> {
        self.shared.volumes.get(record.volume)
    }

    /// The path of a complete blob or pack.
    pub fn path(&self, id: &BlobId, record: &FileRecord) -> PathBuf {
        self.volume(record).dir.file(id, record.kind)
    }

    pub fn outboard_path(&self, id: &BlobId, record: &FileRecord) -> PathBuf {
        self.volume(record).dir.outboard(id, record.kind)
    }

    /// Locates a complete blob. Prefers a loose file to a pack.
    pub fn locate(&self, id: &BlobId) -> Result<Option<BlobLocation>, StoreError> {
        if let Some(record) = self.index.file(id)? {
            return Ok(Some(BlobLocation::of_file(*id, record)));
        }
        Ok(self.index.locate(id)?.map(|(location, record)| BlobLocation {
            file: location.pack,
            record,
            offset_bytes: u64::from(location.offset_bytes),
            size_bytes: u64::from(location.len),
        }))
    }

    /// Opens the file of a located blob, or returns it from the cache.
    pub fn open_located(&self, located: &BlobLocation) -> Result<Arc<OpenFile>, StoreError> {
        self.files.get_or_open(&located.file, || {
            self.volume(&located.record).ensure_usable().map_err(|_| StoreError::NotFound(located.file))?;
            let open = |kind| File::open(self.volume(&located.record).dir.file(&located.file, kind));
            let mut opened = open(located.record.kind);
            if opened.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound)
                && located.record.kind == FileKind::Loose
            {
                // The file may have been converted to a pack concurrently.
                opened = open(FileKind::Pack);
            }
            let file = match opened {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                    return Err(StoreError::NotFound(located.file));
                }
                result => result.at(self.path(&located.file, &located.record))?,
            };
            let footer = thin::read_footer(&located.file, &file, located.record.size_bytes)?;
            Ok(OpenFile {
                extents: footer.map(|footer| footer.extents).unwrap_or_default(),
                file: Arc::new(file),
                size_bytes: located.record.size_bytes,
                progress: Default::default(),
            })
        })
    }

    /// Pieces of a complete blob that are holes in its file.
    pub fn known_holes(&self, located: BlobLocation) -> Result<PieceSet, StoreError> {
        let pieces = Pieces::new(located.size_bytes);
        let is_entire_file = located.record.size_bytes == located.size_bytes;
        if !is_entire_file || located.record.stored_bytes >= located.size_bytes {
            return Ok(PieceSet::new(pieces.count()));
        }
        // Use a separate descriptor: seeking would move the position of the shared one.
        let path = self.path(&located.file, &located.record);
        let file = File::open(&path).at(&path)?;
        // The holes of a thin pack do not stand for zeros.
        if file.metadata().at(&path)?.len() > located.size_bytes {
            return Ok(PieceSet::new(pieces.count()));
        }
        holes(&file, located.size_bytes).at(&path)
    }

    /// The outboard of a complete blob.
    pub fn outboard(&self, id: &BlobId) -> Result<Option<Outboard>, StoreError> {
        let located = self.locate(id)?.ok_or(StoreError::NotFound(*id))?;
        if Pieces::new(located.size_bytes).count() == 1 {
            return Ok(None);
        }
        if let Some(outboard) = self.stored_outboard(id, &located) {
            return Ok(Some(outboard));
        }
        let path = self.outboard_path(id, &located.record);
        tracing::warn!(blob = %id, "an outboard is missing or damaged; rebuilding it");
        let outboard = self.compute_outboard(id, &located)?;
        if let Err(error) = fs::write(&path, outboard.encode()) {
            tracing::warn!(path = %path.display(), %error, "the outboard could not be written");
        }
        Ok(Some(outboard))
    }

    /// Like [`Self::read_outboard`], but marks the size as confirmed, because the blob is complete.
    pub fn stored_outboard(&self, id: &BlobId, located: &BlobLocation) -> Option<Outboard> {
        let mut outboard =
            self.read_outboard(id, FileRecord { size_bytes: located.size_bytes, ..located.record })?;
        outboard.confirm();
        Some(outboard)
    }

    /// Reads the outboard of a stored file. Returns `None` if it is missing or invalid.
    pub fn read_outboard(&self, id: &BlobId, record: FileRecord) -> Option<Outboard> {
        let stored = std::fs::read(self.outboard_path(id, &record)).ok()?;
        Outboard::decode(*id, &stored).ok().filter(|outboard| outboard.size_bytes() == record.size_bytes)
    }

    fn compute_outboard(&self, id: &BlobId, located: &BlobLocation) -> Result<Outboard, StoreError> {
        let _lease = self.open_located(located)?;
        let pieces = Pieces::new(located.size_bytes);
        let hash = |buffer: &mut [u8], index: u64| {
            let range = pieces.range(index);
            let bytes = &mut buffer[..(range.end - range.start) as usize];
            self.read_at(&located.file, bytes, range.start).map(|()| chaining_value(index, bytes))
        };
        let values = parallel_map(pieces.count(), self.hasher.threads, &self.hasher.buffers, &hash)
            .map_err(|_| StoreError::Damaged(*id))?;
        let mut builder = OutboardBuilder::new(located.size_bytes);
        values.into_iter().for_each(|(index, value)| builder.set(index, value));
        let outboard = builder.finish();
        if outboard.id() == *id { Ok(outboard) } else { Err(StoreError::Damaged(*id)) }
    }

    pub fn tree(&self, id: &BlobId) -> Result<Tree<Vec<u8>>, StoreError> {
        let bytes = self.read_table(id)?;
        if BlobId::of(&bytes) != *id {
            return Err(StoreError::Damaged(*id));
        }
        Tree::parse(bytes).map_err(|error| StoreError::Tree { tree: *id, error })
    }

    /// Reads the table of a tree. Checks the magic and the size first, because a huge sparse blob costs its
    /// sender nothing.
    fn read_table(&self, id: &BlobId) -> Result<Vec<u8>, StoreError> {
        let located = self.locate(id)?.ok_or(StoreError::NotFound(*id))?;
        let _lease = self.open_located(&located)?;
        let mut bytes = vec![0; located.size_bytes.min(4) as usize];
        self.read_at(&located.file, &mut bytes, located.offset_bytes)?;
        if !bytes.starts_with(b"VTR") {
            return Err(StoreError::Tree { tree: *id, error: TreeError::Magic });
        }
        if located.size_bytes > MAX_TABLE_BYTES {
            return Err(StoreError::Tree { tree: *id, error: TreeError::TooLarge(located.size_bytes) });
        }
        bytes.resize(located.size_bytes as usize, 0);
        self.read_at(&located.file, &mut bytes, located.offset_bytes)?;
        Ok(bytes)
    }

    /// Builds the index entry of a file. For a pack, this reads the list of its blobs.
    pub fn index_entry(&self, id: BlobId, record: FileRecord) -> Result<IndexEntry, StoreError> {
        let contents = match record.kind {
            FileKind::Loose => Vec::new(),
            FileKind::Pack => {
                let file = File::open(self.path(&id, &record)).ok();
                match file.and_then(|file| read_pack_index(&id, &file, record.size_bytes).ok()) {
                    Some(contents) => contents,
                    None => self.index.contents(&id)?,
                }
            }
        };
        Ok(IndexEntry { id, record, contents })
    }

    /// Moves a damaged file to `quarantine/`, and returns whether it existed. Does not update the index.
    pub fn quarantine(&self, id: &BlobId, record: &FileRecord) -> Result<bool, StoreError> {
        // Nothing would ever free the memory of a quarantined file.
        self.delete_from_memory(id)?;
        let path = self.path(id, record);
        let existed = match fs::rename(&path, self.volume(record).dir.quarantine_path(id)) {
            Ok(()) => true,
            Err(error) if error.kind() == ErrorKind::NotFound && !exists(&path)? => false,
            Err(error) => return Err(error).at(&path),
        };
        // Close after the rename, or a reader could put the file back into the cache.
        self.files.close(id);
        // A leftover outboard is harmless, because outboards are validated on each read.
        let _ = remove_file(&self.outboard_path(id, record));
        Ok(existed)
    }

    pub fn delete_unindexed(&self, volume: &Volume, id: &BlobId, kind: FileKind) -> Result<(), StoreError> {
        if self.index.file(id)?.is_some_and(|record| (record.volume, record.kind) == (volume.number, kind)) {
            return Ok(());
        }
        volume.space.remove(&volume.dir.file(id, kind))?;
        volume.space.remove(&volume.dir.outboard(id, kind))
    }

    /// Flushes all unflushed commits on a volume.
    pub fn flush_committed(&self, volume: &Volume) -> Result<(), StoreError> {
        let root = volume.dir.folder("");
        let disk = &volume.handles()?.disk;
        disk.flush().map_err(lost_write(&root))?;
        if disk.has_writeback_error() {
            return Err(StoreError::LostWrite { path: root, error: io::ErrorKind::Other.into() });
        }
        if !disk.reports_errors() {
            let files = self.index.files(None, usize::MAX)?;
            for (id, record) in files.iter().filter(|(_, record)| record.volume == volume.number) {
                let path = self.path(id, record);
                File::open(&path).at(&path)?.sync_all().map_err(lost_write(&path))?;
            }
        }
        Ok(())
    }

    /// Makes the next start rebuild the index, because it may no longer match the files.
    pub fn mark_stale(&self) {
        self.stale.store(true, Relaxed);
    }

    pub fn is_stale(&self) -> bool {
        self.stale.load(Relaxed)
    }

    /// Saves the LRU order, flushes the index and closes the cached files.
    pub fn close(&self) -> Result<(), StoreError> {
        let last_used: Vec<(BlobId, u64)> = self.files.last_use_times().into_iter().collect();
        self.index.touch(&last_used)?;
        // Earlier releases do not know this volume.
        if self.shared.volumes.memory().is_some() {
            self.index.remove_volume(MEMORY)?;
        }
        self.index.flush()?;
        self.files.clear();
        Ok(())
    }
}

impl Drop for Catalog {
    /// Releases the lock files, because transfers and threads may keep the volumes alive for a while.
    fn drop(&mut self) {
        self.shared.volumes.all().iter().for_each(|volume| volume.close());
    }
}
