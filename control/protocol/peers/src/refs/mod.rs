//! Names: signed and versioned records that every member holds. Time and keys are arguments.
//!
//! Records are merged by a total order (see `record.rs`), so all members reach the same state, in whatever
//! order and however often records arrive. `lineage.rs` detects concurrent writes and keeps their losers.
//! The crate `velo-paxos` serialises the changes of a name, and builds them with [`Refs::successor`].
//!
//! **Numbers.** Epochs, versions and times must not exceed [`highest_number`], which increases every
//! millisecond. So every record can be superseded. The limit is above all clocks, because a record keeps its
//! writer's times after a wrong clock is corrected.
//!
//! **Single writers.** Internal names are written by
//! one node ([`Refs::prepare_change`]), to which the others forward their changes. The order ignores who held
//! a name before, so any member can take it over.
//!
//! **Deleted names.** A deletion is a record too, a tombstone, which does not count towards [`MAX_REFS`].
//! After [`TOMBSTONE_LIFETIME_MS`] it expires on all nodes except its writer ([`Refs::expired_tombstones`]),
//! and anti-entropy ignores it. If a member that was absent for longer reintroduces the name, the writer's
//! tombstone wins at their next exchange. A recreated name starts in a higher epoch than any expired
//! tombstone, so such a tombstone cannot delete it.
//!
//! **Not a [`crate::table`].** The released messages would need a second path through each part of it. They
//! carry a state of several signed records, and a merge joins two states into a third instead of choosing
//! one. Their digest is a hash of all states in the order of the names, and they compare ranges of names
//! instead of partitions. The comparison is also a Paxos request, with which voters hand over their state.

mod digest;
mod internal;
mod lineage;
mod name;
pub mod paxos;
mod record;
mod state;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use velo_object::{NodeId, ObjectId};
use velo_order::Order as _;

use digest::CachedDigest;
pub use digest::RefDigest;
pub use internal::{
    DELTAS, ENVIRONMENTS, PROFILES, REPOSITORIES, REPOSITORY_DECISIONS, has_single_writer, is_internal,
    is_package,
};
pub use lineage::{Conflict, ConflictStatus, Lineage};
pub use name::{MAX_NAME_BYTES, NameError, RefName};
pub use record::{Branch, CheckedRef, HISTORY, Position, RefRecord, Value};
pub use state::{Lost, RefState, SignedState};

use crate::signed::{Signed, Signer};

/// Maximum number of live names in a cluster.
pub const MAX_REFS: usize = 100_000;
/// Maximum number of tombstones. Beyond it, the oldest expire.
const MAX_TOMBSTONES: usize = 100_000;
/// Time for which all members keep a tombstone: 90 days.
pub const TOMBSTONE_LIFETIME_MS: u64 = 90 * 24 * 3600 * 1000;
/// Maximum clock difference between two members: a day.
pub const CLOCK_SKEW_MS: u64 = 24 * 3600 * 1000;

/// Returns the upper limit for numbers in a received record: the timestamp 1,000 years from now. No Linux
/// clock reaches it, because they overflow in 2262.
pub fn highest_number(now_ms: u64) -> u64 {
    now_ms.saturating_add(1000 * 365 * 24 * 3600 * 1000)
}

/// Returns the epoch of a new name. It is constant within each period of [`TOMBSTONE_LIFETIME_MS`], and
/// increases between them.
fn initial_epoch(now_ms: u64) -> u64 {
    (now_ms - now_ms % TOMBSTONE_LIFETIME_MS).max(1)
}

/// A requested change of a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The name.
    pub name: RefName,
    /// The new value, or `None` to delete the name.
    pub id: Option<ObjectId>,
    /// The required current version, with 0 for an absent name. `None` accepts any.
    pub expect: Option<u64>,
}

/// The reason for refusing a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RefError {
    /// The name has another version than expected.
    #[error("`{name}` is at version {found}, not {expected}: check the current version and try again")]
    Conflict {
        /// The name.
        name: String,
        /// The current version, or 0 if the name is absent.
        found: u64,
        /// The expected version.
        expected: u64,
    },
    /// There is no such name.
    #[error("there is no name `{0}`: `velo ref ls` lists them")]
    Absent(String),
    /// The cluster has too many names.
    #[error("the cluster has reached the limit of {MAX_REFS} names: delete some")]
    Full,
    /// The writer refused the change or was unreachable.
    #[error("`{name}` is written by node {writer}, which did not answer: {reason}")]
    Writer {
        /// The name.
        name: String,
        /// Its writer.
        writer: String,
        /// The cause.
        reason: String,
    },
    /// The version or epoch would overflow.
    #[error("`{0}` has no versions left: use another name")]
    OutOfVersions(String),
}

