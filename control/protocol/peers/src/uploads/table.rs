//! The journals of all names, with a two-level hash tree for anti-entropy.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use velo_object::{BlobId, NodeId};

use super::journal::Journal;
use super::record::{Hashed, Record, Timestamp};
use crate::refs::RefName;

const BUCKET_BITS: u32 = 10;
/// Number of leaves of the hash tree. The first bits of a record's hash select its bucket.
pub const BUCKETS: usize = 1 << BUCKET_BITS;
/// Size of all encoded records beyond which a node refuses new objects. The metadata database holds 4 GiB.
pub const MAX_TABLE_BYTES: usize = 1 << 30;

fn bucket_of(hash: u128) -> usize {
    (hash >> (u128::BITS - BUCKET_BITS)) as usize
}

/// All journals, as this node knows them.
#[derive(Debug)]
pub struct Journals {
    by_name: BTreeMap<RefName, Journal>,
    by_hash: BTreeMap<u128, Arc<Hashed>>,
    /// The XOR of the fingerprints in each bucket. A fingerprint is the lower half of a hash.
    buckets: Vec<u64>,
    digest: u128,
    encoded_bytes: usize,
}

impl Default for Journals {
    fn default() -> Self {
        let buckets = vec![0; BUCKETS];
        Self { by_name: BTreeMap::new(), by_hash: BTreeMap::new(), buckets, digest: 0, encoded_bytes: 0 }
    }
}

impl Journals {
    /// Returns the journal of a name.
    pub fn get(&self, name: &RefName) -> Option<&Journal> {
        self.by_name.get(name)
    }

    /// Returns all journals in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = (&RefName, &Journal)> {
        self.by_name.iter()
    }

    /// Returns the size of all encoded records.
    pub fn encoded_bytes(&self) -> usize {
        self.encoded_bytes
    }

    /// Returns whether the table has the record with this hash.
    pub fn contains(&self, hash: u128) -> bool {
        self.by_hash.contains_key(&hash)
    }

    /// Returns the timestamp for a write. Each name has its own logical clock, so a wrong wall clock affects
    /// only the names that its node writes.
    pub fn timestamp(&self, name: &RefName, node: NodeId, now_ms: u64) -> Timestamp {
        Timestamp::after(self.get(name).and_then(Journal::latest), node, now_ms)
    }

    /// Returns whether a record is worth storing and merging.
    pub fn accepts(&self, record: &Hashed, now_ms: u64) -> bool {
        let empty = Journal::default();
        let journal = self.get(&record.name).unwrap_or(&empty);
        journal.is_new(record) && !journal.is_expired(record, now_ms)
    }

    /// Returns the content of the objects that lose when a record is merged, which may include its own.
    pub fn objects_lost_to(&self, record: &Arc<Hashed>) -> Vec<BlobId> {
        let Some(journal) = self.get(&record.name) else { return Vec::new() };
        let lost =
            if journal.is_new(record) { journal.superseded_by(record) } else { vec![Arc::clone(record)] };
        lost.iter().filter_map(|record| Some(record.object()?.1.blob)).collect()
    }

    /// Merges a stored record. Returns the hashes of the records that lost, which may include this one.
    pub fn merge(&mut self, record: Arc<Hashed>) -> Vec<u128> {
        if self.contains(record.hash) {
            return Vec::new();
        }
        let journal = self.by_name.entry(record.name.clone()).or_default();
        if !journal.is_new(&record) {
            return vec![record.hash];
        }
        let superseded = journal.superseded_by(&record);
        let superseded = self.remove(&superseded);
        self.by_name.entry(record.name.clone()).or_default().insert(&record);
        self.toggle_digest(record.hash);
        self.encoded_bytes += record.encoded_bytes;
        self.by_hash.insert(record.hash, record);
        superseded
    }

    /// Removes old tombstones and the journals of deleted names. Returns the hashes of their records.
    pub fn expire(&mut self, now_ms: u64) -> Vec<u128> {
        let is_expired = |record: &&Arc<Hashed>| {
            self.get(&record.name).is_some_and(|journal| journal.is_expired(record, now_ms))
        };
        let expired: Vec<_> = self.by_hash.values().filter(is_expired).cloned().collect();
        let expired = self.remove(&expired);
        self.by_name.retain(|_, journal| !journal.is_empty());
        expired
    }

    fn remove(&mut self, records: &[Arc<Hashed>]) -> Vec<u128> {
        for record in records {
            if let Some(journal) = self.by_name.get_mut(&record.name) {
                journal.remove(record);
            }
            self.by_hash.remove(&record.hash);
            self.toggle_digest(record.hash);
            self.encoded_bytes -= record.encoded_bytes;
        }
        records.iter().map(|record| record.hash).collect()
    }

    fn toggle_digest(&mut self, hash: u128) {
        self.digest ^= hash;
        self.buckets[bucket_of(hash)] ^= hash as u64;
    }

    /// Returns a hash of all records.
    pub fn digest(&self) -> u128 {
        self.digest
    }

    /// Returns the hash of each bucket.
    pub fn buckets(&self) -> &[u64] {
        &self.buckets
    }

    /// Returns the lowest hash of each bucket in which a peer may have other records.
    pub fn differing(&self, remote: &[u64]) -> Vec<u128> {
        let pairs = (0u128..).zip(self.buckets.iter().zip(remote));
        let differing = pairs.filter(|(_, (local, remote))| local != remote && **remote != 0);
        differing.map(|(bucket, _)| bucket << (u128::BITS - BUCKET_BITS)).collect()
    }

    fn rest_of_bucket(&self, from: u128) -> impl Iterator<Item = &Arc<Hashed>> {
        self.by_hash.range(from..=from | u128::MAX >> BUCKET_BITS).map(|(_, record)| record)
    }

    /// Returns the fingerprints from the hash `from` to the end of its bucket.
    pub fn fingerprints(&self, from: u128) -> Vec<u64> {
        self.rest_of_bucket(from).map(|record| record.hash as u64).collect()
    }

    /// Returns up to `max` records that a peer's [fingerprints](Self::fingerprints) lack, and the start of
    /// the next page.
    pub fn missing(&self, from: u128, known: &[u64], max: usize) -> (Vec<Record>, Option<u128>) {
        let known: HashSet<u64> = known.iter().copied().collect();
        let mut missing = self.rest_of_bucket(from).filter(|record| !known.contains(&(record.hash as u64)));
        let page = missing.by_ref().take(max).map(|hashed| hashed.record.clone()).collect();
        (page, missing.next().map(|record| record.hash))
    }
}
