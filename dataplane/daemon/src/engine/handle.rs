//! [`EngineHandle`]: the engine's thread-safe interface for the local socket, the sessions and tests.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Sender};
use std::time::{Duration, SystemTime};

use velo_config::Fabric;
use velo_fabric::ring::Waker;
use velo_object::{BlobId, NodeId};
use velo_socket::{AwaitedBlob, Error, ErrorCode, JobId, JobState, JobStatus, Withholding};
use velo_swarm::Awaited;

use super::clock::Clock;
use super::inbox::{DraftChange, Inbox, Input};
use super::job::PullRequest;
use super::status_board::StatusBoard;
use crate::metrics::{Metrics, Report};
use crate::session::SessionEvent;
use crate::target::Target;

const MAX_ROOTS: usize = 65_536;
const MAX_SOURCES: usize = 4096;
const MAX_JOBS: usize = 1024;
/// An engine that stops may never read a question.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// State shared between the engine and its handles.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) node: NodeId,
    pub(super) clock: Clock,
    pub(crate) inbox: Inbox,
    pub(crate) board: StatusBoard,
    pub(crate) metrics: Arc<Metrics>,
    /// Number of running jobs.
    pub(crate) running_jobs: AtomicUsize,
    next_job: AtomicU64,
    /// Heartbeat of the event loop. Increases about once a second or faster.
    pub(crate) ticks: AtomicU64,
}

impl Shared {
    pub(crate) fn new(node: NodeId, waker: Waker, metrics: Arc<Metrics>) -> Self {
        Self {
            node,
            clock: Clock::start(),
            inbox: Inbox::new(waker),
            board: StatusBoard::default(),
            metrics,
            running_jobs: AtomicUsize::new(0),
            next_job: AtomicU64::new(0),
            ticks: AtomicU64::new(0),
        }
    }

    /// Allocates a job id: the start time in milliseconds, or the next free number. So an id shows when its
    /// job started, and is not reused after a restart.
    fn next_job_id(&self) -> JobId {
        let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let now = since_epoch.as_millis() as u64;
        let advance = |next: u64| Some(next.max(now) + 1);
        let next = self.next_job.try_update(Ordering::Relaxed, Ordering::Relaxed, advance);
        next.unwrap_or_else(|next| next).max(now)
    }
}

/// Sends requests to the engine from any thread.
#[derive(Debug, Clone)]
pub struct EngineHandle {
    shared: Arc<Shared>,
}

