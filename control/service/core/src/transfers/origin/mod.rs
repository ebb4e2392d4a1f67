//! The origin (L4): an S3 bucket, a folder, or an HTTP server. Content is stored under its own hash, so
//! everything that is read is checked.
//!
//! Layout, version 1: `velo-1/<first 2 hex>/<64 hex>`, each the plain bytes of one blob (files, packs and
//! tree tables alike). The table of a tree is written after everything that it names, so an interrupted
//! upload leaves no table.
//!
//! The objects of backups have the same form in another [`Space`], because they are deleted when their versions end.

mod download;
mod folder;
mod presence;
mod split;
mod upload;

use std::collections::HashMap;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore};
use velo_object::{BlobId, ObjectId, ObjectKind, Tree};
use velo_origin_client::{
    ObjectStores, Remote, RemoteError, STALL_TIMEOUT, Storage, redact_url, with_retries,
};
use velo_pacing::Backoff;
use velo_runtime::bounded::BoundedCache;
use velo_runtime::{boxed, host};

pub use self::folder::Folder;
pub use self::presence::may_be_table;
pub use self::split::SplitPack;
use self::upload::Uploads;
use crate::velod::{Velod, VelodError};

/// Concurrent blob transfers for one caller.
const CONCURRENT_BLOBS: usize = 4;
/// Concurrent reads for all callers.
const MAX_READS: usize = 8;
/// Initial backoff after a failed read of a blob. It doubles with each failure.
const MIN_BACKOFF: Duration = Duration::from_secs(5);
const MAX_BACKOFF: Duration = Duration::from_mins(5);
/// Maximum number of blobs with a recorded backoff.
const MAX_BACKOFFS: usize = 4096;
/// Maximum size of a tree table that is read into memory.
pub const MAX_TABLE_BYTES: u64 = 1 << 30;

/// Failure of an origin operation.
#[derive(Debug, thiserror::Error)]
pub enum OriginError {
    /// The request to the origin failed.
    #[error("the origin: {0}")]
    Remote(#[from] RemoteError),
    /// The origin is read-only.
    #[error(
        "the origin {} is read over HTTP, and nothing can be stored there: set `origin.url` to s3://… or file:///…", redact_url(.0)
    )]
    ReadOnly(String),
    /// velod failed.
    #[error(transparent)]
    Velod(#[from] VelodError),
    /// The blob is incomplete on this node.
    #[error("{0} is not complete on this node: get it first")]
    Incomplete(BlobId),
    /// The stored blob does not match its id.
    #[error("{0} in the store does not match its hash: run `velo verify`")]
    Mismatch(BlobId),
    /// The blob is not a valid tree table.
    #[error("{id} is not a tree: {reason}")]
    Tree {
        /// The blob.
        id: BlobId,
        /// The parse error.
        reason: String,
    },
    /// The origin lacks the blob.
    #[error("the origin has no {0}")]
    Absent(BlobId),
    /// A file failed.
    #[error("cannot transfer {0}: {1}")]
    Io(BlobId, std::io::Error),
}

impl From<OriginError> for velo_object::Failure {
    fn from(error: OriginError) -> Self {
        use velo_object::FailureCode as Code;
        let code = match &error {
            OriginError::Remote(error) => error.failure_code(),
            OriginError::Velod(error) => error.failure_code(),
            OriginError::ReadOnly(_) => Code::Unconfigured,
            OriginError::Incomplete(_) | OriginError::Absent(_) => Code::NotFound,
            OriginError::Mismatch(_) | OriginError::Tree { .. } => Code::Mismatch,
            OriginError::Io(..) => Code::Other,
        };
        Self::new(code, error)
    }
}

/// Totals of a transfer from or to the origin.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TransferTotals {
    /// Number of transferred blobs.
    pub blobs: u64,
    /// The size in bytes.
    pub bytes: u64,
    /// Number of blobs that the destination already had.
    pub present: u64,
}

