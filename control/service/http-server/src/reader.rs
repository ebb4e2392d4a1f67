//! Opens blobs and trees for requests. Missing content is fetched while a request waits for it, and can be
//! read before it is complete.

use std::collections::HashMap;
use std::fs::File;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use axum::http::StatusCode;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use velo_core::transfers::Transfers;
use velo_core::transfers::origin::{MAX_TABLE_BYTES, read};
use velo_core::transfers::registry::is_active;
use velo_core::velod::{Velod, VelodError};
use velo_object::{BlobId, Lookup, ObjectId, ObjectKind};
use velo_runtime::boxed;
use velo_socket::{ErrorCode, JobId, JobState, JobStatus, Priority, check_current};

use super::ApiError;
use super::open_files::OpenFiles;
use super::tables::TableCache;

/// Maximum wait without progress when a source is known.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum wait without progress when no source is known.
const NO_SOURCE_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum wait for the next piece of an open blob.
const PIECE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of one wait request to velod. It is short, so that many waiting readers all get served.
const DEMAND_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum total wait to open a blob, even if other jobs ahead of it make progress.
const OPEN_TIMEOUT: Duration = Duration::from_secs(300);
/// Bytes ahead of a reader that are fetched with priority.
const READ_AHEAD_BYTES: u64 = 32 << 20;
/// Initial and maximum polling interval while opening. Small blobs arrive within milliseconds.
const POLL_INTERVALS: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(250)];
/// Interval between checks for the end of a build.
const BUILD_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Maximum number of incomplete blobs that are read at once, each by any number of requests.
pub const MAX_PENDING_BLOBS: usize = 256;
/// Maximum size of a table that is loaded into memory.
const MAX_LOADED_TABLE_BYTES: u64 = if MAX_TABLE_BYTES < 256 << 20 { MAX_TABLE_BYTES } else { 256 << 20 };

/// An open blob, which may be incomplete.
pub struct OpenBlob {
    /// The id of the content.
    pub blob: BlobId,
    /// See [`OpenBlob::position`].
    position: Mutex<(Arc<File>, u64)>,
    /// The modification time of the file when it was opened.
    modified: Option<SystemTime>,
    /// The size in bytes.
    pub size: u64,
    /// Whether all bytes have arrived.
    pub complete: bool,
    /// Keeps the transfer of an incomplete blob running.
    pending: Option<Arc<PendingBlob>>,
    /// End of the range that has been prioritised.
    read_ahead_end: AtomicU64,
}

/// Opens content for the requests of one port.
pub struct ContentReader {
    velod: Velod,
    transfers: Arc<Transfers>,
    tables: TableCache,
    open_files: OpenFiles,
    permits: Arc<Semaphore>,
    pending: Mutex<HashMap<BlobId, Weak<PendingBlob>>>,
}

/// An incomplete blob that is being read. All its readers share one job.
struct PendingBlob {
    velod: Velod,
    transfers: Arc<Transfers>,
    root: ObjectId,
    /// The tree of which `root` is a pack.
    tree: Option<ObjectId>,
    /// The job, if a reader started it.
    job: tokio::sync::Mutex<Option<JobGuard>>,
    _permit: OwnedSemaphorePermit,
}

/// A job that was started for readers. Dropping the guard cancels the job if the blob was never opened, or if
/// the job is waiting for a source.
struct JobGuard {
    velod: Velod,
    transfers: Arc<Transfers>,
    job: JobId,
    opened: bool,
}

impl JobGuard {
    /// Starts a job. It is cleaned up even if this future is dropped.
    async fn start(blob: &PendingBlob, size: Option<u64>) -> Result<Self, VelodError> {
        let (sender, receiver) = oneshot::channel();
        let (velod, transfers) = (blob.velod.clone(), Arc::clone(&blob.transfers));
        let roots = [(blob.root, size)].into_iter().chain(blob.tree.map(|tree| (tree, None))).collect();
        velo_runtime::spawn(async move {
            let job = transfers.pull_sized(roots, true, Priority::Interactive).await;
            // If the caller is gone, the guard is dropped here and cancels the job.
            let _ = sender.send(job.map(|job| Self { velod, transfers, job, opened: false }));
        });
        receiver.await.map_err(|error| VelodError::Down(error.to_string()))?
    }
}

