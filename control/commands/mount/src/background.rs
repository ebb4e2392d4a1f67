//! Background tasks of a mount: protection from eviction, the transfer of the complete tree, prefetching, and
//! keeping its files open.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use velo_object::BlobId;
use velo_pacing::Backoff;
use velo_socket::{Client, ClientError, ErrorCode, JobId, JobState, JobStatus, Response};

use crate::context::Context;
use crate::prefetch::Prefetch;

/// Interval between checks of the connection to velod and of the transfer.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum and maximum delay before a failed transfer is retried.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(30)];
/// Interval between source requests, which keep velo-control from cancelling a waiting job.
const KEEPALIVE_INTERVAL: Duration = Duration::from_mins(5);
const MAX_BLOBS_PER_HOLD: usize = 50_000;
/// Time for which shutdown waits for the threads.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which shutdown waits for the profile to be stored, which needs a disk flush.
const PROFILE_TIMEOUT: Duration = Duration::from_secs(30);
/// The content is protected again when the store has not been full for this long.
const HOLD_BACKOFF: Duration = Duration::from_secs(60);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which the caller waits until the local files are open. The others follow in the background.
const RETAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval between checks of the open files grows by one [`POLL_INTERVAL`] for this many blobs.
const BLOBS_PER_INTERVAL: usize = 2000;

/// State shared by the threads.
struct Shared {
    context: Context,
    stopping: Mutex<bool>,
    stop: Condvar,
    /// The transfer of the whole tree.
    job: Mutex<Option<JobId>>,
}

/// Handle of the background threads. Dropping it stops them and cancels their transfers.
pub(crate) struct Background {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    /// The thread that prefetches by the stored profile and publishes a new one.
    profile: Option<JoinHandle<()>>,
}

/// Outcome of one attempt to transfer the tree.
enum Outcome {
    /// The transfer is complete, was cancelled, or does not fit into the store.
    Done,
    /// The transfer failed for this reason and should be retried.
    Retry(String),
}

impl Background {
    /// Starts the threads. With `fill`, they also fetch the complete tree.
    pub(crate) fn start(context: Context, fill: bool) -> std::io::Result<Self> {
        let shared = Arc::new(Shared {
            context,
            stopping: Mutex::new(false),
            stop: Condvar::new(),
            job: Mutex::default(),
        });
        let mut background = Self { shared: Arc::clone(&shared), threads: Vec::new(), profile: None };
        let start = |name: &str, run: fn(&Shared)| {
            let shared_clone = Arc::clone(&shared);
            Builder::new().name(name.to_owned()).spawn(move || run(&shared_clone))
        };
        background.threads.push(start("velo-mount-hold", Shared::maintain_hold)?);
        if fill {
            background.threads.push(start("velo-mount-fill", Shared::fetch_tree)?);
        }
        if shared.context.recorder.is_recording() {
            background.profile = Some(start("velo-mount-first", Shared::prefetch)?);
        }
        Ok(background)
    }

    /// Opens the files that the node has, and starts a thread that opens the others once they are complete.
    pub(crate) fn retain_files(&mut self) -> std::io::Result<()> {
        let shared = Arc::clone(&self.shared);
        shared.retain(Some(Instant::now() + RETAIN_TIMEOUT));
        let intervals = 1 + shared.context.listing.referenced_blobs().count() / BLOBS_PER_INTERVAL;
        let repeat = move || {
            while shared.sleep_unless_stopped(POLL_INTERVAL * intervals as u32) && shared.retain(None) {}
        };
        // Shutdown does not wait for this thread, because it starts no transfer.
        Builder::new().name("velo-mount-open".to_owned()).spawn(repeat).map(drop)
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        *self.shared.stopping.lock() = true;
        self.shared.stop.notify_all();
        self.shared.context.retained.release();
        let mut client = Client::connect_as(&self.shared.context.socket, "velo mount").ok();
        if let Some(client) = &mut client {
            client.set_timeout(Some(RESPONSE_TIMEOUT));
            if let Some(job) = self.shared.job.lock().take() {
                // This also ends the thread that watches the job.
                let _ = client.cancel(job);
            }
            self.shared.context.demands.cancel(client);
        }
        // A thread may be blocked in a slow call to velo-control.
        wait_for_threads(&self.threads, SHUTDOWN_TIMEOUT);
        if !wait_for_threads(self.profile.as_slice(), PROFILE_TIMEOUT) {
            tracing::warn!("cannot store the access profile: the node did not answer in time");
        }
        // The threads may have started more transfers in the meantime.
        if let Some(client) = &mut client {
            self.shared.context.demands.cancel(client);
        }
    }
}