/// Result of reading several blobs.
#[derive(Debug, Default)]
pub struct FetchResult {
    /// Totals of the successful reads.
    pub totals: TransferTotals,
    /// The failed reads.
    pub failed: Vec<(BlobId, OriginError)>,
    /// Total duration.
    pub elapsed: Duration,
    /// Bytes received, including those of failed reads.
    pub read_bytes: u64,
}

/// A read that concurrent requests for one blob share.
#[derive(Debug, Default)]
struct SharedRead {
    size: OnceCell<u64>,
    read_bytes: Arc<AtomicU64>,
}

type SharedReads = Mutex<HashMap<BlobId, Arc<SharedRead>>>;

/// Guard of one user of a [`SharedRead`]. The last guard removes the read.
struct SharedReadGuard<'a> {
    shared_reads: &'a SharedReads,
    blob: BlobId,
    shared_read: Arc<SharedRead>,
}

impl<'a> SharedReadGuard<'a> {
    fn new(shared_reads: &'a SharedReads, blob: BlobId) -> Self {
        let shared_read = Arc::clone(shared_reads.lock().entry(blob).or_default());
        Self { shared_reads, blob, shared_read }
    }
}

impl Drop for SharedReadGuard<'_> {
    fn drop(&mut self) {
        let mut shared_reads = self.shared_reads.lock();
        // Release the reference under the lock, so that exactly one of several concurrent drops is the last.
        self.shared_read = Arc::default();
        if shared_reads.get(&self.blob).is_some_and(|shared_read| Arc::strong_count(shared_read) == 1) {
            shared_reads.remove(&self.blob);
        }
    }
}

/// Backoff of a blob whose read failed recently.
#[derive(Debug, Clone, Copy)]
struct BlobBackoff {
    until: Instant,
    backoff: Backoff,
}

/// A place for blobs in the origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Space {
    /// The objects of `velo put --origin`. Nothing records who needs them, so only a purge deletes them.
    Permanent,
    /// The objects that the manifests of backups list.
    Backup,
}

impl Space {
    /// Both spaces.
    pub const ALL: [Self; 2] = [Self::Permanent, Self::Backup];

    /// Returns the beginning of its keys.
    pub fn prefix(self) -> &'static str {
        match self {
            Self::Permanent => "velo-1/",
            Self::Backup => "velo-backup-1/objects/",
        }
    }

    /// Returns the key of a blob.
    pub fn key(self, blob: &BlobId) -> String {
        let digits = blob.to_hex();
        format!("{}{}/{digits}", self.prefix(), &digits[..2])
    }
}

/// Client of the configured origin.
#[derive(Debug)]
pub struct Origin {
    /// The URL, including secrets.
    base: String,
    /// The redacted URL.
    url: String,
    /// The client for its objects.
    pub storage: Arc<Storage>,
    /// Whether the last blob was found in [`Space::Backup`], which is then asked first.
    prefers_backup: AtomicBool,
    shared_reads: SharedReads,
    backoffs: Mutex<BoundedCache<BlobId, BlobBackoff, MAX_BACKOFFS>>,
    read_permits: Semaphore,
    uploads: Uploads,
}

impl Origin {
    /// Creates the client without sending a request.
    ///
    /// # Errors
    /// [`OriginError::Remote`] if the URL is invalid.
    pub fn open(url: &str, stores: &ObjectStores) -> Result<Self, OriginError> {
        let url = url.trim_end_matches('/').to_owned();
        let storage = Arc::new(Storage::open(&url, stores)?);
        Ok(Self {
            url: redact_url(&url),
            uploads: Uploads::new(Arc::clone(&storage), url.clone()),
            base: url,
            storage,
            prefers_backup: AtomicBool::new(false),
            shared_reads: Mutex::default(),
            backoffs: Mutex::default(),
            read_permits: Semaphore::new(host::scaled(MAX_READS)),
        })
    }

