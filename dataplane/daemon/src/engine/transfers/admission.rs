//! Whose turn it is: which of the missing blobs are received at the same time.
//!
//! A blob that nobody has takes no room from one that somebody has. Such blobs are looked for beside the others, a bounded number at a time
//! and in turns, so that each is found once somebody has it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};

use velo_object::BlobId;
use velo_socket::{JobId, Priority};

use super::core::Engine;
use super::want::Stage;

/// Blobs that are received at the same time.
const RECEIVED_MAX: usize = 128;
/// Blobs that are looked for besides, about.
const SOUGHT_MAX: usize = 1024;
/// How long peers have to say that they have a blob before it counts as one that nobody has.
const ANSWERS_US: u64 = 500_000;
/// How long such a blob is looked for before others that are not found either take its place.
const TURN_US: u64 = 5_000_000;
/// Where there was no room, so many must have ended until it is looked again: that costs more than a small blob.
const ENDED_MIN: usize = RECEIVED_MAX / 8;

/// What waits for its turn.
#[derive(Debug, Default)]
pub(super) struct Turns {
    /// By falling priority; of one priority the job that began first goes first.
    lines: BTreeMap<(Reverse<Priority>, JobId), VecDeque<BlobId>>,
    /// Active blobs that nobody has, and since when they are active.
    sought: HashMap<BlobId, u64>,
    /// Whether it may be somebody's turn.
    due: bool,
    /// Whether there was no room when it was last looked, and how many have ended since.
    full: bool,
    ended: usize,
}

impl Turns {
    /// A blob that a job misses waits.
    pub(super) fn wait(&mut self, priority: Priority, job: JobId, blob: BlobId) {
        self.lines.entry((Reverse(priority), job)).or_default().push_back(blob);
        self.due = true;
    }

    /// A job misses nothing any more.
    pub(super) fn leave(&mut self, priority: Priority, job: JobId) {
        self.lines.remove(&(Reverse(priority), job));
    }

    /// A blob is not active any more.
    pub(super) fn ended(&mut self, blob: &BlobId) {
        self.sought.remove(blob);
        self.ended += 1;
        self.due |= !self.full || self.ended >= ENDED_MIN;
    }
}

impl Engine {
    /// Finds out which of the active blobs nobody has.
    pub(super) fn look_at_turns(&mut self, now: u64) {
        let nobody_has = |blob: &BlobId| {
            let want = self.wants.get(blob).filter(|want| want.stage == Stage::Active)?;
            let at = self.planner.progress(blob)?;
            let nobody = at.in_flight == 0 && at.sources == 0 && now >= want.active_since + ANSWERS_US;
            nobody.then_some((*blob, want.active_since))
        };
        let sought = self.active.iter().filter_map(nobody_has).collect();
        self.turns.sought = sought;
        self.turns.due = true;
    }

    /// Opens blobs whose turn it is.
    pub(super) fn activate(&mut self, now: u64) {
        if !std::mem::take(&mut self.turns.due) || self.turns.lines.is_empty() {
            return;
        }
        (self.turns.full, self.turns.ended) = (false, 0);
        let wants = self.turns.sought.keys().filter_map(|blob| self.wants.get(blob));
        let in_vain: HashSet<JobId> = wants.flat_map(|want| want.jobs.iter().copied()).collect();
        let order = |(priority, job): &(Reverse<Priority>, JobId)| (*priority, in_vain.contains(job), *job);
        let mut lines: Vec<_> = self.turns.lines.keys().map(order).collect();
        lines.sort();
        let mut longest = self.longest_sought();
        for (priority, in_vain, job) in lines {
            // What is less urgent does not keep it waiting.
            let as_urgent = |blob: &&BlobId| {
                let urgent = self.wants.get(*blob).is_some_and(|want| want.priority >= priority.0);
                urgent && !self.turns.sought.contains_key(*blob)
            };
            let mut room = RECEIVED_MAX.saturating_sub(self.active.iter().filter(as_urgent).count());
            while room > 0 {
                if self.turns.sought.len() >= SOUGHT_MAX {
                    let next = longest.last().filter(|(since, _)| !in_vain || now >= since + TURN_US);
                    match next.copied() {
                        Some((_, blob)) => {
                            longest.pop();
                            self.step_back(now, blob);
                        }
                        None if in_vain => break,
                        None => {}
                    }
                }
                let Some(blob) = self.next_in_line(priority, job) else { break };
                room -= 1;
                self.active.insert(blob);
                if let Some(want) = self.wants.get_mut(&blob) {
                    want.active_since = now;
                }
                self.open(&blob);
            }
            if room == 0 {
                // Nor is there any for what is less urgent.
                self.turns.full = true;
                return;
            }
        }
    }

    /// The next blob that a job waits for.
    fn next_in_line(&mut self, priority: Reverse<Priority>, job: JobId) -> Option<BlobId> {
        let line = self.turns.lines.get_mut(&(priority, job))?;
        while let Some(blob) = line.pop_front() {
            // It may have had its turn for another job.
            if self.wants.get(&blob).is_some_and(|want| want.stage == Stage::Queued) {
                return Some(blob);
            }
        }
        self.turns.lines.remove(&(priority, job));
        None
    }

    /// Blobs that nobody has and nothing is here of, where there are as many as there may be: those last that have been looked for longest.
    fn longest_sought(&self) -> Vec<(u64, BlobId)> {
        if self.turns.sought.len() < SOUGHT_MAX {
            return Vec::new();
        }
        let empty = |blob: &BlobId| self.wants.get(blob).is_some_and(|want| want.done_bytes == 0);
        let sought = self.turns.sought.iter().filter(|(blob, _)| empty(blob));
        let mut longest: Vec<(u64, BlobId)> = sought.map(|(blob, since)| (*since, *blob)).collect();
        longest.sort_by(|a, b| b.cmp(a));
        longest
    }

    /// A blob that nobody has gives its place to another one, and waits for its next turn.
    fn step_back(&mut self, now: u64, blob: BlobId) {
        self.drop_blob(now, blob);
        let Some(want) = self.wants.get_mut(&blob) else { return };
        want.stage = Stage::Queued;
        for target in want.target.take().into_iter().chain(want.whole.take()) {
            target.release_sink();
        }
        let trusted_bytes = want.trusted_bytes;
        for id in &want.jobs {
            if let Some(job) = self.jobs.get(id) {
                self.turns.wait(job.priority, *id, blob);
            }
        }
        self.resize(blob, trusted_bytes);
    }
}
