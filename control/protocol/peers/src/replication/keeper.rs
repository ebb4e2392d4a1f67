//! The copies that this member keeps for policies. All demands for an id share one copy and one pin.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use velo_object::{Failure, ObjectId};

use super::count::Duty;

/// The first and the longest delay after a failed fetch.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(3);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The priority of a fetch, the highest first. Each has its own slots, so that none can block another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// A writer waits for it.
    Write,
    /// It is the current version of a name.
    Rollout,
    /// It has a policy of its own.
    Background,
    /// It is an earlier version, which gets only spare space.
    Spare,
}

/// Maximum number of concurrent fetches of each urgency.
const SLOTS: [usize; 4] = [64, 16, 2, 2];

#[derive(Debug)]
struct Copy {
    urgency: Urgency,
    /// The time of the next or the running fetch, or `None` if the copy is complete and pinned.
    due: Option<Instant>,
    /// The last failure, and the delay that followed it.
    failure: Option<Box<(Failure, Duration)>>,
    /// Whether it has been complete. Its remaining files then stay pinned if a fetch fails.
    was_kept: bool,
    is_withdrawn: bool,
    size_bytes: u64,
    /// The store's count of lost blobs at the time at which the copy was last found complete.
    verified_losses: Option<u64>,
}

/// The copies that one member keeps for policies.
#[derive(Debug, Default)]
pub struct Keeper {
    copies: BTreeMap<ObjectId, Copy>,
    /// The fetches of each urgency that wait.
    queues: [BTreeSet<(Instant, ObjectId)>; 4],
    /// The running fetches with their starts, including those of released copies.
    running: BTreeMap<ObjectId, (Urgency, Instant)>,
    /// The complete copies that only rules keep, by size.
    spares: BTreeSet<(u64, ObjectId)>,
}

impl Keeper {
    /// Changes a copy, and keeps the queues in step.
    fn update(&mut self, id: &ObjectId, change: impl FnOnce(&mut Copy)) {
        let Some(copy) = self.copies.get_mut(id) else { return };
        if let Some(due) = copy.due {
            self.queues[copy.urgency as usize].remove(&(due, *id));
        }
        self.spares.remove(&(copy.size_bytes, *id));
        change(copy);
        if copy.urgency == Urgency::Spare && copy.due.is_none() {
            self.spares.insert((copy.size_bytes, *id));
        }
        if let Some(due) = copy.due.filter(|_| !self.running.contains_key(id)) {
            self.queues[copy.urgency as usize].insert((due, *id));
        }
    }

    fn add(&mut self, id: ObjectId, due: Option<Instant>) {
        self.copies.entry(id).or_insert(Copy {
            urgency: Urgency::Background,
            due,
            failure: None,
            was_kept: due.is_none(),
            is_withdrawn: false,
            size_bytes: 0,
            verified_losses: None,
        });
    }

    /// Adds a copy that is pinned already.
    pub fn restore(&mut self, id: ObjectId) {
        self.add(id, None);
    }

    /// Schedules a copy unless it is known, and ends its withdrawal. `size_bytes` is 0 if it is unknown.
    pub fn keep(&mut self, now: Instant, id: ObjectId, urgency: Urgency, size_bytes: u64) {
        self.add(id, Some(now));
        self.update(&id, |copy| {
            copy.urgency = urgency;
            copy.is_withdrawn = false;
            copy.size_bytes = copy.size_bytes.max(size_bytes);
        });
    }

    /// Changes the urgency of a known copy.
    pub fn set_urgency(&mut self, id: &ObjectId, urgency: Urgency) {
        self.update(id, |copy| copy.urgency = urgency);
    }

    /// Fetches a known copy again now, because it is damaged or a caller waits for it.
    pub fn refetch(&mut self, now: Instant, id: &ObjectId) {
        self.update(id, |copy| {
            copy.due = Some(now);
            copy.failure = None;
            copy.verified_losses = None;
        });
    }

    /// Hides a copy from counts before its release, or shows it again.
    pub fn set_withdrawn(&mut self, id: &ObjectId, is_withdrawn: bool) {
        self.update(id, |copy| copy.is_withdrawn = is_withdrawn);
    }

    /// Forgets a copy. The caller removes its pin.
    pub fn release(&mut self, id: &ObjectId) {
        self.update(id, |copy| copy.due = None);
        self.spares.remove(&(self.size_bytes(id), *id));
        self.copies.remove(id);
    }

