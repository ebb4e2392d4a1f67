//! Names: signed and versioned records that every member holds. Each name has one writer. Time and keys are arguments.
//!
//! The node that creates a name writes it. Other nodes forward changes to it ([`Step::Forward`]) and answer reads themselves. Records are merged
//! by a total order (see `record.rs`), so all members reach the same state, in whatever order and however often records arrive.
//!
//! **Numbers.** A life, a version and a time must not exceed [`highest_number`], which rises every ms. So no record can be so high that nothing
//! wins against it. The limit is above all clocks, because a record keeps the times of its writer after a wrong clock is corrected.
//!
//! **Ownership.** Only records of members are accepted, but the order ignores who held a name before. Otherwise a member that missed a deletion or
//! a revocation would reject what all others hold, and they would differ for ever. So a member can make itself the writer of a name. This is
//! visible (the previous writer logs and counts it), has no advantage over asking the writer, and ends with its revocation, after which any member
//! can take the name over.
//!
//! **Deleted names.** A deletion is a record too (a tombstone), which wins against what it deleted. Tombstones do not count towards [`MAX_REFS`].
//! After [`TOMBSTONE_LIFE_MS`] all nodes but the writer's forget them ([`Refs::forgettable`]), and they are left out when nodes compare names. If
//! a member that was away for longer brings the name back, the writer's tombstone wins at their next exchange. A name that is created again starts
//! at a life that no older tombstone has (`first_life`), so no tombstone deletes what was created after it was forgotten.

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

/// The most names in a cluster that mean something.
pub const MAX_REFS: usize = 100_000;
/// The most deleted names that a node remembers; beyond that the oldest are forgotten.
const MAX_TOMBSTONES: usize = 100_000;
/// How long all members remember that a name was deleted: 90 days.
pub const TOMBSTONE_LIFE_MS: u64 = 90 * 24 * 3600 * 1000;
/// How far the clocks of two members may differ: a day.
pub const CLOCK_SKEW_MS: u64 = 24 * 3600 * 1000;

/// The highest number that a record of another node may contain: the time in 1,000 years. The clock of Linux ends in the year 2262.
pub fn highest_number(now_ms: u64) -> u64 {
    now_ms.saturating_add(1000 * 365 * 24 * 3600 * 1000)
}

/// The life of a name that nobody knows: the same for all who create it in one span of [`TOMBSTONE_LIFE_MS`], more than in any span before.
fn first_life(now_ms: u64) -> u64 {
    (now_ms - now_ms % TOMBSTONE_LIFE_MS).max(1)
}

/// A change that somebody asks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// Which name.
    pub name: RefName,
    /// What it is to mean; none: it is to be deleted.
    pub id: Option<ObjectId>,
    /// The version that must stand there, 0 for none; none: any.
    pub expect: Option<u64>,
}

/// Why a change is not made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RefError {
    /// Another version stands there.
    #[error("`{name}` is at version {found}, not {expected}: check the current version and try again")]
    Conflict {
        /// The name.
        name: String,
        /// What stands there; 0 for none.
        found: u64,
        /// What the caller expected.
        expected: u64,
    },
    /// There is no such name.
    #[error("there is no name `{0}`: `velo ref ls` lists them")]
    Absent(String),
    /// There are too many.
    #[error("the cluster has reached the limit of {MAX_REFS} names: delete some")]
    Full,
    /// The writer said no, or could not be reached.
    #[error("`{name}` is written by node {writer}, which did not answer: {why}")]
    Writer {
        /// The name.
        name: String,
        /// Its writer.
        writer: String,
        /// What happened.
        why: String,
    },
    /// Its numbers are used up.
    #[error("`{0}` has no versions left: use another name")]
    OutOfVersions(String),
}

/// What follows from a change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// The new record: store it, then [`Refs::merge`] it and send it to all.
    Write(Box<CheckedRef>),
    /// Another node writes this name: ask it.
    Forward(NodeId),
}

/// A creation that lost against another of the same name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lost {
    /// What it meant.
    pub id: Option<ObjectId>,
    /// Who wrote it.
    pub writer: NodeId,
    /// When it was created.
    pub created_ms: u64,
}

/// What a node holds of one name, and keeps in the book.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Held {
    /// The record that won.
    pub current: CheckedRef,
    /// The last creation that lost against it.
    pub lost: Option<Lost>,
}

/// [`Held`] as it stands in the book.
#[derive(Serialize, Deserialize)]
struct Stored {
    signed: Signed,
    lost: Option<Lost>,
}

