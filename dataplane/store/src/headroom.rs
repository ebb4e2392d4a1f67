//! Headroom: the share of each disk that cache leaves free for other programs.
//!
//! It is a soft limit. No write fails because of it, and it never evicts the newest cache or the content of
//! a running operation. So a node stays useful on a disk that other programs have filled. An operation takes
//! a [`SoftHold`] if it knows its roots, and opens a [`WorkingSet`] otherwise.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use velo_object::ObjectId;

/// Percentage of a disk that the most recently used cache may always take.
const MIN_CACHE_PERCENT: u64 = 2;
/// Maximum number of bytes that are freed beyond the headroom, so that not every write scans all files.
const MAX_SLACK_BYTES: u64 = 1 << 30;
/// Time in which the caller of a finished operation can use its result.
pub(crate) const GRACE: Duration = Duration::from_mins(5);
/// Interval between checks for space that other programs have taken.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The limits for one disk.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    pub free_bytes: u64,
    pub min_cache_bytes: u64,
    pub slack_bytes: u64,
}

/// The configured share, and the content that is exempt from it.
#[derive(Debug)]
pub(crate) struct Headroom {
    percent: u8,
    /// The end of each working set, by its start on the LRU clock.
    working_sets: Mutex<BTreeMap<u64, Option<Instant>>>,
    /// The roots of each soft hold, by its start on the LRU clock.
    soft_holds: Mutex<HashMap<u64, Vec<ObjectId>>>,
    /// The time at which each blob lost a hold that its client may renew.
    lost_holds: Mutex<HashMap<ObjectId, Instant>>,
}

impl Headroom {
    pub fn new(percent: u8) -> Arc<Self> {
        Arc::new(Self {
            percent,
            working_sets: Mutex::default(),
            soft_holds: Mutex::default(),
            lost_holds: Mutex::default(),
        })
    }

    pub fn is_enabled(&self) -> bool {
        self.percent > 0
    }

    /// Like `df`, the share leaves out `privileged_bytes`, which no eviction can make available.
    pub fn limits(&self, disk_bytes: u64, privileged_bytes: u64) -> Limits {
        let percent = disk_bytes / 100;
        Limits {
            free_bytes: disk_bytes.saturating_sub(privileged_bytes) / 100 * u64::from(self.percent),
            min_cache_bytes: percent * MIN_CACHE_PERCENT,
            slack_bytes: percent.min(MAX_SLACK_BYTES),
        }
    }

    /// Opens a working set. `start` is a unique time of the LRU clock.
    pub fn open_working_set(self: &Arc<Self>, start: u64) -> WorkingSet {
        if self.is_enabled() {
            self.working_sets.lock().insert(start, None);
        }
        WorkingSet { headroom: self.clone(), start }
    }

    /// Takes a soft hold. `start` is a unique time of the LRU clock.
    pub fn soft_hold(self: &Arc<Self>, start: u64, roots: Vec<ObjectId>) -> SoftHold {
        self.soft_holds.lock().insert(start, roots);
        SoftHold { headroom: self.clone(), start }
    }

    /// Returns the roots that may take the headroom regardless of their last use.
    pub fn exempt_roots(&self) -> HashSet<ObjectId> {
        let mut roots: HashSet<ObjectId> = self.lost_holds.lock().keys().copied().collect();
        roots.extend(self.soft_holds.lock().values().flatten().copied());
        roots
    }

    /// Exempts these roots for [`GRACE`].
    pub fn expect_renewal(&self, roots: impl Iterator<Item = ObjectId>) {
        if self.is_enabled() {
            let now = Instant::now();
            self.lost_holds.lock().extend(roots.map(|root| (root, now)));
        }
    }

    /// Returns the start of the oldest working set.
    pub fn exempt_since(&self) -> u64 {
        self.working_sets.lock().keys().next().copied().unwrap_or(u64::MAX)
    }

    /// Removes the exemptions that ended at least [`GRACE`] before `now`.
    pub fn expire(&self, now: Instant) {
        self.working_sets.lock().retain(|_, end| end.is_none_or(|end| now < end + GRACE));
        self.lost_holds.lock().retain(|_, end| now < *end + GRACE);
    }
}

/// Recent samples of the LRU clock, which relate it to real time.
#[derive(Debug, Default)]
pub(crate) struct ClockHistory(VecDeque<(Instant, u64)>);

impl ClockHistory {
    /// Adds a sample, and returns the newest one that is at least [`GRACE`] old.
    pub fn advance(&mut self, now: Instant, clock: u64) -> Option<u64> {
        self.0.push_back((now, clock));
        let newest = self.0.partition_point(|(time, _)| *time + GRACE <= now).checked_sub(1)?;
        self.0.drain(..newest);
        self.0.front().map(|(_, clock)| *clock)
    }
}

/// Lets all files that are used from now on take the headroom, until a few minutes after it is dropped. It
/// serves operations that cannot hold their files, because they do not know the ids in advance.
#[derive(Debug)]
pub struct WorkingSet {
    headroom: Arc<Headroom>,
    start: u64,
}

impl Drop for WorkingSet {
    fn drop(&mut self) {
        self.headroom.working_sets.lock().entry(self.start).and_modify(|end| *end = Some(Instant::now()));
    }
}

/// Lets blobs and entire trees take the headroom until it is dropped. Unlike a [`crate::Hold`], it prevents
/// neither removal nor eviction from a full store, so it cannot make a write fail.
#[derive(Debug)]
pub struct SoftHold {
    headroom: Arc<Headroom>,
    start: u64,
}

impl Drop for SoftHold {
    fn drop(&mut self) {
        self.headroom.soft_holds.lock().remove(&self.start);
    }
}
