//! Opens content for a request. Missing content is fetched as long as somebody waits for it.

use std::collections::HashMap;
use std::fs::File;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use axum::http::StatusCode;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, oneshot};
use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_socket::{ErrorCode, JobId, JobState, JobStatus, Priority, check_current};

use super::recent::Recent;
use super::{ApiError, App};
use crate::lock;
use crate::services::Services;
use crate::transfers::pull::goes_on;
use crate::velod::{Velod, VelodError};

/// How long a read waits while nothing comes, from somebody who said that he has it.
const PATIENCE: Duration = Duration::from_secs(30);
/// How long it waits for somebody to say so.
const NOBODY: Duration = Duration::from_secs(4);
/// How long a read that goes on waits for its next piece.
pub(super) const NEXT_PIECE: Duration = Duration::from_secs(60);
/// How long of that in one question, so that many who wait take turns.
const ONE_WAIT: Duration = Duration::from_secs(2);
/// How long a read waits to begin, even while other content comes, behind which it may stand in the queue.
const LONGEST: Duration = Duration::from_secs(300);
/// So much of what a reader wants next is received before everything else.
const AHEAD_BYTES: u64 = 32 << 20;
/// The time between two looks at what has come; it grows to the second. Something small is here within a few milliseconds.
const LOOKS: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(250)];

/// A blob that can be read, whole or in part.
pub(super) struct Opened {
    pub(super) blob: BlobId,
    /// See [`Opened::position`].
    position: std::sync::Mutex<(Arc<File>, u64)>,
    /// The modification time of the file when it was opened.
    modified: Option<SystemTime>,
    pub(super) size: u64,
    pub(super) complete: bool,
    /// What brings the rest; let go with the read.
    arriving: Option<Arc<Arriving>>,
    /// Up to here it is received before everything else.
    demanded: AtomicU64,
}

/// What is read now.
pub(super) struct Reads {
    recent: Recent,
    places: Arc<Semaphore>,
    arriving: std::sync::Mutex<HashMap<BlobId, Weak<Arriving>>>,
}

/// Something that is not all here, and all who read it: however many they are, one job brings it.
struct Arriving {
    services: Arc<Services>,
    root: ObjectId,
    /// Where one of them began it.
    job: Mutex<Option<Wanted>>,
    _place: OwnedSemaphorePermit,
}

/// A job that readers want. It is cancelled if all go before anything could be read, and later if nothing comes.
struct Wanted {
    services: Arc<Services>,
    job: JobId,
    opened: bool,
}

impl Wanted {
    /// Begins a job. Whenever the caller goes, the job does not stay behind.
    async fn begin(services: &Arc<Services>, root: ObjectId, size: Option<u64>) -> Result<Self, VelodError> {
        let (begun, receiver) = oneshot::channel();
        let services = Arc::clone(services);
        tokio::spawn(async move {
            let job = services.transfers.pull_sized(vec![(root, size)], true, Priority::Interactive).await;
            // Where nobody waits for it any more, it is dropped here.
            let _ = begun.send(job.map(|job| Self { services, job, opened: false }));
        });
        receiver.await.map_err(|error| VelodError::Down(error.to_string()))?
    }
}

impl Drop for Wanted {
    fn drop(&mut self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let (services, job, opened) = (Arc::clone(&self.services), self.job, self.opened);
        runtime.spawn(async move {
            let stays = opened
                && services.transfers.job(job).await.is_ok_and(|status| status.state != JobState::Waiting);
            if !stays {
                let _ = services.velod.cancel(job).await;
            }
        });
    }
}

/// What shows that something comes.
#[derive(Debug, PartialEq, Eq)]
struct Mark {
    done_bytes: u64,
    origin_bytes: u64,
    /// What all jobs have received: behind some of them this one may stand in the queue.
    received_bytes: u64,
}

