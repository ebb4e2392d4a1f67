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
use velo_object::{BlobId, Lookup, ObjectId, ObjectKind};
use velo_socket::{ErrorCode, JobId, JobState, JobStatus, Priority, check_current};

use super::ApiError;
use super::open_files::Recent;
use super::tables::Tables;
use crate::transfers::Transfers;
use crate::transfers::origin::{MAX_TABLE_BYTES, read};
use crate::transfers::pull::goes_on;
use crate::velod::{Velod, VelodError};

/// Maximum wait without progress when a source is known.
const PATIENCE: Duration = Duration::from_secs(30);
/// Maximum wait without progress when no source is known.
const NOBODY: Duration = Duration::from_secs(4);
/// Maximum wait for the next piece of an open blob.
const NEXT_PIECE: Duration = Duration::from_secs(60);
/// Timeout of one wait request to velod. It is short, so that many waiting readers all get served.
const ONE_WAIT: Duration = Duration::from_secs(2);
/// Maximum total wait to open a blob, even if other jobs ahead of it make progress.
const LONGEST: Duration = Duration::from_secs(300);
/// Bytes ahead of a reader that are fetched with priority.
const AHEAD_BYTES: u64 = 32 << 20;
/// Initial and maximum polling interval while opening. Small blobs arrive within milliseconds.
const LOOKS: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(250)];

/// Maximum number of incomplete blobs that are read at once, each by any number of requests.
pub(crate) const MAX_ARRIVING: usize = 256;
/// Maximum size of a table that is loaded into memory.
const MAX_LISTED_BYTES: u64 = if MAX_TABLE_BYTES < 256 << 20 { MAX_TABLE_BYTES } else { 256 << 20 };

/// An open blob, which may be incomplete.
pub(crate) struct Opened {
    pub(crate) blob: BlobId,
    /// See [`Opened::position`].
    position: Mutex<(Arc<File>, u64)>,
    /// The modification time of the file when it was opened.
    modified: Option<SystemTime>,
    pub(crate) size: u64,
    pub(crate) complete: bool,
    /// Keeps the transfer of an incomplete blob running.
    arriving: Option<Arc<Arriving>>,
    /// End of the range that has been prioritised.
    demanded: AtomicU64,
}

/// Opens content for the requests of one port.
pub(crate) struct ContentReader {
    velod: Velod,
    transfers: Arc<Transfers>,
    tables: Tables,
    recent: Recent,
    places: Arc<Semaphore>,
    arriving: Mutex<HashMap<BlobId, Weak<Arriving>>>,
}

/// An incomplete blob that is being read. All its readers share one job.
struct Arriving {
    velod: Velod,
    transfers: Arc<Transfers>,
    root: ObjectId,
    /// The job, if a reader started it.
    job: tokio::sync::Mutex<Option<Wanted>>,
    _place: OwnedSemaphorePermit,
}

/// A job that was started for readers. Dropping the guard cancels the job, unless the blob has been opened
/// and the job is no longer waiting.
struct Wanted {
    velod: Velod,
    transfers: Arc<Transfers>,
    job: JobId,
    opened: bool,
}

impl Wanted {
    /// Starts a job. It is cleaned up even if this future is dropped.
    async fn begin(blob: &Arriving, size: Option<u64>) -> Result<Self, VelodError> {
        let (begun, receiver) = oneshot::channel();
        let (velod, transfers, root) = (blob.velod.clone(), Arc::clone(&blob.transfers), blob.root);
        tokio::spawn(async move {
            let job = transfers.pull_sized(vec![(root, size)], true, Priority::Interactive).await;
            // If the caller is gone, the guard is dropped here and cancels the job.
            let _ = begun.send(job.map(|job| Self { velod, transfers, job, opened: false }));
        });
        receiver.await.map_err(|error| VelodError::Down(error.to_string()))?
    }
}

impl Drop for Wanted {
    fn drop(&mut self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let (velod, transfers) = (self.velod.clone(), Arc::clone(&self.transfers));
        let (job, opened) = (self.job, self.opened);
        runtime.spawn(async move {
            let stays =
                opened && transfers.job(job).await.is_ok_and(|status| status.state != JobState::Waiting);
            if !stays {
                let _ = velod.cancel(job).await;
            }
        });
    }
}

