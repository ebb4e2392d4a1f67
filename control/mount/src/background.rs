//! Background tasks of a mount: protection from eviction, the transfer of the complete tree, and prefetching.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use velo_object::BlobId;
use velo_socket::{Client, ClientError, ErrorCode, JobId, JobState, JobStatus, Response};

use crate::context::Work;
use crate::prefetch::Prefetch;

/// Interval between checks of the connection to velod and of the transfer.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Minimum and maximum delay before a failed transfer is retried.
const PAUSES: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(30)];
/// Interval between source requests, which keep velo-control from cancelling a waiting job.
const TELL_EVERY: Duration = Duration::from_secs(300);
const NAMED: usize = 50_000;
/// Time for which shutdown waits for the threads.
const LEAVE: Duration = Duration::from_secs(2);
/// Time for which shutdown waits for the profile to be stored, which needs a disk flush.
const STORE_PROFILE: Duration = Duration::from_secs(30);
/// The content is protected again when the store has not been full for this long.
const ROOM_AGAIN: Duration = Duration::from_secs(60);
const ANSWER: Duration = Duration::from_secs(30);

/// State shared by the threads.
struct Shared {
    work: Work,
    stopping: Mutex<bool>,
    stop: Condvar,
    /// The transfer of the whole tree.
    job: Mutex<Option<JobId>>,
}

/// Handle of the background threads. Dropping it stops them and cancels their transfers.
pub(crate) struct Keeper {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    /// The thread that prefetches by the stored profile and publishes a new one.
    profile: Option<JoinHandle<()>>,
}

/// Outcome of one attempt to transfer the tree.
enum End {
    /// The transfer is complete, was cancelled, or does not fit into the store.
    Done,
    /// The transfer failed for this reason and should be retried.
    Again(String),
}

impl Keeper {
    /// Starts the threads. With `fill`, they also fetch the complete tree.
    pub(crate) fn start(work: Work, fill: bool) -> std::io::Result<Self> {
        let shared = Arc::new(Shared {
            work,
            stopping: Mutex::new(false),
            stop: Condvar::new(),
            job: Mutex::default(),
        });
        let mut keeper = Self { shared: Arc::clone(&shared), threads: Vec::new(), profile: None };
        let start = |name: &str, run: fn(&Shared)| {
            let own = Arc::clone(&shared);
            Builder::new().name(name.to_owned()).spawn(move || run(&own))
        };
        keeper.threads.push(start("velo-mount-hold", Shared::hold)?);
        if fill {
            keeper.threads.push(start("velo-mount-fill", Shared::fill)?);
        }
        if shared.work.recorder.is_open() {
            keeper.profile = Some(start("velo-mount-first", Shared::prefetch)?);
        }
        Ok(keeper)
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        *self.shared.stopping.lock() = true;
        self.shared.stop.notify_all();
        let mut client = Client::connect_as(&self.shared.work.socket, "velo mount").ok();
        if let Some(client) = &mut client {
            client.set_timeout(Some(ANSWER));
            if let Some(job) = self.shared.job.lock().take() {
                // This also ends the thread that watches the job.
                let _ = client.cancel(job);
            }
            self.shared.work.demands.cancel(client);
        }
        // A thread may be blocked in a slow call to velo-control.
        end_within(&self.threads, LEAVE);
        if !end_within(self.profile.as_slice(), STORE_PROFILE) {
            tracing::warn!("the order of reads is not kept: the node did not answer in time");
        }
        // The threads may have started more transfers in the meantime.
        if let Some(client) = &mut client {
            self.shared.work.demands.cancel(client);
        }
    }
}

