//! The jobs of a simulated velod, and the tasks that run them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::time::{sleep, timeout};
use velo_object::ObjectId;
use velo_socket::{Error, ErrorCode, JobId, JobState, JobStatus};

use super::job::Job;
use super::sessions::Sessions;

/// Interval at which a job without a source asks its peers again.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The rate is low, so that faults can hit the transfers of small files.
const BYTES_PER_MS: u64 = 2000;
/// Number of later jobs after which an ended job is forgotten.
const MAX_ENDED: u64 = 256;

pub struct Jobs {
    sessions: Arc<Sessions>,
    table: Mutex<BTreeMap<JobId, Job>>,
    /// Notified when a job or the store has changed.
    pub changed: Notify,
    ended: Notify,
}

fn not_found(id: JobId) -> Error {
    Error { code: ErrorCode::NotFound, message: format!("job {id} does not run") }
}

impl Jobs {
    pub fn new(sessions: Arc<Sessions>) -> Arc<Self> {
        Arc::new(Self { sessions, table: Mutex::default(), changed: Notify::new(), ended: Notify::new() })
    }

    pub fn defer(self: &Arc<Self>, roots: Vec<ObjectId>, tables_only: bool) -> Result<JobId, Error> {
        if roots.is_empty() {
            return Err(Error {
                code: ErrorCode::Invalid,
                message: "a job needs at least one root".to_owned(),
            });
        }
        let mut table = self.table.lock();
        let id = table.last_key_value().map_or(1, |(last, _)| last + 1);
        table.retain(|other, job| other + MAX_ENDED > id || job.is_active());
        table.insert(id, Job::new(id, roots, tables_only, self.sessions.store.hold()));
        velo_runtime::spawn_critical("job", Arc::clone(self).run(id));
        Ok(id)
    }

    fn with_active<T>(&self, id: JobId, change: impl FnOnce(&mut Job) -> T) -> Result<T, Error> {
        let mut table = self.table.lock();
        let job = table.get_mut(&id).filter(|job| job.is_active()).ok_or_else(|| not_found(id))?;
        let output = change(job);
        if !job.is_active() {
            self.ended.notify_waiters();
            self.changed.notify_waiters();
        }
        Ok(output)
    }

    /// Changes a job that has not ended.
    pub fn update(&self, id: JobId, change: impl FnOnce(&mut Job)) -> Result<(), Error> {
        self.changed.notify_waiters();
        self.with_active(id, change)
    }

    pub fn list(&self) -> Vec<JobStatus> {
        self.table.lock().values().map(Job::status).collect()
    }

    fn status(&self, id: JobId) -> Result<JobStatus, Error> {
        self.table.lock().get(&id).map(Job::status).ok_or_else(|| not_found(id))
    }

    pub fn watch(self: Arc<Self>, id: JobId, interval: Duration) -> Result<mpsc::Receiver<JobStatus>, Error> {
        self.status(id)?;
        let (statuses, receiver) = mpsc::channel(4);
        velo_runtime::spawn(async move {
            while let Ok(status) = self.status(id) {
                let ended = self.ended.notified();
                let is_active = status.state.is_active();
                if statuses.send(status).await.is_err() || !is_active {
                    return;
                }
                let _ = timeout(interval, ended).await;
            }
        });
        Ok(receiver)
    }

    async fn run(self: Arc<Self>, id: JobId) {
        let step = |job: &mut Job| {
            job.step(&self.sessions).unwrap_or_else(|error| {
                job.end(JobState::Failed(velod::store_error(&error)));
                None
            })
        };
        while let Ok(fetched_bytes) = self.with_active(id, step) {
            match fetched_bytes {
                Some(bytes) => {
                    self.changed.notify_waiters();
                    sleep(self.sessions.network.delay() + Duration::from_millis(bytes / BYTES_PER_MS)).await;
                }
                None => _ = timeout(RETRY_INTERVAL, self.changed.notified()).await,
            }
        }
    }
}