    /// Returns the redacted URL.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns the error if the origin cannot be listed. Such an origin appears to lack every blob.
    #[boxed]
    pub async fn check(&self) -> Option<RemoteError> {
        if !self.storage.is_writable() {
            return None;
        }
        let listed = tokio::time::timeout(
            STALL_TIMEOUT,
            self.storage.list(&Space::Permanent.key(&BlobId::from_bytes([0; 32]))),
        )
        .await;
        listed.unwrap_or_else(|_| Err(RemoteError::Stalled(self.base.clone()))).err()
    }

    /// Returns the object of a blob in either space, with its size. `is_strict` refuses an archived one.
    #[boxed]
    pub async fn find(&self, blob: &BlobId, is_strict: bool) -> Result<(Remote, Option<u64>), RemoteError> {
        let mut spaces = Space::ALL;
        spaces.rotate_left(self.prefers_backup.load(Ordering::Relaxed).into());
        let mut failure = RemoteError::NotFound(format!("{}/{}", self.base, Space::Permanent.key(blob)));
        for space in spaces {
            let remote = self.storage.remote(&space.key(blob));
            let size = if is_strict { remote.readable_size().await } else { remote.size().await };
            match size {
                Ok(size_bytes) => {
                    self.prefers_backup.store(space == Space::Backup, Ordering::Relaxed);
                    return Ok((remote, size_bytes));
                }
                Err(RemoteError::NotFound(_)) => {}
                // The rights of a node may cover only the permanent space.
                Err(RemoteError::Denied { .. }) if space == Space::Backup => {}
                Err(error @ (RemoteError::Denied { .. } | RemoteError::Archived { .. })) => failure = error,
                Err(error) => return Err(error),
            }
        }
        Err(failure)
    }