/// Waits for threads. Returns false if one is still running after `limit`.
fn end_within(threads: &[JoinHandle<()>], limit: Duration) -> bool {
    let until = Instant::now() + limit;
    while !threads.iter().all(JoinHandle::is_finished) {
        if Instant::now() >= until {
            return false;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    true
}

impl Shared {
    /// Sleeps for `time`. Returns false as soon as the mount stops.
    fn pause(&self, time: Duration) -> bool {
        let mut stopping = self.stopping.lock();
        self.stop.wait_while_for(&mut stopping, |stopping| !*stopping, time);
        !*stopping
    }

    /// Protects the tree's blobs from eviction. A hold belongs to a connection, so it is renewed after velod
    /// restarts.
    fn hold(&self) {
        let mut holding: Option<Client> = None;
        let mut was_full: Option<Instant> = None;
        loop {
            if self.work.full.swap(false, Ordering::AcqRel) {
                // Release the hold, so that older content can be evicted for current reads. It is fetched
                // again on demand.
                if was_full.replace(Instant::now()).is_none() {
                    tracing::warn!(tree = %self.work.tree, "the store has no room for all of the content: parts of it are evicted and fetched again");
                }
                holding = None;
            } else if was_full.is_none_or(|at| at.elapsed() >= ROOM_AGAIN)
                && holding.as_mut().is_none_or(|client| client.stat(Vec::new()).is_err())
            {
                let held = self.begin_to_hold();
                holding =
                    held.inspect_err(|error| tracing::debug!(%error, "the content is not protected")).ok();
            }
            if !self.pause(LOOK_EVERY) {
                return;
            }
        }
    }

    fn prefetch(&self) {
        let Work { socket, tree, listing, demands, recorder, control, .. } = &self.work;
        let pause = &|time| self.pause(time);
        Prefetch { socket, tree: *tree, listing, demands, recorder, control: &**control, pause }.run();
    }

    fn begin_to_hold(&self) -> Result<Client, ClientError> {
        let mut client = Client::connect_as(&self.work.socket, "velo mount")?;
        client.set_timeout(Some(ANSWER));
        let mut all: Vec<BlobId> = vec![self.work.tree.blob];
        all.extend(self.work.listing.named().map(|named| named.blob));
        for some in all.chunks(NAMED) {
            client.hold(some.to_vec())?;
        }
        Ok(client)
    }

    /// Fetches the complete tree, retrying with exponential backoff.
    fn fill(&self) {
        let mut pause = PAUSES[0];
        loop {
            let began = Instant::now();
            match self.transfer() {
                Ok(End::Done) => return,
                Ok(End::Again(reason)) => {
                    tracing::warn!(tree = %self.work.tree, "the rest of the content is fetched later: {reason}")
                }
                Err(error) => tracing::debug!(%error, "the transfer of the content was interrupted"),
            }
            pause = if began.elapsed() > PAUSES[1] { PAUSES[0] } else { (pause * 2).min(PAUSES[1]) };
            if !self.pause(pause) {
                return;
            }
        }
    }

    fn transfer(&self) -> Result<End, ClientError> {
        let mut client = Client::connect_as(&self.work.socket, "velo mount")?;
        let job = match self.work.control.fetch(self.work.tree) {
            Ok(job) => job,
            // The node is drained, or its control service is restarting. Reads have their own transfers.
            Err(reason) => return Ok(End::Again(reason)),
        };
        *self.job.lock() = Some(job);
        if *self.stopping.lock() {
            client.cancel(job)?;
        }
        let mut told = Instant::now();
        for answer in client.watch(job, LOOK_EVERY)? {
            let Response::Progress(status) = answer? else { continue };
            let JobStatus { sources, state, .. } = status;
            self.work.demands.learn(sources.into_iter().map(|(node, _)| node));
            match state {
                JobState::Complete => {
                    tracing::info!(tree = %self.work.tree, "all of the content is here");
                    return Ok(End::Done);
                }
                // After a cancellation, fetch only on demand.
                JobState::Cancelled => return Ok(End::Done),
                JobState::Failed(error) if error.code == ErrorCode::Full => {
                    tracing::warn!(tree = %self.work.tree, "the mount now fetches only on demand: {error}");
                    self.work.full.store(true, Ordering::Release);
                    return Ok(End::Done);
                }
                JobState::Failed(error) => return Ok(End::Again(error.message)),
                JobState::Running | JobState::Waiting => {}
            }
            if told.elapsed() >= TELL_EVERY {
                told = Instant::now();
                self.work.demands.feed(job);
            }
        }
        Ok(End::Again("velod has stopped".to_owned()))
    }
}
