//! The progress and the result of one import, as its caller sees them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tracing::Span;
use velo_api::{PlannedFile, SkippedFile, SnapshotView};
use velo_config::logging::spans;
use velo_http_server::caller::span_name_of_url;
use velo_object::ObjectId;
use velo_origin_client::{current_delay, redact_url, server};
use velo_runtime::boxed;

use super::ImportError;
use super::list::Source;
use super::on_demand::ListedFiles;
use super::placement::Placement;

/// Time without a status request after which an import is cancelled.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(60);
/// The same for an import that does no work while its caller reads or compares files.
const WAITING_ABANDON_TIMEOUT: Duration = Duration::from_hours(1);
/// Interval between checks whether an import is still wanted.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The use that a caller makes of an import.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// All files reach this node's store.
    Store,
    /// The caller first decides where the large files go. See [`Import::plan`].
    Placed,
    /// The caller requests each file, if the listing allows that.
    OnDemand {
        /// Whether an ordinary import is preferred if this node has all files.
        unless_cached: bool,
        /// Whether the listing may leave out files.
        incomplete: bool,
    },
}

/// The state of one import.
#[derive(Debug)]
pub struct Import {
    /// The id in the HTTP API.
    pub number: u64,
    /// The time of its start, which no other import has. It is the id in the records of transfers and in the log.
    pub started_ms: u64,
    pub(super) span: Span,
    /// The URL to display.
    pub url: String,
    /// The total and the finished number of files.
    pub file_counts: [AtomicU64; 2],
    /// Bytes of all files.
    pub total_bytes: AtomicU64,
    /// The caller, if a request of the API has started it.
    pub caller: OnceLock<String>,
    started: Instant,
    duration: OnceLock<Duration>,
    /// The server whose retry status is shown.
    pub server: String,
    skipped_files: Mutex<Vec<SkippedFile>>,
    notes: Mutex<Vec<String>>,
    /// The warning, if the files are those of an earlier listing.
    pub stale: Mutex<Option<String>>,
    snapshot: Mutex<Option<SnapshotView>>,
    file_progress: Mutex<Vec<Arc<AtomicU64>>>,
    result: Mutex<Option<Result<ObjectId, ImportError>>>,
    last_polled: Mutex<Instant>,
    /// The files of an import on demand, once they are listed.
    pub listed: OnceLock<ListedFiles>,
    plan: Mutex<Option<Vec<PlannedFile>>>,
    placement: watch::Sender<Option<Placement>>,
    /// Notified when the import has a listing, a plan or a result.
    changed: Notify,
}

impl Import {
    /// Creates the state of a new import.
    pub fn new(number: u64, started_ms: u64, source: &Source) -> Self {
        let is_hub_url = source.url.starts_with("hf://");
        Self {
            number,
            started_ms,
            span: spans::import(started_ms, &span_name_of_url(&source.url)),
            url: source.url.clone(),
            server: server(if is_hub_url { &source.hub.endpoint } else { &source.url }),
            skipped_files: Mutex::default(),
            notes: Mutex::default(),
            stale: Mutex::default(),
            snapshot: Mutex::default(),
            file_counts: Default::default(),
            total_bytes: AtomicU64::new(0),
            caller: OnceLock::new(),
            started: Instant::now(),
            duration: OnceLock::new(),
            file_progress: Mutex::default(),
            result: Mutex::default(),
            last_polled: Mutex::new(Instant::now()),
            listed: OnceLock::new(),
            plan: Mutex::default(),
            placement: watch::Sender::new(None),
            changed: Notify::new(),
        }
    }

    /// Sets the result, unless the import already has one.
    pub fn finish(&self, result: Result<ObjectId, ImportError>) {
        self.duration.get_or_init(|| self.started.elapsed());
        self.result.lock().get_or_insert(result);
        self.changed.notify_waiters();
    }

    /// Forgets the progress before the files of a newer listing are fetched.
    pub(super) fn restart(&self) {
        self.skipped_files.lock().clear();
        self.file_progress.lock().clear();
        self.file_counts[1].store(0, Ordering::Relaxed);
        self.stale.lock().take();
    }

    pub(super) fn has_ended(&self) -> bool {
        self.result.lock().is_some()
    }

    /// Waits until the import has ended or needs a decision, for at most `timeout`.
    #[boxed]
    pub async fn wait(&self, timeout: Duration) {
        let changed = self.changed.notified();
        if !self.has_ended() && self.plan.lock().is_none() {
            let _ = tokio::time::timeout(timeout, changed).await;
        }
    }

