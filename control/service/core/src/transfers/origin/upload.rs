//! Writes one blob to the origin. A large one goes to a bucket in parts.
//!
//! S3 allows at most 10,000 parts, so the part size depends on the blob size. S3 charges for the parts of
//! unfinished uploads, so a failed or cancelled upload is aborted at once. Running uploads are recorded in
//! the metadata database, and the next start aborts those that a crash left.

use std::collections::HashSet;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use velo_object::BlobId;
use velo_origin_client::{Multipart, RemoteError, Storage};
use velo_runtime::host;

use super::OriginError;
use crate::velod::Velod;

/// Metadata table that maps an upload id to its origin and object key.
const TABLE: &str = "uploads";
const MAX_PARTS: u64 = 10_000;
/// Minimum part size, and maximum size of a single-request upload.
const PART_BYTES: u64 = 8 << 20;
/// The number of parts of that size that all uploads of a small host have in memory.
pub(super) const CONCURRENT_PARTS: usize = 24;

/// Returns the number of parts that fit the memory.
fn max_parts() -> usize {
    host::Budget::Upstream.count(host::scaled(CONCURRENT_PARTS), PART_BYTES)
}

fn part_bytes(size_bytes: u64) -> u64 {
    size_bytes.div_ceil(MAX_PARTS).next_multiple_of(1 << 20).max(PART_BYTES)
}

/// The buffers of sent parts. Reusing them saves the kernel from clearing new pages.
type SpareBuffers = Mutex<Vec<Vec<u8>>>;

/// The content of one request.
struct Part {
    bytes: Vec<u8>,
    spare: Arc<SpareBuffers>,
}

impl AsRef<[u8]> for Part {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        // Larger ones would exceed the budget when small parts take them.
        if self.bytes.len() as u64 <= PART_BYTES {
            self.spare.lock().push(std::mem::take(&mut self.bytes));
        }
    }
}

/// A blob of the store, which is hashed while it is read.
struct VerifyingReader {
    blob: BlobId,
    file: Arc<std::fs::File>,
    offset: u64,
    position: u64,
    size: u64,
    hasher: blake3::Hasher,
    spare: Arc<SpareBuffers>,
}

impl VerifyingReader {
    /// Returns the next chunk, or `None` at the end. Fails at the end if the hash does not match.
    async fn next_chunk(&mut self, max_bytes: u64) -> Result<Option<Bytes>, OriginError> {
        if self.position == self.size {
            let hash_matches = self.hasher.finalize().as_bytes() == self.blob.as_bytes();
            return if hash_matches { Ok(None) } else { Err(OriginError::Mismatch(self.blob)) };
        }
        let len = max_bytes.min(self.size - self.position);
        let file = Arc::clone(&self.file);
        let mut hasher = self.hasher.clone();
        let at = self.offset + self.position;
        let spare = Arc::clone(&self.spare);
        let read = velo_runtime::spawn_blocking(move || {
            let mut bytes = spare.lock().pop().unwrap_or_default();
            bytes.resize(usize::try_from(len).unwrap_or(0), 0);
            file.read_exact_at(&mut bytes, at)?;
            hasher.update(&bytes);
            Ok::<_, std::io::Error>((Bytes::from_owner(Part { bytes, spare }), hasher))
        });
        let read = read.await.map_err(std::io::Error::other).and_then(|read| read);
        let (bytes, hasher) = read.map_err(|error| OriginError::Io(self.blob, error))?;
        (self.hasher, self.position) = (hasher, self.position + len);
        Ok(Some(bytes))
    }
}

/// The uploads of this process.
#[derive(Debug)]
pub(super) struct Uploads {
    storage: Arc<Storage>,
    /// The URL of the origin.
    base: String,
    /// The ids of the running ones.
    started: Arc<Mutex<HashSet<String>>>,
    /// One permit for each [`PART_BYTES`] in memory.
    memory: Arc<Semaphore>,
    /// They are freed when the last upload ends.
    spare: Mutex<Weak<SpareBuffers>>,
}

/// The record of a multipart upload that costs money. Unless it is complete, dropping it aborts the upload.
struct Unfinished {
    storage: Arc<Storage>,
    started: Arc<Mutex<HashSet<String>>>,
    velod: Velod,
    full_key: String,
    id: String,
    is_complete: bool,
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        self.started.lock().remove(&self.id);
        if self.is_complete || tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let storage = Arc::clone(&self.storage);
        let velod = self.velod.clone();
        let [full_key, id] = [&mut self.full_key, &mut self.id].map(std::mem::take);
        velo_runtime::spawn(async move { abort(&storage, &velod, &full_key, &id).await });
    }
}

/// Aborts an upload. The next start retries after a failure.
async fn abort(storage: &Storage, velod: &Velod, full_key: &str, id: &str) {
    match storage.abort(full_key, id).await {
        Ok(()) => drop(velod.metadata_put(TABLE, id.as_bytes(), None).await),
        Err(error) => tracing::warn!(%error, "an upload to the origin could not be aborted"),
    }
}

