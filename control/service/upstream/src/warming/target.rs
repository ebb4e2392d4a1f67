//! The target's side of a warm request: starts a job or an import, and reports its progress.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use velo_core::velod::VelodError;
use velo_object::ObjectId;
use velo_origin_client::redact_url;
use velo_peers::warming::{WarmContent, WarmEnd, WarmState, WarmingRequest};
use velo_runtime::boxed;
use velo_socket::{Attribute, ErrorCode, JobId, JobState, Priority};

use super::Warming;
use crate::hub::Upstream;
use crate::imports::{Import, Source};

/// Maximum wait for a holder.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of remembered tasks, including finished ones.
const MAX_TASKS: usize = 1024;

/// A warm task on this node.
pub(super) struct Task {
    work: Work,
    /// Whether the URL of the finished import has been recorded.
    url_recorded: AtomicBool,
    /// Start of the current wait for a holder.
    waiting_since: Mutex<Option<Instant>>,
}

enum Work {
    Import(Arc<Import>),
    Job(ObjectId, JobId),
}

impl Warming {
    /// Handles a request of the coordinator. Returns `None` for an unknown or stopped task.
    #[boxed]
    pub async fn handle(&self, request: WarmingRequest) -> Result<Option<WarmState>, VelodError> {
        let number = match request {
            WarmingRequest::Begin(content) => self.start_task(content).await?,
            WarmingRequest::Status(number) => number,
            WarmingRequest::Stop(number) => {
                let task = self.tasks.lock().remove(&number);
                match task.as_deref().map(|task| &task.work) {
                    Some(Work::Import(import)) => self.imports.cancel_import(import),
                    Some(Work::Job(_, job)) => self.peers.velod.cancel(*job).await?,
                    None => {}
                }
                return Ok(None);
            }
        };
        let task = self.tasks.lock().get(&number).cloned();
        match task {
            Some(task) => self.task_state(number, &task).await.map(Some),
            None => Ok(None),
        }
    }

    async fn start_task(&self, content: WarmContent) -> Result<u64, VelodError> {
        let import = |url: String, hub: Option<String>, token, filter| {
            let hub = Upstream::for_import(
                &url,
                hub.as_deref(),
                token,
                self.imports.hub(),
                std::env::var("HF_TOKEN").ok(),
            );
            Work::Import(self.imports.import(Source { url, hub, filter }))
        };
        let work = match content {
            WarmContent::Id(id) => {
                Work::Job(id, self.transfers.fetch_to_store(id, None, Priority::Normal).await?)
            }
            WarmContent::Url { url, hub, token } => import(url, hub, token, Default::default()),
            WarmContent::Selection { url, hub, token, filter } => {
                let invalid = |error| velo_socket::Error {
                    code: ErrorCode::Invalid,
                    message: format!("the filter is invalid: {error}"),
                };
                import(url, hub, token, serde_json::from_str(&filter).map_err(invalid)?)
            }
        };
        let task = Task { work, url_recorded: AtomicBool::new(false), waiting_since: Mutex::default() };
        let mut tasks = self.tasks.lock();
        if tasks.len() >= MAX_TASKS {
            tasks.pop_first();
        }
        // Starting from the clock avoids reusing a number from before a restart.
        let number = tasks.last_key_value().map_or_else(velo_runtime::now_ms, |(last, _)| last + 1);
        tasks.insert(number, Arc::new(task));
        Ok(number)
    }

    async fn task_state(&self, number: u64, task: &Task) -> Result<WarmState, VelodError> {
        let mut state = WarmState { number, done_bytes: 0, total_bytes: 0, waiting: None, ended: None };
        let failed = |code, reason: String| Some(WarmEnd::Failed { code, reason });
        match &task.work {
            Work::Import(import) => {
                state.total_bytes = import.total_bytes.load(Ordering::Relaxed);
                state.done_bytes = import.done_bytes();
                state.waiting = import.retry_status();
                state.ended = match import.result() {
                    None => None,
                    Some(Err(error)) => failed(error.code(), error.to_string()),
                    Some(Ok(id)) => {
                        if !task.url_recorded.swap(true, Ordering::Relaxed) {
                            self.peers
                                .velod
                                .set_attribute(Attribute::SourceUrl, id, redact_url(&import.url))
                                .await?;
                        }
                        let skipped = import.skipped_files();
                        state.waiting = skipped.first().map(|file| format!("{}: {}", file.name, file.reason));
                        let mismatch = Some(ErrorCode::Mismatch.name());
                        match skipped.iter().find(|file| file.code.as_deref() == mismatch) {
                            Some(file) => {
                                failed(ErrorCode::Mismatch, format!("{} {}", file.name, file.reason))
                            }
                            None => Some(WarmEnd::Complete { id, skipped_files: skipped.len() as u64 }),
                        }
                    }
                };
            }
            Work::Job(id, job) => {
                let status = self.transfers.status(*job).await?;
                (state.total_bytes, state.done_bytes) = (status.total_bytes, status.done_bytes);
                let mut waiting_since = task.waiting_since.lock();
                if status.state != JobState::Waiting {
                    *waiting_since = None;
                }
                state.ended = match status.state {
                    JobState::Running => None,
                    JobState::Complete => Some(WarmEnd::Complete { id: *id, skipped_files: 0 }),
                    JobState::Failed(error) => failed(error.code, error.message),
                    JobState::Cancelled => {
                        failed(ErrorCode::Cancelled, "the transfer was cancelled".to_owned())
                    }
                    JobState::Waiting => {
                        state.waiting = Some("waiting for a node that has it".to_owned());
                        let since = *waiting_since.get_or_insert_with(Instant::now);
                        let reason = format!("no reachable node has all of {id}");
                        (since.elapsed() >= SOURCE_TIMEOUT)
                            .then(|| failed(ErrorCode::Unreachable, reason))
                            .flatten()
                    }
                };
            }
        }
        match (&task.work, &state.ended) {
            (Work::Job(_, job), Some(WarmEnd::Failed { code: ErrorCode::Unreachable, .. })) => {
                self.peers.velod.cancel(*job).await?;
            }
            // Content that was already local has not been counted.
            (_, Some(WarmEnd::Complete { .. })) => state.done_bytes = state.total_bytes,
            _ => {}
        }
        Ok(state)
    }
}
