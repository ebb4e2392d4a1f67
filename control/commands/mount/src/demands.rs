//! On-demand transfers of the blobs that readers wait for.
//!
//! The background transfer may fetch a blob last, and a lazy mount has no such transfer. So each missing blob
//! that is read gets its own interactive job. The job is started directly on velod, which works even while
//! velo-control restarts. velo-control adds more sources asynchronously.
//! Only a blob that can be built from deltas is requested through the control service.
//!
//! Of a large file, a lazy mount fetches only what is read, and a little more after a sequential run. So does any mount
//! if the file does not fit the store.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread::Builder;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use velo_object::{BlobId, NodeId, ObjectId, ObjectKind, SizedBlob};
use velo_socket::window::{Room, WHOLE_FILE_BYTES};
use velo_socket::{Client, ClientError, ErrorCode, JobId, JobState, JobStatus, Priority, Pull};

use crate::Control;
use crate::small_files::SmallFiles;

/// Minimum interval between status checks of a job.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Capacity of the queue of jobs that need sources. A dropped job is queued again at its next status check.
const MAX_QUEUED_JOBS: usize = 256;
/// Number of threads that request sources from velo-control.
const LOOKUP_THREADS: usize = 2;
const MAX_SOURCES: usize = 1024;
/// Interval between searches for the holders of the tree, while small files are fetched singly.
const SEARCH_INTERVAL: Duration = Duration::from_secs(10);
/// Time for which the room of the store is not queried again.
const ROOM_TTL: Duration = Duration::from_secs(5);

/// The transfers that readers wait for.
pub(crate) struct Demands {
    jobs: Mutex<HashMap<BlobId, Demand>>,
    sources: Arc<Mutex<BTreeSet<NodeId>>>,
    source_requests: SyncSender<JobId>,
    control: Arc<dyn Control>,
    tree: ObjectId,
    packs: HashSet<BlobId>,
    is_lazy: bool,
    /// The blobs for which a job has lacked space.
    too_large: Mutex<HashSet<BlobId>>,
    pub(crate) small_files: Mutex<SmallFiles>,
    searched_at: Mutex<Option<Instant>>,
    room: Mutex<Option<(Instant, Room)>>,
}

#[derive(Debug, Clone, Copy)]
struct Demand {
    job: JobId,
    checked_at: Instant,
    /// Whether the job builds the blob from deltas. A read may have to wait for its end.
    is_build: bool,
    /// The last status check that found the build running.
    building_at: Option<Instant>,
    /// Whether the last status check found no source.
    is_waiting: bool,
    /// False for a small file that was requested only from the connected peers.
    has_search: bool,
    /// Whether the job fetches only the ranges that are wanted.
    is_partial: bool,
}

impl Demand {
    fn after_check(self, state: &JobState, now: Instant) -> Self {
        let is_building = self.is_build && *state == JobState::Running;
        Self {
            checked_at: now,
            is_waiting: *state == JobState::Waiting,
            building_at: is_building.then_some(now).or(self.building_at),
            ..self
        }
    }

    fn timeout_start(&self) -> Option<Instant> {
        self.building_at.map(|checked_at| checked_at + POLL_INTERVAL)
    }
}

impl Demands {
    /// Starts the threads that request sources from `control`. They exit when the value is dropped.
    pub(crate) fn new(
        control: &Arc<dyn Control>,
        tree: ObjectId,
        packs: HashSet<BlobId>,
        is_lazy: bool,
    ) -> std::io::Result<Self> {
        let (source_requests, requests) = mpsc::sync_channel(MAX_QUEUED_JOBS);
        let requests = Arc::new(Mutex::new(requests));
        let sources = Arc::new(Mutex::new(BTreeSet::new()));
        for _ in 0..LOOKUP_THREADS {
            let control = Arc::clone(control);
            let requests = Arc::clone(&requests);
            let sources = Arc::clone(&sources);
            Builder::new()
                .name("velo-mount-feed".to_owned())
                .spawn(move || run_lookups(&*control, &requests, &sources))?;
        }
        Ok(Self {
            jobs: Mutex::default(),
            sources,
            source_requests,
            control: Arc::clone(control),
            tree,
            packs,
            is_lazy,
            too_large: Mutex::default(),
            small_files: Mutex::default(),
            searched_at: Mutex::default(),
            room: Mutex::default(),
        })
    }