/// Waits for threads. Returns false if one is still running after `limit`.
fn wait_for_threads(threads: &[JoinHandle<()>], limit: Duration) -> bool {
    let deadline = Instant::now() + limit;
    while !threads.iter().all(JoinHandle::is_finished) {
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    true
}

impl Shared {
    /// Sleeps for `time`. Returns false as soon as the mount stops.
    fn sleep_unless_stopped(&self, time: Duration) -> bool {
        let mut stopping = self.stopping.lock();
        self.stop.wait_while_for(&mut stopping, |stopping| !*stopping, time);
        !*stopping
    }

    /// Protects the tree's blobs from eviction. A hold belongs to a connection, so it is renewed after velod
    /// restarts.
    fn maintain_hold(&self) {
        let mut hold_client: Option<Client> = None;
        let mut last_full_at: Option<Instant> = None;
        let mut held_files = 0;
        let mut refusals = None;
        let mut holds_all = true;
        loop {
            if self.context.store_full.swap(false, Ordering::AcqRel) {
                // Release the hold, so that older content can be evicted for current reads. It is fetched
                // again on demand.
                if last_full_at.replace(Instant::now()).is_none() {
                    tracing::warn!(tree = %self.context.tree, "the store has no room for all of the content: parts of it are evicted and fetched again");
                }
                hold_client = None;
                self.context.retained.release();
            } else if hold_client
                .as_mut()
                .is_some_and(|client| holds_all && self.blocks_others(client, &mut refusals))
            {
                last_full_at = Some(Instant::now());
                holds_all = false;
                held_files = 0;
                hold_client = self.acquire_hold(|blob| self.context.retained.is_in_use(blob)).ok();
            } else if last_full_at.is_none_or(|at| at.elapsed() >= HOLD_BACKOFF)
                && hold_client.as_mut().is_none_or(|client| !holds_all || client.stat(Vec::new()).is_err())
            {
                holds_all = true;
                held_files = 0;
                refusals = None;
                let held = self.acquire_hold(|_| true);
                hold_client =
                    held.inspect_err(|error| tracing::debug!(%error, "the content is not protected")).ok();
            }
            if let Some(client) = &mut hold_client {
                let files = self.context.demands.small_files.lock().requested_after(held_files);
                if files.chunks(MAX_BLOBS_PER_HOLD).all(|batch| client.hold(batch.to_vec()).is_ok()) {
                    held_files += files.len();
                }
            }
            if !self.sleep_unless_stopped(POLL_INTERVAL) {
                return;
            }
        }
    }

    /// Returns whether the store has refused more than `refusals` operations by now, and lacks a part of the tree. Such a mount
    /// depends on other nodes anyway, and its hold also covers the files that other programs read.
    fn blocks_others(&self, client: &mut Client, refusals: &mut Option<u64>) -> bool {
        let Ok(count) = client.status().map(|status| status.counter("store_full_total")) else {
            return false;
        };
        if refusals.replace(count).is_none_or(|before| before >= count) {
            return false;
        }
        let blobs = Vec::from_iter(self.context.listing.referenced_blobs().map(|sized_blob| sized_blob.blob));
        !blobs.chunks(BLOBS_PER_INTERVAL).all(|batch| {
            client
                .stat(batch.to_vec())
                .is_ok_and(|stats| stats.iter().all(|stat| stat.as_ref().is_some_and(|stat| stat.complete)))
        })
    }

    /// Opens further complete files. Returns false if the store has no room for a copy of a file in place.
    fn retain(&self, deadline: Option<Instant>) -> bool {
        let Context { socket, listing, retained, .. } = &self.context;
        let extended = Client::connect_as(socket, "velo mount").and_then(|mut client| {
            client.set_timeout(Some(RESPONSE_TIMEOUT));
            retained.extend(&mut client, listing, deadline)
        });
        let Err(error) = extended else { return true };
        tracing::debug!(%error, "some reads still need the node");
        error.code() != Some(ErrorCode::Full)
    }

    fn prefetch(&self) {
        let Context { socket, tree, listing, demands, recorder, control, .. } = &self.context;
        let pause = &|time| self.sleep_unless_stopped(time);
        Prefetch {
            socket,
            tree: *tree,
            listing,
            demands,
            recorder,
            control: &**control,
            sleep_unless_stopped: pause,
        }
        .run();
    }

    fn acquire_hold(&self, is_wanted: impl Fn(&BlobId) -> bool) -> Result<Client, ClientError> {
        let mut client = Client::connect_as(&self.context.socket, "velo mount")?;
        client.set_timeout(Some(RESPONSE_TIMEOUT));
        let mut all: Vec<BlobId> = vec![self.context.tree.blob];
        all.extend(
            self.context.listing.referenced_blobs().map(|sized_blob| sized_blob.blob).filter(is_wanted),
        );
        for batch in all.chunks(MAX_BLOBS_PER_HOLD) {
            client.hold(batch.to_vec())?;
        }
        Ok(client)
    }

    /// Fetches the complete tree, retrying with exponential backoff.
    fn fetch_tree(&self) {
        let mut backoff = Backoff::new(RETRY_DELAYS[0], RETRY_DELAYS[1]);
        loop {
            let started = Instant::now();
            match self.transfer() {
                Ok(Outcome::Done) => return,
                Ok(Outcome::Retry(reason)) => {
                    tracing::warn!(tree = %self.context.tree, "the rest of the content is fetched later: {reason}")
                }
                Err(error) => tracing::debug!(%error, "the transfer of the content was interrupted"),
            }
            if started.elapsed() > RETRY_DELAYS[1] {
                backoff.reset();
            }
            if !self.sleep_unless_stopped(backoff.next_delay()) {
                return;
            }
        }
    }

    fn transfer(&self) -> Result<Outcome, ClientError> {
        let mut client = Client::connect_as(&self.context.socket, "velo mount")?;
        let job = match self.context.control.fetch(self.context.tree) {
            Ok(job) => job,
            // The node is drained, or its control service is restarting. Reads have their own transfers.
            Err(reason) => return Ok(Outcome::Retry(reason)),
        };
        *self.job.lock() = Some(job);
        if *self.stopping.lock() {
            client.cancel(job)?;
        }
        let mut last_keepalive = Instant::now();
        for response in client.watch(job, POLL_INTERVAL)? {
            let Response::Progress(status) = response? else { continue };
            let JobStatus { sources, state, .. } = status;
            self.context.demands.remember_sources(sources.into_iter().map(|(node, _)| node));
            match state {
                JobState::Complete => {
                    tracing::info!(tree = %self.context.tree, "all of the content is here");
                    return Ok(Outcome::Done);
                }
                // After a cancellation, fetch only on demand.
                JobState::Cancelled => return Ok(Outcome::Done),
                JobState::Failed(error) if error.code == ErrorCode::Full => {
                    tracing::warn!(tree = %self.context.tree, "the mount now fetches only on demand: {error}");
                    self.context.store_full.store(true, Ordering::Release);
                    return Ok(Outcome::Done);
                }
                JobState::Failed(error) => return Ok(Outcome::Retry(error.message)),
                JobState::Running | JobState::Waiting => {}
            }
            if last_keepalive.elapsed() >= KEEPALIVE_INTERVAL {
                last_keepalive = Instant::now();
                self.context.demands.request_sources(job);
            }
        }
        Ok(Outcome::Retry("velod has stopped".to_owned()))
    }
}
