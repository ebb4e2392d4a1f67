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
use tokio::sync::Semaphore;
use velo_core::transfers::Transfers;
use velo_core::transfers::budget::{Lease, still_full};
use velo_core::transfers::origin::{MAX_TABLE_BYTES, read};
use velo_core::velod::{Velod, VelodError};
use velo_object::{BlobId, Lookup, ObjectId, ObjectKind, PIECE_BYTES};
use velo_runtime::boxed;
use velo_socket::window::WHOLE_FILE_BYTES;
use velo_socket::{ErrorCode, JobState, check_current};

use super::ApiError;
use super::open_files::OpenFiles;
use super::pending::{Extent, JobList, PendingBlob};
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
const OPEN_TIMEOUT: Duration = Duration::from_mins(5);
/// Initial and maximum polling interval while opening. Small blobs arrive within milliseconds.
const POLL_INTERVALS: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(250)];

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
    arriving: Option<Arriving>,
}

/// One request's read of an incomplete blob.
struct Arriving {
    /// Keeps the transfer running.
    pending: Arc<PendingBlob>,
    extent: Extent,
    lease: Lease,
    /// The offset at which the request began.
    start: u64,
    /// End of the range that has been prioritised.
    window_end: AtomicU64,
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

/// Counters whose change indicates progress.
#[derive(Debug, PartialEq, Eq)]
struct ProgressSnapshot {
    done_bytes: u64,
    origin_bytes: u64,
    /// Bytes received by all jobs, because this job may be queued behind others.
    received_bytes: u64,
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
        self.open_in(None, root, size, 0, None).await
    }

    /// Like [`Self::open`], for a reader that streams a range, whose end may exceed the size. Of a large blob, only
    /// what is read is fetched at first. The blob need not fit the store.
    #[boxed]
    pub async fn open_range(
        &self,
        root: ObjectId,
        size: Option<u64>,
        range: Range<u64>,
    ) -> Result<OpenBlob, ApiError> {
        self.open_in(None, root, size, range.start, Some(range.end)).await
    }

    /// Chooses the extent of the job for a range. Also returns whether such a job has anything to fetch.
    async fn choose_extent(
        &self,
        root: ObjectId,
        size: Option<u64>,
        range: Range<u64>,
    ) -> Result<(Extent, bool), VelodError> {
        let stat = self.velod.stat(vec![root.blob]).await?.pop().flatten();
        let size = match size.or(stat.as_ref().and_then(|stat| stat.size_bytes)) {
            None if range.end != u64::MAX => self.transfers.find_size(root.blob, false).await?,
            size => size,
        };
        let Some(size) = size.filter(|size| *size > PIECE_BYTES) else { return Ok((Extent::Whole, true)) };
        let range = range.start.min(size)..range.end.min(size);
        let pieces = range.start / PIECE_BYTES..range.end.div_ceil(PIECE_BYTES);
        let is_present =
            stat.as_ref().is_some_and(|stat| pieces.end <= stat.have.len() && stat.have.contains_all(pieces));
        let wanted_bytes =
            stat.map_or(0, |stat| stat.stored_bytes) + if is_present { 0 } else { range.end - range.start };
        let is_partial = size > self.transfers.budget.room_bytes().await?
            || size > WHOLE_FILE_BYTES
                && wanted_bytes <= WHOLE_FILE_BYTES
                && self.transfers.build_candidates(root).await?.is_empty();
        Ok(if is_partial { (Extent::Pieces, !is_present) } else { (Extent::Whole, true) })
    }