    /// Returns the room for the window. It comes from velod, because a mount works while velo-control restarts.
    pub(crate) fn room(&self, client: &mut Client) -> Result<Room, ClientError> {
        if let Some((_, room)) = self.room.lock().filter(|(at, _)| at.elapsed() < ROOM_TTL) {
            return Ok(room);
        }
        let room = Room::alone(client.status()?.room_bytes());
        *self.room.lock() = Some((Instant::now(), room));
        Ok(room)
    }

    /// Remembers nodes that sent part of the tree, as initial sources for later jobs.
    pub(crate) fn remember_sources(&self, sources: impl IntoIterator<Item = NodeId>) {
        remember(&self.sources, sources);
    }

    /// Queues a request to velo-control to find sources for a job.
    pub(crate) fn request_sources(&self, job: JobId) {
        let _ = self.source_requests.try_send(job);
    }

    /// Whether a missing small file is to be fetched by its own id, and not as part of its pack.
    pub(crate) fn fetches_singly(&self, client: &mut Client, pack: SizedBlob, file: SizedBlob) -> bool {
        let demand = self.jobs.lock().get(&file.blob).copied();
        if demand.is_some_and(|demand| demand.is_waiting) {
            self.small_files.lock().require_whole(pack.blob);
        }
        let is_single = self.is_lazy && self.small_files.lock().request(pack, file);
        if let Some(demand) = demand.filter(|_| !is_single) {
            self.mark_complete(&file.blob);
            // The job may have ended already.
            let _ = client.cancel(demand.job);
        }
        is_single
    }

    /// Returns true once in each [`SEARCH_INTERVAL`].
    fn is_search_due(&self) -> bool {
        let mut searched_at = self.searched_at.lock();
        let is_due = searched_at.is_none_or(|at| at.elapsed() >= SEARCH_INTERVAL);
        if is_due {
            *searched_at = Some(Instant::now());
        }
        is_due
    }

    /// Starts a job for the blob unless one is active. Does not wait for the job.
    pub(crate) fn ensure_job(&self, client: &mut Client, sized_blob: SizedBlob) -> Result<(), ClientError> {
        let known = self.jobs.lock().get(&sized_blob.blob).copied();
        if let Some(demand) = known {
            if demand.checked_at.elapsed() < POLL_INTERVAL {
                return Ok(());
            }
            let status = client.jobs()?.into_iter().find(|status| status.job == demand.job);
            match status {
                // Start again with a search. The job may have ended already.
                Some(status) if status.state == JobState::Waiting && !demand.has_search => {
                    drop(client.cancel(demand.job))
                }
                Some(status) if is_active(&status) => {
                    // Repeat the request, because velo-control may have restarted.
                    if status.state == JobState::Waiting {
                        self.request_sources(demand.job);
                    }
                    self.jobs
                        .lock()
                        .insert(sized_blob.blob, demand.after_check(&status.state, Instant::now()));
                    return Ok(());
                }
                Some(JobStatus { state: JobState::Failed(error), .. })
                    if error.code == ErrorCode::Full
                        && sized_blob.size_bytes > WHOLE_FILE_BYTES
                        && self.too_large.lock().insert(sized_blob.blob) => {}
                Some(JobStatus { state: JobState::Failed(error), .. }) => {
                    self.jobs.lock().remove(&sized_blob.blob);
                    return Err(ClientError::Velod(error));
                }
                // The blob was evicted after the job completed, the job was cancelled, or velod has
                // restarted.
                _ => {}
            }
        }
        // The directory does not list small files. velod requests them from its connected peers, so an
        // occasional search for the tree is enough. For a pack, the tree lets velod skip the files that it
        // has.
        let is_small = self.small_files.lock().contains(&sized_blob.blob);
        let needs_sources = !is_small || known.is_some() || self.is_search_due();
        let with_tree = if is_small { needs_sources } else { self.packs.contains(&sized_blob.blob) };
        let root = ObjectId { kind: ObjectKind::Blob, blob: sized_blob.blob };
        let pull = Pull {
            roots: [root].into_iter().chain(with_tree.then_some(self.tree)).collect(),
            tables_only: with_tree,
            sources: if needs_sources { self.sources.lock().iter().copied().collect() } else { Vec::new() },
            priority: Priority::Interactive,
            sizes: vec![Some(sized_blob.size_bytes)],
            ..Pull::default()
        };
        let is_too_large = self.too_large.lock().contains(&sized_blob.blob);
        let build = if is_small || is_too_large { None } else { self.control.build(sized_blob.blob) };
        let may_be_partial = (self.is_lazy || is_too_large)
            && build.is_none()
            && !with_tree
            && sized_blob.size_bytes > WHOLE_FILE_BYTES;
        let partial =
            may_be_partial.then(|| client.pull_on_demand(sized_blob, pull.sources.clone())).transpose()?;
        let job = build.or(partial).map_or_else(|| client.pull(pull), Ok)?;
        self.jobs.lock().insert(
            sized_blob.blob,
            Demand {
                job,
                checked_at: Instant::now(),
                is_build: build.is_some(),
                has_search: needs_sources,
                is_partial: partial.is_some(),
                building_at: None,
                is_waiting: false,
            },
        );
        if needs_sources {
            self.request_sources(job);
        }
        Ok(())
    }