    /// Gives up a copy until there is space for it. The caller removes its pin.
    pub fn give_way(&mut self, now: Instant, id: &ObjectId, reason: Failure) {
        self.update(id, |copy| {
            copy.due = Some(now + MAX_RETRY_DELAY);
            copy.failure = Some(Box::new((reason, MAX_RETRY_DELAY)));
            copy.was_kept = false;
            copy.verified_losses = None;
        });
    }

    /// Returns the next content to fetch and pin. Report the outcome to [`Self::handle_done`].
    pub fn poll_fetch(&mut self, now: Instant) -> Option<(ObjectId, Urgency)> {
        let is_ready = |index: &usize| {
            let running = self.running.values().filter(|(urgency, _)| *urgency as usize == *index);
            self.queues[*index].first().is_some_and(|(due, _)| *due <= now) && running.count() < SLOTS[*index]
        };
        let index = (0..SLOTS.len()).find(is_ready)?;
        let (_, id) = self.queues[index].pop_first()?;
        let urgency = self.copies.get(&id)?.urgency;
        self.running.insert(id, (urgency, now));
        Some((id, urgency))
    }

    /// Handles the outcome of a fetch. The caller then removes the pin, unless [`Self::needs_pin`].
    pub fn handle_done(&mut self, now: Instant, id: &ObjectId, outcome: Result<(), Failure>) {
        self.running.remove(id);
        self.update(id, |copy| {
            let delay = copy.failure.as_ref().map_or(MIN_RETRY_DELAY, |last| MAX_RETRY_DELAY.min(last.1 * 2));
            copy.was_kept |= outcome.is_ok();
            copy.due = outcome.is_err().then_some(now + delay);
            copy.failure = outcome.err().map(|failure| Box::new((failure, delay)));
        });
    }

    /// Records the size of a kept copy that is complete and pinned, with the store's count of lost blobs.
    pub fn set_verified(&mut self, id: &ObjectId, losses: u64, size_bytes: u64) {
        self.update(id, |copy| {
            copy.verified_losses = copy.due.is_none().then_some(losses);
            copy.size_bytes = size_bytes;
        });
    }

    /// Returns whether a copy was found complete, and the store has lost nothing since.
    pub fn is_verified(&self, id: &ObjectId, losses: u64) -> bool {
        self.copies.get(id).is_some_and(|copy| copy.verified_losses == Some(losses))
    }

    /// Returns the state of a copy, if it is known.
    pub fn duty(&self, id: &ObjectId) -> Option<Duty> {
        self.copies.get(id).map(|copy| match copy.due {
            None => Duty::Kept,
            Some(_) if copy.failure.is_some() => Duty::Failing,
            Some(_) => Duty::Fetching,
        })
    }

    /// Returns whether the pin of a copy must stay.
    pub fn needs_pin(&self, id: &ObjectId) -> bool {
        self.running.contains_key(id) || self.copies.get(id).is_some_and(|copy| copy.was_kept)
    }

    /// Returns whether a copy is hidden from counts.
    pub fn is_withdrawn(&self, id: &ObjectId) -> bool {
        self.copies.get(id).is_some_and(|copy| copy.is_withdrawn)
    }

    /// Returns the urgency and the start of a running fetch.
    pub fn running(&self, id: &ObjectId) -> Option<(Urgency, Instant)> {
        self.running.get(id).copied()
    }

    /// Returns the cause for which the last fetch of a copy failed.
    pub fn failure(&self, id: &ObjectId) -> Option<&Failure> {
        Some(&self.copies.get(id)?.failure.as_ref()?.0)
    }

    /// Returns the size of a copy, or 0 if it is unknown.
    pub fn size_bytes(&self, id: &ObjectId) -> u64 {
        self.copies.get(id).map_or(0, |copy| copy.size_bytes)
    }

    /// Returns all known copies.
    pub fn ids(&self) -> impl Iterator<Item = ObjectId> {
        self.copies.keys().copied()
    }

    /// Returns the complete copies that only rules keep.
    pub fn spares(&self) -> impl Iterator<Item = ObjectId> {
        self.spares.iter().map(|(_, id)| *id)
    }

    /// Returns the size of the largest of them, or 0.
    pub fn largest_spare_bytes(&self) -> u64 {
        self.spares.last().map_or(0, |(bytes, _)| *bytes)
    }
}