    /// Returns whether the origin has a blob.
    ///
    /// # Errors
    /// [`OriginError::Remote`].
    #[boxed]
    pub async fn has(&self, blob: &BlobId) -> Result<bool, OriginError> {
        match self.find(blob, false).await {
            Ok(_) => Ok(true),
            Err(RemoteError::NotFound(_)) => Ok(self.split_pack(blob).await?.is_some()),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns whether any read is running.
    pub fn is_reading(&self) -> bool {
        !self.shared_reads.lock().is_empty()
    }

    /// Returns the bytes of the blob read so far, or `None` during its backoff.
    pub fn progress_if_readable(&self, blob: &BlobId) -> Option<u64> {
        let in_backoff = self.backoffs.lock().get(blob).is_some_and(|entry| Instant::now() < entry.until);
        (!in_backoff).then(|| self.read_bytes([blob]))
    }

    /// Returns the bytes that running reads of these blobs have received.
    pub fn read_bytes<'a>(&self, blobs: impl IntoIterator<Item = &'a BlobId>) -> u64 {
        let shared_reads = self.shared_reads.lock();
        let read = blobs.into_iter().filter_map(|blob| shared_reads.get(blob));
        read.map(|shared_read| shared_read.read_bytes.load(Ordering::Relaxed)).sum()
    }

    /// Returns the blobs that the origin may have, and starts a backoff for the others. The result proves no copy:
    /// use [`Self::complete_copies`] for that.
    pub(super) async fn worth_reading(&self, blobs: &[BlobId]) -> Vec<BlobId> {
        let probes = futures_util::stream::iter(blobs.iter().copied())
            .map(|blob| async move { (blob, self.has(&blob).await) })
            .buffer_unordered(MAX_READS);
        tokio::pin!(probes);
        let mut present = Vec::new();
        while let Some((blob, has)) = probes.next().await {
            match has {
                Ok(true) => present.push(blob),
                Ok(false) => self.back_off(blob, true),
                // The read will report the error.
                Err(_) => present.push(blob),
            }
        }
        present
    }

    fn back_off(&self, blob: BlobId, absent: bool) {
        let now = Instant::now();
        let mut backoffs = self.backoffs.lock();
        let before = backoffs.get(&blob).map(|entry| entry.backoff).filter(|_| !absent);
        let mut backoff = before.unwrap_or(Backoff::new(MIN_BACKOFF, MAX_BACKOFF));
        let until = now + backoff.next_delay();
        backoffs.insert(blob, BlobBackoff { until, backoff });
    }

    /// Uploads a blob, or a tree with all its parts, and skips existing objects. The upload is durable on
    /// return.
    ///
    /// # Errors
    /// [`OriginError`].
    #[boxed]
    pub async fn put(&self, velod: &Velod, root: ObjectId) -> Result<TransferTotals, OriginError> {
        let mut totals = TransferTotals::default();
        if root.kind == ObjectKind::Tree {
            let parts = parts(root.blob, read(velod, root.blob, MAX_TABLE_BYTES).await?)?;
            let mut puts = futures_util::stream::iter(parts)
                .map(|part| self.put_blob(velod, part))
                .buffer_unordered(host::scaled(upload::CONCURRENT_PARTS));
            while let Some(put) = puts.try_next().await? {
                totals.add(put);
            }
        }
        totals.add(self.put_blob(velod, root.blob).await?);
        Ok(totals)
    }

    /// Returns the bytes written, or `None` if the object exists.
    async fn put_blob(&self, velod: &Velod, blob: BlobId) -> Result<Option<u64>, OriginError> {
        let stat = velod.stat(vec![blob]).await?.pop().flatten().filter(|stat| stat.complete);
        // A node may have the right to write, but not to read.
        let stored = self.storage.remote(&Space::Permanent.key(&blob)).size().await.ok().flatten();
        if self.storage.is_writable() && stored.is_some() && stored == stat.and_then(|stat| stat.size_bytes) {
            return Ok(None);
        }
        self.write(velod, Space::Permanent, blob, &AtomicU64::new(0)).await.map(Some)
    }

    /// Writes a local blob, even if its object exists, and returns its size. The progress is added to `done_bytes`.
    ///
    /// # Errors
    /// [`OriginError`].
    #[boxed]
    pub async fn write(
        &self,
        velod: &Velod,
        space: Space,
        blob: BlobId,
        done_bytes: &AtomicU64,
    ) -> Result<u64, OriginError> {
        if !self.storage.is_writable() {
            return Err(OriginError::ReadOnly(self.base.clone()));
        }
        self.uploads.write(velod, &space.key(&blob), blob, done_bytes).await
    }

    /// Aborts the multipart uploads that an earlier run left unfinished.
    pub(crate) async fn abort_stale_uploads(&self, velod: &Velod) {
        self.uploads.abort_stale(velod).await;
    }

    /// Reads blobs into the store, except those in backoff.
    #[boxed]
    pub async fn fetch(&self, velod: &Velod, blobs: &[BlobId]) -> FetchResult {
        let started = Instant::now();
        let mut fetched = FetchResult::default();
        let offered = blobs.iter().copied().filter(|blob| self.progress_if_readable(blob).is_some());
        let mut reads = futures_util::stream::iter(offered)
            .map(|blob| async move {
                let read_bytes = AtomicU64::new(0);
                let fetched = self.fetch_blob(velod, blob, &read_bytes).await;
                (blob, fetched, read_bytes.into_inner())
            })
            .buffer_unordered(host::scaled(CONCURRENT_BLOBS));
        while let Some((blob, read, read_bytes)) = reads.next().await {
            fetched.read_bytes += read_bytes;
            match read {
                Ok(read) => {
                    fetched.totals.add(read);
                    self.backoffs.lock().remove(&blob);
                }
                Err(error) => {
                    // A failure of velod is not the origin's fault.
                    if !matches!(error, OriginError::Velod(VelodError::Down(_) | VelodError::Unexpected(_))) {
                        self.back_off(blob, matches!(error, OriginError::Absent(_)));
                    }
                    fetched.failed.push((blob, error));
                }
            }
        }
        fetched.elapsed = started.elapsed();
        fetched
    }

    /// Reads one blob. Returns its size, or `None` if it was present or a concurrent caller read it.
    async fn fetch_blob(
        &self,
        velod: &Velod,
        blob: BlobId,
        received_bytes: &AtomicU64,
    ) -> Result<Option<u64>, OriginError> {
        let stats = velod.stat(vec![blob]).await?;
        if stats.first().is_some_and(|stat| stat.as_ref().is_some_and(|stat| stat.complete)) {
            return Ok(None);
        }
        let guard = SharedReadGuard::new(&self.shared_reads, blob);
        let shared_read = &guard.shared_read;
        let mut is_leader = false;
        let read = shared_read.size.get_or_try_init(|| async {
            is_leader = true;
            // The counter includes earlier failed attempts of this shared read.
            let before = shared_read.read_bytes.load(Ordering::Relaxed);
            let read = self.read_blob(velod, blob, &shared_read.read_bytes).await;
            received_bytes.store(shared_read.read_bytes.load(Ordering::Relaxed) - before, Ordering::Relaxed);
            read
        });
        let size_bytes = *read.await?;
        Ok(is_leader.then_some(size_bytes))
    }

    async fn read_blob(
        &self,
        velod: &Velod,
        blob: BlobId,
        read_bytes: &Arc<AtomicU64>,
    ) -> Result<u64, OriginError> {
        let io = |error| OriginError::Io(blob, error);
        let _permit = self.read_permits.acquire().await.map_err(|error| io(std::io::Error::other(error)))?;
        let (remote, size_bytes) = match with_retries(|| self.find(&blob, false)).await {
            Err(RemoteError::NotFound(_)) => {
                let pack = self.split_pack(&blob).await?.ok_or(OriginError::Absent(blob))?;
                let chunks = pack.read(&self.storage, read_bytes);
                let index = self.storage.remote(&SplitPack::key(&blob));
                return download::assemble(velod, index.url(), blob, pack.size_bytes(), chunks).await;
            }
            found => found?,
        };
        download::read(velod, &remote, blob, size_bytes, read_bytes).await
    }
}

impl TransferTotals {
    fn add(&mut self, put: Option<u64>) {
        match put {
            Some(bytes) => {
                self.blobs += 1;
                self.bytes += bytes;
            }
            None => self.present += 1,
        }
    }
}

/// Returns the packs and large blobs of a tree.
pub(crate) fn parts(id: BlobId, table: Vec<u8>) -> Result<Vec<BlobId>, OriginError> {
    let tree = Tree::parse(table).map_err(|error| OriginError::Tree { id, reason: error.to_string() })?;
    Ok(tree.packs().chain(tree.blobs()).map(|sized_blob| sized_blob.blob).collect())
}

/// Reads a complete local blob into memory.
#[boxed]
pub async fn read(velod: &Velod, blob: BlobId, max_bytes: u64) -> Result<Vec<u8>, OriginError> {
    let (file, offset, size, complete) = velod.open(blob, false).await?;
    if !complete {
        return Err(OriginError::Incomplete(blob));
    }
    if size > max_bytes {
        return Err(OriginError::Tree { id: blob, reason: format!("it has {size} bytes") });
    }
    let read = velo_runtime::spawn_blocking(move || {
        let mut bytes = vec![0; usize::try_from(size).unwrap_or(0)];
        std::fs::File::from(file).read_exact_at(&mut bytes, offset)?;
        Ok::<_, std::io::Error>(bytes)
    });
    read.await
        .map_err(std::io::Error::other)
        .and_then(|read| read)
        .map_err(|error| OriginError::Io(blob, error))
}