impl EngineHandle {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self { shared }
    }

    /// Starts a job.
    ///
    /// # Errors
    /// [`ErrorCode::Invalid`], `Limit` or `Cancelled`.
    pub fn pull(&self, request: PullRequest) -> Result<JobId, Error> {
        self.pull_with_id(self.reserve_job_id(), request)
    }

    /// Returns an unused id for [`Self::pull_with_id`].
    pub(crate) fn reserve_job_id(&self) -> JobId {
        self.shared.next_job_id()
    }

    /// Starts a job under a reserved id.
    pub(crate) fn pull_with_id(&self, job: JobId, request: PullRequest) -> Result<JobId, Error> {
        if request.roots.is_empty() {
            return Err(error(ErrorCode::Invalid, "a job needs at least one root: name a blob or a tree"));
        }
        if request.roots.len() > MAX_ROOTS || request.sources.len() > MAX_SOURCES {
            let message = format!(
                "a job takes at most {MAX_ROOTS} roots and {MAX_SOURCES} sources: split it into several jobs"
            );
            return Err(error(ErrorCode::Limit, message));
        }
        if self.shared.running_jobs.fetch_add(1, Ordering::Relaxed) >= MAX_JOBS {
            self.shared.running_jobs.fetch_sub(1, Ordering::Relaxed);
            let message = format!("{MAX_JOBS} jobs are already running: wait for one, or cancel one");
            return Err(error(ErrorCode::Limit, message));
        }
        let roots = request.roots.iter().map(|root| root.blob);
        let missing = roots.filter(|blob| !request.withheld.contains_key(blob)).take(64).collect();
        let status = JobStatus::new(job, request.roots.clone(), JobState::Running, missing);
        self.shared.board.publish(status);
        if !self.shared.inbox.push(Input::Pull(job, Box::new(request))) {
            self.shared.board.remove(job);
            return Err(stopping_error());
        }
        Ok(job)
    }

    /// Adds nodes that may have a job's content.
    ///
    /// # Errors
    /// [`ErrorCode::NotFound`] if the job is not running.
    pub fn add_sources(&self, job: JobId, sources: Vec<NodeId>) -> Result<(), Error> {
        self.send_sources(job, sources, false)
    }

    /// Adds nodes that are believed to have all of a job's content.
    ///
    /// # Errors
    /// [`ErrorCode::NotFound`] if the job is not running.
    pub fn add_holders(&self, job: JobId, sources: Vec<NodeId>) -> Result<(), Error> {
        self.send_sources(job, sources, true)
    }

    fn send_sources(&self, job: JobId, sources: Vec<NodeId>, complete: bool) -> Result<(), Error> {
        self.ensure_running(job)?;
        if sources.len() > MAX_SOURCES {
            let message = format!("at most {MAX_SOURCES} sources at a time");
            return Err(error(ErrorCode::Limit, message));
        }
        self.shared
            .inbox
            .push(Input::AddSources(job, sources, complete))
            .then_some(())
            .ok_or_else(stopping_error)
    }

    /// Cancels a job. Received data is kept.
    ///
    /// # Errors
    /// [`ErrorCode::NotFound`] if the job is not running.
    pub fn cancel(&self, job: JobId) -> Result<(), Error> {
        self.end(job, JobState::Cancelled)
    }

    /// Ends a running job in this state.
    pub(crate) fn end(&self, job: JobId, state: JobState) -> Result<(), Error> {
        self.ensure_running(job)?;
        self.shared.inbox.push(Input::End(job, state)).then_some(()).ok_or_else(stopping_error)
    }

    /// Releases the withheld blobs of a running job, except `blobs`.
    pub(crate) fn withhold(&self, job: JobId, blobs: Vec<(BlobId, Withholding)>) -> Result<(), Error> {
        self.ensure_running(job)?;
        self.shared.inbox.push(Input::Withhold(job, blobs)).then_some(()).ok_or_else(stopping_error)
    }

    /// Opens a withheld blob for the pieces that are prioritised from now on, if its job allows that.
    pub(crate) fn demand(&self, blob: BlobId) {
        self.shared.inbox.push(Input::Demand(blob));
    }

    /// Adds to the pieces that a job on demand fetches.
    pub(crate) fn want(&self, blob: BlobId, pieces: Vec<Range<u64>>) {
        self.shared.inbox.push(Input::Want(blob, pieces));
    }

    /// Fetches these pieces before all others. The job for the blob may start later.
    pub fn prioritize(&self, blob: BlobId, pieces: Range<u64>) {
        self.shared.inbox.push(Input::Prioritize(blob, pieces));
    }

    /// Restricts reads from a node to one fabric, and perhaps one of its ports. `None` lifts the restriction.
    ///
    /// # Errors
    /// [`ErrorCode::Invalid`] if this node does not have the fabric.
    pub fn force_fabric(
        &self,
        node: NodeId,
        fabric: Option<Fabric>,
        port: Option<&str>,
    ) -> Result<(), Error> {
        if let Some(fabric) = fabric.filter(|fabric| !self.shared.metrics.has_fabric(*fabric, port)) {
            let port = port.map_or_else(String::new, |port| format!(" at {port}"));
            let message = format!(
                "this node does not have the fabric {fabric}{port}: name it in `net.fabrics`, or see in `velo status` why it could not be opened"
            );
            return Err(error(ErrorCode::Invalid, message));
        }
        self.shared
            .inbox
            .push(Input::ForceFabric(node, fabric, port.map(str::to_owned)))
            .then_some(())
            .ok_or_else(stopping_error)
    }

    /// Replaces the download rates, and asks the sessions again which zones are limited.
    pub(super) fn set_limits(&self, rates: velo_swarm::Rates) {
        self.shared.inbox.push(Input::Limits(rates));
    }

    fn ensure_running(&self, job: JobId) -> Result<(), Error> {
        match self.status(job).map(|status| status.state) {
            Some(JobState::Running | JobState::Waiting) => Ok(()),
            Some(_) => Err(error(ErrorCode::NotFound, format!("job {job} has ended"))),
            None => {
                Err(error(ErrorCode::NotFound, format!("there is no job {job}: it may have ended long ago")))
            }
        }
    }

    /// Reports a complete blob that entered the store by a put or from a server. Jobs stop fetching it, and
    /// interested peers are notified.
    pub fn notify_stored(&self, blob: BlobId, size_bytes: u64) {
        self.shared.inbox.push(Input::Stored(blob, size_bytes));
    }

    /// Reports the pieces that the owner of a draft has added, and those that its job may now fetch.
    pub(crate) fn notify_draft(&self, key: BlobId, added: Vec<u64>, expected: Vec<u64>) {
        self.shared.inbox.push(Input::Draft(Box::new(DraftChange { key, added, expected })));
    }

    /// Reports a piece that a local process has written.
    pub(crate) fn notify_supplied(&self, target: Arc<Target>, index: u64) {
        self.shared.inbox.push(Input::Supplied(target, index));
    }

    /// Returns the destination of a blob that is being received.
    pub(crate) fn target(&self, blob: BlobId) -> Result<Option<Arc<Target>>, Error> {
        self.ask(|answer| Input::Target(blob, answer))
    }

    /// Returns the number of received pieces, and the blobs that depend on few holders.
    pub(crate) fn awaited(&self) -> Result<(u64, Vec<AwaitedBlob>), Error> {
        let (present, blobs) = self.ask(Input::Awaited)?;
        let convert = |Awaited { blob, pieces, pullers }| AwaitedBlob { blob, pieces, pullers };
        Ok((present, blobs.into_iter().map(convert).collect()))
    }

    fn ask<T>(&self, question: impl FnOnce(Sender<T>) -> Input) -> Result<T, Error> {
        let (sender, answer) = mpsc::channel();
        self.shared.inbox.push(question(sender));
        answer.recv_timeout(ANSWER_TIMEOUT).map_err(|_| stopping_error())
    }

    /// Returns the status of a running or recently ended job.
    pub fn status(&self, job: JobId) -> Option<JobStatus> {
        self.shared.board.get(job)
    }

    /// Returns all running and recently ended jobs, oldest first.
    pub fn jobs(&self) -> Vec<JobStatus> {
        self.shared.board.all()
    }

    /// Waits until the job has ended or `timeout` expires. Returns `None` for an unknown job.
    pub fn wait_for_end(&self, job: JobId, timeout: Duration) -> Option<JobStatus> {
        self.shared.board.wait_for_end(job, timeout)
    }

    /// Delivers a session event. Blocks while the inbox is full. This cannot deadlock, because the engine
    /// never waits for the sessions.
    pub fn session_event(&self, event: SessionEvent) {
        self.shared.inbox.push(Input::Session(Box::new(event)));
    }

    /// Returns a counter that increases at least every few seconds unless the engine is stuck.
    pub(crate) fn ticks(&self) -> u64 {
        self.shared.ticks.load(Ordering::Relaxed)
    }

    /// Counters, gauges, workers and notes for [`velo_socket::Status`].
    pub fn report(&self) -> Report {
        let metrics = &self.shared.metrics;
        metrics
            .gauges
            .jobs_running
            .store(self.shared.running_jobs.load(Ordering::Relaxed) as u64, Ordering::Relaxed);
        metrics.report()
    }

    /// Adds a line to the notes of [`velo_socket::Status`], once, and logs it.
    pub fn note(&self, note: impl Into<String>) {
        self.shared.metrics.note(note);
    }

    /// Stops the engine. Running jobs fail with [`ErrorCode::Cancelled`].
    pub(crate) fn stop(&self) {
        self.shared.inbox.push(Input::Stop);
    }
}

fn error(code: ErrorCode, message: impl Into<String>) -> Error {
    Error { code, message: message.into() }
}

fn stopping_error() -> Error {
    error(ErrorCode::Cancelled, "velod is stopping: retry after it restarts")
}