    /// Returns the large files, while the import waits for [`Self::place`].
    pub fn plan(&self) -> Option<Vec<PlannedFile>> {
        self.plan.lock().clone()
    }

    /// Lets the import go on with the caller's decisions.
    pub fn place(&self, placement: Placement) {
        (*self.last_polled.lock(), *self.plan.lock()) = (Instant::now(), None);
        self.placement.send_replace(Some(placement));
    }

    pub(super) async fn await_placement(&self, plan: Vec<PlannedFile>) -> Placement {
        *self.plan.lock() = Some(plan);
        self.changed.notify_waiters();
        let mut placement = self.placement.subscribe();
        placement
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|placement| placement.clone())
            .unwrap_or_default()
    }

    pub(super) fn set_listed(&self, listed: ListedFiles) {
        let _ = self.listed.set(listed);
        self.changed.notify_waiters();
    }

    pub(super) fn set_snapshot(&self, snapshot: Option<SnapshotView>) {
        *self.snapshot.lock() = snapshot;
    }

    /// Records that a file of this size has arrived.
    pub(super) fn count_file(&self, counter: &AtomicU64, done_bytes: u64) {
        counter.store(done_bytes, Ordering::Relaxed);
        self.file_counts[1].fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn add_skipped_files(&self, files: Vec<SkippedFile>) {
        self.skipped_files.lock().extend(files);
    }

    /// Returns the progress. Bytes that are downloaded and then transferred count once.
    pub fn done_bytes(&self) -> u64 {
        self.file_progress.lock().iter().map(|counter| counter.load(Ordering::Relaxed)).sum()
    }

    /// Returns the result, if any. Each call keeps a running import alive.
    pub fn result(&self) -> Option<Result<ObjectId, ImportError>> {
        *self.last_polled.lock() = Instant::now();
        self.result.lock().clone()
    }

    /// Returns the result and the running time, without keeping the import alive.
    pub fn observe(&self) -> (Option<Result<ObjectId, ImportError>>, Duration) {
        (self.result.lock().clone(), self.duration.get().copied().unwrap_or_else(|| self.started.elapsed()))
    }

    /// Describes the current retry delay of the server, for the user.
    pub fn retry_status(&self) -> Option<String> {
        let (reason, remaining) = current_delay(&self.server)?;
        Some(format!("waiting for {}: {reason}; next try in {} s", self.server, remaining.as_secs() + 1))
    }

    /// Returns the skipped files, with the reasons.
    pub fn skipped_files(&self) -> Vec<SkippedFile> {
        self.skipped_files.lock().clone()
    }

    /// Returns remarks for the user about the download.
    pub fn notes(&self) -> Vec<String> {
        self.notes.lock().clone()
    }

    /// Returns the commit and ETags of a hub repository, once it has been listed.
    pub fn snapshot(&self) -> Option<SnapshotView> {
        self.snapshot.lock().clone()
    }

    pub(super) fn note_unknown_version(&self) {
        self.note("its server reports no version or no size, so it was read in one piece");
    }

    /// Adds a remark about the URL.
    pub(crate) fn note(&self, reason: &str) {
        self.notes.lock().push(format!("{}: {reason}", redact_url(&self.url)));
    }

    pub(super) fn skip_file(&self, url: &str, error: &ImportError) {
        let message = error.to_string();
        let name = redact_url(url);
        let reason =
            message.strip_prefix(&name).unwrap_or(&message).trim_start_matches([':', ' ']).to_owned();
        self.skipped_files.lock().push(SkippedFile {
            name,
            reason,
            code: Some(error.code().name().to_owned()),
        });
    }

    fn is_abandoned(&self) -> bool {
        let is_waiting = self.listed.get().is_some() || self.plan.lock().is_some();
        let timeout = if is_waiting { WAITING_ABANDON_TIMEOUT } else { ABANDON_TIMEOUT };
        self.last_polled.lock().elapsed() >= timeout
    }

    /// Waits until the import has ended or is abandoned.
    pub(super) async fn wait_until_unwanted(&self) {
        while !self.is_abandoned() && self.result.lock().is_none() {
            velo_runtime::tick(CANCEL_POLL_INTERVAL).await;
        }
    }

    pub(super) fn add_progress_counter(&self) -> Arc<AtomicU64> {
        let counter = Arc::new(AtomicU64::new(0));
        self.file_progress.lock().push(Arc::clone(&counter));
        counter
    }
}
