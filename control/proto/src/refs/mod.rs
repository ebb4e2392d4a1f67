//! Names: signed and versioned records that every member holds. Each name has one writer. Time and keys are
//! arguments.
//!
//! The node that creates a name writes it. Other nodes forward changes to it ([`Step::Forward`]) and answer
//! reads themselves. Records are merged by a total order (see `record.rs`), so all members reach the same
//! state, in whatever order and however often records arrive.
//!
//! **Numbers.** Epochs, versions and times must not exceed [`highest_number`], which increases every
//! millisecond. So every record can be superseded. The limit is above all clocks, because a record keeps its
//! writer's times after a wrong clock is corrected.
//!
//! **Ownership.** Only records of members are accepted, but the order ignores who held a name before.
//! Otherwise a member that missed a deletion or a revocation would reject what all others hold, and they
//! would differ for ever. So a member can make itself the writer of a name. This is visible (the previous
//! writer logs and counts it), has no advantage over asking the writer, and ends with its revocation, after
//! which any member can take the name over.
//!
//! **Deleted names.** A deletion is a record too, a tombstone, which does not count towards [`MAX_REFS`].
//! After [`TOMBSTONE_LIFETIME_MS`] it expires on all nodes except its writer ([`Refs::expired_tombstones`]),
//! and anti-entropy ignores it. If a member that was absent for longer reintroduces the name, the writer's
//! tombstone wins at their next exchange. A recreated name starts in a higher epoch than any expired
//! tombstone, so such a tombstone cannot delete it.

mod internal;
mod name;
mod record;

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};
use velo_object::{NodeId, ObjectId};

pub use internal::{DELTAS, PROFILES, REPOSITORIES, is_internal};
pub use name::{MAX_NAME_BYTES, NameError, RefName};
pub use record::{CheckedRef, HISTORY, RefRecord, Value};

use crate::signed::{self, Signed, Signer};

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

/// The loser of two concurrent creations of a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lost {
    /// Its value.
    pub id: Option<ObjectId>,
    /// Its writer.
    pub writer: NodeId,
    /// When it was created.
    pub created_ms: u64,
}

/// A node's stored state of one name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefState {
    /// The record that won.
    pub current: CheckedRef,
    /// The last creation that lost against it.
    pub lost: Option<Lost>,
}

/// The encoding of [`RefState`] in the metadata database.
#[derive(Serialize, Deserialize)]
struct Stored {
    signed: Signed,
    lost: Option<Lost>,
}

impl RefState {
    /// Returns whether the name is not deleted.
    fn is_live(&self) -> bool {
        self.current.id().is_some()
    }

    /// Returns whether this is an expired tombstone.
    fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_at_ms().is_some_and(|at| at <= now_ms)
    }

    /// Returns the expiry time if this is a tombstone.
    fn expires_at_ms(&self) -> Option<u64> {
        (!self.is_live()).then(|| self.latest_ms().saturating_add(TOMBSTONE_LIFETIME_MS + 1))
    }

    /// Returns the time of the last change, or the epoch if a fast clock has made that higher. A tombstone
    /// must last until new names get a higher epoch.
    fn latest_ms(&self) -> u64 {
        self.current.value().written_ms.max(self.current.record.epoch)
    }

    /// Encodes the state for the metadata database.
    pub fn encode(&self) -> Vec<u8> {
        let stored = Stored { signed: self.current.signed.clone(), lost: self.lost.clone() };
        postcard::to_stdvec(&stored).expect("plain data")
    }

    /// Decodes stored values. A value's flag is true if its signature is already verified; the remaining
    /// signatures are verified in batches.
    ///
    /// # Errors
    /// The reason for each invalid value.
    pub fn decode_all(values: &[(&[u8], bool)], cluster: &[u8; 32]) -> Vec<Result<Self, String>> {
        let (mut signed, mut conflicts) =
            (Vec::with_capacity(values.len()), Vec::with_capacity(values.len()));
        for (bytes, checked) in values {
            conflicts.push(postcard::from_bytes::<Stored>(bytes).map_err(|error| error.to_string()).map(
                |stored| {
                    signed.push((stored.signed, *checked));
                    stored.lost
                },
            ));
        }
        let mut records = signed::open_unless_verified(signed).into_iter();
        let state = conflicts.into_iter().map(|lost| {
            let lost = lost?;
            let record = records.next().ok_or_else(|| "a record is missing".to_owned())?;
            let (record, signed) = record.map_err(|error| error.to_string())?;
            Ok(Self { current: CheckedRef::from_verified(record, signed, cluster)?, lost })
        });
        state.collect()
    }
}

