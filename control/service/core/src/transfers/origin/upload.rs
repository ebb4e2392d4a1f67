//! Writes one blob to the origin. A large one goes to a bucket in parts.
//!
//! S3 allows at most 10,000 parts, so the part size depends on the blob size. S3 charges for the parts of
//! unfinished uploads, so a failed or cancelled upload is aborted at once. Running uploads are recorded in
//! the metadata database, and the next start aborts those that a crash left.

use std::collections::HashSet;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::aws::AmazonS3;
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _, WriteMultipart};
use parking_lot::Mutex;
use velo_object::BlobId;
use velo_origin_client::from_store_error;

use super::OriginError;
use crate::velod::{Velod, VelodError};

/// Metadata table that maps an upload id to its origin and object key.
const TABLE: &str = "uploads";
const MAX_PARTS: u64 = 10_000;
/// Minimum part size, and maximum size of a single-request upload.
const PART_BYTES: u64 = 8 << 20;
/// Maximum bytes of one blob in flight, unless a single part is larger.
const MAX_IN_FLIGHT_BYTES: u64 = 4 * PART_BYTES;

fn part_bytes(size_bytes: u64) -> u64 {
    size_bytes.div_ceil(MAX_PARTS).next_multiple_of(1 << 20).max(PART_BYTES)
}

/// Destination of an upload.
pub(super) struct Target<'a> {
    pub(super) store: &'a Arc<dyn ObjectStore>,
    /// The multipart client, if the origin is an S3 bucket.
    pub(super) bucket: Option<&'a Arc<AmazonS3>>,
    pub(super) path: Path,
    /// URL of the object, for messages.
    pub(super) url: String,
    /// URL of the origin.
    pub(super) base: &'a str,
}

/// A blob of the store, which is hashed while it is read.
struct VerifyingReader {
    blob: BlobId,
    file: Arc<std::fs::File>,
    offset: u64,
    position: u64,
    size: u64,
    hasher: blake3::Hasher,
}

impl VerifyingReader {
    /// Returns the next chunk, or `None` at the end. Fails at the end if the hash does not match.
    async fn next_chunk(&mut self, max_bytes: u64) -> Result<Option<Bytes>, OriginError> {
        if self.position == self.size {
            let hash_matches = self.hasher.finalize().as_bytes() == self.blob.as_bytes();
            return if hash_matches { Ok(None) } else { Err(OriginError::Mismatch(self.blob)) };
        }
        let len = max_bytes.min(self.size - self.position);
        let (file, mut hasher, at) =
            (Arc::clone(&self.file), self.hasher.clone(), self.offset + self.position);
        let read = velo_runtime::spawn_blocking(move || {
            let mut bytes = vec![0; usize::try_from(len).unwrap_or(0)];
            file.read_exact_at(&mut bytes, at)?;
            hasher.update(&bytes);
            Ok::<_, std::io::Error>((Bytes::from(bytes), hasher))
        });
        let read = read.await.map_err(std::io::Error::other).and_then(|read| read);
        let (bytes, hasher) = read.map_err(|error| OriginError::Io(self.blob, error))?;
        (self.hasher, self.position) = (hasher, self.position + len);
        Ok(Some(bytes))
    }
}

/// Ids of the uploads that this process has started.
#[derive(Debug, Default)]
pub(super) struct Uploads(Mutex<HashSet<String>>);

/// A running multipart upload, aborted on drop.
struct Upload {
    bucket: Arc<AmazonS3>,
    velod: Velod,
    path: Path,
    id: String,
    is_complete: bool,
}

impl Upload {
    async fn begin(
        uploads: &Uploads,
        velod: &Velod,
        target: &Target<'_>,
        bucket: &Arc<AmazonS3>,
    ) -> Result<Self, OriginError> {
        let failed = |error: object_store::Error| OriginError::Remote(from_store_error(&target.url, &error));
        let id = bucket.create_multipart(&target.path).await.map_err(failed)?;
        uploads.0.lock().insert(id.clone());
        let (bucket, velod, path) = (Arc::clone(bucket), velod.clone(), target.path.clone());
        let upload = Self { bucket, velod, path, id, is_complete: false };
        let location = format!("{}\n{}", target.base, target.path).into_bytes();
        upload.velod.metadata_put(TABLE, upload.id.as_bytes(), Some(location)).await?;
        Ok(upload)
    }