/// The action that a change requires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// The new record: store it, then [`Refs::merge`] it and send it to all.
    Write(Box<CheckedRef>),
    /// Forward the change to this node, which writes the name.
    Forward(NodeId),
}

/// The result of a merge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Merged {
    /// No change: the record is known or superseded.
    Known,
    /// The state has changed.
    New,
    /// Two creations conflict. The older one wins, and this one has lost.
    Lost(Lost),
    /// No change: the table is full.
    Full,
}

/// All names, as this node knows them.
#[derive(Debug)]
pub struct Refs {
    cluster: [u8; 32],
    entries: BTreeMap<RefName, Entry>,
    /// Number of names that are not deleted.
    live: usize,
    conflicted: BTreeSet<RefName>,
    ambiguous: BTreeSet<RefName>,
    cached_digests: [Cell<Option<CachedDigest>>; 2],
}

/// The state of a name with its cached hashes, which members compare every few seconds.
#[derive(Debug)]
struct Entry {
    state: RefState,
    /// The hashes of the current record and of the complete state.
    digests: [[u8; 32]; 2],
}

impl Refs {
    /// Creates an empty table.
    pub fn new(cluster: [u8; 32]) -> Self {
        Self {
            cluster,
            entries: BTreeMap::new(),
            live: 0,
            conflicted: BTreeSet::new(),
            ambiguous: BTreeSet::new(),
            cached_digests: Default::default(),
        }
    }

    /// Inserts a stored state without merging.
    pub fn restore(&mut self, state: RefState) {
        self.live += usize::from(state.is_live());
        let has_conflict =
            state.conflicts().iter().any(|conflict| conflict.status != ConflictStatus::Dismissed);
        for (index, is_listed) in
            [(&mut self.conflicted, has_conflict), (&mut self.ambiguous, state.has_ambiguous_version())]
        {
            if is_listed {
                index.insert(state.name().clone());
            } else {
                index.remove(state.name());
            }
        }
        let entry = Entry::new(state);
        let before = self.entries.insert(entry.state.current.record.name.clone(), entry);
        self.live -= before.map_or(0, |before| usize::from(before.state.is_live()));
        self.cached_digests = Default::default();
    }

    /// Returns the tombstones that this node may remove. Those that it wrote itself stay, unless there are
    /// too many.
    pub fn expired_tombstones(&self, local_node: NodeId, now_ms: u64) -> Vec<RefName> {
        let mut deleted: Vec<&RefState> = self.all().filter(|state| !state.is_live()).collect();
        // Tombstones from the future go first. Otherwise they would displace all others for ever.
        let latest_ms = now_ms.saturating_add(CLOCK_SKEW_MS);
        deleted.order_by_key(|state| (state.current.latest_ms() <= latest_ms, state.current.latest_ms()));
        let excess = deleted.len().saturating_sub(MAX_TOMBSTONES);
        let expired = deleted.iter().enumerate().filter(|(at, state)| {
            *at < excess || (state.is_expired(now_ms) && state.current.writer() != local_node)
        });
        expired.map(|(_, state)| state.current.record.name.clone()).collect()
    }

    /// Removes a tombstone.
    pub fn remove_tombstone(&mut self, name: &RefName) {
        if self.get(name).is_some_and(|state| !state.is_live()) {
            self.entries.remove(name);
            self.conflicted.remove(name);
            self.ambiguous.remove(name);
            self.cached_digests = Default::default();
        }
    }

    /// Returns the number of names that can still be created.
    pub fn remaining_capacity(&self) -> usize {
        MAX_REFS.saturating_sub(self.live)
    }

    /// Returns whether a state that has taken effect elsewhere can be stored. Concurrent creations can exceed
    /// [`MAX_REFS`], and voters must not lose them, so this limit is higher.
    pub fn has_capacity_for(&self, name: &RefName) -> bool {
        self.entries.len() < 2 * (MAX_REFS + MAX_TOMBSTONES) || self.entries.contains_key(name)
    }

