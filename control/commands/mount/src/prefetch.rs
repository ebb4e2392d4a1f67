//! Prefetches a tree in the order of its stored access profile, and publishes a new profile.

use std::collections::{HashMap, HashSet, VecDeque};
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use velo_object::{BlobId, ObjectId, PIECE_BYTES, Pieces, SizedBlob};
use velo_socket::{Client, ClientError, ErrorCode};

use crate::Control;
use crate::demands::Demands;
use crate::listing::Listing;
use crate::profile::{Profile, Recorder};

/// Interval between checks whether the recording should end.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The recording ends when no new piece has been read for this long.
const RECORDING_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_RECORDING_TIME: Duration = Duration::from_mins(10);
const PIECES_PER_STEP: u64 = 4;
/// Maximum number of outstanding steps. Pieces that readers wait for queue behind them.
const MAX_IN_FLIGHT: usize = 8;
/// The same limit for small files that are fetched singly.
const MAX_FILES_IN_FLIGHT: usize = 64;
/// Prefetching stops if a step takes longer than this.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Duration of one blocking request. Shutdown is checked between requests.
const TIME_SLICE: Duration = Duration::from_millis(500);

/// A requested range.
struct Step {
    blob: SizedBlob,
    range: Range<u64>,
    /// Set for a small file that is fetched singly.
    pack: Option<SizedBlob>,
}

/// The prefetch task of a mount.
pub(crate) struct Prefetch<'a> {
    pub(crate) socket: &'a Path,
    pub(crate) tree: ObjectId,
    pub(crate) listing: &'a Listing,
    pub(crate) demands: &'a Demands,
    pub(crate) control: &'a dyn Control,
    pub(crate) recorder: &'a Recorder,
    /// Sleeps, and returns false if the mount is stopping.
    pub(crate) sleep_unless_stopped: &'a dyn Fn(Duration) -> bool,
}

impl Prefetch<'_> {
    /// Prefetches, waits for the recording to end, and publishes it unless it resembles the stored profile.
    pub(crate) fn run(&self) {
        let previous = self.load_profile();
        if let Some(profile) = &previous {
            match self.fetch(profile) {
                Ok(pieces) => {
                    tracing::info!(tree = %self.tree, pieces, "prefetched the pieces of the access profile")
                }
                Err(error) => {
                    tracing::debug!(tree = %self.tree, %error, "prefetching failed")
                }
            }
        }
        let started = Instant::now();
        while (self.sleep_unless_stopped)(POLL_INTERVAL) && started.elapsed() < MAX_RECORDING_TIME {
            if self.recorder.idle_time().is_some_and(|idle| idle >= RECORDING_IDLE_TIMEOUT) {
                break;
            }
        }
        let Some(recorded) = self.recorder.finish() else { return };
        if previous.is_some_and(|previous| previous.resembles(&recorded)) {
            return;
        }
        let stored = recorded.encode().map_err(|error| error.to_string());
        match stored.and_then(|bytes| self.control.publish_profile(self.tree, &bytes)) {
            Ok(()) => tracing::info!(tree = %self.tree, "published the access profile"),
            Err(error) => tracing::warn!(tree = %self.tree, error, "cannot store the access profile"),
        }
    }

    fn load_profile(&self) -> Option<Profile> {
        let bytes = self.control.profile(self.tree).unwrap_or_else(|error| {
            tracing::debug!(tree = %self.tree, error, "cannot fetch the access profile");
            None
        })?;
        Profile::decode(&bytes)
            .inspect_err(
                |error| tracing::warn!(tree = %self.tree, %error, "ignoring an invalid access profile"),
            )
            .ok()
    }

    /// Requests the pieces in profile order, and returns their number.
    fn fetch(&self, profile: &Profile) -> Result<u64, ClientError> {
        let mut client = Client::connect_as(self.socket, "velo mount")?;
        client.set_timeout(Some(STEP_TIMEOUT));
        let listed = profile.blobs();
        let packed: HashMap<_, _> = self
            .listing
            .packed()
            .filter(|(file, ..)| listed.contains(&file.blob))
            .map(|entry| (entry.0.blob, entry))
            .collect();
        let blobs = self.listing.referenced_blobs().chain(packed.values().map(|(file, ..)| *file));
        let sizes: HashMap<BlobId, u64> = blobs.map(|blob| (blob.blob, blob.size_bytes)).collect();
        let mut in_flight = VecDeque::<Step>::new();
        let mut requested = HashSet::new();
        let mut count = 0;
        for (mut blob, mut pieces) in profile.steps(&sizes, PIECES_PER_STEP) {
            if !(self.sleep_unless_stopped)(Duration::ZERO) {
                return Ok(count);
            }
            let mut single_of = None;
            if let Some(&(file, pack, offset)) = packed.get(&blob.blob) {
                if client.stat(vec![file.blob, pack.blob])?.iter().flatten().any(|stat| stat.complete) {
                    continue;
                }
                if self.demands.fetches_singly(&mut client, pack, file) {
                    single_of = Some(pack);
                } else {
                    (blob, pieces) =
                        (pack, Pieces::new(pack.size_bytes).covering(offset..offset + file.size_bytes));
                }
                if !requested.insert((blob.blob, pieces.clone())) {
                    continue;
                }
            }
            count += pieces.end - pieces.start;
            let range = pieces.start * PIECE_BYTES..(pieces.end * PIECE_BYTES).min(blob.size_bytes);
            match client.demand(blob.blob, range.clone(), Duration::ZERO) {
                Err(error) if error.code() == Some(ErrorCode::TimedOut) => {
                    self.demands.ensure_job(&mut client, blob)?;
                    self.demands.want(&mut client, blob.blob, range.clone())?;
                    in_flight.push_back(Step { blob, range, pack: single_of });
                }
                result => result?,
            }
            while (in_flight.len() >= MAX_FILES_IN_FLIGHT
                || in_flight.iter().filter(|step| step.pack.is_none()).count() >= MAX_IN_FLIGHT)
                && let Some(step) = in_flight.pop_front()
            {
                self.await_step(&mut client, &step)?;
            }
        }
        // A single file may still need its pack.
        in_flight
            .iter()
            .filter(|step| step.pack.is_some())
            .try_for_each(|step| self.await_step(&mut client, step))?;
        Ok(count)
    }

    fn await_step(&self, client: &mut Client, Step { blob, range, pack }: &Step) -> Result<(), ClientError> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            if let Some(pack) = *pack
                && client.wait(blob.blob, range.clone(), Duration::ZERO).is_err()
            {
                self.demands.ensure_job(client, *blob)?;
                if !self.demands.fetches_singly(client, pack, *blob) {
                    return self.demands.ensure_job(client, pack);
                }
            }
            match client.demand(blob.blob, range.clone(), TIME_SLICE) {
                Err(error)
                    if error.code() == Some(ErrorCode::TimedOut)
                        && Instant::now() < deadline
                        && (self.sleep_unless_stopped)(Duration::ZERO) => {}
                ended => return ended,
            }
        }
    }
}