    /// Opens a blob, and fetches the piece at `offset` first. Without an `end`, all of the blob is needed at once. For a
    /// pack, its `tree` lets velod fetch only the files that the store lacks.
    pub(super) async fn open_in(
        &self,
        tree: Option<ObjectId>,
        root: ObjectId,
        size: Option<u64>,
        offset: u64,
        end: Option<u64>,
    ) -> Result<OpenBlob, ApiError> {
        if let Some(opened) = self.reuse_open_file(root.blob) {
            return Ok(opened);
        }
        let mut started = Instant::now();
        let mut progressed_at = started;
        let mut last_progress = None;
        let mut delay = POLL_INTERVALS[0];
        let lease = self.transfers.budget.lease();
        let mut chosen = None;
        loop {
            let opened = match self.velod.open(root.blob, true).await {
                Ok(opened @ (.., true)) => {
                    let opened = OpenBlob::new(root.blob, opened, None);
                    self.cache_open_file(&opened);
                    return Ok(opened);
                }
                Ok(opened) => Some(opened),
                Err(VelodError::Refused(error)) if error.code == ErrorCode::NotFound => None,
                Err(error) => return Err(error.into()),
            };
            let is_first = chosen.is_none();
            let (pending, (extent, needs_job)) = match &chosen {
                Some(chosen) => chosen,
                None => {
                    let extent = match end {
                        Some(end) => self.choose_extent(root, size, offset..end).await?,
                        None => (Extent::Whole, true),
                    };
                    chosen.insert((self.pending_blob(root, tree)?, extent))
                }
            };
            if let Some(opened) = opened {
                pending.keep().await;
                if *needs_job {
                    pending.ensure_job(Some(opened.2), *extent).await?;
                }
                lease.end_shortage();
                let pending = Arc::clone(pending);
                let arriving =
                    Arriving { pending, extent: *extent, lease, start: offset, window_end: 0.into() };
                return Ok(OpenBlob::new(root.blob, opened, Some(arriving)));
            }
            if is_first {
                // Set the priority before the transfer starts, so that this piece is requested first.
                let _ = self.velod.demand(root.blob, offset..offset + 1, Duration::ZERO).await;
            }
            let jobs = JobList::of(&self.velod).await?;
            let id = match pending.drive(&jobs, size, *extent).await? {
                (_, JobState::Failed(error)) if error.code == ErrorCode::Full => {
                    // Only a job for a range can do without the size.
                    let whole_bytes = size.or(end.map(|_| PIECE_BYTES)).unwrap_or(u64::MAX);
                    let needed_bytes = if *extent == Extent::Pieces { PIECE_BYTES } else { whole_bytes };
                    lease
                        .wait_for_room(needed_bytes)
                        .await
                        .map_err(|waited| still_full(error.message, waited))?;
                    (started, progressed_at) = (Instant::now(), Instant::now());
                    continue;
                }
                (_, JobState::Failed(error)) => return Err(VelodError::Refused(error).into()),
                (_, JobState::Cancelled) => {
                    return Err(ApiError::new(StatusCode::CONFLICT, "cancelled", "the pull was cancelled"));
                }
                (id, _) => id,
            };
            if *extent == Extent::Pieces {
                self.velod.want(root.blob, std::iter::once(offset..offset + 1).collect()).await?;
            }
            let status = jobs.find(id);
            let jobs = &jobs.jobs;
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

    /// Returns the state that all readers of an incomplete blob share. For a pack, `tree` is the tree that has it.
    pub fn pending_blob(&self, root: ObjectId, tree: Option<ObjectId>) -> Result<Arc<PendingBlob>, ApiError> {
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
        let pending_blob =
            Arc::new(PendingBlob::new(self.velod.clone(), Arc::clone(&self.transfers), (root, tree), permit));
        pending.insert(root.blob, Arc::downgrade(&pending_blob));
        Ok(pending_blob)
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
        arriving: Option<Arriving>,
    ) -> Self {
        Self::from_file(blob, (Arc::new(file.into()), offset, size, complete), arriving)
    }

    /// Wraps a verified file that the store no longer has.
    pub fn of_complete(blob: BlobId, file: Arc<File>, size: u64) -> Self {
        Self::from_file(blob, (file, 0, size, true), None)
    }

    fn from_file(
        blob: BlobId,
        (file, offset, size, complete): (Arc<File>, u64, u64, bool),
        arriving: Option<Arriving>,
    ) -> Self {
        let modified = modified(&file);
        let position = (file, offset).into();
        Self { blob, position, modified, size, complete, arriving }
    }

    /// Returns the file, and the offset of the blob in it. Both may change during a wait, if velod replaces a
    /// damaged file.
    pub fn position(&self) -> (Arc<File>, u64) {
        self.position.lock().clone()
    }

    /// Waits until the reader's job no longer builds the blob from deltas.
    #[boxed]
    pub async fn wait_for_build(&self) {
        if let Some(Arriving { pending, .. }) = &self.arriving {
            pending.wait_for_build().await;
        }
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
        let Some(arriving) = self.arriving.as_ref().filter(|_| !range.is_empty()) else { return Ok(()) };
        let Arriving { pending, extent, .. } = arriving;
        let velod = &pending.velod;
        // A read of most of the file waits for the build, because it would forfeit the savings of the delta.
        if end.saturating_sub(range.start) > self.size / 2 {
            pending.wait_for_build().await;
        }
        self.move_window(arriving, &range, end).await?;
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
            pending.ensure_job(Some(self.size), *extent).await?;
            // A new job or file does not know the read-ahead.
            arriving.window_end.store(0, Ordering::Relaxed);
        }
    }

    /// Prioritises the bytes after a range, half a window at a time, to save requests.
    async fn move_window(&self, arriving: &Arriving, range: &Range<u64>, end: u64) -> Result<(), VelodError> {
        // A job for the whole blob fetches the rest anyway, in the order that suits the other nodes.
        let read_bytes =
            if arriving.extent == Extent::Whole { 0 } else { range.start.saturating_sub(arriving.start) };
        let window_bytes =
            arriving.lease.read(self.blob, self.size).await?.window_bytes(read_bytes, self.size);
        let window_end = end.min(range.end + window_bytes);
        let requested_end = arriving.window_end.load(Ordering::Relaxed).max(range.end);
        if requested_end < window_end && (window_end == end || window_end - requested_end >= window_bytes / 2)
        {
            arriving.window_end.store(window_end, Ordering::Relaxed);
            // A zero timeout only sets the priority.
            let _ = arriving.pending.velod.demand(self.blob, range.start..window_end, Duration::ZERO).await;
        }
        Ok(())
    }

    /// Switches to the file that velod uses now. Fails if the file has changed, so that the caller waits
    /// again.
    async fn reopen_if_replaced(&self, velod: &Velod) -> Result<(), VelodError> {
        let (latest, offset, ..) = velod.open(self.blob, true).await?;
        let latest = File::from(latest);
        let mut position = self.position.lock();
        let current = check_current(&position.0, latest.try_clone().ok().map(Into::into), &self.blob);
        current.inspect_err(|_| *position = (Arc::new(latest), offset)).map_err(VelodError::Refused)
    }
}