impl Held {
    /// Whether the name means something.
    fn is_live(&self) -> bool {
        self.current.id().is_some()
    }

    /// Whether it was deleted so long ago that members need not remember it.
    fn is_forgotten(&self, now_ms: u64) -> bool {
        self.forgotten_at_ms().is_some_and(|at| at <= now_ms)
    }

    /// From when on members need not remember that it was deleted; none for a name that means something.
    fn forgotten_at_ms(&self) -> Option<u64> {
        (!self.is_live()).then(|| self.latest_ms().saturating_add(TOMBSTONE_LIFE_MS + 1))
    }

    /// The time of the last change, or the life if a clock that was ahead has made it later. A tombstone must last until new names have a
    /// higher life.
    fn latest_ms(&self) -> u64 {
        self.current.value().written_ms.max(self.current.record.life)
    }

    /// For the book.
    pub fn encode(&self) -> Vec<u8> {
        let stored = Stored { signed: self.current.signed.clone(), lost: self.lost.clone() };
        postcard::to_stdvec(&stored).expect("plain data")
    }

    /// From the book, each with whether this node has checked its signature before. The others are checked together.
    ///
    /// # Errors
    /// Why one cannot be used.
    pub fn decode_all(values: &[(&[u8], bool)], cluster: &[u8; 32]) -> Vec<Result<Self, String>> {
        let (mut signed, mut losts) = (Vec::with_capacity(values.len()), Vec::with_capacity(values.len()));
        for (bytes, checked) in values {
            losts.push(postcard::from_bytes::<Stored>(bytes).map_err(|error| error.to_string()).map(
                |stored| {
                    signed.push((stored.signed, *checked));
                    stored.lost
                },
            ));
        }
        let mut records = signed::recall(signed).into_iter();
        let held = losts.into_iter().map(|lost| {
            let lost = lost?;
            let record = records.next().ok_or_else(|| "a record is missing".to_owned())?;
            let (record, signed) = record.map_err(|error| error.to_string())?;
            Ok(Self { current: CheckedRef::of(record, signed, cluster)?, lost })
        });
        held.collect()
    }
}

/// What a merge did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Merged {
    /// Nothing: it was known, or what is known wins.
    Known,
    /// It stands now.
    New,
    /// Two creations met; the older one stands, this one lost.
    Lost(Lost),
    /// Nothing: there is no room for another name.
    Full,
}

/// All names, as this node knows them.
#[derive(Debug)]
pub struct Refs {
    cluster: [u8; 32],
    held: BTreeMap<RefName, Entry>,
    /// How many of them mean something.
    live: usize,
    whole: Cell<Option<Whole>>,
}

/// What is known of a name, with the hash of its record: members compare these hashes every few seconds.
#[derive(Debug)]
struct Entry {
    held: Held,
    digest: [u8; 32],
}

impl Entry {
    fn summary(&self) -> RefDigest {
        let digest = self.digest[..16].try_into().expect("16 of 32 bytes");
        RefDigest { name: self.held.current.record.name.clone(), digest }
    }
}

/// The hash over all records, and from when until when it holds if no name changes: deletions leave it when they are old.
#[derive(Debug, Clone, Copy)]
struct Whole {
    digest: [u8; 32],
    from_ms: u64,
    until_ms: u64,
}

/// A name's record in few bytes, to compare what two nodes know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefDigest {
    /// The name.
    pub name: RefName,
    /// The first bytes of the record's hash.
    pub digest: [u8; 16],
}

impl Refs {
    /// None yet.
    pub fn new(cluster: [u8; 32]) -> Self {
        Self { cluster, held: BTreeMap::new(), live: 0, whole: Cell::new(None) }
    }

    /// Puts back what the book kept.
    pub fn restore(&mut self, held: Held) {
        self.live += usize::from(held.is_live());
        let entry = Entry { digest: held.current.signed.digest(), held };
        let before = self.held.insert(entry.held.current.record.name.clone(), entry);
        self.live -= before.map_or(0, |before| usize::from(before.held.is_live()));
        self.whole.set(None);
    }

