//! Anti-entropy of a table between two members.
//!
//! The caller sends the digest of each partition. The callee responds with the records of its partitions
//! that have other digests. If the response includes the callee's digests, the caller then pushes what the
//! callee lacks. Otherwise the callee gets it in a repair of its own.
//!
//! The messages have no cursor, and a partition still differs after its transfer if the caller has more
//! records in it, or has rejected one. So the caller gets the next page by echoing the callee's digests of
//! the partitions that it has received.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};

use super::record::fingerprint;
use super::{CheckedRecord, Record, Schema, Table};
use crate::message_limits::MAX_MESSAGE_BYTES;
use crate::signed::Signed;

/// Upper bound for the signer, the signature and the framing of one record.
const OVERHEAD_BYTES: usize = 128;

/// The digest of a partition: the XOR of the first eight bytes of its records' hashes.
pub type Digest = [u8; 8];

/// The response to a pull.
#[derive(Debug, Clone)]
pub struct Page {
    /// Records that the caller may lack.
    pub records: Vec<Signed>,
    /// The callee's digests, if the table's message has them.
    pub digests: Option<Vec<Digest>>,
}

impl<V: Schema> Table<V> {
    /// Returns the digests in the order of their partitions.
    pub fn digests(&self, now_ms: u64) -> Vec<Digest> {
        self.partition_digests(now_ms).into_values().map(u64::to_be_bytes).collect()
    }

    /// Returns a hash of the whole table.
    pub fn digest(&self, now_ms: u64) -> [u8; 32] {
        *blake3::hash(self.digests(now_ms).as_flattened()).as_bytes()
    }

    /// Returns the first page of the records that a member with these digests may lack.
    pub fn page(&self, remote: &[Digest], now_ms: u64) -> Vec<Signed> {
        const { assert!(V::PAGE_RECORDS * (V::MAX_RECORD_BYTES + OVERHEAD_BYTES) < MAX_MESSAGE_BYTES) };
        let mut records = self.differing(remote, now_ms);
        records.sort_by_cached_key(|record| (V::partition(&record.key), Reverse(record.version)));
        records.into_iter().take(V::PAGE_RECORDS).map(|record| record.signed().clone()).collect()
    }

    /// Returns the records of the partitions whose digests are not among `remote`.
    fn differing(&self, remote: &[Digest], now_ms: u64) -> Vec<&CheckedRecord<V>> {
        let remote: HashSet<&Digest> = remote.iter().collect();
        let mut partitions = self.partition_digests(now_ms);
        partitions.retain(|_, digest| !remote.contains(&digest.to_be_bytes()));
        if partitions.is_empty() {
            return Vec::new();
        }
        let current = self.records.values().filter(|record| !record.is_expired(now_ms));
        current.filter(|record| partitions.contains_key(&V::partition(&record.key))).collect()
    }
}

/// The caller's state of one repair.
#[derive(Debug)]
pub struct Repair<V: Schema> {
    /// The digest of what the callee has sent of each partition.
    echoed: BTreeMap<V::Partition, u64>,
    /// The fingerprints of the received records.
    received: HashSet<u64>,
    remote_digests: Option<Vec<Digest>>,
    /// The limit that ends a repair with a callee that never runs out of records.
    remaining_pulls: usize,
}

impl<V: Schema> Default for Repair<V> {
    fn default() -> Self {
        // The partition at the end of a page is sent again, so a record can arrive twice.
        let remaining_pulls = 2 * V::MAX_RECORDS.div_ceil(V::PAGE_RECORDS) + 1;
        Self { echoed: BTreeMap::new(), received: HashSet::new(), remote_digests: None, remaining_pulls }
    }
}

impl<V: Schema> Repair<V> {
    /// Returns the digests for the next pull, or `None` after the last page.
    pub fn poll_pull(&mut self, table: &Table<V>, now_ms: u64) -> Option<Vec<Digest>> {
        self.remaining_pulls = self.remaining_pulls.checked_sub(1)?;
        let mut digests = table.partition_digests(now_ms);
        digests.extend(self.echoed.clone());
        // Echoes of rejected records can exceed the number of digests that the callee accepts.
        let limit = V::MAX_RECORDS.max(V::fixed_partitions().count());
        Some(digests.into_values().take(limit).map(u64::to_be_bytes).collect())
    }

    /// Handles the response to a pull, and returns the records to verify and merge.
    pub fn handle_page(&mut self, page: Page) -> Vec<Signed> {
        let Page { mut records, digests } = page;
        records.truncate(V::PAGE_RECORDS);
        let mut sent: BTreeMap<V::Partition, u64> = BTreeMap::new();
        for signed in &records {
            let Ok(record) = signed.decode_unverified::<Record<V>>() else { continue };
            let fingerprint = fingerprint(signed);
            self.received.insert(fingerprint);
            *sent.entry(V::partition(&record.key)).or_default() ^= fingerprint;
        }
        // The rest of a partition that fills the page cannot be pulled, and must not block the later ones.
        if sent.len() == 1 {
            for (partition, remote) in V::fixed_partitions().zip(digests.iter().flatten()) {
                sent.entry(partition).and_modify(|digest| *digest = u64::from_be_bytes(*remote));
            }
        }
        let is_repeated = sent.iter().all(|(partition, digest)| self.echoed.get(partition) == Some(digest));
        if records.len() < V::PAGE_RECORDS || is_repeated {
            self.remaining_pulls = 0;
        }
        self.echoed.extend(sent);
        self.remote_digests = digests;
        records
    }

    /// Ends the repair, and returns the records to push to the callee.
    pub fn finish(self, table: &Table<V>, now_ms: u64) -> Vec<Signed> {
        let differing = self.remote_digests.iter().flat_map(|remote| table.differing(remote, now_ms));
        let missing = differing.filter(|record| !self.received.contains(&record.fingerprint));
        missing.map(|record| record.signed().clone()).collect()
    }
}