/// The result of a merge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Merged {
    /// No change: the record is known or superseded.
    Known,
    /// The record is now current.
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
    cached_digest: Cell<Option<CachedDigest>>,
}

/// The state of a name with its cached hash, which members compare every few seconds.
#[derive(Debug)]
struct Entry {
    state: RefState,
    digest: [u8; 32],
}

impl Entry {
    fn summary(&self) -> RefDigest {
        let digest = self.digest[..16].try_into().expect("16 of 32 bytes");
        RefDigest { name: self.state.current.record.name.clone(), digest }
    }
}

/// The cached hash of all records. It is valid only for a period, because tombstones expire.
#[derive(Debug, Clone, Copy)]
struct CachedDigest {
    digest: [u8; 32],
    from_ms: u64,
    until_ms: u64,
}

/// The digest of one name, for anti-entropy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefDigest {
    /// The name.
    pub name: RefName,
    /// The first bytes of the record's hash.
    pub digest: [u8; 16],
}

impl Refs {
    /// Creates an empty table.
    pub fn new(cluster: [u8; 32]) -> Self {
        Self { cluster, entries: BTreeMap::new(), live: 0, cached_digest: Cell::new(None) }
    }

    /// Inserts a stored state without merging.
    pub fn restore(&mut self, state: RefState) {
        self.live += usize::from(state.is_live());
        let entry = Entry { digest: state.current.signed.digest(), state };
        let before = self.entries.insert(entry.state.current.record.name.clone(), entry);
        self.live -= before.map_or(0, |before| usize::from(before.state.is_live()));
        self.cached_digest.set(None);
    }

