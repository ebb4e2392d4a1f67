//! The journal of one name: the merge rule, and the relation between the journal and the name's value.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use velo_object::{NodeId, ObjectId};

use super::record::{Body, Hashed, KeyState, Publication, Timestamp, Version, hash};
use crate::refs::{HISTORY, TOMBSTONE_LIFETIME_MS, Value};

/// The records of one name that are not superseded.
#[derive(Debug, Default)]
pub struct Journal {
    objects: BTreeMap<String, Arc<Hashed>>,
    /// Deleted and inherited keys. They are separate, so that a listing need not skip them.
    tombstones: BTreeMap<String, Arc<Hashed>>,
    replaced: Option<Arc<Hashed>>,
    rebased: Option<Arc<Hashed>>,
    publications: BTreeMap<NodeId, Arc<Hashed>>,
    /// The number of objects of each writer.
    writers: BTreeMap<NodeId, usize>,
    /// The XOR of the hashes of the objects, and of the deletions.
    objects_digest: u128,
    deletions_digest: u128,
    latest: Option<Timestamp>,
}

impl Journal {
    /// Returns the record of a key.
    pub fn get(&self, key: &str) -> Option<&Arc<Hashed>> {
        self.objects.get(key).or_else(|| self.tombstones.get(key))
    }

    /// Returns whether the journal replaces or deletes the base's file at this key.
    pub fn overrides(&self, key: &str) -> bool {
        self.get(key).is_some_and(|record| !matches!(record.body, Body::Key(_, KeyState::Inherited)))
    }