impl Drop for JobGuard {
    fn drop(&mut self) {
        if tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let (velod, transfers) = (self.velod.clone(), Arc::clone(&self.transfers));
        let (job, opened) = (self.job, self.opened);
        velo_runtime::spawn(async move {
            let keep_running =
                opened && transfers.job(job).await.is_ok_and(|status| status.state != JobState::Waiting);
            if !keep_running {
                let _ = velod.cancel(job).await;
            }
        });
    }
}

/// Counters whose change indicates progress.
#[derive(Debug, PartialEq, Eq)]
struct ProgressSnapshot {
    done_bytes: u64,
    origin_bytes: u64,
    /// Bytes received by all jobs, because this job may be queued behind others.
    received_bytes: u64,
}

/// A fallible version of [`Option::get_or_insert_with`].
fn get_or_try_insert<T>(
    option: &mut Option<T>,
    make: impl FnOnce() -> Result<T, ApiError>,
) -> Result<&mut T, ApiError> {
    match option {
        Some(existing) => Ok(existing),
        None => Ok(option.insert(make()?)),
    }
}

impl ContentReader {
    /// Creates a reader with its own limits and caches.
    pub fn new(velod: Velod, transfers: Arc<Transfers>) -> Self {
        Self {
            velod,
            transfers,
            tables: TableCache::default(),
            open_files: OpenFiles::default(),
            permits: Arc::new(Semaphore::new(MAX_PENDING_BLOBS)),
            pending: Mutex::default(),
        }
    }

    /// Opens a blob only if this node has all of it.
    #[boxed]
    pub async fn open_local(&self, blob: BlobId) -> Option<OpenBlob> {
        if let Some(opened) = self.reuse_open_file(blob) {
            return Some(opened);
        }
        let velod = &self.velod;
        let opened = OpenBlob::new(blob, velod.open(blob, true).await.ok()?, None);
        if !opened.complete {
            // The node may be copying the blob from outside its store, or verifying it again.
            velod.stat(vec![blob]).await.ok()?.pop()?.filter(|stat| stat.complete)?;
            return self.open(ObjectId { kind: ObjectKind::Blob, blob }, Some(opened.size)).await.ok();
        }
        self.cache_open_file(&opened);
        Some(opened)
    }

    /// Opens a blob or the table of a tree. If it is missing, starts a transfer and waits until a part can be
    /// read. `size` is the expected size, if known.
    #[boxed]
    pub async fn open(&self, root: ObjectId, size: Option<u64>) -> Result<OpenBlob, ApiError> {
        self.open_at(root, size, 0).await
    }

    /// Like [`Self::open`], but fetches the piece at the given offset first.
    #[boxed]
    pub async fn open_at(
        &self,
        root: ObjectId,
        size: Option<u64>,
        offset: u64,
    ) -> Result<OpenBlob, ApiError> {
        self.open_in(None, root, size, offset).await
    }