    /// Marks the upload as complete.
    async fn mark_complete(mut self) -> Result<(), VelodError> {
        self.is_complete = true;
        // If this fails, the next start sends a harmless abort.
        self.velod.metadata_put(TABLE, self.id.as_bytes(), None).await
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if self.is_complete || tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let (bucket, velod) = (Arc::clone(&self.bucket), self.velod.clone());
        let (path, id) = (std::mem::take(&mut self.path), std::mem::take(&mut self.id));
        velo_runtime::spawn(async move { abort(&bucket, &velod, &path, &id).await });
    }
}

/// Aborts an upload. The next start retries after a failure.
async fn abort(bucket: &AmazonS3, velod: &Velod, path: &Path, id: &str) {
    match bucket.abort_multipart(path, &id.to_owned()).await {
        Ok(()) | Err(object_store::Error::NotFound { .. }) => {
            let _ = velod.metadata_put(TABLE, id.as_bytes(), None).await;
        }
        Err(error) => tracing::warn!(%path, %error, "an upload to the origin could not be aborted"),
    }
}

impl Uploads {
    /// Aborts the uploads to this origin that an earlier run left unfinished.
    pub(super) async fn abort_stale(&self, velod: &Velod, base: &str, bucket: &AmazonS3) {
        for (id, location) in velod.metadata_scan(TABLE).await.unwrap_or_default() {
            let (id, location) = (String::from_utf8_lossy(&id), String::from_utf8_lossy(&location));
            let path =
                location.split_once('\n').filter(|(origin_url, _)| *origin_url == base).map(|(_, path)| path);
            let path = path.and_then(|path| Path::parse(path).ok());
            if let Some(path) = path.filter(|_| !self.0.lock().contains(&*id)) {
                tracing::info!(%path, "aborting an unfinished upload to the origin");
                abort(bucket, velod, &path, &id).await;
            }
        }
    }

    /// Uploads a blob from a range of a file.
    pub(super) async fn write(
        &self,
        velod: &Velod,
        target: &Target<'_>,
        (blob, file, offset, size): (BlobId, OwnedFd, u64, u64),
    ) -> Result<(), OriginError> {
        let failed = |error: object_store::Error| OriginError::Remote(from_store_error(&target.url, &error));
        let hasher = blake3::Hasher::new();
        let mut content =
            VerifyingReader { blob, file: Arc::new(file.into()), offset, position: 0, size, hasher };
        if size <= PART_BYTES {
            let bytes = content.next_chunk(PART_BYTES).await?.unwrap_or_default();
            if !bytes.is_empty() {
                content.next_chunk(PART_BYTES).await?;
            }
            return target.store.put(&target.path, bytes.into()).await.map(drop).map_err(failed);
        }
        let Some(bucket) = target.bucket else {
            let parts = target.store.put_multipart(&target.path).await.map_err(failed)?;
            // Other clouds take as many parts as S3, or more.
            let size = part_bytes(size);
            let mut parts = WriteMultipart::new_with_chunk_size(parts, size as usize);
            let concurrency = (MAX_IN_FLIGHT_BYTES / size).max(1) as usize;
            let sent = async {
                while let Some(bytes) = content.next_chunk(size).await? {
                    parts.wait_for_capacity(concurrency).await.map_err(failed)?;
                    parts.put(bytes);
                }
                Ok(())
            };
            return match sent.await {
                Ok(()) => parts.finish().await.map(drop).map_err(failed),
                Err(error) => {
                    let _ = parts.abort().await;
                    Err(error)
                }
            };
        };
        let upload = Upload::begin(self, velod, target, bucket).await?;
        let size = part_bytes(size);
        let parts = futures_util::stream::try_unfold(content, |mut content| async move {
            Ok::<_, OriginError>(content.next_chunk(size).await?.map(|bytes| (bytes, content)))
        });
        let (id, concurrency) = (&upload.id, (MAX_IN_FLIGHT_BYTES / size).max(1) as usize);
        let sent = parts.enumerate().map(|(number, bytes)| async move {
            bucket.put_part(&target.path, id, number, bytes?.into()).await.map_err(failed)
        });
        let sent: Vec<PartId> = sent.buffered(concurrency).try_collect().await?;
        bucket.complete_multipart(&target.path, id, sent).await.map_err(failed)?;
        Ok(upload.mark_complete().await?)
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
