//! Assembles thin packs in memory files, for the few readers that need a whole pack behind one descriptor.

use std::collections::VecDeque;
use std::fs::File;
use std::io::Write as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, SealFlags};
use velo_object::{BlobId, PIECE_BYTES, Pieces};

use crate::StoreError;
use crate::catalog::{BlobLocation, Catalog};
use crate::error::At as _;

const MAX_FILES: usize = 2;
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
const NAME: &str = "a memory file";

/// The recently assembled files, oldest first. Readers often open a blob repeatedly, and compare the inodes.
#[derive(Debug, Default)]
pub(crate) struct AssembledFiles(Mutex<VecDeque<(BlobId, Arc<File>, Instant)>>);

impl AssembledFiles {
    /// Returns a sealed file with the verified bytes of a blob.
    pub fn get(
        &self,
        catalog: &Catalog,
        id: &BlobId,
        located: &BlobLocation,
    ) -> Result<Arc<File>, StoreError> {
        let mut files = self.0.lock();
        let file = match files.iter().position(|(other, ..)| other == id).and_then(|at| files.remove(at)) {
            Some((_, file, _)) => file,
            None => Arc::new(assemble(catalog, id, located)?),
        };
        if files.len() == MAX_FILES {
            files.pop_front();
        }
        files.push_back((*id, file.clone(), Instant::now()));
        Ok(file)
    }

    pub fn close_idle(&self) {
        if let Some(mut files) = self.0.try_lock() {
            files.retain(|(.., used_at)| used_at.elapsed() < IDLE_TIMEOUT);
        }
    }
}

fn assemble(catalog: &Catalog, id: &BlobId, located: &BlobLocation) -> Result<File, StoreError> {
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let mut file = File::from(rustix::fs::memfd_create("velo-pack", flags).at(NAME)?);
    let pieces = Pieces::new(located.size_bytes);
    let mut hasher = blake3::Hasher::new();
    let mut buffer = vec![0; PIECE_BYTES as usize];
    for index in 0..pieces.count() {
        let piece = &mut buffer[..pieces.len(index) as usize];
        catalog.read_at(&located.file, piece, located.offset_bytes + pieces.range(index).start)?;
        hasher.update(piece);
        file.write_all(piece).at(NAME)?;
    }
    if hasher.finalize().as_bytes() != id.as_bytes() {
        return Err(StoreError::Damaged(*id));
    }
    rustix::fs::fcntl_add_seals(&file, SealFlags::WRITE | SealFlags::SHRINK | SealFlags::GROW).at(NAME)?;
    Ok(file)
}