    /// Like [`Self::open_at`]. For a pack, its `tree` lets velod fetch only the files that the store lacks.
    pub(super) async fn open_in(
        &self,
        tree: Option<ObjectId>,
        root: ObjectId,
        size: Option<u64>,
        offset: u64,
    ) -> Result<OpenBlob, ApiError> {
        if let Some(opened) = self.reuse_open_file(root.blob) {
            return Ok(opened);
        }
        let mut started = Instant::now();
        let (mut progressed_at, mut last_progress, mut delay) = (started, None, POLL_INTERVALS[0]);
        let mut pending: Option<Arc<PendingBlob>> = None;
        loop {
            match self.velod.open(root.blob, true).await {
                Ok(opened) => {
                    if opened.3 {
                        pending = None;
                    } else {
                        let pending = get_or_try_insert(&mut pending, || self.pending_blob(root, tree))?;
                        pending.mark_opened().await?;
                    }
                    let opened = OpenBlob::new(root.blob, opened, pending);
                    self.cache_open_file(&opened);
                    return Ok(opened);
                }
                Err(VelodError::Refused(error)) if error.code == ErrorCode::NotFound => {}
                Err(error) => return Err(error.into()),
            }
            if pending.is_none() {
                // Set the priority before the transfer starts, so that this piece is requested first.
                let _ = self.velod.demand(root.blob, offset..offset + 1, Duration::ZERO).await;
            }
            let pending = get_or_try_insert(&mut pending, || self.pending_blob(root, tree))?;
            let id = pending.job(size).await?;
            let jobs = self.velod.jobs().await?;
            let status = jobs.iter().find(|status| status.job == id);
            match status.map(|status| &status.state) {
                Some(JobState::Failed(error)) => return Err(VelodError::Refused(error.clone()).into()),
                Some(JobState::Cancelled) => {
                    return Err(ApiError::new(StatusCode::CONFLICT, "cancelled", "the pull was cancelled"));
                }
                Some(JobState::Running | JobState::Waiting | JobState::Complete) => {}
                // velod has restarted and lost the job.
                None => pending.discard_job(id).await,
            }
            let is_reading_origin = self.transfers.origin.as_ref().is_some_and(|origin| origin.is_reading());
            let has_source = !self.transfers.pulls.sources(id).is_empty() || is_reading_origin;
            let latest = ProgressSnapshot {
                done_bytes: status.map_or(0, |status| status.done_bytes),
                origin_bytes: self
                    .transfers
                    .origin
                    .as_ref()
                    .map_or(0, |origin| origin.read_bytes([&root.blob])),
                received_bytes: if has_source { jobs.iter().map(|job| job.received_bytes).sum() } else { 0 },
            };
            if last_progress.as_ref() != Some(&latest) {
                last_progress = Some(latest);
                progressed_at = Instant::now();
            }
            if self.transfers.is_building(id) {
                // A waiting demand opens a large blob before its build ends, if a member has it.
                let _ = self.velod.demand(root.blob, offset..offset + 1, POLL_INTERVALS[0]).await;
                (started, progressed_at) = (Instant::now(), Instant::now());
            }
            let timeout = if has_source { STALL_TIMEOUT } else { NO_SOURCE_TIMEOUT };
            if progressed_at.elapsed() > timeout || started.elapsed() > OPEN_TIMEOUT {
                let seconds = started.elapsed().as_secs();
                return Err(ApiError::not_found(format!(
                    "{root}: no member and no origin delivered it within {seconds} s"
                )));
            }
            tokio::time::sleep(delay).await;
            delay = (delay * 5 / 4).min(POLL_INTERVALS[1]);
        }
    }

