//! The copies that policies require on this member. They are fetched a few at a time and then pinned. This
//! module has no I/O and no clock.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use velo_object::ObjectId;

use super::Policies;

/// Maximum number of concurrent fetches for policies.
pub const MAX_POLICY_FETCHES: usize = 2;
/// Maximum number of copies that a member keeps for policies.
const MAX_KEPT: usize = 100_000;
/// Delay after a failed fetch.
const RETRY_DELAY: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Waiting(Instant),
    Fetching,
    /// The fetch failed, and is retried at this time.
    Failed(Instant),
    Kept,
}

/// A copy that was found to be complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VerifiedCopy {
    /// The store's count of damaged or lost blobs at the time of the check.
    pub losses: u64,
    /// Its size.
    pub bytes: u64,
}

/// The copies that one member keeps for policies.
#[derive(Debug, Default)]
pub struct Keeper {
    copies: BTreeMap<ObjectId, Stage>,
    /// The last successful checks of ids in `copies`.
    verified: HashMap<ObjectId, VerifiedCopy>,
}

impl Keeper {
    /// Restores a copy that was pinned before the start.
    pub fn restore(&mut self, id: ObjectId) {
        self.copies.insert(id, Stage::Kept);
    }

    /// Schedules a copy. Returns false if it is known already or the limit is reached.
    pub fn keep(&mut self, now: Instant, id: ObjectId) -> bool {
        let new = !self.copies.contains_key(&id) && self.copies.len() < MAX_KEPT;
        if new {
            self.copies.insert(id, Stage::Waiting(now));
        }
        new
    }

    /// Releases a copy. Returns whether it was known.
    pub fn release(&mut self, id: &ObjectId) -> bool {
        self.verified.remove(id);
        self.copies.remove(id).is_some()
    }

    /// Releases the copies that no policy asks for any more, and returns them.
    pub fn release_unwanted(&mut self, policies: &Policies) -> Vec<ObjectId> {
        let unwanted: Vec<ObjectId> = self.ids().filter(|id| policies.get(id).is_none()).copied().collect();
        unwanted.iter().for_each(|id| _ = self.release(id));
        unwanted
    }

    /// Caches the last check of a copy until the copy is released. `None` means incomplete or not pinned.
    pub fn set_verified(&mut self, id: ObjectId, verified: Option<VerifiedCopy>) {
        match verified.filter(|_| self.copies.contains_key(&id)) {
            Some(verified) => self.verified.insert(id, verified),
            None => self.verified.remove(&id),
        };
    }

    /// The last check of a copy, if it was complete.
    pub fn verified(&self, id: &ObjectId) -> Option<VerifiedCopy> {
        self.verified.get(id).copied()
    }

    /// Returns the next content to fetch and pin. Report the outcome to [`Keeper::handle_done`].
    pub fn poll_fetch(&mut self, now: Instant) -> Option<ObjectId> {
        if self.copies.values().filter(|stage| **stage == Stage::Fetching).count() >= MAX_POLICY_FETCHES {
            return None;
        }
        let due = |stage: &Stage| matches!(stage, Stage::Waiting(at) | Stage::Failed(at) if *at <= now);
        let (id, stage) = self.copies.iter_mut().find(|(_, stage)| due(stage))?;
        *stage = Stage::Fetching;
        Some(*id)
    }

    /// Handles the outcome of a fetch. Returns whether the copy is still required.
    pub fn handle_done(&mut self, now: Instant, id: &ObjectId, succeeded: bool) -> bool {
        let Some(stage) = self.copies.get_mut(id) else { return false };
        *stage = if succeeded { Stage::Kept } else { Stage::Failed(now + RETRY_DELAY) };
        true
    }

    /// Schedules another fetch of a copy that is no longer complete or pinned.
    pub fn mark_lost(&mut self, now: Instant, id: &ObjectId) {
        if let Some(stage) = self.copies.get_mut(id).filter(|stage| **stage == Stage::Kept) {
            *stage = Stage::Waiting(now);
        }
    }

    /// Returns whether a copy is complete and pinned, or `None` if it is not required.
    pub fn is_kept(&self, id: &ObjectId) -> Option<bool> {
        self.copies.get(id).map(|stage| *stage == Stage::Kept)
    }

    /// Returns whether the last fetch of a copy failed.
    pub fn is_failing(&self, id: &ObjectId) -> bool {
        matches!(self.copies.get(id), Some(Stage::Failed(_)))
    }

    /// Returns all required copies.
    pub fn ids(&self) -> impl Iterator<Item = &ObjectId> {
        self.copies.keys()
    }
}

#[cfg(test)]
mod tests {
    use velo_object::{BlobId, ObjectKind};

    use super::*;

    #[test]
    fn fetches_are_limited_and_retried() {
        let id = |n: u8| ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(&[n]) };
        let now = Instant::now();
        let mut keeper = Keeper::default();
        assert!((0..4).all(|n| keeper.keep(now, id(n))) && !keeper.keep(now, id(0)));
        let (first, second) = (keeper.poll_fetch(now).expect("one"), keeper.poll_fetch(now).expect("two"));
        assert_eq!(keeper.poll_fetch(now), None);
        assert!(keeper.handle_done(now, &first, true) && keeper.handle_done(now, &second, false));
        assert_eq!((keeper.is_kept(&first), keeper.is_kept(&second)), (Some(true), Some(false)));
        assert!(keeper.is_failing(&second) && !keeper.is_failing(&first));
        let (third, fourth) = (keeper.poll_fetch(now).expect("three"), keeper.poll_fetch(now).expect("four"));
        assert!(keeper.release(&third) && !keeper.handle_done(now, &third, true), "no longer wanted");
        assert!(keeper.handle_done(now, &fourth, true));
        assert_eq!(keeper.poll_fetch(now), None);
        assert_eq!(keeper.poll_fetch(now + RETRY_DELAY), Some(second));
        keeper.mark_lost(now, &first);
        assert_eq!(keeper.poll_fetch(now), Some(first));
    }

    #[test]
    fn verification_is_dropped_with_the_policy() {
        let id = ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(b"a") };
        let (mut keeper, verified) = (Keeper::default(), Some(VerifiedCopy { losses: 0, bytes: 1 }));
        keeper.restore(id);
        keeper.set_verified(id, verified);
        assert_eq!(keeper.verified(&id), verified);
        assert_eq!(keeper.release_unwanted(&Policies::default()), [id]);
        assert_eq!(keeper.verified(&id), None);
        keeper.set_verified(id, verified);
        assert_eq!(keeper.verified(&id), None, "the check ended after the release");
    }
}