/// Counters whose change indicates progress.
#[derive(Debug, PartialEq, Eq)]
struct Mark {
    done_bytes: u64,
    origin_bytes: u64,
    /// Bytes received by all jobs, because this job may be queued behind others.
    received_bytes: u64,
}

/// A fallible version of [`Option::get_or_insert_with`].
fn into<T>(option: &mut Option<T>, make: impl FnOnce() -> Result<T, ApiError>) -> Result<&mut T, ApiError> {
    match option {
        Some(there) => Ok(there),
        None => Ok(option.insert(make()?)),
    }
}

impl ContentReader {
    pub(crate) fn new(velod: Velod, transfers: Arc<Transfers>) -> Self {
        Self {
            velod,
            transfers,
            tables: Tables::default(),
            recent: Recent::default(),
            places: Arc::new(Semaphore::new(MAX_ARRIVING)),
            arriving: Mutex::default(),
        }
    }

    /// Opens a blob only if this node has all of it.
    pub(crate) async fn open_here(&self, blob: BlobId) -> Option<Opened> {
        if let Some(opened) = self.known(blob) {
            return Some(opened);
        }
        let velod = &self.velod;
        let opened = Opened::new(blob, velod.open(blob, true).await.ok()?, None);
        if !opened.complete {
            // The node may be copying the blob from outside its store, or verifying it again.
            velod.stat(vec![blob]).await.ok()?.pop()?.filter(|stat| stat.complete)?;
            return self.open(ObjectId { kind: ObjectKind::Blob, blob }, Some(opened.size)).await.ok();
        }
        self.note(&opened);
        Some(opened)
    }

    /// Opens a blob or the table of a tree. If it is missing, starts a transfer and waits until a part can be
    /// read. `size` is the expected size, if known.
    pub(crate) async fn open(&self, root: ObjectId, size: Option<u64>) -> Result<Opened, ApiError> {
        self.open_at(root, size, 0).await
    }

    /// Like [`Self::open`], but fetches the piece at the given offset first.
    pub(crate) async fn open_at(
        &self,
        root: ObjectId,
        size: Option<u64>,
        at: u64,
    ) -> Result<Opened, ApiError> {
        if let Some(opened) = self.known(root.blob) {
            return Ok(opened);
        }
        let began = Instant::now();
        let (mut moved, mut mark, mut pause) = (began, None, LOOKS[0]);
        let mut arriving: Option<Arc<Arriving>> = None;
        loop {
            match self.velod.open(root.blob, true).await {
                Ok(opened) => {
                    if opened.3 {
                        arriving = None;
                    } else {
                        let arriving = into(&mut arriving, || self.join(root))?;
                        arriving.opened().await?;
                    }
                    let opened = Opened::new(root.blob, opened, arriving);
                    self.note(&opened);
                    return Ok(opened);
                }
                Err(VelodError::Refused(error)) if error.code == ErrorCode::NotFound => {}
                Err(error) => return Err(error.into()),
            }
            if arriving.is_none() {
                // Set the priority before the transfer starts, so that this piece is requested first.
                let _ = self.velod.demand(root.blob, at..at + 1, Duration::ZERO).await;
            }
            let arriving = into(&mut arriving, || self.join(root))?;
            let id = arriving.job(size).await?;
            let jobs = self.velod.jobs().await?;
            let status = jobs.iter().find(|status| status.job == id);
            match status.map(|status| &status.state) {
                Some(JobState::Failed(error)) => return Err(VelodError::Refused(error.clone()).into()),
                Some(JobState::Cancelled) => {
                    return Err(ApiError::new(StatusCode::CONFLICT, "cancelled", "the pull was cancelled"));
                }
                Some(JobState::Running | JobState::Waiting | JobState::Complete) => {}
                // velod has restarted and lost the job.
                None => arriving.forget(id).await,
            }
            let origin_reads = self.transfers.origin.as_ref().is_some_and(|origin| origin.is_reading());
            let coming = !self.transfers.pulls.sources(id).is_empty() || origin_reads;
            let now = Mark {
                done_bytes: status.map_or(0, |status| status.done_bytes),
                origin_bytes: self
                    .transfers
                    .origin
                    .as_ref()
                    .map_or(0, |origin| origin.read_bytes([&root.blob])),
                received_bytes: if coming { jobs.iter().map(|job| job.received_bytes).sum() } else { 0 },
            };
            if mark.as_ref() != Some(&now) {
                mark = Some(now);
                moved = Instant::now();
            }
            let timeout = if coming { PATIENCE } else { NOBODY };
            if moved.elapsed() > timeout || began.elapsed() > LONGEST {
                let seconds = began.elapsed().as_secs();
                return Err(ApiError::not_found(format!(
                    "{root}: no member and no origin delivered it within {seconds} s"
                )));
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 5 / 4).min(LOOKS[1]);
        }
    }