    /// Returns the table of a tree, and fetches it if necessary.
    #[boxed]
    pub async fn load_table(&self, id: ObjectId) -> Result<Arc<Lookup>, ApiError> {
        // Open the blob even if its table is cached, because velod evicts blobs that are not opened.
        let opened = self.open(id, None).await?;
        if let Some(table) = self.tables.get(&id.blob) {
            return Ok(table);
        }
        if opened.size > MAX_LOADED_TABLE_BYTES {
            return Err(ApiError::invalid(format!(
                "the table of {id} has {} bytes: read it as a blob",
                opened.size
            )));
        }
        if !opened.complete {
            opened.wait_for_range(0..opened.size).await?;
            // The blob becomes complete shortly after its last piece is verified.
            let deadline = Instant::now() + PIECE_TIMEOUT;
            while !self.velod.open(id.blob, true).await?.3 && Instant::now() < deadline {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        self.tables.load(id, async { Ok(read(&self.velod, id.blob, MAX_LOADED_TABLE_BYTES).await?) }).await
    }

    /// Reuses the file of a complete blob that another request is sending.
    fn reuse_open_file(&self, blob: BlobId) -> Option<OpenBlob> {
        let (file, offset, size) = self.open_files.get(&blob)?;
        Some(OpenBlob::from_file(blob, (file, offset, size, true), None))
    }

    fn cache_open_file(&self, opened: &OpenBlob) {
        if opened.complete {
            let (file, offset) = opened.position();
            self.open_files.put(opened.blob, &file, offset, opened.size);
        }
    }

    /// Returns the state that all readers of an incomplete blob share.
    fn pending_blob(&self, root: ObjectId, tree: Option<ObjectId>) -> Result<Arc<PendingBlob>, ApiError> {
        let mut pending = self.pending.lock();
        if let Some(existing) = pending.get(&root.blob).and_then(Weak::upgrade) {
            return Ok(existing);
        }
        pending.retain(|_, other| other.strong_count() > 0);
        let permit = Arc::clone(&self.permits).try_acquire_owned().map_err(|_| {
            let reason =
                "too many objects are being read during their transfer: try again when one is complete";
            ApiError::new(StatusCode::TOO_MANY_REQUESTS, "limit", reason)
        })?;
        let pending_blob = PendingBlob {
            velod: self.velod.clone(),
            transfers: Arc::clone(&self.transfers),
            root,
            tree,
            job: tokio::sync::Mutex::default(),
            _permit: permit,
        };
        let pending_blob = Arc::new(pending_blob);
        pending.insert(root.blob, Arc::downgrade(&pending_blob));
        Ok(pending_blob)
    }
}

impl PendingBlob {
    /// Returns the job that fetches the blob, and starts it if necessary.
    async fn job(&self, size: Option<u64>) -> Result<JobId, VelodError> {
        let mut job = self.job.lock().await;
        match &*job {
            Some(guard) => Ok(guard.job),
            None => Ok(job.insert(JobGuard::start(self, size).await?).job),
        }
    }

    /// Waits until the readers' job no longer builds the blob from deltas.
    async fn wait_for_build(&self) {
        let Some(job) = self.job.lock().await.as_ref().map(|guard| guard.job) else { return };
        while self.transfers.is_building(job) {
            tokio::time::sleep(BUILD_POLL_INTERVAL).await;
        }
    }

    /// Discards a job that velod no longer knows.
    async fn discard_job(&self, id: JobId) {
        let mut job = self.job.lock().await;
        if job.as_ref().is_some_and(|guard| guard.job == id) {
            *job = None;
        }
    }

    /// Records that the blob has been opened, and makes sure that the rest is fetched.
    async fn mark_opened(&self) -> Result<(), VelodError> {
        if let Some(job) = &mut *self.job.lock().await {
            job.opened = true;
        }
        self.ensure_job().await
    }

    /// Starts a job unless one is already fetching the blob.
    async fn ensure_job(&self) -> Result<(), VelodError> {
        let mut job = self.job.lock().await;
        let jobs = self.velod.jobs().await?;
        let fetches_blob =
            |job: &JobStatus| is_active(job) && job.roots.iter().any(|other| other.blob == self.root.blob);
        if jobs.iter().any(fetches_blob) {
            return Ok(());
        }
        // Start no job for a complete blob that is only being copied or verified. A drained node would refuse
        // the job.
        let stats = self.velod.stat(vec![self.root.blob]).await?;
        if !stats.iter().flatten().any(|stat| stat.complete) {
            let mut guard = JobGuard::start(self, None).await?;
            guard.opened = true;
            *job = Some(guard);
        }
        Ok(())
    }
}

fn modified(file: &File) -> Option<SystemTime> {
    file.metadata().ok()?.modified().ok()
}

impl OpenBlob {
    /// Wraps the result of [`Velod::open`].
    fn new(
        blob: BlobId,
        (file, offset, size, complete): (OwnedFd, u64, u64, bool),
        pending: Option<Arc<PendingBlob>>,
    ) -> Self {
        Self::from_file(blob, (Arc::new(file.into()), offset, size, complete), pending)
    }

    fn from_file(
        blob: BlobId,
        (file, offset, size, complete): (Arc<File>, u64, u64, bool),
        pending: Option<Arc<PendingBlob>>,
    ) -> Self {
        let (modified, position) = (modified(&file), (file, offset).into());
        Self { blob, position, modified, size, complete, pending, read_ahead_end: AtomicU64::new(0) }
    }

    /// Returns the file, and the offset of the blob in it. Both may change during a wait, if velod replaces a
    /// damaged file.
    pub fn position(&self) -> (Arc<File>, u64) {
        self.position.lock().clone()
    }

    /// Waits until a range can be read, for [`PIECE_TIMEOUT`] at most.
    pub(crate) async fn wait_for_range(&self, range: Range<u64>) -> Result<(), VelodError> {
        let end = range.end;
        self.wait_with_read_ahead(range, end).await
    }

    /// Like `Self::wait_for_range`, with read-ahead towards `end`.
    pub async fn wait_with_read_ahead(&self, range: Range<u64>, end: u64) -> Result<(), VelodError> {
        if self.complete && modified(&self.position().0) != self.modified {
            let message = format!("the stored file of {} was modified: repeat the request", self.blob);
            return Err(VelodError::Refused(velo_socket::Error { code: ErrorCode::Conflict, message }));
        }
        let Some(pending) = self.pending.as_ref().filter(|_| !range.is_empty()) else { return Ok(()) };
        let velod = &pending.velod;
        // A read of most of the file waits for the build, because it would forfeit the savings of the delta.
        if end.saturating_sub(range.start) > self.size / 2 {
            pending.wait_for_build().await;
        }
        let window_end = end.min(range.end + READ_AHEAD_BYTES);
        // Extend the read-ahead by half a window at a time, to save requests.
        let requested_end = self.read_ahead_end.load(Ordering::Relaxed).max(range.end);
        if requested_end < window_end
            && (window_end == end || window_end - requested_end >= READ_AHEAD_BYTES / 2)
        {
            self.read_ahead_end.store(window_end, Ordering::Relaxed);
            // A zero timeout only sets the priority.
            let _ = velod.demand(self.blob, range.start..window_end, Duration::ZERO).await;
        }
        let started = Instant::now();
        loop {
            match velod.demand(self.blob, range.clone(), DEMAND_TIMEOUT).await {
                Err(VelodError::Refused(error))
                    if error.code == ErrorCode::TimedOut && started.elapsed() < PIECE_TIMEOUT => {}
                Err(error) => return Err(error),
                Ok(()) => match self.reopen_if_replaced(velod).await {
                    Err(VelodError::Refused(error))
                        if matches!(error.code, ErrorCode::Conflict | ErrorCode::NotFound)
                            && started.elapsed() < PIECE_TIMEOUT =>
                    {
                        tokio::time::sleep(POLL_INTERVALS[0]).await
                    }
                    result => return result,
                },
            }
            // The job may have belonged to another reader that has disconnected.
            pending.ensure_job().await?;
        }
    }

    /// Switches to the file that velod uses now. Fails if the file has changed, so that the caller waits
    /// again.
    async fn reopen_if_replaced(&self, velod: &Velod) -> Result<(), VelodError> {
        let (latest, offset, ..) = velod.open(self.blob, true).await?;
        let (latest, mut position) = (File::from(latest), self.position.lock());
        let current = check_current(&position.0, latest.try_clone().ok().map(Into::into), &self.blob);
        current.inspect_err(|_| *position = (Arc::new(latest), offset)).map_err(VelodError::Refused)
    }
}