    /// Returns the names with a conflict that is not dismissed, including deleted ones.
    pub fn conflicted(&self) -> impl Iterator<Item = &RefState> {
        self.conflicted.iter().filter_map(|name| self.get(name))
    }

    /// Returns the names for which [`RefState::has_ambiguous_version`] holds.
    pub fn ambiguous(&self) -> impl Iterator<Item = &RefState> {
        self.ambiguous.iter().filter_map(|name| self.get(name))
    }

    /// Returns the signers of all records, including tombstones.
    pub fn writers(&self) -> impl Iterator<Item = NodeId> {
        self.all().map(|state| state.current.writer())
    }

    /// Returns all names, including deleted ones.
    pub fn all(&self) -> impl Iterator<Item = &RefState> {
        self.entries.values().map(|entry| &entry.state)
    }

    /// Returns whether there are too many tombstones.
    pub fn has_excess_tombstones(&self) -> bool {
        self.entries.len() - self.live > MAX_TOMBSTONES
    }

    /// Returns the state of a name, even if it is deleted.
    pub fn get(&self, name: &RefName) -> Option<&RefState> {
        self.entries.get(name).map(|entry| &entry.state)
    }

    /// Returns the state of a name, unless it is deleted.
    pub fn live(&self, name: &RefName) -> Option<&RefState> {
        self.get(name).filter(|state| state.is_live())
    }

    /// Returns all live names, in order.
    pub fn iter_live(&self) -> impl Iterator<Item = &RefState> {
        self.all().filter(|state| state.is_live())
    }

    /// Returns the live names with this prefix, in order.
    pub fn with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a RefState> {
        self.all_with_prefix(prefix).filter(|state| state.is_live())
    }

    /// Like [`Self::with_prefix`], with the removed names.
    pub fn all_with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a RefState> {
        self.entries
            .range(RefName::bound(prefix)..)
            .map(|(_, entry)| &entry.state)
            .take_while(move |state| state.name().as_str().starts_with(prefix))
    }

    /// Checks the preconditions of a change.
    ///
    /// # Errors
    /// [`RefError`].
    pub fn check_change(&self, change: &Change) -> Result<(), RefError> {
        let name = &change.name;
        let live = self.live(&change.name);
        let current_version = live.map_or(0, |state| state.current.value().version);
        if let Some(expected) = change.expect
            && expected != current_version
        {
            return Err(RefError::Conflict { name: name.to_string(), found: current_version, expected });
        }
        if live.is_none() && change.id.is_none() {
            return Err(RefError::Absent(name.to_string()));
        }
        if live.is_none() && self.live >= MAX_REFS {
            return Err(RefError::Full);
        }
        Ok(())
    }

    /// Returns the state after a write on `branch`. Its version and its rank exceed those of all known records
    /// of the name, whatever the clock says.
    ///
    /// # Errors
    /// [`RefError::OutOfVersions`].
    pub fn successor(
        &self,
        name: &RefName,
        id: Option<ObjectId>,
        written_ms: u64,
        branch: Branch,
        sign: impl FnOnce(&RefRecord) -> Signed,
    ) -> Result<RefState, RefError> {
        let old = self.get(name);
        let next = |number: Option<u64>| {
            number.unwrap_or(0).checked_add(1).ok_or_else(|| RefError::OutOfVersions(name.to_string()))
        };
        let version = next(old.and_then(|old| old.heads().map(|head| head.value().version).max()))?;
        let epoch = next(old.map(|old| old.current.record.epoch))?.max(written_ms);
        let history = old.map_or(&[][..], |old| &old.current.record.values);
        let values =
            [&[Value { id, version, written_ms }], &history[..history.len().min(HISTORY - 1)]].concat();
        let created_ms = branch.to_created_ms();
        let record = RefRecord { cluster: self.cluster, name: name.clone(), epoch, created_ms, values };
        let lineage = old.map(|old| old.lineage.after_write(&old.current, branch)).unwrap_or_default();
        Ok(RefState { current: CheckedRef { signed: sign(&record), record }, lost: None, lineage })
    }

