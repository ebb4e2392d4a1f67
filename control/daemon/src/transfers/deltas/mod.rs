//! Produces the blobs of a job from deltas, where that transfers fewer bytes or no complete copy exists.
//!
//! Auxiliary jobs fetch the missing parts of each chain, and the result goes into the store, where the main
//! job finds it. A failure never fails the main job: that job then fetches the blob itself. Cancelling the
//! main job stops the auxiliary jobs and the builds.

mod build;
mod failures;
mod plan;

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::time::Instant;
use velo_object::{BlobId, ObjectId, ObjectKind, Tree};
use velo_proto::versions::Name;
use velo_socket::{Attribute, JobId, JobState, JobStatus, Preparation, Priority};

pub(super) use build::delta_sizes;
pub(crate) use plan::{Plan, Planner};

use self::build::{BuildProgress, Builder};
use self::failures::Failures;
use super::origin::{self, MAX_TABLE_BYTES};
use super::request::{Destination, Fetch};
use super::sources::SourceFinder;
use crate::velod::{Velod, VelodError};

/// Interval between progress reports. velod marks a job as waiting after 500 ms without one.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum wait of an auxiliary job for a source.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(2);
/// Blobs of one job that are planned, fetched and built concurrently.
const CONCURRENT_BLOBS: usize = 4;
/// Attempts for one blob before the main job takes over.
const MAX_ATTEMPTS: usize = 3;

fn root(blob: BlobId) -> ObjectId {
    ObjectId { kind: ObjectKind::Blob, blob }
}

/// The delta state that all jobs share.
pub(super) struct Deltas {
    velod: Velod,
    sources: Arc<SourceFinder>,
    pub(super) planner: Planner,
    builder: Builder,
    /// The jobs for which a chain is being fetched or applied.
    building: Mutex<HashSet<JobId>>,
}

impl Deltas {
    pub(super) fn new(sources: Arc<SourceFinder>, planner: Planner, data_dir: PathBuf) -> Self {
        let velod = sources.velod.clone();
        Self {
            builder: Builder::new(velod.clone(), data_dir),
            velod,
            sources,
            planner,
            building: Mutex::default(),
        }
    }

    /// Returns the requested blobs that may be built, or `None` if that depends on a table that is not local.
    pub(super) async fn candidates(&self, fetch: &Fetch) -> Result<Option<Vec<BlobId>>, VelodError> {
        if !self.planner.has_deltas() {
            return Ok(Some(Vec::new()));
        }
        let mut blobs: Vec<BlobId> = fetch.roots.iter().map(|(root, _)| root.blob).collect();
        for tree in fetch.trees() {
            let Ok(table) = origin::read(&self.velod, tree.blob, MAX_TABLE_BYTES).await else {
                return Ok(None);
            };
            // The main job reports an invalid table.
            if let Ok(Ok(tree)) = tokio::task::spawn_blocking(|| Tree::parse(table)).await {
                blobs.extend(tree.blobs().map(|sized_blob| sized_blob.blob));
            }
        }
        blobs.retain(|blob| fetch.goes_to_store(blob));
        self.planner.candidates(blobs).await.map(Some)
    }

    pub(super) fn is_building(&self, job: JobId) -> bool {
        self.building.lock().contains(&job)
    }
}

/// The delta work for one main job.
pub(super) struct DeltaJob {
    deltas: Arc<Deltas>,
    job: JobId,
    priority: Priority,
    /// The latest status of each running auxiliary job.
    auxiliary: Mutex<HashMap<JobId, JobStatus>>,
    /// The total of the auxiliary jobs that have ended.
    finished: Mutex<Preparation>,
    builds: Arc<BuildProgress>,
    failures: Mutex<Failures>,
    /// Whether the main job is still deferred, and needs reports to stay so.
    is_deferred: AtomicBool,
}

impl DeltaJob {
    pub(super) fn new(deltas: Arc<Deltas>, job: JobId, priority: Priority) -> Self {
        let (auxiliary, finished, builds, failures, is_deferred) = Default::default();
        Self { deltas, job, priority, auxiliary, finished, builds, failures, is_deferred }
    }

    /// Builds the [`Deltas::candidates`] of a deferred job. Fails if the job has ended.
    pub(super) async fn prepare(
        &self,
        fetch: &Fetch,
        mut candidates: Option<Vec<BlobId>>,
    ) -> Result<(), VelodError> {
        self.is_deferred.store(true, Ordering::Relaxed);
        let work = async {
            if candidates.is_none() && self.fetch(fetch.trees()).await.unwrap_or(false) {
                candidates = self.deltas.candidates(fetch).await.unwrap_or_default();
            }
            self.produce_all(candidates.unwrap_or_default()).await;
        };
        let result = self.with_reports(work).await;
        self.is_deferred.store(false, Ordering::Relaxed);
        result
    }