    /// Deleted names that this node need not remember any more: `own` is the writer of those that it does.
    pub fn forgettable(&self, own: NodeId, now_ms: u64) -> Vec<RefName> {
        let mut dead: Vec<&Held> = self.all().filter(|held| !held.is_live()).collect();
        // Tombstones from the future go first. Otherwise they would displace all others for ever.
        let latest_ms = now_ms.saturating_add(CLOCK_SKEW_MS);
        dead.sort_by_key(|held| (held.latest_ms() <= latest_ms, held.latest_ms()));
        let beyond = dead.len().saturating_sub(MAX_TOMBSTONES);
        let forgettable = dead
            .iter()
            .enumerate()
            .filter(|(at, held)| *at < beyond || (held.is_forgotten(now_ms) && held.current.writer() != own));
        forgettable.map(|(_, held)| held.current.record.name.clone()).collect()
    }

    /// Forgets a deleted name.
    pub fn forget(&mut self, name: &RefName) {
        if self.get(name).is_some_and(|held| !held.is_live()) {
            self.held.remove(name);
            self.whole.set(None);
        }
    }

    /// How many more names there may be.
    pub fn room(&self) -> usize {
        MAX_REFS.saturating_sub(self.live)
    }

    /// Who has signed one of them, deleted or not.
    pub fn writers(&self) -> impl Iterator<Item = NodeId> {
        self.all().map(|held| held.current.writer())
    }

    fn all(&self) -> impl Iterator<Item = &Held> {
        self.held.values().map(|entry| &entry.held)
    }

    /// Whether more deletions are remembered than there is room for.
    pub fn is_crowded(&self) -> bool {
        self.held.len() - self.live > MAX_TOMBSTONES
    }

    /// What is known of a name, deleted or not.
    pub fn get(&self, name: &RefName) -> Option<&Held> {
        self.held.get(name).map(|entry| &entry.held)
    }

    /// A name that means something.
    pub fn live(&self, name: &RefName) -> Option<&Held> {
        self.get(name).filter(|held| held.is_live())
    }

    /// All names that mean something, in order.
    pub fn iter_live(&self) -> impl Iterator<Item = &Held> {
        self.all().filter(|held| held.is_live())
    }

    /// The names that mean something and begin so, in order.
    pub fn beginning_with<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Held> {
        // `0` is the first character that a part of a name may begin with.
        let first = format!("{prefix}0").parse::<RefName>().ok();
        let held = first.map(|first| self.held.range(first..)).into_iter().flatten();
        let held = held.map(|(_, entry)| &entry.held);
        held.take_while(move |held| held.current.record.name.as_str().starts_with(prefix))
            .filter(|held| held.is_live())
    }

    /// What a change asks for. `writer_revoked` says whether a node may write no more; its names may then be taken over.
    ///
    /// # Errors
    /// [`RefError`].
    pub fn change(
        &self,
        change: &Change,
        signer: &Signer,
        now_ms: u64,
        writer_revoked: impl Fn(&NodeId) -> bool,
    ) -> Result<Step, RefError> {
        let name = &change.name;
        let known = self.get(name);
        let live = known.filter(|held| held.is_live());
        if let Some(held) = live
            && held.current.writer() != signer.public()
            && !writer_revoked(&held.current.writer())
        {
            return Ok(Step::Forward(held.current.writer()));
        }
        let found = live.map_or(0, |held| held.current.value().version);
        if let Some(expected) = change.expect
            && expected != found
        {
            return Err(RefError::Conflict { name: name.to_string(), found, expected });
        }
        if live.is_none() && change.id.is_none() {
            return Err(RefError::Absent(name.to_string()));
        }
        if live.is_none() && self.live >= MAX_REFS {
            return Err(RefError::Full);
        }
        let mut values = known.map(|held| held.current.record.values.clone()).unwrap_or_default();
        let spent = || RefError::OutOfVersions(name.to_string());
        // Who takes a name over from itself had lost it, and has not heard.
        let goes_on =
            |current: &CheckedRef| current.writer() == signer.public() && !writer_revoked(&current.writer());
        let version = values.first().map_or(0, |value| value.version).checked_add(1).ok_or_else(spent)?;
        values.insert(0, Value { id: change.id, version, written_ms: now_ms });
        values.truncate(HISTORY);
        let (life, created_ms) = match known {
            Some(held) if live.is_some() && goes_on(&held.current) => {
                (held.current.record.life, held.current.record.created_ms)
            }
            Some(held) => {
                let next = held.current.record.life.checked_add(1).ok_or_else(spent)?;
                (next.max(first_life(now_ms)), now_ms)
            }
            None => (first_life(now_ms), now_ms),
        };
        let record = RefRecord { cluster: self.cluster, name: name.clone(), life, created_ms, values };
        let signed = signer.sign(&record);
        Ok(Step::Write(Box::new(CheckedRef { record, signed })))
    }