    /// Prepares a change of a name with a single writer. The name can be taken over if `writer_revoked`
    /// returns true for its writer.
    ///
    /// # Errors
    /// [`RefError`].
    pub fn prepare_change(
        &self,
        change: &Change,
        signer: &Signer,
        now_ms: u64,
        writer_revoked: impl Fn(&NodeId) -> bool,
    ) -> Result<Step, RefError> {
        let name = &change.name;
        let existing = self.get(name);
        let live = existing.filter(|state| state.is_live());
        if let Some(state) = live
            && state.current.writer() != signer.public()
            && !writer_revoked(&state.current.writer())
        {
            return Ok(Step::Forward(state.current.writer()));
        }
        self.check_change(change)?;
        let mut values = existing.map(|state| state.current.record.values.clone()).unwrap_or_default();
        let exhausted = || RefError::OutOfVersions(name.to_string());
        // A forced takeover starts a new epoch even if this node appears to be the writer: it may have been
        // replaced without noticing.
        let same_epoch =
            |current: &CheckedRef| current.writer() == signer.public() && !writer_revoked(&current.writer());
        let version = values.first().map_or(0, |value| value.version).checked_add(1).ok_or_else(exhausted)?;
        values.insert(0, Value { id: change.id, version, written_ms: now_ms });
        values.truncate(HISTORY);
        let (epoch, created_ms) = match existing {
            Some(state) if live.is_some() && same_epoch(&state.current) => {
                (state.current.record.epoch, state.current.record.created_ms)
            }
            Some(state) => {
                let next = state.current.record.epoch.checked_add(1).ok_or_else(exhausted)?;
                (next.max(initial_epoch(now_ms)), now_ms)
            }
            None => (initial_epoch(now_ms), now_ms),
        };
        let record = RefRecord { cluster: self.cluster, name: name.clone(), epoch, created_ms, values };
        let signed = signer.sign(&record);
        Ok(Step::Write(Box::new(CheckedRef { record, signed })))
    }

    /// Prepares the takeover of a name with a single writer, in the given or the next epoch.
    ///
    /// # Errors
    /// [`RefError`], also if the name has reached that epoch.
    pub fn prepare_takeover(
        &self,
        change: &Change,
        signer: &Signer,
        now_ms: u64,
        epoch: Option<u64>,
    ) -> Result<Step, RefError> {
        let mut step = self.prepare_change(change, signer, now_ms, |_| true)?;
        let Some(epoch) = epoch else { return Ok(step) };
        if let Some(state) = self.get(&change.name).filter(|state| state.current.record.epoch >= epoch) {
            let found = state.current.value().version;
            return Err(RefError::Conflict {
                name: change.name.to_string(),
                found,
                expected: found.saturating_sub(1),
            });
        }

        if let Step::Write(next) = &mut step {
            next.record.epoch = epoch;
            next.signed = signer.sign(&next.record);
        }
        Ok(step)
    }

    /// Returns the result of merging a record, and the new state if it differs, without changing the table.
    pub fn preview_merge(&self, new: &CheckedRef, now_ms: u64) -> (Merged, Option<RefState>) {
        let existing = self.get(&new.record.name);
        if new.id().is_some() && self.live >= MAX_REFS && !existing.is_some_and(RefState::is_live) {
            return (Merged::Full, None);
        }
        if new.id().is_none() && existing.is_none() && self.has_excess_tombstones() {
            return (Merged::Known, None);
        }
        let Some(state) = self.preview_join(new.clone().into(), now_ms) else { return (Merged::Known, None) };
        let lost =
            state.lost.clone().filter(|_| existing.is_some_and(|old| new.conflicts_with(&old.current)));
        (lost.map_or(Merged::New, Merged::Lost), Some(state))
    }

    /// Returns the result of merging a state if it differs from the stored one, without changing the table.
    pub fn preview_join(&self, new: RefState, now_ms: u64) -> Option<RefState> {
        match self.get(new.name()) {
            Some(old) if old.current.signed == new.current.signed && old.lineage == new.lineage => None,
            Some(old) => Some(old.join(&new)).filter(|joined| joined != old),
            None => Some(new).filter(|new| !new.is_expired(now_ms)),
        }
    }

    /// Merges a record. Also returns the new state if it differs.
    pub fn merge(&mut self, new: &CheckedRef, now_ms: u64) -> (Merged, Option<RefState>) {
        let (merged, state) = self.preview_merge(new, now_ms);
        if let Some(state) = &state {
            self.restore(state.clone());
        }
        (merged, state)
    }
}

#[cfg(test)]
mod tests;