    /// Builds the blobs for which the running job finds no source, until it ends. This covers deltas and
    /// holders that appear late, and jobs that were started without this service.
    pub(super) async fn build_stalled_blobs(self) {
        while let Some(blobs) = self.deltas.sources.pulls.take_stalled(self.job) {
            if !blobs.is_empty() && self.with_reports(self.produce_all(blobs)).await.is_err() {
                return;
            }
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    }

    /// Runs `work` and reports its progress. Abandons it with an error when the main job ends.
    async fn with_reports(&self, work: impl Future<Output = ()>) -> Result<(), VelodError> {
        let reports = async {
            loop {
                tokio::time::sleep(REPORT_INTERVAL).await;
                if let Err(error) = self.report().await {
                    return error;
                }
            }
        };
        let result = tokio::select! {
            () = work => self.report().await,
            error = reports => Err(error),
        };
        self.deltas.building.lock().remove(&self.job);
        result
    }

    async fn report(&self) -> Result<(), VelodError> {
        // A report resets the timeouts of clients, which a fruitless search must not do.
        if !self.is_deferred.load(Ordering::Relaxed) && !self.deltas.is_building(self.job) {
            return Ok(());
        }
        let mut progress = self.finished.lock().clone();
        progress.total_bytes += self.builds.total_bytes.load(Ordering::Relaxed);
        progress.done_bytes += self.builds.done_bytes.load(Ordering::Relaxed);
        self.auxiliary.lock().values().for_each(|status| add_status(&mut progress, status));
        self.deltas.sources.pulls.set_auxiliary_bytes(self.job, progress.received_bytes());
        self.deltas.velod.report_preparation(self.job, progress).await
    }

    async fn produce_all(&self, blobs: Vec<BlobId>) {
        let produce = |blob| async move {
            if let Err(error) = self.produce(blob).await {
                tracing::debug!(%error, %blob, job = self.job, "cannot use deltas");
            }
        };
        stream::iter(blobs).for_each_concurrent(CONCURRENT_BLOBS, produce).await;
    }

    /// Builds one blob, unless fetching it completely is the better or the only option.
    async fn produce(&self, target: BlobId) -> Result<(), VelodError> {
        let Deltas { velod, planner, builder, building, .. } = &*self.deltas;
        let mut links = planner.links_to(target).await?;
        for _ in 0..MAX_ATTEMPTS {
            links.retain(|link| self.failures.lock().allows(link.delta, Instant::now()));
            if links.is_empty() {
                break;
            }
            let Some(Plan { chain, missing, has_complete_copy, .. }) =
                planner.plan(target, &links, None).await?.filter(Plan::should_build)
            else {
                break;
            };
            building.lock().insert(self.job);
            let (mut is_invalid, mut prefers_complete_copy) = (false, false);
            if missing.is_empty() || self.fetch(missing.into_iter().map(root).collect()).await? {
                self.report().await?;
                match builder.build(&chain, self.priority, &self.builds).await {
                    Ok(true) if chain.links.iter().any(|link| link.name != Name::Beside) => {
                        return velod.set_attribute(Attribute::Built, root(target), "deltas".into()).await;
                    }
                    Ok(_) => break,
                    Err(error) => {
                        tracing::warn!(%error, %target, job = self.job, "cannot build a version from its deltas");
                        if error.is_bad_data() {
                            // Damaged parts are fetched again. If all are intact, the chain is invalid.
                            velod.verify(chain.blobs().collect()).await?;
                            let stats = velod.stat(chain.blobs().collect()).await?;
                            is_invalid =
                                stats.iter().all(|stat| stat.as_ref().is_some_and(|stat| stat.complete));
                        }
                    }
                }
            } else {
                prefers_complete_copy = has_complete_copy;
            }
            let mut failures = self.failures.lock();
            for link in &chain.links {
                if is_invalid {
                    failures.exclude(link.delta);
                } else {
                    failures.back_off(link.delta, Instant::now());
                }
            }
            if prefers_complete_copy {
                break;
            }
        }
        Ok(())
    }

    /// Fetches blobs or tables by an auxiliary job. Returns whether all arrived.
    async fn fetch(&self, roots: Vec<ObjectId>) -> Result<bool, VelodError> {
        let roots = roots.into_iter().map(|root| (root, None)).collect();
        let fetch =
            Fetch { roots, tables_only: true, destination: Destination::Store, priority: self.priority };
        let (velod, job) = (&self.deltas.velod, self.deltas.sources.start(&fetch, None).await?);
        let _guard = CancelOnDrop(velod.clone(), job);
        let mut statuses = velod.watch(job, REPORT_INTERVAL.as_millis() as u32).await?;
        let mut last_running = Instant::now();
        while let Some(status) = statuses.recv().await {
            let state = status.state.clone();
            self.auxiliary.lock().insert(job, status);
            match state {
                JobState::Running => last_running = Instant::now(),
                JobState::Waiting if last_running.elapsed() < SOURCE_TIMEOUT => {}
                _ => break,
            }
        }
        let Some(status) = self.auxiliary.lock().remove(&job) else { return Ok(false) };
        add_status(&mut self.finished.lock(), &status);
        Ok(status.state == JobState::Complete)
    }
}

fn add_status(progress: &mut Preparation, status: &JobStatus) {
    progress.total_bytes += status.total_bytes;
    progress.done_bytes += status.done_bytes;
    progress.bad_pieces += status.bad_pieces;
    for (node, bytes) in &status.sources {
        *progress.sources.entry(*node).or_default() += bytes;
    }
}

/// Cancels a job unless it has ended.
struct CancelOnDrop(Velod, JobId);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let (velod, job) = (self.0.clone(), self.1);
            runtime.spawn(async move { velod.cancel(job).await });
        }
    }
}