    /// What would stand if this record were merged: the entry for the book, where it would be another than now.
    pub fn preview(&self, new: &CheckedRef, now_ms: u64) -> (Merged, Option<Held>) {
        let lost_of = |lost: &CheckedRef| Lost {
            id: lost.id(),
            writer: lost.writer(),
            created_ms: lost.record.created_ms,
        };
        let known = self.get(&new.record.name);
        if new.id().is_some() && self.live >= MAX_REFS && !known.is_some_and(Held::is_live) {
            return (Merged::Full, None);
        }
        let Some(held) = known else {
            let held = Held { current: new.clone(), lost: None };
            if held.is_forgotten(now_ms) || (!held.is_live() && self.is_crowded()) {
                return (Merged::Known, None);
            }
            return (Merged::New, Some(held));
        };
        let current = &held.current;
        if new.wins_against(current) {
            let lost = if new.rivals(current) {
                Some(lost_of(current))
            } else {
                held.lost.clone().filter(|_| new.same_creation(current))
            };
            let merged = match &lost {
                Some(lost) if new.rivals(current) => Merged::Lost(lost.clone()),
                _ => Merged::New,
            };
            return (merged, Some(Held { current: new.clone(), lost }));
        }
        let lost = lost_of(new);
        if new.rivals(current) && held.lost.as_ref() != Some(&lost) {
            return (Merged::Lost(lost.clone()), Some(Held { current: current.clone(), lost: Some(lost) }));
        }
        (Merged::Known, None)
    }

    /// Merges a record; what stands now, where that changed.
    pub fn merge(&mut self, new: &CheckedRef, now_ms: u64) -> (Merged, Option<Held>) {
        let (merged, held) = self.preview(new, now_ms);
        if let Some(held) = &held {
            self.restore(held.clone());
        }
        (merged, held)
    }

    /// One hash over all records but long deleted ones: equal where two nodes know the same.
    pub fn digest(&self, now_ms: u64) -> [u8; 32] {
        if let Some(whole) = self.whole.get()
            && (whole.from_ms..whole.until_ms).contains(&now_ms)
        {
            return whole.digest;
        }
        let (mut from_ms, mut until_ms) = (0, u64::MAX);
        let mut digests = Vec::with_capacity(self.held.len() * 32);
        for entry in self.held.values() {
            match entry.held.forgotten_at_ms() {
                Some(at) if at <= now_ms => from_ms = at.max(from_ms),
                forgotten => {
                    until_ms = forgotten.unwrap_or(u64::MAX).min(until_ms);
                    digests.extend_from_slice(&entry.digest);
                }
            }
        }
        let digest = *blake3::hash(&digests).as_bytes();
        self.whole.set(Some(Whole { digest, from_ms, until_ms }));
        digest
    }

    /// Up to `limit` digests after a name, in order.
    pub fn page(&self, after: Option<&RefName>, limit: usize, now_ms: u64) -> Vec<RefDigest> {
        let known = self.between(after, None).filter(|entry| !entry.held.is_forgotten(now_ms));
        known.take(limit).map(Entry::summary).collect()
    }

    /// Compares a page of another node with what is known here. The page covers all names after `after` up to its last one, or up to the end
    /// where `last` says so. Gives the first `most` records that the other should have, and the names that it should send.
    pub fn compare(
        &self,
        after: Option<&RefName>,
        page: &[RefDigest],
        last: bool,
        most: usize,
        now_ms: u64,
    ) -> (Vec<Signed>, Vec<RefName>) {
        let theirs: HashMap<&RefName, &[u8; 16]> = page.iter().map(|d| (&d.name, &d.digest)).collect();
        let until = if last { None } else { page.last().map(|d| &d.name) };
        let give = self
            .between(after, until)
            .filter(|entry| match theirs.get(&entry.held.current.record.name) {
                Some(digest) => digest[..] != entry.digest[..16],
                None => !entry.held.is_forgotten(now_ms),
            })
            .map(|entry| entry.held.current.signed.clone())
            .take(most)
            .collect();
        let want = page
            .iter()
            .filter(|theirs| {
                self.held.get(&theirs.name).is_none_or(|entry| entry.digest[..16] != theirs.digest)
            })
            .map(|theirs| theirs.name.clone())
            .collect();
        (give, want)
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
        (!empty).then(|| self.held.range((from, to)).map(|(_, entry)| entry)).into_iter().flatten()
    }
}

#[cfg(test)]
mod tests;