    /// Returns the tombstones that this node may remove. Those that it wrote itself stay, unless there are
    /// too many.
    pub fn expired_tombstones(&self, local_node: NodeId, now_ms: u64) -> Vec<RefName> {
        let mut deleted: Vec<&RefState> = self.all().filter(|state| !state.is_live()).collect();
        // Tombstones from the future go first. Otherwise they would displace all others for ever.
        let latest_ms = now_ms.saturating_add(CLOCK_SKEW_MS);
        deleted.sort_by_key(|state| (state.latest_ms() <= latest_ms, state.latest_ms()));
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
            self.cached_digest.set(None);
        }
    }

    /// Returns the number of names that can still be created.
    pub fn remaining_capacity(&self) -> usize {
        MAX_REFS.saturating_sub(self.live)
    }

    /// Returns the signers of all records, including tombstones.
    pub fn writers(&self) -> impl Iterator<Item = NodeId> {
        self.all().map(|state| state.current.writer())
    }

    fn all(&self) -> impl Iterator<Item = &RefState> {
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
        // `0` is the first character that a part of a name may begin with.
        let first = format!("{prefix}0").parse::<RefName>().ok();
        let state = first.map(|first| self.entries.range(first..)).into_iter().flatten();
        let state = state.map(|(_, entry)| &entry.state);
        state
            .take_while(move |state| state.current.record.name.as_str().starts_with(prefix))
            .filter(|state| state.is_live())
    }

    /// Prepares a change. A name can be taken over if `writer_revoked` returns true for its writer.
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

    /// Returns the result of merging a record, and the new state if it differs, without changing the table.
    pub fn preview_merge(&self, new: &CheckedRef, now_ms: u64) -> (Merged, Option<RefState>) {
        let lost_of = |lost: &CheckedRef| Lost {
            id: lost.id(),
            writer: lost.writer(),
            created_ms: lost.record.created_ms,
        };
        let existing = self.get(&new.record.name);
        if new.id().is_some() && self.live >= MAX_REFS && !existing.is_some_and(RefState::is_live) {
            return (Merged::Full, None);
        }
        let Some(state) = existing else {
            let state = RefState { current: new.clone(), lost: None };
            if state.is_expired(now_ms) || (!state.is_live() && self.has_excess_tombstones()) {
                return (Merged::Known, None);
            }
            return (Merged::New, Some(state));
        };
        let current = &state.current;
        if new.wins_against(current) {
            let lost = if new.conflicts_with(current) {
                Some(lost_of(current))
            } else {
                state.lost.clone().filter(|_| new.same_creation(current))
            };
            let merged = match &lost {
                Some(lost) if new.conflicts_with(current) => Merged::Lost(lost.clone()),
                _ => Merged::New,
            };
            return (merged, Some(RefState { current: new.clone(), lost }));
        }
        let lost = lost_of(new);
        if new.conflicts_with(current) && state.lost.as_ref() != Some(&lost) {
            return (
                Merged::Lost(lost.clone()),
                Some(RefState { current: current.clone(), lost: Some(lost) }),
            );
        }
        (Merged::Known, None)
    }

    /// Merges a record. Also returns the new state if it differs.
    pub fn merge(&mut self, new: &CheckedRef, now_ms: u64) -> (Merged, Option<RefState>) {
        let (merged, state) = self.preview_merge(new, now_ms);
        if let Some(state) = &state {
            self.restore(state.clone());
        }
        (merged, state)
    }

    /// Returns a hash of all records except expired tombstones.
    pub fn digest(&self, now_ms: u64) -> [u8; 32] {
        if let Some(cached) = self.cached_digest.get()
            && (cached.from_ms..cached.until_ms).contains(&now_ms)
        {
            return cached.digest;
        }
        let (mut from_ms, mut until_ms) = (0, u64::MAX);
        let mut digests = Vec::with_capacity(self.entries.len() * 32);
        for entry in self.entries.values() {
            match entry.state.expires_at_ms() {
                Some(at) if at <= now_ms => from_ms = at.max(from_ms),
                expiry => {
                    until_ms = expiry.unwrap_or(u64::MAX).min(until_ms);
                    digests.extend_from_slice(&entry.digest);
                }
            }
        }
        let digest = *blake3::hash(&digests).as_bytes();
        self.cached_digest.set(Some(CachedDigest { digest, from_ms, until_ms }));
        digest
    }

    /// Up to `limit` digests after a name, in order.
    pub fn page(&self, after: Option<&RefName>, limit: usize, now_ms: u64) -> Vec<RefDigest> {
        let unexpired = self.between(after, None).filter(|entry| !entry.state.is_expired(now_ms));
        unexpired.take(limit).map(Entry::summary).collect()
    }

    /// Compares a peer's page of digests with the local names. The page covers the names after `after` up to
    /// its last entry, or to the end if `last`. Returns at most `max` records to send, and the names to
    /// request.
    pub fn compare(
        &self,
        after: Option<&RefName>,
        page: &[RefDigest],
        last: bool,
        max: usize,
        now_ms: u64,
    ) -> (Vec<Signed>, Vec<RefName>) {
        let remote: HashMap<&RefName, &[u8; 16]> = page.iter().map(|d| (&d.name, &d.digest)).collect();
        let until = if last { None } else { page.last().map(|d| &d.name) };
        let to_send = self
            .between(after, until)
            .filter(|entry| match remote.get(&entry.state.current.record.name) {
                Some(digest) => digest[..] != entry.digest[..16],
                None => !entry.state.is_expired(now_ms),
            })
            .map(|entry| entry.state.current.signed.clone())
            .take(max)
            .collect();
        let want = page
            .iter()
            .filter(|remote| {
                self.entries.get(&remote.name).is_none_or(|entry| entry.digest[..16] != remote.digest)
            })
            .map(|remote| remote.name.clone())
            .collect();
        (to_send, want)
    }

    fn between<'a>(
        &'a self,
        after: Option<&RefName>,
        until: Option<&RefName>,
    ) -> impl Iterator<Item = &'a Entry> {
        use std::ops::Bound::{Excluded, Included, Unbounded};
        let from = after.map_or(Unbounded, Excluded);
        let empty = matches!((after, until), (Some(after), Some(until)) if until <= after);
        let to = until.map_or(Unbounded, Included);
        (!empty).then(|| self.entries.range((from, to)).map(|(_, entry)| entry)).into_iter().flatten()
    }
}

#[cfg(test)]
mod tests;
