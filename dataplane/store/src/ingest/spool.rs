//! The temporary files of puts.

use std::fs::{File, OpenOptions};
use std::io::Read;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use rustix::fs::CWD;
use velo_files::link_open_file;
use velo_object::{BlobId, OutboardBuilder, PIECE_BYTES, PageBuffer, chaining_value};

use crate::StoreError;
use crate::allocator::Allocator;
use crate::hashing::Hasher;
use crate::hashing::pass::BlobHash;
use crate::ingest::stream::map_pieces;
use crate::shared::Shared;
use crate::volumes::reservation::Reservation;
use crate::volumes::volume::Volume;

/// Provides names, space and buffers for temporary files.
#[derive(Debug)]
pub(crate) struct Spooler {
    next_put: AtomicU64,
    pub(super) shared: Arc<Shared>,
    pub(super) hasher: Arc<Hasher>,
    pub(super) allocator: Arc<Allocator>,
}

impl Spooler {
    pub fn new(shared: &Arc<Shared>, hasher: &Arc<Hasher>, allocator: &Arc<Allocator>) -> Arc<Self> {
        Arc::new(Self {
            next_put: AtomicU64::new(0),
            shared: shared.clone(),
            hasher: hasher.clone(),
            allocator: allocator.clone(),
        })
    }

    fn next_put(&self) -> u64 {
        self.next_put.fetch_add(1, Relaxed)
    }
}

/// A temporary file in `staging/`. Dropping it deletes the file.
#[derive(Debug)]
pub(crate) struct TempFile(Option<PathBuf>, Arc<Volume>);

impl TempFile {
    /// Creates an empty file.
    pub fn create(spooler: &Spooler, volume: &Arc<Volume>) -> Result<(Self, File), StoreError> {
        let path = volume.dir.put_path(spooler.next_put());
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)
            .map_err(|error| spooler.shared.volumes.write_error(Some(volume), error, &path, 0))?;
        Ok((Self(Some(path), volume.clone()), file))
    }

    /// Hard-links a read-only file. The file must belong to this user, be on the file system of a volume that
    /// accepts content, and have had no failed flush.
    pub fn link(spooler: &Spooler, file: &File) -> Option<Self> {
        let metadata = file.metadata().ok()?;
        let is_owned = metadata.uid() == rustix::process::geteuid().as_raw();
        let is_read_only = metadata.is_file() && metadata.mode() & 0o7777 == 0o444;
        if !is_read_only || !is_owned {
            return None;
        }
        spooler.shared.volumes.accepting().find_map(|volume| {
            let path = volume.dir.put_path(spooler.next_put());
            let linked = !volume.handles().ok()?.disk.has_failed_link(&metadata)
                && link_open_file(file, CWD, &path).is_ok();
            linked.then(|| Self(Some(path), volume.clone()))
        })
    }

    pub fn volume(&self) -> &Arc<Volume> {
        &self.1
    }

    /// Converts an error of a write to this file.
    pub fn write_error(&self, spooler: &Spooler, error: std::io::Error, needed_bytes: u64) -> StoreError {
        spooler.shared.volumes.write_error(Some(&self.1), error, self.path(), needed_bytes)
    }

    pub fn path(&self) -> &Path {
        self.0.as_deref().unwrap_or(Path::new(""))
    }

    /// Returns the path and cancels the deletion.
    pub fn keep(mut self) -> PathBuf {
        self.0.take().unwrap_or_default()
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        if let Some(path) = &self.0 {
            self.1.discard(path);
        }
    }
}

/// An append-only temporary file that is hashed as it grows, for packs and streams.
#[derive(Debug)]
pub(crate) struct Spool {
    temp_file: TempFile,
    file: File,
    reservation: Reservation,
    buffer: PageBuffer,
    filled: usize,
    values: Vec<[u8; 32]>,
    /// Whether the last piece was skipped as a hole, so that the file must still be extended.
    ends_in_hole: bool,
}

/// A complete, hashed blob in a temporary file.
#[derive(Debug)]
pub(crate) struct SpooledBlob {
    pub temp_file: TempFile,
    /// The descriptor that wrote the file. `None` for a hard link.
    pub file: Option<Arc<File>>,
    pub hashed: BlobHash,
    pub size_bytes: u64,
    pub reservation: Reservation,
}