    /// Returns the table of a tree, and fetches it if necessary.
    pub(crate) async fn table(&self, id: ObjectId) -> Result<Arc<Lookup>, ApiError> {
        // Open the blob even if its table is cached, because velod evicts blobs that are not opened.
        let opened = self.open(id, None).await?;
        if let Some(table) = self.tables.get(&id.blob) {
            return Ok(table);
        }
        if opened.size > MAX_LISTED_BYTES {
            return Err(ApiError::invalid(format!(
                "the table of {id} has {} bytes: read it as a blob",
                opened.size
            )));
        }
        if !opened.complete {
            opened.wait(0..opened.size).await?;
            // The blob becomes complete shortly after its last piece is verified.
            let until = Instant::now() + NEXT_PIECE;
            while !self.velod.open(id.blob, true).await?.3 && Instant::now() < until {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        self.tables.load(id, async { Ok(read(&self.velod, id.blob, MAX_LISTED_BYTES).await?) }).await
    }

    /// Reuses the file of a complete blob that another request is sending.
    fn known(&self, blob: BlobId) -> Option<Opened> {
        let (file, offset, size) = self.recent.get(&blob)?;
        Some(Opened::of_file(blob, (file, offset, size, true), None))
    }

    fn note(&self, opened: &Opened) {
        if opened.complete {
            let (file, offset) = opened.position();
            self.recent.put(opened.blob, &file, offset, opened.size);
        }
    }

    /// Returns the state that all readers of an incomplete blob share.
    fn join(&self, root: ObjectId) -> Result<Arc<Arriving>, ApiError> {
        let mut arriving = self.arriving.lock();
        if let Some(there) = arriving.get(&root.blob).and_then(Weak::upgrade) {
            return Ok(there);
        }
        arriving.retain(|_, other| other.strong_count() > 0);
        let place = Arc::clone(&self.places).try_acquire_owned().map_err(|_| {
            let reason =
                "too many objects are being read during their transfer: try again when one is complete";
            ApiError::new(StatusCode::TOO_MANY_REQUESTS, "limit", reason)
        })?;
        let new = Arriving {
            velod: self.velod.clone(),
            transfers: Arc::clone(&self.transfers),
            root,
            job: tokio::sync::Mutex::default(),
            _place: place,
        };
        let new = Arc::new(new);
        arriving.insert(root.blob, Arc::downgrade(&new));
        Ok(new)
    }
}

impl Arriving {
    /// Returns the job that fetches the blob, and starts it if necessary.
    async fn job(&self, size: Option<u64>) -> Result<JobId, VelodError> {
        let mut job = self.job.lock().await;
        match &*job {
            Some(wanted) => Ok(wanted.job),
            None => Ok(job.insert(Wanted::begin(self, size).await?).job),
        }
    }

    /// Discards a job that velod no longer knows.
    async fn forget(&self, id: JobId) {
        let mut job = self.job.lock().await;
        if job.as_ref().is_some_and(|wanted| wanted.job == id) {
            *job = None;
        }
    }

    /// Records that the blob has been opened, and makes sure that the rest is fetched.
    async fn opened(&self) -> Result<(), VelodError> {
        if let Some(job) = &mut *self.job.lock().await {
            job.opened = true;
        }
        self.go_on().await
    }

    /// Starts a job unless one is already fetching the blob.
    async fn go_on(&self) -> Result<(), VelodError> {
        let mut job = self.job.lock().await;
        let jobs = self.velod.jobs().await?;
        let is_got =
            |job: &JobStatus| goes_on(job) && job.roots.iter().any(|other| other.blob == self.root.blob);
        if jobs.iter().any(is_got) {
            return Ok(());
        }
        // A blob that is only being copied or verified needs no job, which a drained node would refuse.
        let stats = self.velod.stat(vec![self.root.blob]).await?;
        if !stats.iter().flatten().any(|stat| stat.complete) {
            let mut wanted = Wanted::begin(self, None).await?;
            wanted.opened = true;
            *job = Some(wanted);
        }
        Ok(())
    }
}

fn modified(file: &File) -> Option<SystemTime> {
    file.metadata().ok()?.modified().ok()
}

impl Opened {
    /// Wraps the result of [`Velod::open`].
    fn new(
        blob: BlobId,
        (file, offset, size, complete): (OwnedFd, u64, u64, bool),
        arriving: Option<Arc<Arriving>>,
    ) -> Self {
        Self::of_file(blob, (Arc::new(file.into()), offset, size, complete), arriving)
    }

    fn of_file(
        blob: BlobId,
        (file, offset, size, complete): (Arc<File>, u64, u64, bool),
        arriving: Option<Arc<Arriving>>,
    ) -> Self {
        let (modified, position) = (modified(&file), (file, offset).into());
        Self { blob, position, modified, size, complete, arriving, demanded: AtomicU64::new(0) }
    }

    /// The file, and the offset of the blob in it. A wait may replace a damaged file by another one.
    pub(crate) fn position(&self) -> (Arc<File>, u64) {
        self.position.lock().clone()
    }

    /// Waits until a range can be read, for [`NEXT_PIECE`] at most.
    pub(crate) async fn wait(&self, range: Range<u64>) -> Result<(), VelodError> {
        let end = range.end;
        self.wait_before(range, end).await
    }

    /// Like [`Self::wait`], with read-ahead towards `end`.
    pub(crate) async fn wait_before(&self, range: Range<u64>, end: u64) -> Result<(), VelodError> {
        if self.complete && modified(&self.position().0) != self.modified {
            let message = format!("the stored file of {} was modified: repeat the request", self.blob);
            return Err(VelodError::Refused(velo_socket::Error { code: ErrorCode::Conflict, message }));
        }
        let Some(arriving) = self.arriving.as_ref().filter(|_| !range.is_empty()) else { return Ok(()) };
        let velod = &arriving.velod;
        let ahead = end.min(range.end + AHEAD_BYTES);
        // Extend the read-ahead by half a window at a time, to save requests.
        let demanded = self.demanded.load(Ordering::Relaxed).max(range.end);
        if demanded < ahead && (ahead == end || ahead - demanded >= AHEAD_BYTES / 2) {
            self.demanded.store(ahead, Ordering::Relaxed);
            // A zero timeout only sets the priority.
            let _ = velod.demand(self.blob, range.start..ahead, Duration::ZERO).await;
        }
        let began = Instant::now();
        loop {
            match velod.demand(self.blob, range.clone(), ONE_WAIT).await {
                Err(VelodError::Refused(error))
                    if error.code == ErrorCode::TimedOut && began.elapsed() < NEXT_PIECE => {}
                Err(error) => return Err(error),
                Ok(()) => match self.follow(velod).await {
                    Err(VelodError::Refused(error))
                        if matches!(error.code, ErrorCode::Conflict | ErrorCode::NotFound)
                            && began.elapsed() < NEXT_PIECE =>
                    {
                        tokio::time::sleep(LOOKS[0]).await
                    }
                    result => return result,
                },
            }
            // The job may have belonged to another reader that has disconnected.
            arriving.go_on().await?;
        }
    }

    /// Switches to the file that velod uses now. Fails if the file has changed, so that the caller waits
    /// again.
    async fn follow(&self, velod: &Velod) -> Result<(), VelodError> {
        let (now, offset, ..) = velod.open(self.blob, true).await?;
        let (now, mut position) = (File::from(now), self.position.lock());
        let current = check_current(&position.0, now.try_clone().ok().map(Into::into), &self.blob);
        current.inspect_err(|_| *position = (Arc::new(now), offset)).map_err(VelodError::Refused)
    }
}