    /// Returns the objects in key order, starting at `key`.
    pub fn objects_from(&self, key: &str) -> impl Iterator<Item = &Arc<Hashed>> + use<'_> {
        self.objects.range::<str, _>((Bound::Included(key), Bound::Unbounded)).map(|(_, record)| record)
    }

    /// Returns the number of objects.
    pub fn object_count(&self) -> usize {
        self.objects.len()
    }

    /// Returns the records that make the name differ from its base.
    pub fn changes(&self) -> impl Iterator<Item = &Arc<Hashed>> {
        let tombstones = self.base_id().into_iter().flat_map(|_| self.tombstones());
        self.objects.values().chain(tombstones)
    }

    /// Returns the records of deleted keys.
    pub fn tombstones(&self) -> impl Iterator<Item = &Arc<Hashed>> {
        self.tombstones.values().filter(|record| matches!(record.body, Body::Key(_, KeyState::Deleted)))
    }

    /// Returns the nodes that store the content of objects.
    pub fn writers(&self) -> impl Iterator<Item = NodeId> {
        self.writers.keys().copied()
    }

    /// Returns the record that set the base.
    pub fn base(&self) -> Option<&Arc<Hashed>> {
        self.rebased.as_ref().or(self.replaced.as_ref())
    }

    /// Returns the content of the base.
    pub fn base_id(&self) -> Option<ObjectId> {
        self.base()?.versions().first()?.id
    }

    /// Returns the highest timestamp.
    pub fn latest(&self) -> Option<Timestamp> {
        self.latest
    }

    /// Returns the timestamp of the last write that affected a key.
    pub fn last_write(&self, key: &str) -> Option<Timestamp> {
        self.get(key).or(self.replaced.as_ref()).map(|record| record.timestamp)
    }

    /// Returns a hash of everything that determines the published tree.
    pub fn digest(&self) -> u128 {
        let base = self.base_id().map_or(0, |id| hash(id.blob.as_bytes()) ^ self.deletions_digest);
        self.objects_digest ^ base
    }

    /// Returns whether `current` is the base and needs no publication.
    pub fn equals_base(&self, current: Option<ObjectId>) -> bool {
        current == self.base_id()
            && self.objects.is_empty()
            && (current.is_none() || self.deletions_digest == 0)
    }

    /// Returns the nodes that have built `current` from the present state of the journal.
    pub fn publishers(&self, current: Option<ObjectId>) -> impl Iterator<Item = NodeId> {
        let digest = self.digest();
        self.publications.iter().filter_map(move |(node, record)| {
            let Body::Published(publication) = &record.body else { return None };
            (publication.digest == digest && publication.versions.first()?.id == current).then_some(*node)
        })
    }

    /// Returns the ids of recent publications.
    pub fn published_ids(&self) -> impl Iterator<Item = ObjectId> {
        self.publications.values().flat_map(|record| record.versions()).filter_map(|version| version.id)
    }

    /// Returns the record body for the next publication of `node`.
    pub fn next_publication(&self, node: NodeId, digest: u128, version: Version) -> Body {
        let earlier = self.publications.get(&node).into_iter().flat_map(|record| record.versions());
        let versions = [version].into_iter().chain(earlier.copied().filter(|earlier| *earlier != version));
        Body::Published(Publication { digest, versions: versions.take(HISTORY).collect() })
    }

    fn version_records(&self) -> impl Iterator<Item = &Arc<Hashed>> {
        self.base().into_iter().chain(self.publications.values())
    }

    /// Returns whether the first value of `history` is the base or a publication.
    pub fn has_version(&self, history: &[Value]) -> bool {
        self.version_records().flat_map(|record| record.versions()).any(|version| version.heads(history))
    }

    /// Returns whether the name was changed without the journal, so that its value must become the base.
    /// `history` has the values of the name, newest first.
    pub fn needs_rebase(&self, history: &[Value]) -> bool {
        let Some(current) = history.first() else { return false };
        // Names and journals are replicated separately, so the name may lag.
        let is_outdated = self.version_records().any(|record| {
            record.timestamp.time_ms() >= current.written_ms
                && record.versions().iter().any(|version| version.number > current.version)
        });
        !is_outdated && !self.has_version(history)
    }

    /// Returns the record that competes with `record`.
    fn rival(&self, record: &Hashed) -> Option<&Arc<Hashed>> {
        match &record.body {
            Body::Key(key, _) => self.get(key),
            Body::Replaced(_) => self.replaced.as_ref(),
            Body::Rebased(_) => self.rebased.as_ref(),
            Body::Published(_) => self.publications.get(&record.timestamp.node),
        }
    }

    pub(super) fn is_new(&self, record: &Hashed) -> bool {
        // A publication survives a replacement, because the name may still get its value after a partition.
        let replaced = self.replaced.as_ref().filter(|_| !matches!(record.body, Body::Published(_)));
        self.rival(record).into_iter().chain(replaced).all(|other| record.is_later_than(other))
    }

    /// Returns whether a record is old, and has no effect on this journal.
    pub(super) fn is_expired(&self, record: &Hashed, now_ms: u64) -> bool {
        let is_old =
            |timestamp: Timestamp| timestamp.time_ms().saturating_add(TOMBSTONE_LIFETIME_MS) < now_ms;
        let is_abandoned = || {
            let mut bases = self.replaced.iter().chain(&self.rebased).flat_map(|base| base.versions());
            self.objects.is_empty() && bases.all(|base| base.id.is_none()) && self.latest.is_none_or(is_old)
        };
        is_old(record.timestamp)
            && match &record.body {
                Body::Key(_, KeyState::Object(..)) => false,
                Body::Key(key, _) => self.base_id().is_none() && !self.objects.contains_key(key),
                Body::Replaced(version) | Body::Rebased(version) => version.id.is_none() && is_abandoned(),
                Body::Published(_) => {
                    is_abandoned() || self.publications.values().any(|other| other.is_later_than(record))
                }
            }
    }

    /// Returns the records that a new record supersedes.
    pub(super) fn superseded_by(&self, record: &Hashed) -> Vec<Arc<Hashed>> {
        let mut superseded = Vec::from_iter(self.rival(record).cloned());
        if matches!(record.body, Body::Replaced(_)) {
            let others = self.objects.values().chain(self.tombstones.values()).chain(&self.rebased);
            superseded.extend(others.filter(|other| record.is_later_than(other)).cloned());
        }
        superseded
    }

    /// Adds a record that has no rival.
    pub(super) fn insert(&mut self, record: &Arc<Hashed>) {
        self.latest = self.latest.max(Some(record.timestamp));
        self.toggle_digest(record);
        let node = record.timestamp.node;
        let shared = Arc::clone(record);
        match &record.body {
            Body::Key(key, KeyState::Object(..)) => {
                *self.writers.entry(node).or_default() += 1;
                self.objects.insert(key.clone(), shared)
            }
            Body::Key(key, _) => self.tombstones.insert(key.clone(), shared),
            Body::Replaced(_) => self.replaced.replace(shared),
            Body::Rebased(_) => self.rebased.replace(shared),
            Body::Published(_) => self.publications.insert(node, shared),
        };
    }

    /// Removes a record that the journal has.
    pub(super) fn remove(&mut self, record: &Hashed) {
        self.toggle_digest(record);
        let node = record.timestamp.node;
        match &record.body {
            Body::Key(key, KeyState::Object(..)) => {
                if let Some(count @ 2..) = self.writers.remove(&node) {
                    self.writers.insert(node, count - 1);
                }
                self.objects.remove(key)
            }
            Body::Key(key, _) => self.tombstones.remove(key),
            Body::Replaced(_) => self.replaced.take(),
            Body::Rebased(_) => self.rebased.take(),
            Body::Published(_) => self.publications.remove(&node),
        };
    }

    fn toggle_digest(&mut self, record: &Hashed) {
        match record.body {
            Body::Key(_, KeyState::Object(..)) => self.objects_digest ^= record.hash,
            Body::Key(_, KeyState::Deleted) => self.deletions_digest ^= record.hash,
            _ => {}
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.objects.is_empty() && self.tombstones.is_empty() && self.version_records().next().is_none()
    }
}