impl Spool {
    /// `expected_bytes` only affects the choice of the volume.
    pub fn new(spooler: &Spooler, expected_bytes: u64) -> Result<Self, StoreError> {
        let create =
            |reservation: Reservation| Ok((TempFile::create(spooler, &reservation.volume)?, reservation));
        let ((temp_file, file), reservation) = spooler.allocator.allocate(expected_bytes, 0, create)?;
        Ok(Self {
            temp_file,
            file,
            reservation,
            buffer: spooler.hasher.buffers.take(),
            filled: 0,
            values: Vec::new(),
            ends_in_hole: false,
        })
    }

    /// Spools a whole stream. Reading, hashing and writing overlap.
    pub fn from_stream(
        spooler: &Spooler,
        reader: &mut (dyn Read + Send),
        expected_bytes: u64,
    ) -> Result<Self, StoreError> {
        let mut spool = Self::new(spooler, expected_bytes)?;
        // The kernel would serialise the writes too, but by spinning.
        let write_lock = Mutex::new(());
        let (values, last, last_len) = map_pieces(reader, &spooler.hasher, &|index, bytes| {
            let value = chaining_value(index, bytes);
            let _exclusive = write_lock.lock();
            spool.write_unless_zero(spooler, index, bytes).map(|_| value)
        })?;
        spooler.hasher.buffers.put(std::mem::replace(&mut spool.buffer, last));
        Ok(Self { values, filled: last_len, ..spool })
    }

    pub fn append(&mut self, spooler: &Spooler, mut bytes: &[u8]) -> Result<(), StoreError> {
        while !bytes.is_empty() {
            if self.filled == self.buffer.len() {
                self.write_piece(spooler)?;
            }
            let copy_len = bytes.len().min(self.buffer.len() - self.filled);
            self.buffer[self.filled..self.filled + copy_len].copy_from_slice(&bytes[..copy_len]);
            self.filled += copy_len;
            bytes = &bytes[copy_len..];
        }
        Ok(())
    }

    pub fn finish(mut self, spooler: &Spooler) -> Result<SpooledBlob, StoreError> {
        let size_bytes = self.values.len() as u64 * PIECE_BYTES + self.filled as u64;
        let hashed = if size_bytes <= PIECE_BYTES {
            let id = BlobId::of(&self.buffer[..self.filled]);
            self.write_piece(spooler)?;
            BlobHash { id, outboard: None }
        } else {
            self.write_piece(spooler)?;
            let mut builder = OutboardBuilder::new(size_bytes);
            self.values.iter().enumerate().for_each(|(index, value)| builder.set(index as u64, *value));
            let outboard = builder.finish();
            BlobHash { id: outboard.id(), outboard: Some(outboard) }
        };
        if self.ends_in_hole {
            self.file.set_len(size_bytes).map_err(|error| self.temp_file.write_error(spooler, error, 0))?;
        }
        spooler.hasher.buffers.put(self.buffer);
        let file = Some(Arc::new(self.file));
        Ok(SpooledBlob { temp_file: self.temp_file, file, hashed, size_bytes, reservation: self.reservation })
    }

    fn write_piece(&mut self, spooler: &Spooler) -> Result<(), StoreError> {
        let bytes = &self.buffer[..self.filled];
        let index = self.values.len() as u64;
        if bytes.is_empty() {
            return Ok(());
        }
        self.ends_in_hole = !self.write_unless_zero(spooler, index, bytes)?;
        // Advance only after success, so that a retry writes the same piece.
        self.values.push(chaining_value(index, bytes));
        self.filled = 0;
        Ok(())
    }

    /// Returns false for a piece of zeros, which stays a hole.
    fn write_unless_zero(&self, spooler: &Spooler, index: u64, bytes: &[u8]) -> Result<bool, StoreError> {
        if velo_simd::is_zero(bytes) {
            return Ok(false);
        }
        self.reservation.merge(spooler.allocator.reserve(self.temp_file.volume(), bytes.len() as u64)?);
        self.file
            .write_all_at(bytes, index * PIECE_BYTES)
            .map_err(|error| self.temp_file.write_error(spooler, error, bytes.len() as u64))?;
        self.reservation.record_written(bytes.len() as u64);
        Ok(true)
    }
}