/// Opens a blob of which everything is here.
pub(super) async fn open_here(app: &App, blob: BlobId) -> Option<Opened> {
    if let Some(opened) = app.reads.known(blob) {
        return Some(opened);
    }
    let velod = &app.services.velod;
    let opened = Opened::new(blob, velod.open(blob, true).await.ok()?, None);
    if !opened.complete {
        // The node may have it outside its store, and be copying it. Or it is verifying it again.
        velod.stat(vec![blob]).await.ok()?.pop()?.filter(|stat| stat.complete)?;
        return open(app, ObjectId { kind: ObjectKind::Blob, blob }, Some(opened.size)).await.ok();
    }
    app.reads.note(&opened);
    Some(opened)
}

/// Opens `root` (a blob, or the table of a tree), of this size if a tree tells so; if it is not here, pulls it and waits until
/// it can be read in part.
pub(super) async fn open(app: &App, root: ObjectId, size: Option<u64>) -> Result<Opened, ApiError> {
    open_at(app, root, size, 0).await
}

/// The same for somebody who reads from this byte on.
pub(super) async fn open_at(
    app: &App,
    root: ObjectId,
    size: Option<u64>,
    at: u64,
) -> Result<Opened, ApiError> {
    if let Some(opened) = app.reads.known(root.blob) {
        return Ok(opened);
    }
    let services = &app.services;
    let began = Instant::now();
    let (mut moved, mut mark, mut pause) = (began, None, LOOKS[0]);
    let mut arriving: Option<Arc<Arriving>> = None;
    loop {
        match services.velod.open(root.blob, true).await {
            Ok(opened) => {
                if opened.3 {
                    arriving = None;
                } else {
                    let arriving = into(&mut arriving, || app.reads.join(services, root))?;
                    arriving.opened().await?;
                }
                let opened = Opened::new(root.blob, opened, arriving);
                app.reads.note(&opened);
                return Ok(opened);
            }
            Err(VelodError::Refused(error)) if error.code == ErrorCode::NotFound => {}
            Err(error) => return Err(error.into()),
        }
        if arriving.is_none() {
            // Said before the transfer begins: what is asked for first comes first.
            let _ = services.velod.demand(root.blob, at..at + 1, Duration::ZERO).await;
        }
        let arriving = into(&mut arriving, || app.reads.join(services, root))?;
        let id = arriving.job(size).await?;
        let jobs = services.velod.jobs().await?;
        let status = jobs.iter().find(|status| status.job == id);
        match status.map(|status| &status.state) {
            Some(JobState::Failed(error)) => return Err(VelodError::Refused(error.clone()).into()),
            Some(JobState::Cancelled) => {
                return Err(ApiError::new(StatusCode::CONFLICT, "cancelled", "the pull was cancelled"));
            }
            Some(JobState::Running | JobState::Waiting | JobState::Complete) => {}
            // velod began again.
            None => arriving.forget(id).await,
        }
        let origin_reads = services.transfers.origin.as_ref().is_some_and(|origin| origin.is_reading());
        let coming = !services.transfers.pulls.sources(id).is_empty() || origin_reads;
        let now = Mark {
            done_bytes: status.map_or(0, |status| status.done_bytes),
            origin_bytes: services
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

/// What an option holds, made where it holds nothing.
fn into<T>(option: &mut Option<T>, make: impl FnOnce() -> Result<T, ApiError>) -> Result<&mut T, ApiError> {
    match option {
        Some(there) => Ok(there),
        None => Ok(option.insert(make()?)),
    }
}

impl Reads {
    /// So many contents may arrive for readers at once.
    pub(super) fn new(most: usize) -> Self {
        Self {
            recent: Recent::default(),
            places: Arc::new(Semaphore::new(most)),
            arriving: std::sync::Mutex::default(),
        }
    }

    /// A complete content that is being sent to somebody else, too.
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

    /// Joins those who read this.
    fn join(&self, services: &Arc<Services>, root: ObjectId) -> Result<Arc<Arriving>, ApiError> {
        let mut arriving = lock(&self.arriving);
        if let Some(there) = arriving.get(&root.blob).and_then(Weak::upgrade) {
            return Ok(there);
        }
        arriving.retain(|_, other| other.strong_count() > 0);
        let place = Arc::clone(&self.places).try_acquire_owned().map_err(|_| {
            let reason =
                "too many objects are being read during their transfer: try again when one is complete";
            ApiError::new(StatusCode::TOO_MANY_REQUESTS, "limit", reason)
        })?;
        let new = Arriving { services: Arc::clone(services), root, job: Mutex::default(), _place: place };
        let new = Arc::new(new);
        arriving.insert(root.blob, Arc::downgrade(&new));
        Ok(new)
    }
}

impl Arriving {
    /// The job that brings it, of this size if a tree tells so.
    async fn job(&self, size: Option<u64>) -> Result<JobId, VelodError> {
        let mut job = self.job.lock().await;
        match &*job {
            Some(wanted) => Ok(wanted.job),
            None => Ok(job.insert(Wanted::begin(&self.services, self.root, size).await?).job),
        }
    }

    /// That job is no more.
    async fn forget(&self, id: JobId) {
        let mut job = self.job.lock().await;
        if job.as_ref().is_some_and(|wanted| wanted.job == id) {
            *job = None;
        }
    }

    /// A part of it can be read.
    async fn opened(&self) -> Result<(), VelodError> {
        if let Some(job) = &mut *self.job.lock().await {
            job.opened = true;
        }
        self.go_on().await
    }

    /// Begins a job where nobody gets the blob any more.
    async fn go_on(&self) -> Result<(), VelodError> {
        let mut job = self.job.lock().await;
        let jobs = self.services.velod.jobs().await?;
        let is_got =
            |job: &JobStatus| goes_on(job) && job.roots.iter().any(|other| other.blob == self.root.blob);
        if jobs.iter().any(is_got) {
            return Ok(());
        }
        // A blob that is only being copied or verified needs no job, which a drained node would refuse.
        let stats = self.services.velod.stat(vec![self.root.blob]).await?;
        if !stats.iter().flatten().any(|stat| stat.complete) {
            let mut wanted = Wanted::begin(&self.services, self.root, None).await?;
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
    /// Of what velod answers.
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
    pub(super) fn position(&self) -> (Arc<File>, u64) {
        lock(&self.position).clone()
    }

    /// Waits until a range can be read, for [`NEXT_PIECE`] at most.
    pub(super) async fn wait(&self, range: Range<u64>) -> Result<(), VelodError> {
        let end = range.end;
        self.wait_before(range, end).await
    }

    /// The same for somebody who reads on until `end`.
    pub(super) async fn wait_before(&self, range: Range<u64>, end: u64) -> Result<(), VelodError> {
        if self.complete && modified(&self.position().0) != self.modified {
            let message = format!("the stored file of {} was modified: repeat the request", self.blob);
            return Err(VelodError::Refused(velo_socket::Error { code: ErrorCode::Conflict, message }));
        }
        let Some(arriving) = self.arriving.as_ref().filter(|_| !range.is_empty()) else { return Ok(()) };
        let velod = &arriving.services.velod;
        let ahead = end.min(range.end + AHEAD_BYTES);
        // Half of it at once, so that there are few questions.
        let demanded = self.demanded.load(Ordering::Relaxed).max(range.end);
        if demanded < ahead && (ahead == end || ahead - demanded >= AHEAD_BYTES / 2) {
            self.demanded.store(ahead, Ordering::Relaxed);
            // It only says so, and does not wait.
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
            // The job may have been another reader's, who has gone.
            arriving.go_on().await?;
        }
    }

    /// Switches to the file that velod uses now. Fails if the last wait was about another one.
    async fn follow(&self, velod: &Velod) -> Result<(), VelodError> {
        let (now, offset, ..) = velod.open(self.blob, true).await?;
        let (now, mut position) = (File::from(now), lock(&self.position));
        let current = check_current(&position.0, now.try_clone().ok().map(Into::into), &self.blob);
        current.inspect_err(|_| *position = (Arc::new(now), offset)).map_err(VelodError::Refused)
    }
}