    /// Tells a partial job of a range.
    pub(crate) fn want(
        &self,
        client: &mut Client,
        blob: BlobId,
        range: Range<u64>,
    ) -> Result<(), ClientError> {
        let is_partial = self.jobs.lock().get(&blob).is_some_and(|demand| demand.is_partial);
        if is_partial { client.want(blob, range) } else { Ok(()) }
    }

    /// Returns the time from which read timeouts count, if a build of the blob has postponed it.
    pub(crate) fn timeout_start(&self, blob: &BlobId) -> Option<Instant> {
        self.jobs.lock().get(blob)?.timeout_start()
    }

    /// Stops tracking the job of a complete blob.
    pub(crate) fn mark_complete(&self, blob: &BlobId) {
        self.jobs.lock().remove(blob);
    }

    /// Cancels all jobs.
    pub(crate) fn cancel(&self, client: &mut Client) {
        let jobs: Vec<JobId> = self.jobs.lock().drain().map(|(_, demand)| demand.job).collect();
        for job in jobs {
            // The job may have ended already.
            let _ = client.cancel(job);
        }
    }
}

pub(crate) fn is_active(status: &JobStatus) -> bool {
    matches!(status.state, JobState::Running | JobState::Waiting)
}

fn remember(known: &Mutex<BTreeSet<NodeId>>, sources: impl IntoIterator<Item = NodeId>) {
    let mut known = known.lock();
    known.extend(sources);
    while known.len() > MAX_SOURCES {
        known.pop_first();
    }
}

fn run_lookups(control: &dyn Control, requests: &Mutex<Receiver<JobId>>, sources: &Mutex<BTreeSet<NodeId>>) {
    loop {
        let Ok(job) = requests.lock().recv() else { return };
        match control.add_sources(job) {
            Ok(found) => remember(sources, found),
            Err(error) => tracing::debug!(job, %error, "cannot request sources for a transfer"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_running_build_postpones_the_timeout() {
        let start = Instant::now();
        let later = start + Duration::from_mins(10);
        let plain = Demand {
            job: 1,
            checked_at: start,
            is_build: false,
            has_search: true,
            is_partial: false,
            building_at: None,
            is_waiting: false,
        };
        assert_eq!(plain.after_check(&JobState::Running, later).timeout_start(), None);
        let build = Demand { is_build: true, ..plain }.after_check(&JobState::Running, start);
        assert!(build.after_check(&JobState::Running, later).timeout_start() > Some(later));
        assert_eq!(build.after_check(&JobState::Waiting, later).timeout_start(), build.timeout_start());
    }
}
