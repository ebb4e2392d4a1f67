//! A temporary file that holds a download until its size is known or its digest is verified.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use velo_proto::mirror::Arrived;

/// Bytes that must arrive before any can be read. So the failure of a small file always gets an error
/// response with its reason, and not a truncated body.
const MIN_READABLE_BYTES: u64 = 64 << 10;

/// A growing file with one writer.
#[derive(Debug)]
pub(super) struct Spool {
    /// Its file offset stays 0.
    pub(super) file: Arc<File>,
    written_bytes: AtomicU64,
    /// The size of the complete file, as its server reports it.
    pub(super) file_bytes: OnceLock<u64>,
}

/// Reads a range of a file without blocking the runtime.
pub(super) async fn read_range(file: Arc<File>, range: Range<u64>) -> io::Result<Vec<u8>> {
    let read = move || {
        let mut bytes = vec![0; range.end.saturating_sub(range.start) as usize];
        file.read_exact_at(&mut bytes, range.start).map(|()| bytes)
    };
    tokio::task::spawn_blocking(read).await?
}

impl Spool {
    pub(super) fn new(dir: &Path) -> io::Result<Arc<Self>> {
        let file = Arc::new(tempfile::tempfile_in(dir)?);
        Ok(Arc::new(Self { file, written_bytes: AtomicU64::new(0), file_bytes: OnceLock::new() }))
    }

    pub(super) fn size_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Acquire)
    }

    pub(super) async fn append(&self, chunk: Bytes) -> io::Result<()> {
        let (file, offset, length) = (Arc::clone(&self.file), self.size_bytes(), chunk.len() as u64);
        tokio::task::spawn_blocking(move || file.write_all_at(&chunk, offset)).await??;
        self.written_bytes.store(offset + length, Ordering::Release);
        Ok(())
    }

    /// Reads available bytes. The newest byte is withheld, because it may be the last of the file.
    pub(super) async fn read(&self, offset: u64, max_bytes: u64) -> Arrived {
        let written_bytes = self.size_bytes();
        if written_bytes < MIN_READABLE_BYTES {
            return Arrived::default();
        }
        let range = offset..offset.saturating_add(max_bytes).min(written_bytes - 1);
        let bytes = read_range(Arc::clone(&self.file), range).await.unwrap_or_default();
        Arrived { file_bytes: self.file_bytes.get().copied(), bytes }
    }
}