impl Uploads {
    pub(super) fn new(storage: Arc<Storage>, base: String) -> Self {
        Self {
            storage,
            base,
            started: Arc::default(),
            spare: Mutex::default(),
            memory: Arc::new(Semaphore::new(max_parts())),
        }
    }

    /// Aborts the uploads to this origin that an earlier run left unfinished.
    pub(super) async fn abort_stale(&self, velod: &Velod) {
        for (id, location) in velod.metadata_scan(TABLE).await.unwrap_or_default() {
            let id = String::from_utf8_lossy(&id);
            if let Some((base, key)) = String::from_utf8_lossy(&location).split_once('\n')
                && base == self.base
                && !self.started.lock().contains(&*id)
            {
                tracing::info!(key, "aborting an unfinished upload to the origin");
                abort(&self.storage, velod, key, &id).await;
            }
        }
    }

    /// Uploads a blob, and returns its size.
    pub(super) async fn write(
        &self,
        velod: &Velod,
        key: &str,
        blob: BlobId,
        done_bytes: &AtomicU64,
    ) -> Result<u64, OriginError> {
        let (file, offset, size, complete) = velod.open(blob, false).await?;
        if !complete {
            return Err(OriginError::Incomplete(blob));
        }
        let mut content = VerifyingReader {
            blob,
            file: Arc::new(file.into()),
            offset,
            position: 0,
            size,
            hasher: blake3::Hasher::new(),
            spare: self.spare_buffers(),
        };
        if size <= PART_BYTES {
            let _memory = self.memory.acquire().await;
            let bytes = content.next_chunk(PART_BYTES).await?.unwrap_or_default();
            content.next_chunk(PART_BYTES).await?;
            self.storage.put(key, bytes).await?;
            done_bytes.fetch_add(size, Ordering::Relaxed);
            return Ok(size);
        }
        let upload = self.storage.begin(key).await?;
        let unfinished =
            if upload.id.is_empty() { None } else { Some(self.record(velod, key, &upload.id).await?) };
        let receipts = self.write_parts(&upload, content, done_bytes).await?;
        match self.storage.complete(&upload, &receipts).await {
            // The response to an earlier attempt was lost.
            Err(RemoteError::NotFound(_)) if self.storage.remote(key).size().await? == Some(size) => {}
            result => result?,
        }
        if let Some(mut unfinished) = unfinished {
            unfinished.is_complete = true;
            velod.metadata_put(TABLE, upload.id.as_bytes(), None).await?;
        }
        Ok(size)
    }

    fn spare_buffers(&self) -> Arc<SpareBuffers> {
        let mut shared = self.spare.lock();
        let spare = shared.upgrade().unwrap_or_default();
        *shared = Arc::downgrade(&spare);
        spare
    }

    async fn record(&self, velod: &Velod, key: &str, id: &str) -> Result<Unfinished, OriginError> {
        self.started.lock().insert(id.to_owned());
        let unfinished = Unfinished {
            storage: Arc::clone(&self.storage),
            started: Arc::clone(&self.started),
            velod: velod.clone(),
            full_key: self.storage.full_key(key),
            id: id.to_owned(),
            is_complete: false,
        };
        velod
            .metadata_put(
                TABLE,
                id.as_bytes(),
                Some(format!("{}\n{}", self.base, unfinished.full_key).into()),
            )
            .await?;
        Ok(unfinished)
    }

    /// Returns the receipts of the parts, in order.
    async fn write_parts(
        &self,
        upload: &Multipart,
        content: VerifyingReader,
        done_bytes: &AtomicU64,
    ) -> Result<Vec<String>, OriginError> {
        let size = part_bytes(content.size);
        let permits = size.div_ceil(PART_BYTES).min(max_parts() as u64) as u32;
        let parts = futures_util::stream::try_unfold(content, |mut content| async move {
            let memory = Arc::clone(&self.memory)
                .acquire_many_owned(if content.position < content.size { permits } else { 0 })
                .await;
            Ok::<_, OriginError>(content.next_chunk(size).await?.map(|bytes| ((bytes, memory), content)))
        });
        let sent = parts.enumerate().map(|(index, part)| async move {
            let (bytes, _memory) = part?;
            let len = bytes.len() as u64;
            let receipt = self.storage.put_part(upload, index, bytes).await?;
            done_bytes.fetch_add(len, Ordering::Relaxed);
            Ok::<_, OriginError>((index, receipt))
        });
        let concurrency = if self.storage.needs_parts_in_order() { 1 } else { usize::MAX };
        let mut receipts: Vec<(usize, String)> =
            sent.buffer_unordered(concurrency).boxed().try_collect().await?;
        receipts.sort_unstable();
        Ok(receipts.into_iter().map(|(_, receipt)| receipt).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_stay_within_s3_limits() {
        for size in [PART_BYTES + 1, 48 << 30, 100 << 30, 5 << 40] {
            let part = part_bytes(size);
            assert!(size.div_ceil(part) <= MAX_PARTS && part >= PART_BYTES, "{size}");
            assert!(part <= 5 << 30 && part.is_multiple_of(1 << 20), "{size}");
        }
        assert_eq!(part_bytes(48 << 30), PART_BYTES);
    }
}
