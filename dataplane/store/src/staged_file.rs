//! The unit of a commit: a finished file of a put or a transfer.

use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;

use velo_files::mapped::MappedFile;
use velo_object::{BlobId, PackEntry};

use crate::StoreError;
use crate::dir::FileKind;
use crate::error::At as _;
use crate::flush::lost_write;
use crate::volumes::volume::Volume;

/// A complete, verified file in `staging/`.
#[derive(Debug)]
pub(crate) struct StagedFile {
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
    /// Whether the transfer was resumed from an earlier process, whose data may have changed since.
    pub resumed: bool,
    pub memory: InMemory,
}

/// The part that the memory tier has in a commit.
#[derive(Debug)]
pub(crate) enum InMemory {
    No,
    /// A transfer has received the blob into this file of the memory volume. It is the staged file itself, or
    /// becomes a copy of that.
    Received(PathBuf, Arc<MappedFile>),
    /// The blob is stored there, and the staged file takes it to a disk.
    Stored,
}

impl StagedFile {
    /// Flushes the file and its outboard.
    pub fn flush(&self) -> Result<(), StoreError> {
        match &self.file {
            Some(file) => file.sync_all().map_err(lost_write(&self.path)),
            None => self.volume.handles()?.disk.flush_link(&self.path),
        }?;
        if self.outboard.is_some() {
            let path = self.volume.dir.outboard(&self.id, self.kind);
            File::open(&path).at(&path)?.sync_all().map_err(lost_write(&path))?;
        }
        Ok(())
    }
}
