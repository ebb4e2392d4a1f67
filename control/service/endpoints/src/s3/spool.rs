//! Writes a stream to a temporary file and hashes it on a blocking thread, while the next bytes arrive.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use velo_http_server::incoming::write_error;

use super::checksum::{Algorithm, Hasher};
use super::error::S3Error;

/// Bytes that are buffered before a write to disk.
const BUFFER_BYTES: usize = 1 << 20;

/// A sequential writer with at most one write in flight.
pub(super) struct Spool {
    file: Arc<File>,
    offset: u64,
    buffer: Vec<u8>,
    /// The write in flight, which returns the hashers.
    pending: BoxFuture<'static, io::Result<BTreeMap<Algorithm, Hasher>>>,
}

impl Spool {
    pub(super) fn new(file: &Arc<File>, offset: u64, algorithms: impl Iterator<Item = Algorithm>) -> Self {
        let hashers = algorithms.map(|algorithm| (algorithm, algorithm.hasher())).collect();
        Self {
            file: Arc::clone(file),
            offset,
            buffer: Vec::new(),
            pending: std::future::ready(Ok(hashers)).boxed(),
        }
    }

    /// Appends bytes. The spool must not be used after an error.
    pub(super) async fn write(&mut self, bytes: &[u8]) -> Result<(), S3Error> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= BUFFER_BYTES {
            self.flush().await?;
            self.buffer.reserve(BUFFER_BYTES + bytes.len());
        }
        Ok(())
    }

    /// Waits for all writes, and returns the digests.
    pub(super) async fn finish(mut self) -> Result<BTreeMap<Algorithm, Vec<u8>>, S3Error> {
        self.flush().await?;
        let hashers = self.pending.await.map_err(write_error)?;
        Ok(hashers.into_iter().map(|(algorithm, hasher)| (algorithm, hasher.finish())).collect())
    }

    async fn flush(&mut self) -> Result<(), S3Error> {
        let mut hashers = (&mut self.pending).await.map_err(write_error)?;
        let file = Arc::clone(&self.file);
        let offset = self.offset;
        let bytes = std::mem::take(&mut self.buffer);
        self.offset += bytes.len() as u64;
        let task = velo_runtime::spawn_blocking(move || {
            hashers.values_mut().for_each(|hasher| hasher.update(&bytes));
            file.write_all_at(&bytes, offset).map(|()| hashers)
        });
        self.pending = async { task.await? }.boxed();
        Ok(())
    }
}
